//! Asks Kafka about its brokers and Sluice's topics. No request changes anything.

use rdkafka::error::RDKafkaErrorCode;
use sluice_storage::StorageError;

use super::rules::{self, TopicFacts};
use crate::kafka::admin::{TRANSACTION_LOG, TopicAdmin};
use crate::kafka::creation::Refused;
use crate::kafka::partitions::wanted_layout;
use crate::kafka::settings::KafkaSettings;
use crate::kafka::topic_spec::{
    MAX_MESSAGE_BYTES_KEY, RequiredTopic, TopicKind, TopicSpec, number, required_topics,
};
use crate::{TopicConfig, UnmetNeed};

/// The record limit on a Kafka that refuses larger ones; managed services allow 8 MiB. The state
/// topic's `max.message.bytes` tells later starts that this limit applies. It is not a round
/// number, so that an operator's own setting never lowers the packet limit.
const MANAGED_RECORD_BYTES: usize = (8 << 20) - 1024;
const TRANSACTION_REPLICAS_KEY: &str = "transaction.state.log.replication.factor";

pub(super) struct Survey {
    live_brokers: usize,
    topics: Vec<TopicFacts>,
    /// The needs of topics that do not exist, or that this client may not see.
    absent: Vec<UnmetNeed>,
}

impl Survey {
    pub(super) fn take(admin: &TopicAdmin, settings: &KafkaSettings) -> Result<Self, StorageError> {
        let live_brokers = admin.broker_count(settings)?;
        let mut survey = Self { live_brokers, topics: Vec::new(), absent: Vec::new() };
        let mut missing = Vec::new();
        for topic in required_topics(settings, wanted_layout(admin, settings)?) {
            let name = topic.name.clone();
            let Some(replicas) = admin.replica_count(&name)? else {
                missing.push(topic);
                continue;
            };
            survey.topics.push(TopicFacts {
                kind: topic.kind,
                wanted: TopicSpec::new(settings, &topic, replicas)?.settings().clone(),
                replicas,
                settings: admin.topic_settings(&name)?,
                permissions: admin.permissions(&name)?,
                name,
            });
        }
        if !missing.is_empty() {
            let (brokers, refused) = (admin.expected_brokers(settings)?, &mut Refused::new());
            for topic in missing {
                survey
                    .absent
                    .extend(new_topic(admin, settings, &topic, brokers, brokers, refused)?);
            }
        }
        Ok(survey)
    }

    pub(super) fn existing_topics(&mut self) -> &mut [TopicFacts] {
        &mut self.topics
    }

    pub(super) fn needs(self, settings: &KafkaSettings) -> Vec<UnmetNeed> {
        let needs = self.topics.iter().flat_map(|topic| topic.needs(settings, self.live_brokers));
        needs.chain(self.absent).collect()
    }
}

/// A cluster can have thousands of application logs, so this only checks that it can add more.
pub(super) fn application_logs(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
) -> Result<Vec<UnmetNeed>, StorageError> {
    let topics = &settings.config.topics;
    let live_brokers = admin.broker_count(settings)?;
    let brokers = match admin.replica_count(&settings.topic_name(&topics.log))? {
        Some(replicas) => replicas.max(live_brokers),
        None => admin.expected_brokers(settings)?,
    };
    let (mut needs, refused) = (Vec::new(), &mut Refused::new());
    for config in &[&topics.application, &topics.application_shared].map(example) {
        let topic = RequiredTopic::new(settings, config, TopicKind::Application);
        needs.extend(new_topic(admin, settings, &topic, brokers, live_brokers, refused)?);
    }
    Ok(needs)
}

/// Checks that Kafka would create a topic for `brokers`. If it has too few, tries `fallback`
/// brokers, as [`TopicAdmin::create_topic`] does.
fn new_topic(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
    topic: &RequiredTopic<'_>,
    brokers: usize,
    fallback: usize,
    refused: &mut Refused,
) -> Result<Option<UnmetNeed>, StorageError> {
    let name = topic.name.clone();
    match admin.negotiate(&name, TopicSpec::new(settings, topic, brokers)?, refused)? {
        Ok(spec) => Ok(rules::new_topic(&name, &spec)),
        Err(refusal)
            if refusal.code == RDKafkaErrorCode::InvalidReplicationFactor && fallback < brokers =>
        {
            new_topic(admin, settings, topic, fallback, fallback, refused)
        }
        Err(refusal) => Ok(rules::refused_topic(settings, topic, &refusal)),
    }
}

/// An application log that never exists: the names of real ones end with a number.
fn example(config: &TopicConfig) -> TopicConfig {
    TopicConfig { name: format!("{}.{}", config.name, rules::EXAMPLE_NAME), ..config.clone() }
}

/// The limit for the `max.message.bytes` of this cluster's topics, if it has one.
pub(super) fn record_limit(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
) -> Result<Option<usize>, StorageError> {
    if let Some(configured) = settings.config.max_record_bytes {
        return Ok(Some(configured));
    }
    let topics = &settings.config.topics;
    let state = admin.topic_settings(&settings.topic_name(&topics.state))?;
    if let Some(bytes) = number(&state, MAX_MESSAGE_BYTES_KEY) {
        return Ok((bytes == MANAGED_RECORD_BYTES).then_some(bytes));
    }
    // Kafka validates only topics that do not exist, and another node may be creating the others.
    let name = settings.topic_name(&example(&topics.application));
    let topic = RequiredTopic::new(settings, &topics.state, TopicKind::State);
    let spec = TopicSpec::new(settings, &topic, admin.broker_count(settings)?)?;
    let is_refused = |bytes| {
        let refusal = admin.validate(&name, &spec.with_only_record_limit(bytes));
        refusal.map(|refusal| refusal.is_some_and(|refusal| refusal.is_about_settings()))
    };
    let largest = settings.max_message_bytes().max(settings.max_state_bytes());
    let is_managed = is_refused(largest)? && !is_refused(MANAGED_RECORD_BYTES)?;
    Ok(is_managed.then_some(MANAGED_RECORD_BYTES))
}

/// Checks that Kafka has its transaction log, or can create it. This takes permissions that Sluice
/// does not otherwise need, and finds nothing without them.
pub(super) fn transaction_log(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
) -> Result<Option<UnmetNeed>, StorageError> {
    let metadata = admin.metadata(TRANSACTION_LOG)?;
    let error = metadata.topics().first().and_then(|topic| topic.error());
    if error.map(RDKafkaErrorCode::from) != Some(RDKafkaErrorCode::UnknownTopicOrPartition) {
        return Ok(None);
    }
    let replicas = number(&admin.broker_settings(&metadata)?, TRANSACTION_REPLICAS_KEY);
    // A broker that holds a replica of the log exists, even if it is not live at the moment.
    let log_replicas = admin.replica_count(&settings.topic_name(&settings.config.topics.log))?;
    let brokers = metadata.brokers().len().max(log_replicas.unwrap_or(0));
    Ok(replicas.and_then(|replicas| rules::transaction_log(replicas, brokers)))
}
