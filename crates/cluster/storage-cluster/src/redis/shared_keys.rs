//! The keys of the token buckets and of the data for operators. They are all in one hash slot.

use std::sync::Arc;

use redis::{FromRedisValue, Pipeline};
use sluice_storage::StorageError;

use super::query::query;
use super::shards::{ConnectionPurpose, Shards};

/// Every key contains this hash tag, which puts them all into the same slot.
const HASH_TAG: &str = "sluice";

pub(super) struct SharedKeys {
    shards: Arc<Shards>,
}

impl SharedKeys {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self { shards }
    }

    pub(super) fn key(&self, name: &str) -> Vec<u8> {
        format!("{}{{{HASH_TAG}}}{name}", self.shards.settings.prefix).into_bytes()
    }

    /// Runs the commands, and returns the replies that are not ignored.
    pub(super) async fn run<T: FromRedisValue>(
        &self,
        commands: &Pipeline,
    ) -> Result<T, StorageError> {
        query(&self.shards, &self.key(""), ConnectionPurpose::General, commands).await
    }
}
