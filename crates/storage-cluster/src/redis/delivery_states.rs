//! Stores which messages APPLICATION clients have received and acknowledged.
//!
//! The messages themselves are in Kafka. Each client has one small value in Redis. A Lua script
//! ensures that only the session's newest connection can write it.

use std::sync::Arc;
use std::time::Duration;

use redis::{Pipeline, Value};
use sluice_storage::{Epoch, Incarnation, QueueKey, StorageError};
use sluice_telemetry::metrics;

use super::connection::unavailable;
use super::keys::{KeyKind, RedisKeys};
use super::script::Script;
use super::shards::{ConnectionPurpose, Shards};

/// How many times a durable write is attempted if no replica confirms it.
const ATTEMPTS: usize = 3;
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// A session, and the MQTT connection (identified by `epoch`) that accesses it.
#[derive(Clone, Debug)]
pub(crate) struct SessionRef {
    pub(crate) queue: QueueKey,
    pub(crate) incarnation: Incarnation,
    pub(crate) epoch: Epoch,
}

/// The delivery states of all APPLICATION clients. Cheap to clone.
#[derive(Clone)]
pub struct DeliveryStateStore {
    shards: Arc<Shards>,
}

impl DeliveryStateStore {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self { shards }
    }

    /// Returns the session's state, if there is one, and fences earlier connections. Fails with
    /// `Fenced` if a newer connection exists.
    pub(crate) async fn claim(
        &self,
        session: &SessionRef,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.run(session, "claim", &[], true).await
    }

    /// Returns the session's state without fencing any connection.
    pub(crate) async fn read(&self, session: &SessionRef) -> Result<Option<Vec<u8>>, StorageError> {
        self.run(session, "read", &[], false).await
    }

    /// Stores the session's state. With `durable`, waits until a replica has the state, if there
    /// are replicas.
    pub(crate) async fn write(
        &self,
        session: &SessionRef,
        state: &[u8],
        durable: bool,
    ) -> Result<(), StorageError> {
        self.run(session, "write", state, durable).await.map(|_| ())
    }

    pub(crate) async fn remove(&self, session: &SessionRef) -> Result<(), StorageError> {
        self.run(session, "remove", &[], false).await.map(|_| ())
    }

    /// Runs an operation of `lua/delivery_state.lua`. With `durable`, also waits for a replica.
    async fn run(
        &self,
        session: &SessionRef,
        operation: &str,
        state: &[u8],
        durable: bool,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let keys = RedisKeys::new(&self.shards.settings.prefix, &session.queue);
        let purpose = if durable { ConnectionPurpose::Durable } else { ConnectionPurpose::General };
        let mut call = Pipeline::new();
        call.cmd("EVALSHA").arg(Script::DeliveryState.sha()).arg(1).arg(keys.key(KeyKind::Meta));
        call.arg(&keys.identity).arg(&session.incarnation.get().to_le_bytes());
        call.arg(&session.epoch.get().to_be_bytes()).arg(operation).arg(state).ignore_errors();
        for _ in 0..ATTEMPTS {
            let (reply, connection) = self.shards.run_script(keys.slot, purpose, &call).await?;
            let stored_state = match reply {
                Value::Int(0) => None,
                Value::Int(_) => return Err(StorageError::Fenced),
                Value::BulkString(state) => Some(state),
                _ => {
                    let text = "Redis sent an unexpected reply for a delivery state";
                    return Err(StorageError::Damaged(text.into()));
                }
            };
            if !durable || connection.wait_for_replica(REPLICA_TIMEOUT).await? {
                return Ok(stored_state);
            }
            metrics::REDIS_REPLICA_LATE.inc();
        }
        Err(unavailable("no Redis replica confirmed the write of a delivery state"))
    }
}
