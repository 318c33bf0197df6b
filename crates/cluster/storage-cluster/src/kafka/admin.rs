//! Describes, changes and deletes topics, and deletes old records. `creation` creates topics.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, ConfigEntry, ResourceSpecifier};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::metadata::{Metadata, MetadataTopic};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_outbound::kafka::Watched;
use sluice_storage::{RetentionLimits, StorageError};
use tokio::time::Instant;

use super::health::{HealthCallbacks, KafkaHealth, unavailable};
use super::native_admin::{AclOperation, Refusal, Request};
use super::scan::watermarks;
use super::settings::KafkaSettings;
use super::threads::block_on;
use super::topic_spec::{Properties, sizes_to_raise};
use crate::TopicConfig;

/// The timeout of the first request to Kafka. It doubles with each attempt.
const INITIAL_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// After this time without a response from Kafka, no further request is sent, and the attempt to
/// open the storage fails. The starting node logs the error, and tries again.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the errors and log lines of a failed request are handled.
const CALLBACK_TIME: Duration = Duration::from_millis(100);
pub(super) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Limits the wait for a frozen broker, which accepts requests but does not answer them.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The topic in which Kafka keeps the state of all transactions.
pub(super) const TRANSACTION_LOG: &str = "__transaction_state";

pub(super) struct TopicAdmin {
    pub(super) client: Arc<Watched<AdminClient<HealthCallbacks>>>,
    pub(super) timeout: Duration,
}

