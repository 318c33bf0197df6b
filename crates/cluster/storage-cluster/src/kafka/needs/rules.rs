//! Decides which needs Kafka does not meet, and how an operator can correct them.

use rdkafka::error::RDKafkaErrorCode;
use sluice_cluster_services::Topic;
use sluice_storage::StorageError;

use crate::kafka::duties::Duty;
use crate::kafka::native_admin::{AclOperation, Refusal};
use crate::kafka::settings::KafkaSettings;
use crate::kafka::topic_spec::{
    MAX_MESSAGE_BYTES_KEY, MIN_IN_SYNC_KEY, Properties, RequiredTopic, TopicKind, TopicSpec,
    UNCLEAN_ELECTION_KEY, min_in_sync, number, sizes_to_raise,
};
use crate::need::{UnmetNeed, shell_quote};

const RETENTION: &str = "kafka-retention";
const UNCLEAN_ELECTION: &str = "kafka-unclean-election";
const REPLICAS: &str = "kafka-replicas";
const MIN_IN_SYNC: &str = "kafka-min-insync-replicas";
const RECORD_SIZE: &str = "kafka-record-size";
pub(super) const PERMISSIONS: &str = "kafka-permissions";
const TOPIC_CREATION: &str = "kafka-topic-creation";
const TRANSACTIONS: &str = "kafka-transactions";
const LOG_CLEANUP: &str = "kafka-log-cleanup";

/// Kafka refuses some writes while one of these needs is unmet.
pub(super) const FOR_WRITING: [&str; 4] = [RECORD_SIZE, PERMISSIONS, TOPIC_CREATION, TRANSACTIONS];

const PREFIXED_TOPIC: &str = "--resource-pattern-type prefixed --topic";

/// Takes the place of the client or group in the name of an application log.
pub(super) const EXAMPLE_NAME: &str = "example";

/// What Kafka reports about an existing topic.
pub(super) struct TopicFacts {
    pub(super) name: String,
    pub(super) kind: TopicKind,
    /// The settings with which Sluice would create the topic.
    pub(super) wanted: Properties,
    pub(super) replicas: usize,
    /// Empty if Kafka does not show them.
    pub(super) settings: Properties,
    pub(super) permissions: Option<Vec<AclOperation>>,
}

impl TopicFacts {
    /// The changes that keep the topic from losing data, unless they contradict its configuration.
    pub(super) fn corrections(&self) -> Properties {
        let mut changes = self.retention_changes();
        if !allows_unclean_election(&self.wanted) {
            changes.extend(self.election_changes());
        }
        changes
    }

    fn retention_changes(&self) -> Properties {
        let is_wrong = |(key, safe): &&(&str, &str)| {
            self.settings.get(*key).is_some_and(|value| value != safe)
        };
        let wrong = self.kind.retention_settings().iter().filter(is_wrong);
        wrong.map(|(key, safe)| ((*key).to_owned(), (*safe).to_owned())).collect()
    }

    fn election_changes(&self) -> Properties {
        let change = (UNCLEAN_ELECTION_KEY.to_owned(), "false".to_owned());
        allows_unclean_election(&self.settings).then_some(change).into_iter().collect()
    }

    pub(super) fn needs(&self, settings: &KafkaSettings, live_brokers: usize) -> Vec<UnmetNeed> {
        let need = |id, changes, effect| self.wrong_settings(settings, id, &changes, effect);
        let retention =
            need(RETENTION, self.retention_changes(), "Kafka deletes records that Sluice needs");
        let election = need(UNCLEAN_ELECTION, self.election_changes(), UNCLEAN_EFFECT);
        let safe_in_sync = min_in_sync(self.replicas);
        let in_sync_change = [(MIN_IN_SYNC_KEY.to_owned(), safe_in_sync.to_string())].into();
        let in_sync = match number(&self.settings, MIN_IN_SYNC_KEY) {
            Some(count) if count < safe_in_sync => {
                need(MIN_IN_SYNC, in_sync_change, "acknowledged records may be on only one broker")
            }
            Some(count) if count > self.replicas => {
                need(MIN_IN_SYNC, in_sync_change, "it never has enough replicas in sync")
            }
            Some(_) | None => None,
        };
        let largest = number(&self.wanted, MAX_MESSAGE_BYTES_KEY).unwrap_or(0);
        let size = need(
            RECORD_SIZE,
            sizes_to_raise(&self.settings, largest),
            "Kafka refuses the largest records that queue.kafka.max-record-bytes allows",
        );
        let needs = [
            retention.map(UnmetNeed::destroying_data),
            election.map(UnmetNeed::destroying_data),
            self.too_few_replicas(settings, live_brokers),
            in_sync,
            size,
            self.missing_permissions(settings),
        ];
        needs.into_iter().flatten().collect()
    }

