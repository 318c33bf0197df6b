//! The storage engine of a cluster node: Kafka and Redis.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use sluice_admin::{Component, MeasuredStorage};
use sluice_cluster::Cluster;
use sluice_cluster_services::{Layout, LogId, Logs, Services};
use sluice_conversion::{Conversion, converted_logs};
use sluice_events::history::{AuditStorage, EventLogs};
use sluice_server::monitoring::{Archive, DropStore};
use sluice_server::problems::{STORED_RECORDS, STORED_RUNS};
use sluice_storage::{RunId, StorageError, Stores};
use sluice_storage_cluster::kafka::{self, Prepared};
use sluice_storage_cluster::{ApplicationLogs, Kafka, KafkaSettings, Redis};
use tokio::runtime::Handle;

use super::engine::{Engine, EngineLimits, EngineServices, StoredData, blocking, fenced_error};
use super::needs::{Monitor, Needs};
use super::topic_reload;
use crate::broker::node::{ClusterServices, cluster_settings, open_cluster};
use crate::broker::startup::WaitingFor;
use crate::config::Config;
use crate::config::record_limit::{max_packet_bytes, max_record_bytes};
use crate::error::BoxError;

/// The minimum time that a shutdown waits for pending writes. The configured shutdown timeout can
/// be zero, but even a healthy Kafka needs some time to answer.
const MIN_STOP_TIMEOUT: Duration = Duration::from_secs(15);

struct ClusterStorage {
    /// Dropped first, because its tasks use the services.
    cluster: Cluster,
    /// The logs and the tables.
    kafka: Arc<Kafka>,
    /// The Kafka topics that hold the queues of APPLICATION clients, the backlogs of their shared
    /// groups, and the messages of integrations.
    applications: ApplicationLogs,
    /// The cache, token buckets, the event history, drop statistics and node reports.
    redis: Redis,
    monitor: Monitor,
    node_name: String,
}

pub(crate) fn kafka_settings(config: &Config) -> KafkaSettings {
    let mut settings = KafkaSettings::new(config.storage.kafka.clone());
    settings.append_timeout = settings.append_timeout.max(config.session.append_timeout);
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
    let redis = Redis::start(config.storage.redis.clone());
    let (kafka, needs) = open_kafka(kafka_settings, &redis, waiting_for).await?;
    if let Some(warning) = packet_limit_warning(config, kafka.settings()) {
        tracing::warn!("{warning}");
    }
    let (settings, runtime) = (KafkaSettings::clone(kafka.settings()), Handle::current());
    let applications = blocking(move || ApplicationLogs::open(settings, runtime)).await?;
    let (reloaded, interval) =
        (applications.live_topics().settings(), config.storage.check_interval);
    let monitor = Monitor::start(needs, kafka.needs(), reloaded, redis.needs(), interval);
    let logs = open_logs(config, &kafka, &redis, &applications, waiting_for).await?;
    let services = Services { logs, tables: kafka.tables(), cache: redis.cache() };
    let join = || {
        let services = ClusterServices {
            services: services.clone(),
            topics: applications.topics(),
            quota_bucket: redis.quota_bucket(),
            device_bucket: redis.device_bucket(),
        };
        let mut settings = cluster_settings(config, new_run(), kafka.layout());
        settings.queues.is_command = !waiting_for.is_broker();
        open_cluster(config, settings, services)
    };
    let (cluster, stores) = waiting_for.when_available("Kafka", join).await?;
    if let Err(error) = check_partitions(&kafka, cluster.control().layout(), waiting_for) {
        cluster.stop(MIN_STOP_TIMEOUT).await?;
        return Err(error);
    }
    if waiting_for.is_broker() {
        cluster.control().spawn("syncs", kafka::adjust_syncs(Arc::clone(kafka.settings())));
    }
    let engine = ClusterStorage { cluster, kafka, applications, redis, monitor, node_name };
    Ok((Box::new(engine), stores))
}

/// `RandomState` gets its keys from the operating system.
pub(crate) fn new_run() -> RunId {
    RunId::from_random(RandomState::new().hash_one(()))
}