/// Waits until a Kafka broker responds. Fails without retrying if Kafka rejects this node's
/// credentials or certificate. Only the error callback reports that; the metadata request just
/// times out.
pub(super) fn await_broker(
    settings: &KafkaSettings,
    health: &Arc<KafkaHealth>,
) -> Result<(), StorageError> {
    let callbacks = HealthCallbacks(Arc::clone(health));
    let client: Watched<BaseConsumer<HealthCallbacks>> =
        Watched::with_context(&settings.admin(), callbacks).map_err(|error| {
            StorageError::Rejected(format!("invalid Kafka client settings: {error}"))
        })?;
    let deadline = Instant::now() + FIRST_CONTACT_TIMEOUT;
    let log_topic = settings.topic_name(&settings.config.topics.log);
    let mut timeout = INITIAL_REQUEST_TIMEOUT;
    loop {
        let metadata = client.fetch_metadata(Some(&log_topic), timeout);
        // Polling runs the error callback. A poll without a timeout would end at the first log line.
        let polling = Instant::now();
        while metadata.is_err() && polling.elapsed() < CALLBACK_TIME {
            client.poll(CALLBACK_TIME);
        }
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
        let client = Watched::with_context(&settings.admin(), callbacks)
            .map_err(|error| unavailable("cannot create a Kafka client", &error))?;
        Ok(Self { client: Arc::new(client), timeout: settings.config.command_timeout })
    }

    /// The same client, for requests that must not hold up a start.
    pub(super) fn with_short_timeout(&self) -> Self {
        Self { client: Arc::clone(&self.client), timeout: self.timeout.min(SHORT_TIMEOUT) }
    }

    /// Repeats `ask` with a short timeout until Kafka answers, or the regular timeout has passed.
    pub(super) fn in_short_attempts<T>(
        &self,
        topic: &str,
        ask: impl Fn(&Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let deadline = Instant::now() + self.timeout;
        let admin = self.with_short_timeout();
        loop {
            match ask(&admin) {
                Err(StorageError::Unavailable(_)) if Instant::now() + admin.timeout < deadline => {}
                answer => return answer,
            }
            std::thread::sleep(LEADER_POLL_INTERVAL);
            // Admin requests go to the broker that the latest metadata names as the controller.
            admin.ping(topic, INITIAL_REQUEST_TIMEOUT);
        }
    }

    /// Fetches the metadata of one topic only, because a cluster can have many thousands of topics.
    pub(super) fn metadata(&self, topic: &str) -> Result<Metadata, StorageError> {
        self.fetch_metadata(Some(topic))
    }

    pub(super) fn metadata_of_all_topics(&self) -> Result<Metadata, StorageError> {
        self.fetch_metadata(None)
    }

    fn fetch_metadata(&self, topic: Option<&str>) -> Result<Metadata, StorageError> {
        self.client
            .inner()
            .fetch_metadata(topic, self.timeout)
            .map_err(|error| unavailable("no Kafka broker is responding", &error))
    }

    pub(super) fn broker_count(&self, settings: &KafkaSettings) -> Result<usize, StorageError> {
        Ok(self.metadata(&settings.topic_name(&settings.config.topics.log))?.brokers().len())
    }

    /// See [`fewest_replicas`].
    pub(super) fn replica_count(&self, topic: &str) -> Result<Option<usize>, StorageError> {
        Ok(self.metadata(topic)?.topics().first().and_then(fewest_replicas))
    }

    /// Empty if the topic does not exist, or Kafka does not show its settings to this client.
    pub(super) fn topic_settings(&self, topic: &str) -> Result<Properties, StorageError> {
        Ok(values(&self.describe(ResourceSpecifier::Topic(topic))?))
    }

    /// The settings of a live broker. Empty if Kafka does not show them to this client.
    pub(super) fn broker_settings(&self, metadata: &Metadata) -> Result<Properties, StorageError> {
        let Some(broker) = metadata.brokers().first() else { return Ok(Properties::new()) };
        Ok(values(&self.describe(ResourceSpecifier::Broker(broker.id()))?))
    }

    pub(super) fn describe(
        &self,
        resource: ResourceSpecifier<'_>,
    ) -> Result<Vec<ConfigEntry>, StorageError> {
        let options = AdminOptions::new().request_timeout(Some(self.timeout));
        let results = match block_on(self.client.describe_configs(&[resource], &options)) {
            Ok(results) => results,
            Err(KafkaError::AdminOp(RDKafkaErrorCode::UnsupportedFeature)) => Vec::new(),
            Err(error) => return Err(unavailable("cannot read settings from Kafka", &error)),
        };
        // rdkafka reports a refusal as a resource without entries.
        Ok(results.into_iter().flatten().flat_map(|resource| resource.entries).collect())
    }

    /// The operations that this client may perform on a topic. `None`: Kafka does not tell.
    pub(super) fn permissions(
        &self,
        topic: &str,
    ) -> Result<Option<Vec<AclOperation>>, StorageError> {
        Request::new(self.client.inner(), topic, self.timeout)
            .and_then(Request::permissions)
            .map_err(|error| unavailable(&format!("cannot look up topic {topic}"), &error))
    }

    /// Changes these settings of a topic, and keeps all others.
    pub(super) fn alter(
        &self,
        topic: &str,
        changes: &Properties,
    ) -> Result<Option<Refusal>, StorageError> {
        let request = Request::new(self.client.inner(), topic, self.timeout);
        answer(topic, request.and_then(|request| request.alter(changes)))
    }

    /// Counts partitions with or without a leader. `None`: the topic does not exist, or this client
    /// may not see it.
    pub(super) fn partition_count(&self, topic: &str) -> Result<Option<u32>, StorageError> {
        let metadata = self.metadata(topic)?;
        let count = metadata.topics().first().map(|topic| topic.partitions().len() as u32);
        Ok(count.filter(|count| *count > 0))
    }

    /// Whether a broker answers.
    pub(super) fn ping(&self, topic: &str, timeout: Duration) -> bool {
        self.client.inner().fetch_metadata(Some(topic), timeout).is_ok()
    }

    /// The first offset of a topic with one partition, and the offset of its next record.
    pub(super) fn watermarks(&self, topic: &str) -> Result<(u64, u64), StorageError> {
        self.partition_watermarks(topic, 0)
    }

    pub(super) fn partition_watermarks(
        &self,
        topic: &str,
        partition: u32,
    ) -> Result<(u64, u64), StorageError> {
        watermarks(self.client.inner(), topic, partition as i32, self.timeout)
    }

    /// Changes the size limit of an integration's topic, ends Kafka's age limit, and lets it accept
    /// the largest records. If Kafka does not allow that, the integration continues with the old limits.
    pub(super) fn set_retention(
        &self,
        settings: &KafkaSettings,
        config: &TopicConfig,
        limits: RetentionLimits,
    ) -> Result<(), StorageError> {
        let topic = settings.topic_name(config);
        let current = self.topic_settings(&topic)?;
        let mut changes = sizes_to_raise(&current, settings.max_message_bytes());
        changes.insert("retention.bytes".to_owned(), limits.max_bytes.to_string());
        changes.insert("retention.ms".to_owned(), "-1".to_owned());
        changes.retain(|key, value| current.get(key) != Some(value));
        if changes.is_empty() {
            return Ok(());
        }
        let Some(refusal) = self.alter(&topic, &changes)? else { return Ok(()) };
        let failure = "cannot change the retention of a Kafka topic";
        if !refusal.is_permanent() {
            return Err(StorageError::Unavailable(format!("{failure}: {}", refusal.reason)));
        }
        tracing::warn!(topic, ?changes, reason = refusal.reason, "{failure}");
        Ok(())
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

    /// Deletes the records below an offset from a partition.
    pub(super) fn trim_partition(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> Result<(), StorageError> {
        let failed = |error| unavailable(&format!("cannot delete records of {topic}"), &error);
        let mut list = TopicPartitionList::new();
        let offset = Offset::Offset(i64::try_from(offset).unwrap_or(i64::MAX));
        list.add_partition_offset(topic, partition as i32, offset).map_err(failed)?;
        let options = AdminOptions::new().request_timeout(Some(self.timeout));
        let results = block_on(self.client.delete_records(&list, &options)).map_err(failed)?;
        for result in results.elements() {
            result.error().map_err(failed)?;
        }
        Ok(())
    }
}

/// The lowest number of replicas among a topic's partitions, including those on brokers that are
/// down. `None`: the topic does not exist, or this client may not see it.
pub(super) fn fewest_replicas(topic: &MetadataTopic) -> Option<usize> {
    topic.partitions().iter().map(|partition| partition.replicas().len()).min()
}

/// Treats a request that this Kafka does not support as refused, because a retry would not help.
pub(super) fn answer(
    topic: &str,
    response: KafkaResult<Option<Refusal>>,
) -> Result<Option<Refusal>, StorageError> {
    match response {
        Err(KafkaError::AdminOp(code @ RDKafkaErrorCode::UnsupportedFeature)) => {
            Ok(Some(code.into()))
        }
        other => {
            other.map_err(|error| unavailable(&format!("cannot configure topic {topic}"), &error))
        }
    }
}

pub(super) fn values(entries: &[ConfigEntry]) -> Properties {
    entries.iter().filter_map(|entry| Some((entry.name.clone(), entry.value.clone()?))).collect()
}
