//! Implements [`Cache`]: each shelf is one hash, with a hash slot of its own.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use redis::{Cmd, FromRedisValue, Pipeline};
use sluice_cluster_services::{Cache, CacheMemory};
use sluice_storage::{BoxFuture, StorageError};

use super::query::{query, with_time_limit};
use super::shards::{ConnectionPurpose, Shards};

/// Redis serves no other client during a command, and checks its memory limit only before it.
const KEYS_PER_COMMAND: usize = 1000;
const BYTES_PER_COMMAND: usize = 1 << 20;
/// Few, because HSCAN also returns the values. Only Redis 7.4 and later can omit them.
const KEYS_PER_SCAN: usize = 32;

pub(super) struct RedisCache {
    shards: Arc<Shards>,
}

impl RedisCache {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self { shards }
    }

    fn key(&self, shelf: &str) -> Vec<u8> {
        format!("{}{{{}}}c", self.shards.settings.prefix, hash_tag(shelf)).into_bytes()
    }

    fn command(&self, name: &str, shelf: &str) -> Cmd {
        let mut command = redis::cmd(name);
        command.arg(self.key(shelf));
        command
    }

    fn commands_with_keys(&self, name: &str, shelf: &str, keys: &[Bytes]) -> Vec<Cmd> {
        let command = |keys: &[Bytes]| {
            let mut command = self.command(name, shelf);
            for key in keys {
                command.arg(&key[..]);
            }
            command
        };
        keys.chunks(KEYS_PER_COMMAND).map(command).collect()
    }

    async fn run<T: FromRedisValue>(&self, shelf: &str, command: Cmd) -> Result<T, StorageError> {
        let mut commands = Pipeline::new();
        commands.add_command(command);
        let mut replies: Vec<redis::Value> =
            query(&self.shards, &self.key(shelf), ConnectionPurpose::Values, &commands).await?;
        let reply = replies.pop().and_then(|reply| T::from_redis_value(reply).ok());
        reply.ok_or_else(|| StorageError::Unavailable("Redis sent an unexpected reply".into()))
    }
}

/// A hash tag must not be empty, and ends at the first closing brace.
fn hash_tag(shelf: &str) -> String {
    format!("shelf:{}", shelf.replace('%', "%25").replace('}', "%7D"))
}

impl Cache for RedisCache {
    fn put<'a>(
        &'a self,
        shelf: &'a str,
        entries: Vec<(Bytes, Bytes)>,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async move {
            let mut entries = entries.into_iter();
            while entries.len() > 0 {
                let (mut command, mut bytes) = (self.command("HSET", shelf), 0);
                for (key, value) in entries.by_ref().take(KEYS_PER_COMMAND) {
                    command.arg(&key[..]).arg(&value[..]);
                    bytes += key.len() + value.len();
                    if bytes >= BYTES_PER_COMMAND {
                        break;
                    }
                }
                self.run::<u64>(shelf, command).await?;
            }
            Ok(())
        })
    }

    fn get<'a>(
        &'a self,
        shelf: &'a str,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, StorageError>> {
        Box::pin(async move {
            // A client waits for these, so they share one round trip.
            let commands = self.commands_with_keys("HMGET", shelf, &keys).into_iter();
            let found: Vec<Vec<Option<Vec<u8>>>> =
                try_join_all(commands.map(|command| self.run(shelf, command))).await?;
            Ok(found.into_iter().flatten().map(|value| value.map(Bytes::from)).collect())
        })
    }

    fn remove<'a>(
        &'a self,
        shelf: &'a str,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async move {
            for command in self.commands_with_keys("HDEL", shelf, &keys) {
                self.run::<u64>(shelf, command).await?;
            }
            Ok(())
        })
    }

    fn count<'a>(&'a self, shelf: &'a str) -> BoxFuture<'a, Result<u64, StorageError>> {
        Box::pin(self.run(shelf, self.command("HLEN", shelf)))
    }

    fn keys<'a>(
        &'a self,
        shelf: &'a str,
        cursor: u64,
    ) -> BoxFuture<'a, Result<(Vec<Bytes>, u64), StorageError>> {
        Box::pin(async move {
            let mut command = self.command("HSCAN", shelf);
            command.arg(cursor).arg("COUNT").arg(KEYS_PER_SCAN);
            let (cursor, keys_and_values): (u64, Vec<Vec<u8>>) = self.run(shelf, command).await?;
            Ok((keys_and_values.into_iter().step_by(2).map(Bytes::from).collect(), cursor))
        })
    }

    fn memory<'a>(&'a self, shelf: &'a str) -> BoxFuture<'a, Result<CacheMemory, StorageError>> {
        Box::pin(with_time_limit(&self.shards, async {
            let shard = self.shards.of_key(&self.key(shelf));
            self.shards.connection(&shard, ConnectionPurpose::General).await?.memory().await
        }))
    }
}
