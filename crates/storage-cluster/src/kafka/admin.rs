//! Creates, checks, changes and deletes topics, and deletes old records.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::metadata::Metadata;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_storage::{RetentionLimits, StorageError};
use tokio::time::Instant;

use super::KafkaSettings;
use super::health::{HealthCallbacks, KafkaHealth, unavailable};
use super::scan::watermarks;
use super::settings::STATE_BYTES;
use crate::TopicConfig;

/// The timeout of the first request to Kafka. It doubles with each attempt.
const INITIAL_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// After this time without a response from Kafka, no further request is sent, and the attempt to
/// open the storage fails. The starting node logs the error, and tries again.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a topic contains. This determines some of its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopicKind {
    /// The publish log. Its records are deleted only when no node needs them.
    Log,
    /// The rows of a table, compacted to the newest one of each key.
    Table,
    /// Commits and other state: compacted, with few but large records.
    State,
    /// The queue of an APPLICATION client, of a shared group of such clients, or of an integration.
    /// Its retention is configurable (APP-3).
    Application,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RequiredTopic<'a> {
    pub(super) config: &'a TopicConfig,
    pub(super) kind: TopicKind,
}

pub(super) struct TopicAdmin {
    client: AdminClient<HealthCallbacks>,
    timeout: Duration,
}

/// Waits until a Kafka broker responds. Fails without retrying if Kafka rejects this node's
/// credentials or certificate. Only the error callback reports that; the metadata request just
/// times out.
pub(super) fn await_broker(
    settings: &KafkaSettings,
    health: &Arc<KafkaHealth>,
) -> Result<(), StorageError> {
    let callbacks = HealthCallbacks(Arc::clone(health));
    let client: BaseConsumer<HealthCallbacks> =
        BaseConsumer::from_config_and_context(&settings.admin(), callbacks).map_err(|error| {
            StorageError::Rejected(format!("invalid Kafka client settings: {error}"))
        })?;
    let deadline = Instant::now() + FIRST_CONTACT_TIMEOUT;
    let log_topic = settings.topic_name(&settings.config.topics.log);
    let mut timeout = INITIAL_REQUEST_TIMEOUT;
    loop {
        let metadata = client.fetch_metadata(Some(&log_topic), timeout);
        // Polling runs the error callback.
        while client.poll(Duration::ZERO).is_some() {}
        match (metadata, health.rejection()) {
            (Ok(_), _) => return Ok(()),
            (Err(_), Some(rejection)) => return Err(rejection),
            (Err(error), None) if Instant::now() > deadline => {
                return Err(unavailable("no Kafka broker is responding", &error));
            }
            (Err(_), None) => timeout *= 2,
        }
    }
}

impl TopicAdmin {
    pub(super) fn new(
        settings: &KafkaSettings,
        health: Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        let callbacks = HealthCallbacks(health);
        let client = AdminClient::from_config_and_context(&settings.admin(), callbacks)
            .map_err(|error| unavailable("cannot create a Kafka client", &error))?;
        Ok(Self { client, timeout: settings.config.command_timeout })
    }

    /// Fetches the metadata of one topic only, because a cluster can have many thousands of topics.
    fn metadata(&self, topic: &str) -> Result<Metadata, StorageError> {
        self.client
            .inner()
            .fetch_metadata(Some(topic), self.timeout)
            .map_err(|error| unavailable("no Kafka broker is responding", &error))
    }

    fn broker_count(&self, settings: &KafkaSettings) -> Result<usize, StorageError> {
        Ok(self.metadata(&settings.topic_name(&settings.config.topics.log))?.brokers().len())
    }

    /// The number of replicas of a topic, including those on brokers that are down.
    fn replica_count(&self, topic: &str) -> Result<usize, StorageError> {
        let metadata = self.metadata(topic)?;
        let partition = metadata.topics().first().and_then(|topic| topic.partitions().first());
        let count = partition.map(|partition| partition.replicas().len());
        count.ok_or_else(|| StorageError::Unavailable(format!("cannot look up topic {topic}")))
    }

