//! Stores the cache, the token buckets, and data for operators (events, node reports and statistics
//! of dropped messages) in Redis. Redis may run standalone, with Sentinel, or as a Cluster.
//!
//! No message depends on Redis alone, so a failover needs nothing but a new connection.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | redis monitor | 1 | checks the health of all Redis masters |

mod bucket;
mod cache;
mod connection;
mod drop_stats;
mod health;
mod info;
#[cfg(test)]
mod library_tests;
mod needs;
mod operator_data;
mod permissions;
mod query;
mod script;
mod sentinel;
mod shards;
mod shared_keys;
mod slots;
mod tls_name;

use std::sync::Arc;

use redis::{FromRedisValue, Pipeline};
use sluice_cluster_services::Cache;
use sluice_storage::{DropStats, EventLog, NodeReports, StorageError, TokenBucket};
use sluice_telemetry::task;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::redis_settings::RedisSettings;

use self::bucket::RedisBucket;
use self::cache::RedisCache;
use self::drop_stats::ClusterDropStats;
use self::operator_data::{ClusterNodeReports, EventStream};
use self::shards::{ConnectionPurpose, Shards, monitor};

pub use self::needs::RedisNeeds;

/// One node's connections to Redis.
pub struct Redis {
    shards: Arc<Shards>,
    _stop_monitor: DropGuard,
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
        let stop = CancellationToken::new();
        let monitor = stop.clone().run_until_cancelled_owned(monitor(Arc::clone(&shards)));
        task::spawn_essential("redis monitor", monitor);
        Self { shards, _stop_monitor: stop.drop_guard() }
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

    pub fn cache(&self) -> Arc<dyn Cache> {
        Arc::new(RedisCache::new(Arc::clone(&self.shards)))
    }

    pub fn settings(&self) -> &RedisSettings {
        &self.shards.settings
    }

    /// Runs commands on the master of `key`, and returns the replies that are not ignored. All
    /// their keys must have the hash tag of `key`.
    pub async fn query<T: FromRedisValue>(
        &self,
        key: &str,
        commands: &Pipeline,
    ) -> Result<T, StorageError> {
        query::query(&self.shards, key.as_bytes(), ConnectionPurpose::Values, commands).await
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

    /// The token bucket of the throughput quota, shared by all nodes (QUO-1).
    pub fn quota_bucket(&self) -> Arc<dyn TokenBucket> {
        let windows = self.shards.settings.quota_windows.clone();
        Arc::new(RedisBucket::new(Arc::clone(&self.shards), "bucket", windows))
    }

    /// The cluster-wide rate limit for messages that are stored in DEVICE queues (DEV-7).
    pub fn device_bucket(&self) -> Arc<dyn TokenBucket> {
        Arc::new(RedisBucket::new(Arc::clone(&self.shards), "device-bucket", Vec::new()))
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
}
