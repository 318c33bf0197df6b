//! The storage engine of a cluster node: Kafka and Redis.

use std::sync::Arc;
use std::time::Duration;

use sluice_server::history;
use sluice_storage::{ApplicationTopics, DropStats, NodeReports, Stores};
use sluice_storage_cluster::{ApplicationLogs, Kafka, KafkaSettings, Redis};

use super::record_limit::{max_packet_bytes, max_record_bytes};
use super::startup::WaitingFor;
use super::storage::{HealthCheck, blocking};
use super::{BoxError, Node, fenced_error, limits};
use crate::cluster_backup::ClusterBackups;
use crate::config::Config;

/// The minimum time that a shutdown waits for pending writes. The configured shutdown timeout can
/// be zero, but even a healthy Redis needs some time to answer.
const MIN_STOP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct ClusterStorage {
    /// The publish log and the tables.
    kafka: Kafka,
    /// The Kafka topics that hold the queues of APPLICATION clients, the backlogs of their shared
    /// groups, and the messages of integrations.
    applications: ApplicationLogs,
    /// DEVICE queues, the acknowledgements of APPLICATION clients, token buckets, the event
    /// history, drop statistics and node reports.
    redis: Redis,
    node_name: String,
}

pub(super) fn kafka_settings(config: &Config) -> KafkaSettings {
    let mut settings = KafkaSettings::new(config.storage.kafka.clone());
    settings.node = config.service.id.to_string();
    settings.max_packet_bytes = max_packet_bytes(&config.listener);
    settings.max_record_bytes = max_record_bytes(&config.listener);
    settings
}

impl ClusterStorage {
    pub(super) async fn open(
        config: &Config,
        waiting_for: &WaitingFor,
    ) -> Result<(Self, Stores), BoxError> {
        let node_name = config.service.id.to_string();
        let kafka_settings = kafka_settings(config);
        let unchecked = kafka_settings.clone();
        tokio::task::spawn_blocking(move || unchecked.check()).await??;
        let mut redis_settings = config.storage.redis.clone();
        redis_settings.queue_limit = config.storage.device_queue_messages as u64;
        redis_settings.queue_ttl = config.storage.device_message_ttl;
        redis_settings.quota_windows =
            limits::bucket_windows(config.session.total_rate.windows.as_ref());
        redis_settings.device_rate_windows =
            limits::bucket_windows(config.routing.device_persisted_rate.as_ref());
        let redis = Redis::start(redis_settings);
        waiting_for.when_available("Redis", || redis.connect_to_masters()).await?;
        let open_kafka = || {
            let settings = kafka_settings.clone();
            blocking(move || Kafka::open(settings))
        };
        let kafka = waiting_for.when_available("Kafka", open_kafka).await?;
        let states = redis.delivery_states();
        let queues = redis.queues();
        let runtime = tokio::runtime::Handle::current();
        let applications =
            blocking(move || ApplicationLogs::open(kafka_settings, states, queues, runtime));
        let applications = applications.await?;
        let stores = Stores {
            log: kafka.log(),
            tables: kafka.tables(),
            queues: applications.queues(),
            quota_bucket: redis.quota_bucket(),
            device_bucket: redis.device_bucket(),
            peers: Some(kafka.peers()),
        };
        Ok((Self { kafka, applications, redis, node_name }, stores))
    }

    /// Waits until this node is fenced, for example because it was declared failed. Returns the
    /// reason.
    pub(super) async fn fenced(&self) -> String {
        self.kafka.peers().fenced().await
    }

    pub(super) fn backups(&self, config: &Config, node: &Node) -> ClusterBackups {
        let Self { kafka, applications, redis, .. } = self;
        ClusterBackups {
            export: kafka.export(applications, redis),
            tables: kafka.tables(),
            peers: kafka.peers(),
            backlogs: Arc::clone(node.backlogs()),
            replica_lag: config.storage.redis.replica_lag,
        }
    }

    pub(super) fn queue_health(&self) -> HealthCheck {
        Arc::new(self.redis.health())
    }

    pub(super) fn application_topics(&self) -> Arc<dyn ApplicationTopics> {
        self.applications.topics()
    }

    pub(super) fn drop_stats(&self) -> Arc<dyn DropStats> {
        self.redis.drop_stats(&self.node_name)
    }

    pub(super) fn node_reports(&self) -> Arc<dyn NodeReports> {
        self.redis.node_reports(&self.node_name)
    }

    pub(super) fn events(&self, max_events: usize) -> history::EventLogs {
        history::EventLogs {
            clients: self.redis.events("clients", max_events),
            changes: self.redis.events("administration", max_events),
        }
    }

    /// Stops the Redis backend before the Kafka backend, so that the final commit of the log covers
    /// only messages that Redis has stored. Raises `timeout` to at least [`MIN_STOP_TIMEOUT`].
    /// Fails if this node is fenced, because it then cannot write that commit.
    pub(super) async fn stop(
        self,
        timeout: Duration,
        on_step: impl Fn(&'static str),
    ) -> Result<(), BoxError> {
        let Self { kafka, applications, redis, .. } = self;
        let timeout = timeout.max(MIN_STOP_TIMEOUT);
        on_step("saving the state of APPLICATION clients");
        applications.stop(timeout).await?;
        on_step("writing to Redis");
        redis.stop(timeout).await?;
        on_step("writing to Kafka and leaving the cluster");
        let peers = kafka.peers();
        let stopped = tokio::task::spawn_blocking(move || kafka.stop()).await?;
        // A clean stop does not set `is_fenced`: the node stops reading the log before it leaves
        // the cluster, so it never sees its own removal.
        if peers.is_fenced() {
            return Err(fenced_error(&peers.fenced().await));
        }
        Ok(stopped?)
    }
}
