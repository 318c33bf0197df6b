//! Storage settings, and how long messages are kept.

use std::path::PathBuf;
use std::time::Duration;

use sluice_limits::DEFAULT_QUEUE_MESSAGES;
use sluice_settings::Reader;
use sluice_storage_cluster::{KafkaConfig, RedisSettings, TopicConfig};
use sluice_storage_embedded::SyncMode;

use super::{auto, kafka, redis, volume};

/// The largest configurable size of a DEVICE queue (DEV-5). A higher value aborts startup.
const QUEUE_MESSAGES_MAX: usize = 100_000_000;
const _: () = assert!(DEFAULT_QUEUE_MESSAGES <= QUEUE_MESSAGES_MAX);

/// 1 PiB: the maximum for settings that have no natural upper limit.
pub(super) const PIB: u64 = 1 << 50;

/// The storage engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineKind {
    /// Everything in one folder.
    Embedded,
    /// Kafka and Redis.
    Cluster,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageConfig {
    pub engine: EngineKind,
    pub kafka: KafkaConfig,
    pub embedded: EmbeddedConfig,
    /// Only for the cluster engine.
    pub redis: RedisSettings,
    /// How often a cluster node checks that Kafka and Redis meet its needs.
    pub check_interval: Duration,
    /// Maximum number of messages in the queue of a DEVICE client (DEV-5). A full queue drops its
    /// oldest messages.
    pub device_queue_messages: usize,
    /// By how many bytes DEVICE queues may together exceed that limit. `None`: depends on the disk.
    pub device_burst_bytes: Option<u64>,
    /// Maximum size of a DEVICE queue in a cluster.
    pub device_queue_bytes: u64,
    /// How long a queued message is kept if it has no Message Expiry Interval (DEV-6).
    pub device_message_ttl: Duration,
    /// The retention for the queue of an APPLICATION client (APP-3).
    pub application: Retention,
    /// The retention for the backlog of a shared subscription of APPLICATION clients (SHR-4).
    pub application_shared: Retention,
}

/// Limits a queue by its total size and by the age of its messages. A queue that exceeds a limit
/// drops its oldest messages. `None`: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    pub bytes: Option<u64>,
    pub ttl: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmbeddedConfig {
    /// The data folder. It is created if it does not exist. Only one process can use it.
    pub path: PathBuf,
    pub sync: SyncMode,
    /// While messages arrive steadily, the log collects them for this long and syncs them together.
    pub group_commit: Duration,
    /// Maximum size of a log segment, which is allocated in advance.
    pub segment_bytes: u64,
    /// Before queues fill the volume, the largest drop their oldest messages instead of refusing new ones.
    pub drop_when_full: bool,
    /// Interval between checkpoints. A restart replays the log from the last one.
    pub checkpoint_period: Duration,
    /// The node reports the status DOWN if the free disk space falls below this. 0: no check.
    pub min_free_bytes: u64,
    /// The size of the volume that holds the data folder; `None`: unknown.
    pub volume_bytes: Option<u64>,
}

impl EmbeddedConfig {
    /// Measures the size that the data folder can reach. Blocks.
    pub fn usable_bytes(&self) -> Option<u64> {
        volume::usable_bytes(&self.path)
    }
}

/// TBMQ always uses Kafka and Redis. With its settings, each node would silently run alone.
fn warn_of_cluster_settings(r: &mut Reader<'_>) {
    const KEYS: [&str; 7] = [
        "queue.kafka.bootstrap.servers",
        "redis.cluster.nodes",
        "redis.connection.type",
        "redis.password",
        "redis.sentinel.sentinels",
        "redis.standalone.host",
        "redis.standalone.port",
    ];
    // A copy of the default configuration file sets all of them, but also sets the type.
    let is_meant = |key: &&str| !r.is_default(key) || (r.is_set(key) && !r.is_set("storage.type"));
    let keys: Vec<&str> = KEYS.into_iter().filter(is_meant).collect();
    if !keys.is_empty() {
        r.warnings.push(format!(
            "ignoring {}: this node runs alone, on embedded storage; to use Kafka and Redis, set \
             STORAGE_TYPE=cluster",
            keys.join(", ")
        ));
    }
}