/// A broker first converts data of an earlier format. A command refuses such data.
async fn open_logs(
    config: &Config,
    kafka: &Arc<Kafka>,
    redis: &Redis,
    applications: &ApplicationLogs,
    waiting_for: &WaitingFor,
) -> Result<Arc<dyn Logs>, StorageError> {
    if !waiting_for.is_broker() {
        return waiting_for.when_available("Kafka", || converted_logs(kafka)).await;
    }
    let conversion = Conversion {
        kafka,
        redis,
        applications,
        node: &config.service.id,
        queues: cluster_settings(config, new_run(), kafka.layout()).queues,
        report: &|text| waiting_for.report(text),
    };
    waiting_for.when_available("Kafka or Redis", || conversion.run()).await
}

/// Compares the settings with the cluster's layout. Only a command may want more partitions.
fn check_partitions(
    kafka: &Kafka,
    actual: Layout,
    waiting_for: &WaitingFor,
) -> Result<(), BoxError> {
    let config = &kafka.settings().config;
    let publish = config.publish_partitions.unwrap_or(actual.publish);
    let queue = config.queue_partitions.unwrap_or(actual.queue);
    let wanted = Layout { publish, queue };
    let advice = if publish < actual.publish || queue < actual.queue {
        "make a backup, and restore it into a new cluster"
    } else if !actual.can_grow_to(wanted) {
        &format!(
            "choose a multiple of {} queue partitions, such as {}, and run `sluice add-partitions`",
            actual.queue,
            queue.next_multiple_of(actual.queue),
        )
    } else if wanted != actual && waiting_for.is_broker() {
        "stop all nodes, and run `sluice add-partitions`"
    } else {
        return Ok(kafka.check_layout(wanted)?);
    };
    Err(BoxError::from(format!(
        "the cluster has {} publish and {} queue partitions, but TB_KAFKA_PUBLISH_PARTITIONS and \
         TB_KAFKA_QUEUE_PARTITIONS ask for {publish} and {queue}: to change them, {advice} \
         (docs/upgrades.md); to keep them, set both to auto",
        actual.publish, actual.queue,
    )))
}

/// Checks both services, and opens Kafka. Only a new cluster waits for Redis, because there an
/// unavailable Redis is most likely a wrong address.
async fn open_kafka(
    settings: KafkaSettings,
    redis: &Redis,
    waiting_for: &WaitingFor,
) -> Result<(Arc<Kafka>, Needs), StorageError> {
    let prepare = || {
        let settings = settings.clone();
        blocking(move || kafka::prepare(settings))
    };
    let Prepared { settings, is_new_cluster, needs } =
        waiting_for.when_available("Kafka", prepare).await?;
    let redis_needs = if is_new_cluster {
        let check = || async {
            redis.connect_to_masters().await?;
            redis.needs().check().await
        };
        waiting_for.when_available("Redis", check).await
    } else {
        match redis.connect_to_masters().await {
            Ok(()) => redis.needs().check().await,
            Err(error @ StorageError::Unavailable(_)) => {
                tracing::warn!(%error, "starting without Redis; queues are slower until it is back");
                Ok(Vec::new())
            }
            Err(rejection) => return Err(rejection),
        }
    };
    // This must precede `Kafka::open`, after which the cluster is no longer new.
    let needs = Needs::at_start(is_new_cluster, needs, redis_needs)?;
    let open = || {
        let settings = settings.clone();
        blocking(move || Kafka::open(settings))
    };
    Ok((Arc::new(waiting_for.when_available("Kafka", open).await?), needs))
}

