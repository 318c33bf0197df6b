//! Stores DEVICE queues, the delivery state of APPLICATION clients, token buckets, and data for
//! operators (events, node reports and statistics of dropped messages) in Redis.
//!
//! Every change to a queue is one script call, and calls for the same master are pipelined.
//! Redis may run standalone, with Sentinel, or as a Cluster. After a failover, the new master may
//! lack the last writes, so each node first replays its own recent writes on that master
//! (`recent_writes.rs`).
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | redis pipeline | 2 per master | sends the sessions' queue operations to Redis |
//! | redis monitor | 1 | checks the health of all Redis masters |
//! | backup of a queue | 1 per queue that a backup is reading | reads the queue's first page from Redis |

mod append;
mod bucket;
mod connection;
mod delivery_states;
mod drop_stats;
mod entry;
mod export;
mod health;
mod info;
mod keys;
mod needs;
mod open_queues;
mod operator_data;
mod permissions;
mod pipeline;
mod queues;
mod recent_writes;
mod script;
mod sentinel;
mod shards;
mod shared_keys;
mod slots;
mod tls_name;

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_storage::{
    DropStats, Epoch, EventLog, Incarnation, NodeReports, QueueKey, StorageError, TokenBucket,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::redis_settings::RedisSettings;

use self::append::Appender;
use self::bucket::RedisBucket;
use self::drop_stats::ClusterDropStats;
use self::keys::RedisKeys;
use self::operator_data::{ClusterNodeReports, EventStream};
use self::pipeline::{Call, QueueOperation, ReplyWaiter, SendPositionKind};
use self::queues::RedisQueues;
use self::shards::{ConnectionPurpose, Shards, monitor};

pub use self::delivery_states::DeliveryStateStore;
pub(crate) use self::delivery_states::SessionRef;
pub(crate) use self::export::RedisExport;
pub use self::needs::RedisNeeds;
pub use self::queues::DeviceQueues;

/// The running Redis storage. If it is dropped without [`Redis::stop`], pending calls are lost, as
/// after a crash.
pub struct Redis {
    shards: Arc<Shards>,
    queues: Arc<RedisQueues>,
}

impl Redis {
    /// Connects to all masters. Fails if one is unavailable.
    pub async fn connect(settings: RedisSettings) -> Result<Self, StorageError> {
        let redis = Self::start(settings);
        redis.connect_to_masters().await?;
        Ok(redis)
    }

    /// Starts the storage without waiting for Redis. Call it inside a Tokio runtime.
    pub fn start(settings: RedisSettings) -> Self {
        let shards = Arc::new(Shards::new(settings));
        shards.masters().iter().for_each(|shard| shards.start_pipelines(shard));
        shards.spawn("redis monitor", monitor(Arc::clone(&shards)));
        let appender = Appender::new(Arc::clone(&shards));
        let queues = Arc::new(RedisQueues { shards: Arc::clone(&shards), appender });
        Self { shards, queues }
    }

    /// Connects to all masters. Fails if one is unavailable, and can then be called again.
    pub async fn connect_to_masters(&self) -> Result<(), StorageError> {
        self.shards.refresh_slots().await;
        for shard in self.shards.masters() {
            self.shards.connection(&shard, ConnectionPurpose::General).await?;
        }
        self.shards.health.set_started();
        Ok(())
    }

    pub fn queues(&self) -> Arc<dyn DeviceQueues> {
        Arc::<RedisQueues>::clone(&self.queues)
    }

    pub(crate) fn export(&self) -> RedisExport {
        RedisExport(Arc::clone(&self.shards))
    }

    /// Describes an unavailable master for the health check, if there is one.
    pub fn problem(&self) -> Option<String> {
        self.shards.health.problem()
    }

    /// Returns [`Self::problem`] as a function that does not borrow `self`.
    pub fn health(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let shards = Arc::clone(&self.shards);
        move || shards.health.problem()
    }

    pub fn needs(&self) -> RedisNeeds {
        RedisNeeds::new(Arc::clone(&self.shards))
    }

    /// The delivery state of APPLICATION clients.
    pub fn delivery_states(&self) -> DeliveryStateStore {
        DeliveryStateStore::new(Arc::clone(&self.shards))
    }

    /// The token bucket of the throughput quota, shared by all nodes (QUO-1).
    pub fn quota_bucket(&self) -> Arc<dyn TokenBucket> {
        let windows = self.shards.settings.quota_windows.clone();
        Arc::new(RedisBucket::new(Arc::clone(&self.shards), "bucket", windows))
    }

    /// The cluster-wide rate limit for messages that are stored in DEVICE queues (DEV-7).
    pub fn device_bucket(&self) -> Arc<dyn TokenBucket> {
        let windows = self.shards.settings.device_rate_windows.clone();
        Arc::new(RedisBucket::new(Arc::clone(&self.shards), "device-bucket", windows))
    }

    /// Dropped-message statistics shared by all nodes.
    pub fn drop_stats(&self, node: &str) -> Arc<dyn DropStats> {
        Arc::new(ClusterDropStats::new(Arc::clone(&self.shards), node))
    }

    /// A list of events for operators, which keeps about the last `max_events` of them.
    pub fn events(&self, name: &str, max_events: usize) -> Arc<dyn EventLog> {
        Arc::new(EventStream::new(Arc::clone(&self.shards), name, max_events))
    }

    /// The status reports of the nodes.
    pub fn node_reports(&self, node: &str) -> Arc<dyn NodeReports> {
        Arc::new(ClusterNodeReports::new(Arc::clone(&self.shards), node))
    }

    /// Waits until Redis has executed all pending calls. Fails after `timeout`.
    pub async fn stop(self, timeout: Duration) -> Result<(), StorageError> {
        self.restore_send_positions();
        let deadline = Instant::now() + timeout;
        let prefix = &self.shards.settings.prefix;
        // `BarrierAll` is only a PING that waits for all earlier calls, but every `Call` needs
        // keys.
        let dummy_queue = QueueKey::Device(ClientId::new(""));
        let keys = Arc::new(RedisKeys::new(prefix, &dummy_queue));
        let incomplete =
            || StorageError::Unavailable("Redis did not execute all calls before shutdown".into());
        // Two passes, because a call can move to a master whose pipelines were already drained.
        for shard in (0..2).flat_map(|_| self.shards.masters()) {
            for pipeline in [&shard.general, &shard.durable] {
                let (reply, executed) = oneshot::channel();
                pipeline.push(Call {
                    keys: Arc::clone(&keys),
                    incarnation: Incarnation::NONE,
                    epoch: Epoch::NONE,
                    operation: QueueOperation::BarrierAll,
                    waiter: ReplyWaiter::Task { reply, deadline },
                });
                tokio::time::timeout_at(deadline, executed)
                    .await
                    .map_err(|_| incomplete())?
                    .map_err(|_| incomplete())??;
            }
        }
        Ok(())
    }

    /// Restores the final send position of each queue that was opened but has sent nothing since.
    ///
    /// The *send position* is the sequence number below which a queue's entries were sent to the
    /// client (see [`SendPositionKind`]). An MQTT connection stores its final send position when it
    /// ends, and reopening the queue makes that position provisional. If it stayed provisional, the
    /// next connection would set DUP on messages that were never sent.
    fn restore_send_positions(&self) {
        for (epoch, position) in self.shards.open_queues.previous_positions() {
            let keys = Arc::new(RedisKeys::new(&self.shards.settings.prefix, &position.queue));
            let shard = self.shards.of_slot(keys.slot);
            let operation = QueueOperation::Ack {
                seqs: Vec::new(),
                sent_below: position.sent_below,
                kind: SendPositionKind::Final,
            };
            let incarnation = position.incarnation;
            let waiter = ReplyWaiter::None;
            shard.general.push(Call { keys, incarnation, epoch, operation, waiter });
        }
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.shards.stop();
    }
}