    /// Returns `None` if the topic does not exist, has an error, or a partition has no leader yet.
    fn partition_count(&self, topic: &str) -> Result<Option<u32>, StorageError> {
        let metadata = self.metadata(topic)?;
        let usable = metadata.topics().iter().find(|topic| {
            let has_leaders = topic.partitions().iter().all(|partition| partition.leader() >= 0);
            topic.error().is_none() && !topic.partitions().is_empty() && has_leaders
        });
        Ok(usable.map(|topic| topic.partitions().len() as u32))
    }

    /// Whether a broker answers.
    pub(super) fn ping(&self, topic: &str, timeout: Duration) -> bool {
        self.client.inner().fetch_metadata(Some(topic), timeout).is_ok()
    }

    /// The first offset of a topic with one partition, and the offset of its next record.
    pub(super) fn watermarks(&self, topic: &str) -> Result<(u64, u64), StorageError> {
        watermarks(self.client.inner(), topic, 0, self.timeout)
    }

    /// Creates missing topics and checks the settings of the others. Returns the number of
    /// partitions of each topic.
    pub(super) fn ensure_topics(
        &self,
        settings: &KafkaSettings,
        required: &[RequiredTopic<'_>],
    ) -> Result<BTreeMap<String, u32>, StorageError> {
        let mut partitions = BTreeMap::new();
        let mut existing = Vec::new();
        let mut missing = Vec::new();
        for topic in required {
            let name = settings.topic_name(topic.config);
            if let Some(count) = self.partition_count(&name)? {
                partitions.insert(name.clone(), count);
                existing.push((name, *topic));
            } else {
                missing.push((name, *topic));
            }
        }
        self.check_settings(settings, &existing);
        if missing.is_empty() {
            return Ok(partitions);
        }
        // At the first start, some of the bootstrap servers may not be up yet. Topics that were
        // created without them would have too few replicas forever.
        let listed_brokers = settings.config.servers.split(',').count();
        self.create(settings, &missing, self.broker_count(settings)?.max(listed_brokers))?;
        let deadline = Instant::now() + self.timeout;
        for (name, _) in missing {
            let count = self.await_leaders(&name, deadline)?;
            partitions.insert(name, count);
        }
        Ok(partitions)
    }

    /// Waits until all partitions of a new topic have a leader, and returns their number.
    fn await_leaders(&self, topic: &str, deadline: Instant) -> Result<u32, StorageError> {
        loop {
            if let Some(count) = self.partition_count(topic)? {
                return Ok(count);
            }
            if Instant::now() > deadline {
                return Err(StorageError::Unavailable(format!("topic {topic} has no leader yet")));
            }
            std::thread::sleep(LEADER_POLL_INTERVAL);
        }
    }

    /// Creates a topic, unless it exists. Brokers that are down also get replicas, if Kafka allows
    /// it.
    pub(super) fn create_topic(
        &self,
        settings: &KafkaSettings,
        config: &TopicConfig,
        kind: TopicKind,
    ) -> Result<(), StorageError> {
        let name = settings.topic_name(config);
        let topic = [(name.clone(), RequiredTopic { config, kind })];
        let live_brokers = self.broker_count(settings)?;
        // Metadata lists only live brokers. The publish log's replica count shows whether there are
        // more brokers.
        let replicas = self.replica_count(&settings.topic_name(&settings.config.topics.log))?;
        create_with_fallback(&name, replicas, live_brokers, |brokers| {
            self.try_create(settings, &topic, brokers)
        })
    }

    /// Changes the size and age limits of an integration's topic.
    pub(super) fn set_retention(
        &self,
        settings: &KafkaSettings,
        config: &TopicConfig,
        limits: RetentionLimits,
    ) -> Result<(), StorageError> {
        let mut config = config.clone();
        config.properties.retain(|(name, _)| !name.starts_with("retention."));
        let values = [
            ("retention.bytes", limits.max_bytes.to_string()),
            ("retention.ms", limits.max_age.as_millis().to_string()),
        ];
        config.properties.extend(values.map(|(name, value)| (name.to_owned(), value)));
        let name = settings.topic_name(&config);
        let topic = RequiredTopic { config: &config, kind: TopicKind::Application };
        // This request replaces all settings of the topic, so it must include the unchanged ones.
        let spec = TopicSpec::new(settings, &topic, self.replica_count(&name)?)?;
        let change = AlterConfig::new(ResourceSpecifier::Topic(&name));
        let change =
            spec.settings.iter().fold(change, |change, (key, value)| change.set(key, value));
        let options = AdminOptions::new().request_timeout(Some(self.timeout));
        let failure = format!("cannot change the retention of topic {name}");
        let results = block_on(self.client.alter_configs(&[change], &options))
            .map_err(|error| unavailable(&failure, &error))?;
        match results.into_iter().next() {
            Some(Err((_, code))) => Err(StorageError::Unavailable(format!("{failure}: {code}"))),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    /// Asks Kafka's controller whether a topic exists, because the metadata of other brokers may
    /// not contain a new topic yet.
    pub(super) fn topic_exists(&self, name: &str) -> Result<bool, StorageError> {
        let failure = format!("cannot look up topic {name}");
        // With `validate_only`, the controller checks the request but does not create the topic.
        let options = AdminOptions::new().request_timeout(Some(self.timeout)).validate_only(true);
        let topic = NewTopic::new(name, 1, TopicReplication::Fixed(1));
        let results = block_on(self.client.create_topics(&[topic], &options))
            .map_err(|error| unavailable(&failure, &error))?;
        match results.into_iter().next() {
            Some(Err((_, RDKafkaErrorCode::TopicAlreadyExists))) => Ok(true),
            // Kafka applies its policy for new topics only if the topic does not exist.
            Some(Ok(_) | Err((_, RDKafkaErrorCode::PolicyViolation))) => Ok(false),
            Some(Err((_, code))) => Err(StorageError::Unavailable(format!("{failure}: {code}"))),
            None => Err(StorageError::Unavailable(failure)),
        }
    }

    /// Deletes a topic, if it exists.
    pub(super) fn delete_topic(&self, name: &str) -> Result<(), StorageError> {
        let failure = format!("cannot delete topic {name}");
        let options = AdminOptions::new().request_timeout(Some(self.timeout));
        let results = block_on(self.client.delete_topics(&[name], &options))
            .map_err(|error| unavailable(&failure, &error))?;
        for result in results {
            match result {
                Ok(_) | Err((_, RDKafkaErrorCode::UnknownTopicOrPartition)) => {}
                Err((_, code)) => {
                    return Err(StorageError::Unavailable(format!("{failure}: {code}")));
                }
            }
        }
        Ok(())
    }

    fn create(
        &self,
        settings: &KafkaSettings,
        topics: &[(String, RequiredTopic<'_>)],
        brokers: usize,
    ) -> Result<(), StorageError> {
        let created = self.try_create(settings, topics, brokers)?;
        created.map_err(|(name, code)| cannot_create(&name, code))
    }

    fn try_create(
        &self,
        settings: &KafkaSettings,
        topics: &[(String, RequiredTopic<'_>)],
        brokers: usize,
    ) -> CreateResult {
        let specs: Vec<TopicSpec> = topics
            .iter()
            .map(|(_, topic)| TopicSpec::new(settings, topic, brokers))
            .collect::<Result<_, _>>()?;
        let new_topics: Vec<NewTopic<'_>> = topics
            .iter()
            .zip(&specs)
            .map(|((name, _), spec)| {
                let replication = TopicReplication::Fixed(spec.replication);
                let topic = NewTopic::new(name, spec.partitions, replication);
                spec.settings.iter().fold(topic, |topic, (key, value)| topic.set(key, value))
            })
            .collect();
        let options = AdminOptions::new()
            .request_timeout(Some(self.timeout))
            .operation_timeout(Some(self.timeout));
        let results = block_on(self.client.create_topics(&new_topics, &options))
            .map_err(|error| unavailable("cannot create topics", &error))?;
        for result in results {
            match result {
                Ok(name) => tracing::info!(topic = name, "created a topic"),
                // Another node has created it.
                Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        Ok(Ok(()))
    }

    /// Warns about settings of existing topics that can cause data loss.
    fn check_settings(&self, settings: &KafkaSettings, topics: &[(String, RequiredTopic<'_>)]) {
        if topics.is_empty() {
            return;
        }
        let resources: Vec<ResourceSpecifier<'_>> =
            topics.iter().map(|(name, _)| ResourceSpecifier::Topic(name)).collect();
        let options = AdminOptions::new().request_timeout(Some(self.timeout));
        let configs = match block_on(self.client.describe_configs(&resources, &options)) {
            Ok(configs) => configs,
            Err(error) => {
                tracing::info!(%error, "cannot check the settings of Kafka topics");
                return;
            }
        };
        for ((name, topic), config) in topics.iter().zip(configs) {
            let Ok(config) = config else { continue };
            for (setting, expected) in topic.kind.fixed_settings(settings) {
                let Some(value) = config.get(setting).and_then(|entry| entry.value.clone()) else {
                    continue;
                };
                if !is_sufficient(setting, &value, &expected) {
                    tracing::warn!(
                        topic = name,
                        setting,
                        value,
                        expected,
                        "{}",
                        topic.kind.warning()
                    );
                }
            }
        }
    }

    /// Deletes the records below an offset from a single-partition topic.
    pub(super) fn delete_records_below(
        &self,
        topic: &str,
        offset: u64,
    ) -> Result<(), StorageError> {
        let failed = |error| unavailable(&format!("cannot delete records of {topic}"), &error);
        let mut list = TopicPartitionList::new();
        let offset = Offset::Offset(i64::try_from(offset).unwrap_or(i64::MAX));
        list.add_partition_offset(topic, 0, offset).map_err(failed)?;
        let options = AdminOptions::new().request_timeout(Some(self.timeout));
        let results = block_on(self.client.delete_records(&list, &options)).map_err(failed)?;
        for result in results.elements() {
            result.error().map_err(failed)?;
        }
        Ok(())
    }
}

/// The outer error means that the request failed. The inner error is the first topic that Kafka
/// refused, and the reason.
type CreateResult = Result<Result<(), (String, RDKafkaErrorCode)>, StorageError>;

/// Calls `create` with the larger of `replicas` and `live_brokers`. If Kafka refuses that many
/// replicas because a broker is down, tries again with `live_brokers`. In KRaft mode, Kafka can
/// place a replica on a broker that is down; in ZooKeeper mode, it cannot.
fn create_with_fallback(
    topic: &str,
    replicas: usize,
    live_brokers: usize,
    mut create: impl FnMut(usize) -> CreateResult,
) -> Result<(), StorageError> {
    let created = match create(replicas.max(live_brokers))? {
        Err((_, RDKafkaErrorCode::InvalidReplicationFactor)) if live_brokers < replicas => {
            tracing::warn!(
                topic,
                live_brokers,
                "creating a topic with fewer replicas, because a Kafka broker is down"
            );
            create(live_brokers)?
        }
        created => created,
    };
    created.map_err(|(name, code)| cannot_create(&name, code))
}

/// Whether a topic's setting has the expected value. The message size limit may also be higher.
fn is_sufficient(setting: &str, value: &str, expected: &str) -> bool {
    let number = |text: &str| text.parse::<u64>().ok();
    value == expected || setting == MAX_MESSAGE_BYTES_KEY && number(value) > number(expected)
}

fn cannot_create(topic: &str, code: RDKafkaErrorCode) -> StorageError {
    match code {
        RDKafkaErrorCode::TopicAuthorizationFailed
        | RDKafkaErrorCode::ClusterAuthorizationFailed => StorageError::Rejected(format!(
            "no permission to create topic {topic}: grant CREATE, or create the topic yourself"
        )),
        // More brokers may still be starting.
        RDKafkaErrorCode::InvalidReplicationFactor => StorageError::Unavailable(format!(
            "cannot create topic {topic}: it needs more replicas than there are Kafka brokers"
        )),
        RDKafkaErrorCode::InvalidConfig | RDKafkaErrorCode::PolicyViolation => {
            StorageError::Rejected(format!(
                "cannot create topic {topic}: Kafka rejected its topic-properties ({code})"
            ))
        }
        other => StorageError::Unavailable(format!("cannot create topic {topic}: {other}")),
    }
}

const MAX_MESSAGE_BYTES_KEY: &str = "max.message.bytes";

/// These make Kafka compact a topic within minutes, so that a starting node need not read the rows
/// of many short-lived sessions.
const COMPACTION_SETTINGS: [(&str, &str); 4] = [
    ("segment.bytes", "33554432"),     // 32 MiB
    ("delete.retention.ms", "300000"), // 5 minutes
    ("segment.ms", "300000"),
    ("min.cleanable.dirty.ratio", "0.2"),
];

/// The segment size of APPLICATION topics: 25 MiB, as in TBMQ (another MQTT broker).
const APPLICATION_SEGMENT_BYTES: &str = "26214400";

/// The replication factor of a new topic, unless it is configured or there are fewer brokers.
const DEFAULT_REPLICAS: usize = 3;

/// How to create a topic.
struct TopicSpec {
    partitions: i32,
    replication: i32,
    settings: BTreeMap<String, String>,
}

impl TopicSpec {
    fn new(
        settings: &KafkaSettings,
        topic: &RequiredTopic<'_>,
        brokers: usize,
    ) -> Result<Self, StorageError> {
        let fixed = topic.kind.fixed_settings(settings);
        let mut spec = Self {
            partitions: 1,
            replication: brokers.min(DEFAULT_REPLICAS) as i32,
            settings: fixed.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
        };
        for (key, value) in &topic.config.properties {
            let number = || {
                value.parse::<i32>().map_err(|_| {
                    let topic = &topic.config.name;
                    StorageError::Rejected(format!(
                        "{key} of topic {topic} is not a number: {value}"
                    ))
                })
            };
            match key.as_str() {
                "partitions" => spec.partitions = number()?,
                "replication.factor" => spec.replication = number()?,
                _ => spec.set_default(key, value),
            }
        }
        match topic.kind {
            // Records must have a total order.
            TopicKind::Log => spec.partitions = 1,
            TopicKind::Table | TopicKind::State => {
                for (key, value) in COMPACTION_SETTINGS {
                    spec.set_default(key, value);
                }
            }
            TopicKind::Application => {
                spec.partitions = 1;
                // Kafka deletes whole segments, so they must be small compared with the retention.
                spec.set_default("segment.bytes", APPLICATION_SEGMENT_BYTES);
            }
        }
        spec.fit_largest_message_into_segment();
        // Require two in-sync replicas only if writes can still succeed while one broker is down.
        let min_in_sync = if spec.replication >= 3 { "2" } else { "1" };
        spec.set_default("min.insync.replicas", min_in_sync);
        Ok(spec)
    }

    /// Raises `segment.bytes` to the message size limit, even if the operator has configured a
    /// lower value. Kafka rejects a batch that is larger than a segment.
    fn fit_largest_message_into_segment(&mut self) {
        let number = |key: &str| self.settings.get(key).and_then(|text| text.parse::<u64>().ok());
        if let (Some(segment), Some(message)) =
            (number("segment.bytes"), number(MAX_MESSAGE_BYTES_KEY))
            && segment < message
        {
            self.settings.insert("segment.bytes".to_owned(), message.to_string());
        }
    }

    fn set_default(&mut self, key: &str, value: &str) {
        self.settings.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
}

impl TopicKind {
    /// Settings without which the topic could lose messages or rows. They take precedence over the
    /// configured properties.
    fn fixed_settings(self, settings: &KafkaSettings) -> Vec<(&'static str, String)> {
        let fixed: &[(&str, &str)] = match self {
            // Records must not be deleted by age or size.
            Self::Log => {
                &[("cleanup.policy", "delete"), ("retention.ms", "-1"), ("retention.bytes", "-1")]
            }
            Self::Table | Self::State => &[("cleanup.policy", "compact")],
            Self::Application => &[("cleanup.policy", "delete")],
        };
        let max_message_bytes = match self {
            Self::Log | Self::Table | Self::Application => settings.max_message_bytes(),
            Self::State => STATE_BYTES,
        };
        let mut settings = vec![(MAX_MESSAGE_BYTES_KEY, max_message_bytes.to_string())];
        settings.extend(fixed.iter().map(|(key, value)| (*key, (*value).to_owned())));
        settings
    }

    /// The warning to log if a topic deviates from [`Self::fixed_settings`].
    fn warning(self) -> &'static str {
        match self {
            Self::Log | Self::Application => "this topic setting can cause message loss",
            Self::Table | Self::State => "this topic setting can cause table rows to be lost",
        }
    }
}

// === blocking calls ===

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks this thread until one of librdkafka's threads completes the future.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(answer) => return answer,
            Poll::Pending => std::thread::park(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KafkaConfig;

    #[test]
    fn topics_are_created_with_their_configured_properties() {
        let settings = KafkaSettings::new(KafkaConfig::default());
        let properties = [("partitions", "4"), ("segment.bytes", "2097152"), ("retention.ms", "5")];
        let properties = properties.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let config = TopicConfig { properties: properties.to_vec(), ..TopicConfig::default() };
        let spec = |config, kind, brokers| {
            TopicSpec::new(&settings, &RequiredTopic { config, kind }, brokers).expect("is valid")
        };
        let table = spec(&config, TopicKind::Table, 3);
        assert_eq!((table.partitions, table.replication), (4, 3));
        assert_eq!(table.settings["min.insync.replicas"], "2");
        assert_eq!(table.settings["segment.bytes"], "2097152");
        let log = spec(&config, TopicKind::Log, 3);
        assert_eq!((log.partitions, &*log.settings["retention.ms"]), (1, "-1"));
        let default = spec(&TopicConfig::default(), TopicKind::Table, 1);
        assert_eq!((default.partitions, default.replication), (1, 1));
        assert_eq!(default.settings["cleanup.policy"], "compact");
        assert_eq!(default.settings["min.insync.replicas"], "1");
    }

    /// Kafka rejects a batch that is larger than a segment.
    #[test]
    fn the_largest_message_fits_into_a_segment() {
        let mut settings = KafkaSettings::new(KafkaConfig::default());
        settings.max_record_bytes = 100 << 20;
        let properties = vec![("segment.bytes".to_owned(), "1048576".to_owned())];
        let configured = TopicConfig { properties, ..TopicConfig::default() };
        let default = TopicConfig::default();
        for (config, kind) in [
            (&default, TopicKind::Application),
            (&default, TopicKind::Table),
            (&configured, TopicKind::Application),
            (&configured, TopicKind::Log),
            (&configured, TopicKind::State),
        ] {
            let topic = RequiredTopic { config, kind };
            let spec = TopicSpec::new(&settings, &topic, 1).expect("is valid");
            let max_message_bytes = &spec.settings[MAX_MESSAGE_BYTES_KEY];
            assert_eq!(&spec.settings["segment.bytes"], max_message_bytes, "{kind:?}");
        }
    }

    #[test]
    fn a_topic_gets_fewer_replicas_only_if_kafka_cannot_use_a_broker_that_is_down() {
        // Returns the replica counts that were requested, and whether the topic was created.
        let create = |live_brokers: usize, max_replicas: usize, refusal: RDKafkaErrorCode| {
            let mut requests = Vec::new();
            let created = create_with_fallback("t", 3, live_brokers, |replicas| {
                requests.push(replicas);
                Ok(if replicas <= max_replicas { Ok(()) } else { Err(("t".to_owned(), refusal)) })
            });
            (requests, created.is_ok())
        };
        let too_many = RDKafkaErrorCode::InvalidReplicationFactor;
        assert_eq!(create(2, 3, too_many), (vec![3], true), "KRaft");
        assert_eq!(create(2, 2, too_many), (vec![3, 2], true), "ZooKeeper");
        assert_eq!(create(2, 1, too_many), (vec![3, 2], false), "another broker has failed");
        assert_eq!(create(3, 2, too_many), (vec![3], false), "no broker is known to be down");
        assert_eq!(create(2, 2, RDKafkaErrorCode::PolicyViolation), (vec![3], false));
    }
}
