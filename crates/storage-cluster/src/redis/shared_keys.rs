//! Redis keys for data that all nodes share and only operators need, such as the event history.
//! Message delivery does not depend on this data, so it is not in the log. All keys are in one hash
//! slot.

use std::sync::Arc;

use redis::{FromRedisValue, Pipeline};
use sluice_storage::StorageError;

use super::connection::failed;
use super::keys::slot;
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

    /// Runs the commands. Returns their replies, except the ignored ones.
    pub(super) async fn run<T: FromRedisValue>(
        &self,
        commands: &Pipeline,
    ) -> Result<T, StorageError> {
        let shard = self.shards.of_slot(slot(HASH_TAG.as_bytes()));
        let connection = self.shards.connection(&shard, ConnectionPurpose::General).await?;
        match connection.query(commands).await {
            Ok(replies) => Ok(replies),
            Err(error) => {
                if error.is_io_error() {
                    shard.drop_connection(ConnectionPurpose::General, &connection);
                }
                // The hash slot may have moved to another master. The caller tries again later.
                self.shards.refresh_slots().await;
                Err(failed(&error))
            }
        }
    }
}