fn packet_limit_warning(config: &Config, settings: &KafkaSettings) -> Option<String> {
    let bytes = settings.max_packet_bytes;
    (bytes < max_packet_bytes(&config.listener)).then(|| {
        format!(
            "Kafka's record limit lowers the maximum packet size to {bytes} bytes; raise the \
             topics' max.message.bytes, or set max_payload_size of the listeners to at most that size"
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

/// The node stays ready, because a partition serves the clients of all nodes alike. A slow Kafka
/// would otherwise take every node out of the load balancer.
fn stalled_partitions(logs: &[LogId]) -> Option<Component> {
    let problem = match logs {
        [] => return None,
        [log] => format!("the partition {log} has not resumed"),
        [log, others @ ..] => {
            format!("the partition {log} and {} more have not resumed", others.len())
        }
    };
    Some(Component::degraded("partitions", problem))
}

impl Engine for ClusterStorage {
    fn services(&self, config: &Config) -> EngineServices {
        let Self { cluster, applications, redis, monitor, node_name, .. } = self;
        let services = monitor.health();
        let queues = cluster.queues().clone();
        let limited = cluster.queues().clone();
        let control = cluster.control().clone();
        let redis_problem = redis.health();
        let node_reports = redis.node_reports(node_name);
        let events =
            |name, divisor| redis.events(name, config.history.max_events.div_ceil(divisor));
        let drop_stats = redis.drop_stats(node_name);
        let drops = DropStore::Cluster(Arc::clone(&drop_stats));
        EngineServices {
            health: Arc::new(move || {
                // Without Redis, queued messages come from Kafka, so the node stays ready.
                let queues = match redis_problem() {
                    None => Component::up("queues"),
                    Some(problem) => Component::degraded("queues", problem),
                };
                let mut components = vec![queues, services()];
                components.extend(stalled_partitions(&control.stalled_partitions()));
                components
            }),
            event_logs: EventLogs {
                clients: events("clients", 1),
                audit: AuditStorage::open(config.history.max_events, events),
            },
            problem_log: redis.events("problems", STORED_RECORDS),
            run_log: redis.events("runs", STORED_RUNS),
            nearly_full_queues: Box::new(move || queues.nearly_full()),
            limits: EngineLimits {
                raise: Box::new(move |setting, value| limited.raise_limit(setting, value)),
                max_packet_bytes: self.max_packet_bytes(),
                topics: Some(
                    topic_reload::reloader(applications.live_topics(), &config.storage).into(),
                ),
            },
            archive: Archive::new(|name, steps| redis.events(name, steps), drops),
            stored_data: StoredData::Cluster(cluster.clone()),
            measured_storage: MeasuredStorage::Redis(Arc::clone(&node_reports)),
            application_topics: Some(applications.orphans()),
            drop_stats: Some(drop_stats),
            node_reports: Some(node_reports),
            disconnects_per_second: config.service.disconnects_per_second,
        }
    }

    fn follow_history(&self) {
        let (settings, history) = (Arc::clone(self.kafka.settings()), self.cluster.history());
        self.cluster.control().spawn("segments", kafka::adjust_segments(settings, history));
    }

    fn max_packet_bytes(&self) -> usize {
        self.kafka.settings().max_packet_bytes
    }

    fn cluster(&self) -> Option<Cluster> {
        Some(self.cluster.clone())
    }

    /// A node is fenced, for example, when it is declared failed.
    fn fenced(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(async { self.cluster.control().peers().fenced().await })
    }

    fn may_rejoin(&self) -> bool {
        self.cluster.control().peers().may_rejoin()
    }

    /// Raises `timeout` to at least [`MIN_STOP_TIMEOUT`]. Fails if this node is fenced.
    fn stop(
        self: Box<Self>,
        timeout: Duration,
        on_step: &dyn Fn(&'static str),
    ) -> LocalBoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            let Self { cluster, kafka, applications, redis, monitor, .. } = *self;
            drop(monitor);
            let timeout = timeout.max(MIN_STOP_TIMEOUT);
            on_step("saving the state of APPLICATION clients");
            let saved = applications.stop(timeout).await;
            // Leave even after a failure, so that the other nodes need not wait for missed heartbeats.
            on_step("writing to Kafka and leaving the cluster");
            let left = cluster.stop(timeout.max(kafka.settings().config.command_timeout)).await;
            tokio::task::spawn_blocking(move || drop((kafka, redis))).await?;
            let peers = cluster.control().peers();
            if peers.is_fenced() {
                return Err(fenced_error(&peers.fenced().await));
            }
            Ok(saved.and(left)?)
        })
    }
}
