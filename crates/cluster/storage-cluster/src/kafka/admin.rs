//! Creates, describes, changes and deletes topics, and deletes old records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{
    AdminClient, AdminOptions, ConfigEntry, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::metadata::Metadata;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_storage::{RetentionLimits, StorageError};
use tokio::time::Instant;

use super::health::{HealthCallbacks, KafkaHealth, unavailable};
use super::native_admin::{AclOperation, Refusal, Request};
use super::scan::watermarks;
use super::settings::KafkaSettings;
use super::threads::block_on;
use super::topic_spec::{Properties, RequiredTopic, TopicKind, TopicSpec, number, sizes_to_raise};
use crate::TopicConfig;

/// The timeout of the first request to Kafka. It doubles with each attempt.
const INITIAL_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// After this time without a response from Kafka, no further request is sent, and the attempt to
/// open the storage fails. The starting node logs the error, and tries again.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the errors and log lines of a failed request are handled.
const CALLBACK_TIME: Duration = Duration::from_millis(100);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Limits the wait for a frozen broker, which accepts requests but does not answer them.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct TopicAdmin {
    client: Arc<AdminClient<HealthCallbacks>>,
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
        let client = AdminClient::from_config_and_context(&settings.admin(), callbacks)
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
        self.client
            .inner()
            .fetch_metadata(Some(topic), self.timeout)
            .map_err(|error| unavailable("no Kafka broker is responding", &error))
    }

    pub(super) fn broker_count(&self, settings: &KafkaSettings) -> Result<usize, StorageError> {
        Ok(self.metadata(&settings.topic_name(&settings.config.topics.log))?.brokers().len())
    }

    /// The number of brokers for which to create the topics of a new cluster. Some may not be up
    /// yet, and topics that were created without them would have too few replicas forever.
    pub(super) fn expected_brokers(&self, settings: &KafkaSettings) -> Result<usize, StorageError> {
        if let Some(configured) = settings.config.replication_factor {
            return Ok(configured);
        }
        let metadata = self.metadata(&settings.topic_name(&settings.config.topics.log))?;
        let default = number(&self.broker_settings(&metadata)?, "default.replication.factor");
        let resolve = |server: &str| server.to_socket_addrs().into_iter().flatten().collect();
        let listed = listed_brokers(&settings.config.servers, resolve);
        Ok(metadata.brokers().len().max(listed).max(default.unwrap_or(1)))
    }

    /// The lowest number of replicas among a topic's partitions, including those on brokers that
    /// are down. `None`: the topic does not exist, or this client may not see it.
    pub(super) fn replica_count(&self, topic: &str) -> Result<Option<usize>, StorageError> {
        let metadata = self.metadata(topic)?;
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        Ok(partitions.map(|partition| partition.replicas().len()).min())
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

    /// Asks whether Kafka would create a topic, without creating it.
    pub(super) fn validate(
        &self,
        topic: &str,
        spec: &TopicSpec,
    ) -> Result<Option<Refusal>, StorageError> {
        let request = Request::new(self.client.inner(), topic, self.timeout);
        answer(topic, request.and_then(|request| request.validate(spec)))
    }

    /// Removes the optional settings that Kafka refuses for a new topic: managed services do not
    /// let their users change all of them. Creates nothing.
    pub(super) fn negotiate(
        &self,
        topic: &str,
        mut spec: TopicSpec,
    ) -> Result<Result<TopicSpec, Refusal>, StorageError> {
        match self.validate(topic, &spec)? {
            None => return Ok(Ok(spec)),
            Some(refusal) if !refusal.is_about_settings() => return Ok(Err(refusal)),
            Some(_) => {}
        }
        let optional = spec.take_optional();
        if let Some(refusal) = self.validate(topic, &spec)? {
            return Ok(Err(refusal));
        }
        for (key, value) in optional {
            let mut candidate = spec.clone();
            candidate.set_default(&key, &value);
            match self.validate(topic, &candidate)? {
                None => spec = candidate,
                Some(refusal) if !refusal.is_about_settings() => return Ok(Err(refusal)),
                Some(_) => tracing::debug!(topic, setting = key, "Kafka refuses a topic setting"),
            }
        }
        Ok(Ok(spec))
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

    /// Creates missing topics, in one request. Returns the number of partitions of each topic.
    pub(super) fn ensure_topics(
        &self,
        settings: &KafkaSettings,
        required: &[RequiredTopic<'_>],
    ) -> Result<BTreeMap<String, u32>, StorageError> {
        let mut partitions = BTreeMap::new();
        let mut missing = Vec::new();
        for topic in required {
            let name = topic.name.clone();
            if let Some(count) = self.partition_count(&name)? {
                partitions.insert(name, count);
            } else {
                missing.push(topic.clone());
            }
        }
        if missing.is_empty() {
            return Ok(partitions);
        }
        self.create(settings, &missing, self.expected_brokers(settings)?)?;
        let deadline = Instant::now() + self.timeout;
        for RequiredTopic { name, .. } in missing {
            let count = self.await_topic(&name, deadline)?;
            partitions.insert(name, count);
        }
        Ok(partitions)
    }

    /// Waits until Kafka shows a new topic, and returns its number of partitions.
    fn await_topic(&self, topic: &str, deadline: Instant) -> Result<u32, StorageError> {
        loop {
            if let Some(count) = self.partition_count(topic)? {
                return Ok(count);
            }
            if Instant::now() > deadline {
                return Err(StorageError::Unavailable(format!("topic {topic} is not ready yet")));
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
        let topic = [RequiredTopic::new(settings, config, kind)];
        let live_brokers = self.broker_count(settings)?;
        // Metadata lists only live brokers. The control log's replica count shows whether there are
        // more brokers.
        let log = settings.topic_name(&settings.config.topics.log);
        let unknown = || StorageError::Unavailable(format!("cannot look up topic {log}"));
        let replicas = self.replica_count(&log)?.ok_or_else(unknown)?;
        create_with_fallback(&name, replicas, live_brokers, |brokers| {
            self.try_create(settings, &topic, brokers)
        })
    }

    /// Changes the size and age limits of an integration's topic, and lets it accept the largest
    /// records. If Kafka does not allow that, the integration continues with the old limits.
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
        changes.insert("retention.ms".to_owned(), limits.max_age.as_millis().to_string());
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
        topics: &[RequiredTopic<'_>],
        brokers: usize,
    ) -> Result<(), StorageError> {
        let created = self.try_create(settings, topics, brokers)?;
        created.map_err(|(name, refusal)| cannot_create(&name, &refusal))
    }

    fn try_create(
        &self,
        settings: &KafkaSettings,
        topics: &[RequiredTopic<'_>],
        brokers: usize,
    ) -> CreateResult {
        let mut specs = Vec::new();
        for topic @ RequiredTopic { name, .. } in topics {
            match self.negotiate(name, TopicSpec::new(settings, topic, brokers)?)? {
                Ok(spec) => specs.push((name, spec)),
                Err(refusal) if refusal.code == RDKafkaErrorCode::TopicAlreadyExists => {}
                Err(refusal) => return Ok(Err((name.clone(), refusal))),
            }
        }
        if specs.is_empty() {
            return Ok(Ok(()));
        }
        let new_topics: Vec<NewTopic<'_>> = specs
            .iter()
            .map(|(name, spec)| {
                let replication = TopicReplication::Fixed(spec.replicas());
                let topic = NewTopic::new(name, spec.partitions(), replication);
                spec.settings().iter().fold(topic, |topic, (key, value)| topic.set(key, value))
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
                Err((name, code)) => return Ok(Err((name, code.into()))),
            }
        }
        Ok(Ok(()))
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

/// The outer error means that the request failed. The inner error is the first topic that Kafka
/// refused, and the reason.
type CreateResult = Result<Result<(), (String, Refusal)>, StorageError>;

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
        Err((_, Refusal { code: RDKafkaErrorCode::InvalidReplicationFactor, .. }))
            if live_brokers < replicas =>
        {
            tracing::warn!(
                topic,
                live_brokers,
                "creating a topic with fewer replicas, because a Kafka broker is down"
            );
            create(live_brokers)?
        }
        created => created,
    };
    created.map_err(|(name, refusal)| cannot_create(&name, &refusal))
}

/// Counts the brokers in `servers`. Names that share an address are one broker. A name without an
/// address counts, because it may get one only when its broker starts.
fn listed_brokers(servers: &str, resolve: impl Fn(&str) -> BTreeSet<SocketAddr>) -> usize {
    let names: BTreeSet<&str> =
        servers.split(',').map(str::trim).filter(|server| !server.is_empty()).collect();
    let mut brokers: Vec<_> = names.into_iter().map(resolve).collect();
    // A name for all brokers must not hide the names of single ones.
    brokers.sort_by_key(BTreeSet::len);
    let mut seen = BTreeSet::new();
    brokers.retain(|addresses| {
        let is_new = seen.is_disjoint(addresses);
        seen.extend(addresses);
        is_new
    });
    brokers.len()
}

/// Treats a request that this Kafka does not support as refused, because a retry would not help.
fn answer(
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

fn cannot_create(topic: &str, refusal: &Refusal) -> StorageError {
    let Refusal { code, reason } = refusal;
    match code {
        RDKafkaErrorCode::TopicAuthorizationFailed
        | RDKafkaErrorCode::ClusterAuthorizationFailed => StorageError::Rejected(format!(
            "no permission to create topic {topic}: grant CREATE, or create the topic yourself"
        )),
        // More brokers may still be starting.
        RDKafkaErrorCode::InvalidReplicationFactor => StorageError::Unavailable(format!(
            "cannot create topic {topic}: it needs more replicas than there are Kafka brokers; \
             start the others, or set TB_KAFKA_REPLICATION_FACTOR"
        )),
        _ if refusal.is_about_settings() => StorageError::Rejected(format!(
            "cannot create topic {topic}: Kafka rejected its topic-properties ({reason})"
        )),
        _ => StorageError::Unavailable(format!("cannot create topic {topic}: {reason}")),
    }
}

pub(super) fn values(entries: &[ConfigEntry]) -> Properties {
    entries.iter().filter_map(|entry| Some((entry.name.clone(), entry.value.clone()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_brokers_are_told_apart_by_their_addresses() {
        let resolve = |server: &str| {
            let ports: &[u16] = match server {
                "a" | "alias" => &[1],
                "b" => &[2],
                "c" => &[3],
                "all" => &[1, 2, 3],
                _ => &[],
            };
            ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect()
        };
        assert_eq!(listed_brokers("a,b,c", resolve), 3);
        assert_eq!(listed_brokers("a, alias,", resolve), 1);
        assert_eq!(listed_brokers("all,a,b,c", resolve), 3);
        assert_eq!(listed_brokers("a,unknown,unknown,other", resolve), 3);
    }

    #[test]
    fn a_topic_gets_fewer_replicas_only_if_kafka_cannot_use_a_broker_that_is_down() {
        // Returns the replica counts that were requested, and whether the topic was created.
        let create = |live_brokers: usize, max_replicas: usize, refusal: RDKafkaErrorCode| {
            let mut requests = Vec::new();
            let created = create_with_fallback("t", 3, live_brokers, |replicas| {
                requests.push(replicas);
                Ok(if replicas <= max_replicas {
                    Ok(())
                } else {
                    Err(("t".to_owned(), refusal.into()))
                })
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
