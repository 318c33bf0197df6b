//! The storage engine of a cluster node: Kafka and Redis.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use sluice_admin::{Component, MeasuredStorage};
use sluice_events::history::EventLogs;
use sluice_storage::{StorageError, Stores};
use sluice_storage_cluster::kafka::{self, Prepared};
use sluice_storage_cluster::{ApplicationLogs, Kafka, KafkaSettings, Redis};

use super::engine::{ClusterData, Engine, EngineServices, StoredData, blocking, fenced_error};
use super::needs::{Monitor, Needs};
use crate::broker::limits;
use crate::broker::startup::WaitingFor;
use crate::config::Config;
use crate::config::record_limit::{max_packet_bytes, max_record_bytes};
use crate::error::BoxError;

/// The minimum time that a shutdown waits for pending writes. The configured shutdown timeout can
/// be zero, but even a healthy Redis needs some time to answer.
const MIN_STOP_TIMEOUT: Duration = Duration::from_secs(15);

struct ClusterStorage {
    /// The publish log and the tables.
    kafka: Kafka,
    /// The Kafka topics that hold the queues of APPLICATION clients, the backlogs of their shared
    /// groups, and the messages of integrations.
    applications: ApplicationLogs,
    /// DEVICE queues, the acknowledgements of APPLICATION clients, token buckets, the event
    /// history, drop statistics and node reports.
    redis: Redis,
    monitor: Monitor,
    node_name: String,
}

pub(crate) fn kafka_settings(config: &Config) -> KafkaSettings {
    let mut settings = KafkaSettings::new(config.storage.kafka.clone());
    settings.node = config.service.id.to_string();
    settings.max_packet_bytes = max_packet_bytes(&config.listener);
    settings.max_record_bytes = max_record_bytes(&config.listener);
    settings
}

pub(super) async fn open(
    config: &Config,
    waiting_for: &WaitingFor,
) -> Result<(Box<dyn Engine>, Stores), BoxError> {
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
    let (kafka, kafka_settings, needs) = open_kafka(kafka_settings, &redis, waiting_for).await?;
    if let Some(warning) = packet_limit_warning(config, &kafka_settings) {
        tracing::warn!("{warning}");
    }
    let monitor =
        Monitor::start(needs, kafka.needs(), redis.needs(), config.storage.check_interval);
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
    Ok((Box::new(ClusterStorage { kafka, applications, redis, monitor, node_name }), stores))
}

/// Checks both services, and joins the cluster. Returns the settings that fit this Kafka.
async fn open_kafka(
    settings: KafkaSettings,
    redis: &Redis,
    waiting_for: &WaitingFor,
) -> Result<(Kafka, KafkaSettings, Needs), StorageError> {
    let prepare = || {
        let settings = settings.clone();
        blocking(move || kafka::prepare(settings))
    };
    let Prepared { settings, is_new_cluster, needs } =
        waiting_for.when_available("Kafka", prepare).await?;
    let redis = redis.needs();
    let redis_needs = if is_new_cluster {
        waiting_for.when_available("Redis", || redis.check()).await
    } else {
        redis.check().await
    };
    // This must precede `Kafka::open`, after which the cluster is no longer new.
    let needs = Needs::at_start(is_new_cluster, needs, redis_needs)?;
    let open = || {
        let settings = settings.clone();
        blocking(move || Kafka::open(settings))
    };
    Ok((waiting_for.when_available("Kafka", open).await?, settings, needs))
}

fn packet_limit_warning(config: &Config, settings: &KafkaSettings) -> Option<String> {
    let bytes = settings.max_packet_bytes;
    (bytes < max_packet_bytes(&config.listener)).then(|| {
        format!(
            "Kafka's record limit lowers the maximum packet size to {bytes} bytes; to confirm \
             this, set max_payload_size of the listeners to at most that value"
        )
    })
}

/// Checks both services as a start does, but changes nothing and does not wait for them. Returns
/// the warnings, or all problems.
pub(crate) async fn inspect(config: &Config) -> Result<Vec<String>, Vec<String>> {
    let settings = kafka_settings(config);
    let (kafka, redis) = tokio::join!(blocking(move || kafka::inspect(settings)), async {
        let redis = Redis::connect(config.storage.redis.clone()).await?;
        redis.needs().check().await
    });
    let warning = kafka.as_ref().ok().and_then(|(fitted, _)| packet_limit_warning(config, fitted));
    let mut problems = Vec::new();
    for (service, outcome) in [("Kafka", kafka.map(|(_, needs)| needs)), ("Redis", redis)] {
        match outcome {
            Ok(needs) => problems.extend(needs.iter().map(ToString::to_string)),
            Err(error) => problems.push(format!("cannot check {service}: {error}")),
        }
    }
    if problems.is_empty() { Ok(warning.into_iter().collect()) } else { Err(problems) }
}

impl Engine for ClusterStorage {
    fn services(&self, config: &Config) -> EngineServices {
        let Self { kafka, applications, redis, monitor, node_name } = self;
        let services = monitor.health();
        let redis_problem = redis.health();
        let node_reports = redis.node_reports(node_name);
        let events = |name| redis.events(name, config.history.max_events);
        EngineServices {
            health: Arc::new(move || {
                vec![Component::up_or_down("queues", redis_problem()), services()]
            }),
            event_logs: EventLogs { clients: events("clients"), changes: events("administration") },
            stored_data: StoredData::Cluster(ClusterData {
                export: kafka.export(applications, redis),
                tables: kafka.tables(),
                peers: kafka.peers(),
                replica_lag: config.storage.redis.replica_lag,
            }),
            measured_storage: MeasuredStorage::Redis(Arc::clone(&node_reports)),
            application_topics: Some(applications.topics()),
            drop_stats: Some(redis.drop_stats(node_name)),
            node_reports: Some(node_reports),
            disconnects_per_second: config.service.disconnects_per_second,
        }
    }

    fn max_packet_bytes(&self) -> usize {
        self.kafka.log().max_message_bytes()
    }

    /// A node is fenced, for example, when it is declared failed.
    fn fenced(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(async { self.kafka.peers().fenced().await })
    }

    /// Stops the Redis backend before the Kafka backend, so that the final commit of the log covers
    /// only messages that Redis has stored. Raises `timeout` to at least [`MIN_STOP_TIMEOUT`].
    /// Fails if this node is fenced, because it then cannot write that commit.
    fn stop(
        self: Box<Self>,
        timeout: Duration,
        on_step: &dyn Fn(&'static str),
    ) -> LocalBoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let Self { kafka, applications, redis, monitor, .. } = *self;
            drop(monitor);
            let timeout = timeout.max(MIN_STOP_TIMEOUT);
            on_step("saving the state of APPLICATION clients");
            applications.stop(timeout).await?;
            on_step("writing to Redis");
            redis.stop(timeout).await?;
            on_step("writing to Kafka and leaving the cluster");
            let peers = kafka.peers();
            let stopped = tokio::task::spawn_blocking(move || kafka.stop()).await?;
            // A clean stop does not set `is_fenced`: the node stops reading the log before it
            // leaves the cluster, so it never sees its own removal.
            if peers.is_fenced() {
                return Err(fenced_error(&peers.fenced().await));
            }
            Ok(stopped?)
        })
    }
}