pub(super) fn read(r: &mut Reader<'_>) -> StorageConfig {
    let engines = [("embedded", EngineKind::Embedded), ("cluster", EngineKind::Cluster)];
    let sync = [("always", SyncMode::Always), ("never", SyncMode::Never)];
    let kafka = kafka::read(r);
    let path: PathBuf =
        r.read("storage.embedded.path", "folder", |text| (!text.is_empty()).then(|| text.into()));
    let volume_bytes = volume::total_bytes(&path);
    let min_free_bytes = auto::read(r, "storage.embedded.min-free-bytes", "bytes", 0..=PIB)
        .unwrap_or_else(|| auto::share(volume_bytes, 20, 256 << 20) as u64);
    let checks_free_space = r.flag("management.health.diskspace.enabled");
    let engine = r.choice("storage.type", &engines);
    if engine == EngineKind::Embedded {
        warn_of_cluster_settings(r);
    }
    StorageConfig {
        engine,
        application: retention(r, &kafka.topics.application),
        application_shared: retention(r, &kafka.topics.application_shared),
        kafka,
        redis: redis::read(r),
        check_interval: r.millis("storage.check-interval-ms", 100..=86_400_000),
        embedded: EmbeddedConfig {
            path,
            volume_bytes,
            sync: r.choice("storage.embedded.sync", &sync),
            group_commit: r.millis("storage.embedded.group-commit-ms", 0..=20),
            segment_bytes: r.number("storage.embedded.segment-bytes", "bytes", 1 << 20..=1 << 32),
            drop_when_full: r.flag("storage.embedded.drop-when-full"),
            checkpoint_period: r.millis("storage.embedded.checkpoint-interval-ms", 10..=600_000),
            min_free_bytes: if checks_free_space { min_free_bytes } else { 0 },
        },
        device_queue_messages: r.number(
            "mqtt.persistent-session.device.persisted-messages.limit",
            "messages",
            1..=QUEUE_MESSAGES_MAX,
        ),
        device_queue_bytes: r.number(
            "mqtt.persistent-session.device.persisted-messages.limit-bytes",
            "bytes",
            1..=PIB,
        ),
        device_burst_bytes: burst_bytes(r),
        device_message_ttl: r
            .seconds("mqtt.persistent-session.device.persisted-messages.ttl", 1..=u32::MAX.into()),
    }
}

fn burst_bytes(r: &mut Reader<'_>) -> Option<u64> {
    let has_own_limit = r.is_set("mqtt.persistent-session.device.persisted-messages.limit");
    let key = "mqtt.persistent-session.device.persisted-messages.burst-bytes";
    r.read(key, format!("bytes, 0 to {PIB}, or auto"), |text| match text {
        "auto" => Some(has_own_limit.then_some(0)),
        text => sluice_settings::number(text, &(0..=PIB)).map(Some),
    })
}

/// Reads the retention from the configured properties of a Kafka topic. It applies to embedded
/// storage, too (APP-3).
fn retention(r: &mut Reader<'_>, topic: &TopicConfig) -> Retention {
    let mut number = |name: &str| {
        // If a property is given twice, the last value applies.
        let (_, text) = topic.properties.iter().rev().find(|(key, _)| key == name)?;
        let number = text.parse::<i64>().map_err(|_| format!("{text:?} is not a whole number"));
        let number = r.checked(&format!("{name} of {}", topic.name), number)?;
        // In Kafka, -1 means no limit.
        u64::try_from(number).ok()
    };
    Retention {
        bytes: number("retention.bytes"),
        ttl: number("retention.ms").map(Duration::from_millis),
    }
}
