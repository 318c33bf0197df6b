//! Runs commands on the master of a key, wherever that master is now.
//!
//! A command is sent again only if a server has refused it, so it runs at most once. The cluster
//! client of the `redis` crate either follows no redirection, or also repeats commands that have
//! run, which would duplicate audit events and spend tokens twice (see `library_tests.rs`).

use std::time::Duration;

use redis::aio::ConnectionLike;
use redis::{Cmd, FromRedisValue, Pipeline, RedisFuture, ServerErrorKind, Value};
use sluice_storage::StorageError;

use super::connection::{MasterConnection, failed, unavailable};
use super::script;
use super::shards::{ConnectionPurpose, Shards};
use super::slots::parse_redirection;
use crate::redis_settings::RedisKind;

/// Without Redis Cluster, one retry follows a failover, and one a missing script.
const RETRIES: usize = 2;
const REDIRECT_DELAY: Duration = Duration::from_millis(25);

/// Returns the replies that are not ignored.
pub(super) async fn query<T: FromRedisValue>(
    shards: &Shards,
    key: &[u8],
    purpose: ConnectionPurpose,
    commands: &Pipeline,
) -> Result<T, StorageError> {
    let replies = with_time_limit(shards, run(shards, key, purpose, commands)).await?;
    commands.query_async(&mut Replies(replies)).await.map_err(|error| match failed(&error) {
        // An operator can grant a permission while the node runs.
        StorageError::Rejected(text) => unavailable(text),
        other => other,
    })
}

/// Callers connect one after another, so the timeouts of the connection are not enough.
pub(super) async fn with_time_limit<T>(
    shards: &Shards,
    call: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let limit = shards.settings.connect_timeout + shards.settings.read_timeout;
    tokio::time::timeout(limit, call).await.map_err(|_| unavailable("Redis is not responding"))?
}

async fn run(
    shards: &Shards,
    key: &[u8],
    purpose: ConnectionPurpose,
    commands: &Pipeline,
) -> Result<Vec<Value>, StorageError> {
    let retries = match shards.settings.kind {
        RedisKind::Cluster { max_redirects, .. } => max_redirects.max(RETRIES),
        RedisKind::Standalone(_) | RedisKind::Sentinel { .. } => RETRIES,
    };
    let mut batch = Batch::new(commands);
    for _ in 0..=retries {
        let shard = shards.of_key(key);
        let master = shards.connection(&shard, purpose).await?;
        let disconnect = || shard.drop_connection(purpose, &master);
        let mut refusal = batch.send(&master, false).await.inspect_err(|_| disconnect())?;
        if let Some(Refusal::Ask(target)) = &refusal
            && let Some(address) = parse_redirection(target, master.address())
        {
            // The importing master may own no slot yet, and a migration is short, so this
            // connection is not kept.
            let importing = MasterConnection::open(&shards.settings, &address).await?;
            refusal = batch.send(&importing, true).await?;
        }
        match refusal {
            None => break,
            Some(Refusal::NoScript) => batch.loads_script = true,
            Some(Refusal::NotMaster) => disconnect(),
            Some(Refusal::Moved | Refusal::Ask(_)) => {
                if !matches!(shards.settings.kind, RedisKind::Cluster { .. }) {
                    return Err(unavailable(
                        "Redis runs in cluster mode: set REDIS_CONNECTION_TYPE=cluster, with \
                         REDIS_NODES",
                    ));
                }
                tokio::time::sleep(REDIRECT_DELAY).await;
                shards.refresh_slots().await;
            }
        }
    }
    Ok(batch.replies)
}

/// Why a server has not run a command that may succeed at the next attempt.
enum Refusal {
    NoScript,
    NotMaster,
    Moved,
    /// The slot is migrating, and the key is not here. The text names the importing master.
    Ask(String),
}

impl Refusal {
    fn of(reply: &Value) -> Option<Self> {
        let Value::ServerError(error) = reply else { return None };
        match error.kind()? {
            ServerErrorKind::NoScript => Some(Self::NoScript),
            ServerErrorKind::ReadOnly | ServerErrorKind::MasterDown => Some(Self::NotMaster),
            ServerErrorKind::Moved | ServerErrorKind::TryAgain => Some(Self::Moved),
            ServerErrorKind::Ask => Some(Self::Ask(error.details()?.to_owned())),
            _ => None,
        }
    }
}

struct Batch<'a> {
    /// The commands that no server has run, with their indices.
    pending: Vec<(usize, &'a Cmd)>,
    /// The last reply to each command.
    replies: Vec<Value>,
    loads_script: bool,
}

impl<'a> Batch<'a> {
    fn new(commands: &'a Pipeline) -> Self {
        let pending = commands.cmd_iter().enumerate().collect();
        Self { pending, replies: vec![Value::Nil; commands.len()], loads_script: false }
    }

    /// Sends the pending commands, and returns the first refusal.
    async fn send(
        &mut self,
        master: &MasterConnection,
        is_asking: bool,
    ) -> Result<Option<Refusal>, StorageError> {
        let mut pipeline = Pipeline::new();
        if self.loads_script {
            pipeline.cmd("SCRIPT").arg("LOAD").arg(script::BUCKET);
        }
        let mut places = Vec::with_capacity(self.pending.len());
        for (index, command) in &self.pending {
            if is_asking {
                pipeline.cmd("ASKING");
            }
            places.push((*index, pipeline.len()));
            pipeline.add_command((*command).clone());
        }
        if places.is_empty() {
            return Ok(None);
        }
        let mut replies = master.run(pipeline.ignore_errors()).await?;
        for (index, place) in places {
            let reply = replies.get_mut(place).ok_or_else(|| unavailable("a reply is missing"))?;
            std::mem::swap(&mut self.replies[index], reply);
        }
        self.pending.retain(|(index, _)| Refusal::of(&self.replies[*index]).is_some());
        Ok(self.replies.iter().find_map(Refusal::of))
    }
}

/// Hands replies to their pipeline, which alone knows the ignored ones.
struct Replies(Vec<Value>);

impl ConnectionLike for Replies {
    fn req_packed_command<'a>(&'a mut self, _: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async { Ok(self.0.pop().unwrap_or(Value::Nil)) })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        _: &'a Pipeline,
        _offset: usize,
        _count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async { Ok(std::mem::take(&mut self.0)) })
    }

    fn get_db(&self) -> i64 {
        0
    }
}