    fn wrong_settings(
        &self,
        settings: &KafkaSettings,
        id: &'static str,
        changes: &Properties,
        effect: &str,
    ) -> Option<UnmetNeed> {
        if changes.is_empty() {
            return None;
        }
        let pair = |(key, value)| format!("{key}={value}");
        let found = self.settings.iter().filter(|(key, _)| changes.contains_key(*key));
        let found = found.map(pair).collect::<Vec<_>>().join(" and ");
        let remedy = alter_command(settings, &self.name, changes);
        Some(UnmetNeed::new(id, format!("topic {} has {found}, so {effect}", self.name), remedy))
    }

    fn too_few_replicas(&self, settings: &KafkaSettings, live_brokers: usize) -> Option<UnmetNeed> {
        let Self { name, replicas, .. } = self;
        let wanted = settings.config.replication_factor.unwrap_or(settings.replicas(live_brokers));
        (*replicas < wanted).then(|| {
            let problem = format!(
                "topic {name} has a replication factor of {replicas} instead of {wanted}, so it \
                 survives fewer broker failures"
            );
            let remedy = format!(
                "add replicas with kafka-reassign-partitions.sh, or accept the risk: set \
                 queue.kafka.replication-factor to {replicas}, and reload"
            );
            UnmetNeed::new(REPLICAS, problem, remedy)
        })
    }

    fn missing_permissions(&self, settings: &KafkaSettings) -> Option<UnmetNeed> {
        let granted = self.permissions.as_ref()?;
        let mut needed = vec![
            (AclOperation::RD_KAFKA_ACL_OPERATION_READ, "Read"),
            (AclOperation::RD_KAFKA_ACL_OPERATION_WRITE, "Write"),
            (AclOperation::RD_KAFKA_ACL_OPERATION_DESCRIBE_CONFIGS, "DescribeConfigs"),
        ];
        if matches!(self.kind, TopicKind::Log { .. }) {
            needed.push((AclOperation::RD_KAFKA_ACL_OPERATION_DELETE, "Delete"));
        }
        let missing = needed.into_iter().filter(|(operation, _)| !granted.contains(operation));
        let missing: Vec<&str> = missing.map(|(_, name)| name).collect();
        (!missing.is_empty()).then(|| {
            let problem = format!("Kafka denies {} on topic {}", missing.join(", "), self.name);
            UnmetNeed::new(PERMISSIONS, problem, grant_on_topic(settings, &self.name, &missing))
        })
    }
}

const UNCLEAN_EFFECT: &str = "a replica that lacks acknowledged records can become its leader";

