//! Creates topics, with the settings that this Kafka accepts.
//!
//! Kafka charges each partition to the quota `controller_mutation_rate`, even if it only validates
//! the topic. A refused request is free. So a topic is validated only after Kafka has refused it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode;
use sluice_storage::StorageError;
use tokio::time::Instant;

use super::admin::{LEADER_POLL_INTERVAL, TopicAdmin, answer};
use super::health::unavailable;
use super::hosts::Hosts;
use super::native_admin::{Refusal, Request};
use super::settings::KafkaSettings;
use super::threads::block_on;
use super::topic_spec::{RequiredTopic, TopicKind, TopicSpec, number};
use crate::TopicConfig;

/// Asks for the broker's `default.replication.factor`.
const DEFAULT_REPLICAS: i32 = -1;
/// librdkafka does not tell whether a request is late because of a quota.
const QUOTA_ADVICE: &str = "if Kafka limits the creation of partitions (controller_mutation_rate), \
                            wait or raise that quota; the topics created so far are kept";

/// The optional settings that Kafka has refused, with their values.
pub(super) type Refused = Vec<(String, String)>;

impl TopicAdmin {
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

    /// Asks whether Kafka would create a topic, without creating it.
    pub(super) fn validate(
        &self,
        topic: &str,
        spec: &TopicSpec,
    ) -> Result<Option<Refusal>, StorageError> {
        let request = Request::new(self.client.inner(), topic, self.timeout);
        answer(topic, request.and_then(|request| request.validate(&spec.with_one_partition())))
    }

    /// Removes the optional settings that Kafka refuses for a new topic: managed services do not
    /// let their users change all of them. Creates nothing.
    pub(super) fn negotiate(
        &self,
        topic: &str,
        mut spec: TopicSpec,
        refused: &mut Refused,
    ) -> Result<Result<TopicSpec, Refusal>, StorageError> {
        spec.avoid(refused);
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
                Some(_) => {
                    tracing::debug!(topic, setting = key, "Kafka refuses a topic setting");
                    refused.push((key, value));
                }
            }
        }
        Ok(Ok(spec))
    }

    /// Creates missing topics. Returns the number of partitions of each topic.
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
        let (brokers, mut refused) = (self.expected_brokers(settings)?, Refused::new());
        for topic in &missing {
            let created =
                self.create(settings, topic, brokers, &mut refused).map_err(blame_quota)?;
            created.map_err(|refusal| cannot_create(&topic.name, &refusal))?;
        }
        let deadline = Instant::now() + self.timeout;
        for RequiredTopic { name, .. } in missing {
            let count = self.await_topic(&name, deadline).map_err(blame_quota)?;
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
        let topic = RequiredTopic::new(settings, config, kind);
        let live_brokers = self.broker_count(settings)?;
        // Metadata lists only live brokers. The control log's replica count shows whether there are
        // more brokers.
        let log = settings.topic_name(&settings.config.topics.log);
        let unknown = || StorageError::Unavailable(format!("cannot look up topic {log}"));
        let replicas = self.replica_count(&log)?.ok_or_else(unknown)?;
        create_with_fallback(&name, replicas, live_brokers, |brokers| {
            self.create(settings, &topic, brokers, &mut Refused::new()).map_err(blame_quota)
        })
    }

    /// Asks Kafka's controller whether a topic exists, because the metadata of other brokers may
    /// not contain a new topic yet.
    pub(super) fn topic_exists(&self, name: &str) -> Result<bool, StorageError> {
        let failure = format!("cannot look up topic {name}");
        // With `validate_only`, the controller checks the request but does not create the topic.
        let options = AdminOptions::new().request_timeout(Some(self.timeout)).validate_only(true);
        let validate = |replicas| {
            let topic = NewTopic::new(name, 1, TopicReplication::Fixed(replicas));
            self.request(topic, &options, &failure)
        };
        is_taken(validate)?.map_err(|code| StorageError::Unavailable(format!("{failure}: {code}")))
    }

    fn create(
        &self,
        settings: &KafkaSettings,
        topic: &RequiredTopic<'_>,
        brokers: usize,
        refused: &mut Refused,
    ) -> CreateResult {
        let (name, mut spec) = (&topic.name, TopicSpec::new(settings, topic, brokers)?);
        if topic.needs_sync {
            let log = settings.topic_name(&settings.config.topics.log);
            spec.sync_if_exposed(Hosts::of(&self.metadata(&log)?));
        }
        spec.avoid(refused);
        let mut created = self.create_as(name, &spec)?;
        if created.is_err() {
            // Only a validation tells the reason.
            created = match self.negotiate(name, spec, refused)? {
                Ok(spec) => self.create_as(name, &spec)?,
                Err(refusal) if refusal.code == RDKafkaErrorCode::TopicAlreadyExists => Ok(()),
                Err(refusal) => Err(refusal),
            };
        }
        Ok(created)
    }

    fn create_as(&self, name: &str, spec: &TopicSpec) -> CreateResult {
        let topic =
            NewTopic::new(name, spec.partitions(), TopicReplication::Fixed(spec.replicas()));
        let topic = spec.settings().iter().fold(topic, |topic, (key, value)| topic.set(key, value));
        let options = AdminOptions::new()
            .request_timeout(Some(self.timeout))
            .operation_timeout(Some(self.timeout));
        match self.request(topic, &options, &format!("cannot create topic {name}"))? {
            None => tracing::info!(topic = name, "created a topic"),
            // Another node has created it.
            Some(RDKafkaErrorCode::TopicAlreadyExists) => {}
            Some(code) => return Ok(Err(code.into())),
        }
        Ok(Ok(()))
    }

    /// Returns the code with which Kafka refuses the topic.
    fn request(
        &self,
        topic: NewTopic<'_>,
        options: &AdminOptions,
        failure: &str,
    ) -> Result<Option<RDKafkaErrorCode>, StorageError> {
        let results = block_on(self.client.create_topics(&[topic], options));
        let result = results.map_err(|error| unavailable(failure, &error))?.pop();
        let result = result.ok_or_else(|| StorageError::Unavailable(failure.into()))?;
        Ok(result.err().map(|(_, code)| code))
    }
}