fn allows_unclean_election(settings: &Properties) -> bool {
    settings.get(UNCLEAN_ELECTION_KEY).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Judges a topic that Kafka would create. Its configuration cannot override the other settings
/// that protect its data.
pub(super) fn new_topic(name: &str, spec: &TopicSpec) -> Option<UnmetNeed> {
    allows_unclean_election(spec.settings()).then(|| {
        let problem =
            format!("topic {name} would get {UNCLEAN_ELECTION_KEY}=true, so {UNCLEAN_EFFECT}");
        let remedy = "remove the setting from the topic's topic-properties, and reload";
        UnmetNeed::new(UNCLEAN_ELECTION, problem, remedy).destroying_data()
    })
}

/// Judges a topic that Kafka would not create. Returns `None` if the cause is temporary.
pub(super) fn refused_topic(
    settings: &KafkaSettings,
    topic: &RequiredTopic<'_>,
    refusal: &Refusal,
) -> Option<UnmetNeed> {
    let name = &topic.name;
    let (id, remedy) = match refusal.code {
        RDKafkaErrorCode::TopicAuthorizationFailed
        | RDKafkaErrorCode::ClusterAuthorizationFailed => {
            let remedy = if topic.kind == TopicKind::Application {
                grant(settings, PREFIXED_TOPIC, name.trim_end_matches(EXAMPLE_NAME), &["Create"])
            } else {
                grant_on_topic(settings, name, &["Create"])
            };
            (PERMISSIONS, remedy)
        }
        RDKafkaErrorCode::InvalidReplicationFactor => {
            let remedy = "start more brokers, or lower queue.kafka.replication-factor or the \
                          replication.factor in the topic's topic-properties, and reload";
            (TOPIC_CREATION, remedy.to_owned())
        }
        _ if refusal.is_about_settings() => {
            let remedy = "change the topic's topic-properties and reload or, for \
                          max.message.bytes, set TB_KAFKA_MAX_RECORD_BYTES and restart each node";
            (TOPIC_CREATION, remedy.to_owned())
        }
        _ => return None,
    };
    let problem = format!("Kafka would refuse to create topic {name} ({})", refusal.reason);
    Some(UnmetNeed::new(id, problem, remedy))
}

/// Judges a Kafka that has not created its transaction log yet.
pub(super) fn transaction_log(replicas: usize, brokers: usize) -> Option<UnmetNeed> {
    (replicas > brokers).then(|| {
        let problem = format!(
            "Kafka needs {replicas} brokers for transactions and has {brokers}, so the log grows \
             until Kafka's disk is full"
        );
        let remedy = format!(
            "start more brokers, or set transaction.state.log.replication.factor={brokers} and \
             transaction.state.log.min.isr={} in Kafka",
            min_in_sync(brokers)
        );
        UnmetNeed::new(TRANSACTIONS, problem, remedy)
    })
}

/// Describes background work that keeps failing.
pub(super) fn failing(settings: &KafkaSettings, duty: Duty, error: &StorageError) -> UnmetNeed {
    let log = settings.log_topic(match duty {
        Duty::WriteTables => Topic::Control,
        Duty::DeleteRecords(topic) => topic,
    });
    let (id, work, permission, other_remedy) = match duty {
        Duty::WriteTables => (
            TRANSACTIONS,
            "complete transactions",
            grant(settings, "--transactional-id", &settings.transactional_id(), &["Write"]),
            "run as many brokers as Kafka's transaction.state.log.replication.factor and \
             transaction.state.log.min.isr require, or lower these settings",
        ),
        Duty::DeleteRecords(_) => (
            LOG_CLEANUP,
            "delete old records",
            grant_on_topic(settings, &log, &["Delete"]),
            "check that the topic has cleanup.policy=delete, and that Kafka supports DeleteRecords",
        ),
    };
    let problem = format!(
        "this node cannot {work}, so topic {log} grows until Kafka's disk is full ({error})"
    );
    let is_denied = matches!(error, StorageError::Rejected(_));
    UnmetNeed::new(id, problem, if is_denied { &permission } else { other_remedy })
}

/// The command with which an operator changes settings of a topic.
pub(in crate::kafka) fn alter_command(
    settings: &KafkaSettings,
    topic: &str,
    changes: &Properties,
) -> String {
    format!(
        "{} --alter --entity-type topics --entity-name {} --add-config {}",
        tool(settings, "kafka-configs.sh"),
        shell_quote(topic),
        changes.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(","),
    )
}

fn tool(settings: &KafkaSettings, name: &str) -> String {
    format!("{name} --bootstrap-server {}", shell_quote(&settings.config.servers))
}

/// One grant covers all logs whose names extend that of the control log.
fn grant_on_topic(settings: &KafkaSettings, topic: &str, operations: &[&str]) -> String {
    let prefix = format!("{}.", settings.log_topic(Topic::Control));
    if topic.starts_with(&prefix) {
        grant(settings, PREFIXED_TOPIC, &prefix, operations)
    } else {
        grant(settings, "--topic", topic, operations)
    }
}

/// The principal is a placeholder, because only Kafka knows how it maps credentials to one.
fn grant(settings: &KafkaSettings, resource: &str, name: &str, operations: &[&str]) -> String {
    format!(
        "{} --add --allow-principal User:NAME {resource} {} --operation {}",
        tool(settings, "kafka-acls.sh"),
        shell_quote(name),
        operations.join(" --operation "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KafkaConfig;

    #[test]
    fn replicas_are_judged_by_the_setting_or_else_by_the_number_of_brokers() {
        for (replication_factor, brokers, replicas, in_sync, expected) in [
            (None, 1, 1, 1, None),
            (None, 5, 3, 2, None),
            (None, 2, 3, 2, None),
            (None, 3, 1, 1, Some(REPLICAS)),
            (Some(1), 3, 1, 1, None),
            (Some(3), 1, 1, 1, Some(REPLICAS)),
            (None, 3, 3, 1, Some(MIN_IN_SYNC)),
            (None, 1, 1, 2, Some(MIN_IN_SYNC)),
        ] {
            let config = KafkaConfig { replication_factor, ..KafkaConfig::default() };
            let topic = TopicFacts {
                name: "t".into(),
                kind: TopicKind::Table,
                wanted: Properties::new(),
                replicas,
                settings: [(MIN_IN_SYNC_KEY.to_owned(), in_sync.to_string())].into(),
                permissions: None,
            };
            let needs = topic.needs(&KafkaSettings::new(config), brokers);
            assert!(needs.iter().map(UnmetNeed::id).eq(expected), "{expected:?}: {needs:?}");
            assert!(!needs.iter().any(UnmetNeed::destroys_data));
        }
    }
}