/// Whether a topic's name is taken, judged by validations with a number of replicas. A service with
/// a minimum replication factor can refuse one replica before it looks at the name. The default
/// comes second, because it can need a broker that is down.
fn is_taken(
    validate: impl Fn(i32) -> Result<Option<RDKafkaErrorCode>, StorageError>,
) -> Result<Result<bool, RDKafkaErrorCode>, StorageError> {
    let refusal = match validate(1)? {
        Some(RDKafkaErrorCode::InvalidReplicationFactor) => validate(DEFAULT_REPLICAS)?,
        refusal => refusal,
    };
    Ok(match refusal {
        Some(RDKafkaErrorCode::TopicAlreadyExists) => Ok(true),
        // Kafka applies its policy for new topics only if the topic does not exist.
        None | Some(RDKafkaErrorCode::PolicyViolation) => Ok(false),
        Some(code) => Err(code),
    })
}

fn blame_quota(error: StorageError) -> StorageError {
    match error {
        StorageError::Unavailable(text) => {
            StorageError::Unavailable(format!("{text}; {QUOTA_ADVICE}"))
        }
        other => other,
    }
}

/// The outer error means that the request failed, and the inner one that Kafka refused the topic.
type CreateResult = Result<Result<(), Refusal>, StorageError>;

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
        Err(Refusal { code: RDKafkaErrorCode::InvalidReplicationFactor, .. })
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
    created.map_err(|refusal| cannot_create(topic, &refusal))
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
        RDKafkaErrorCode::ThrottlingQuotaExceeded => {
            StorageError::Unavailable(format!("cannot create topic {topic}: {QUOTA_ADVICE}"))
        }
        _ if refusal.is_about_settings() => StorageError::Rejected(format!(
            "cannot create topic {topic}: Kafka rejected its topic-properties ({reason})"
        )),
        _ => StorageError::Unavailable(format!("cannot create topic {topic}: {reason}")),
    }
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

    /// Redpanda checks `minimum_topic_replications` first.
    #[test]
    fn a_minimum_replication_factor_does_not_hide_whether_a_topic_exists() {
        for exists in [false, true] {
            let validate = |replicas| match replicas {
                1 | 2 => Ok(Some(RDKafkaErrorCode::InvalidReplicationFactor)),
                _ => Ok(exists.then_some(RDKafkaErrorCode::TopicAlreadyExists)),
            };
            assert_eq!(is_taken(validate).unwrap(), Ok(exists));
        }
    }

    #[test]
    fn a_topic_gets_fewer_replicas_only_if_kafka_cannot_use_a_broker_that_is_down() {
        // Returns the replica counts that were requested, and whether the topic was created.
        let create = |live_brokers: usize, max_replicas: usize, refusal: RDKafkaErrorCode| {
            let mut requests = Vec::new();
            let created = create_with_fallback("t", 3, live_brokers, |replicas| {
                requests.push(replicas);
                Ok(if replicas <= max_replicas { Ok(()) } else { Err(refusal.into()) })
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
