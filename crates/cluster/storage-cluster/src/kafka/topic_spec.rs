//! Which topics Sluice uses, and the settings with which it creates them.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_cluster_services::{Layout, Topic};
use sluice_storage::{StorageError, Table};

use super::hosts::Hosts;
use super::segment_limits::{self, HistoryLimits, Keeps, SEGMENT_BYTES, SEGMENT_BYTES_KEY};
use super::settings::KafkaSettings;
use crate::TopicConfig;

/// The settings of a topic or a broker in Kafka.
pub(super) type Properties = BTreeMap<String, String>;

/// What a topic contains. This determines some of its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopicKind {
    /// Logs, whose records are deleted only when no node needs them.
    Log { partitions: u32, has_history: bool },
    /// The payload logs, which are compacted.
    Payloads { partitions: u32 },
    /// The rows of a table, compacted to the newest one of each key.
    Table,
    /// The state topic: compacted, with few but large records.
    State,
    /// The queue of an APPLICATION client, of a shared group of such clients, or of an integration.
    /// Its retention is configurable (APP-3).
    Application,
}

#[derive(Clone, Debug)]
pub(super) struct RequiredTopic<'a> {
    /// The name in Kafka.
    pub(super) name: String,
    pub(super) config: &'a TopicConfig,
    pub(super) kind: TopicKind,
    /// Whether its newest records must survive a power cut (`docs/decisions/052`).
    pub(super) needs_sync: bool,
}

impl<'a> RequiredTopic<'a> {
    pub(super) fn new(settings: &KafkaSettings, config: &'a TopicConfig, kind: TopicKind) -> Self {
        Self { name: settings.topic_name(config), config, kind, needs_sync: true }
    }
}

/// The topics that every cluster has.
pub(super) fn required_topics(settings: &KafkaSettings, layout: Layout) -> Vec<RequiredTopic<'_>> {
    let topics = &settings.config.topics;
    let logs = Topic::ALL.map(|topic| {
        let partitions = layout.partitions(topic);
        let kind = match topic {
            Topic::Payload => TopicKind::Payloads { partitions },
            Topic::Control | Topic::Downlink => TopicKind::Log { partitions, has_history: false },
            Topic::Publish
            | Topic::Retained
            | Topic::Queue
            | Topic::Checkpoint
            | Topic::History => TopicKind::Log { partitions, has_history: true },
        };
        // A downlink is read by one run of a node, and the next run needs none of it.
        let needs_sync = topic != Topic::Downlink;
        RequiredTopic { name: settings.log_topic(topic), config: &topics.log, kind, needs_sync }
    });
    let state = RequiredTopic::new(settings, &topics.state, TopicKind::State);
    let table = |table| RequiredTopic::new(settings, settings.table_topic(table), TopicKind::Table);
    logs.into_iter().chain([state]).chain(Table::ALL.map(table)).collect()
}

pub(super) const MAX_MESSAGE_BYTES_KEY: &str = "max.message.bytes";
pub(super) const MIN_IN_SYNC_KEY: &str = "min.insync.replicas";
pub(super) const UNCLEAN_ELECTION_KEY: &str = "unclean.leader.election.enable";
pub(super) const DELETE_RETENTION_KEY: &str = "delete.retention.ms";
pub(super) const FLUSH_KEY: &str = "flush.messages";
/// With this value, a replica syncs each batch before it confirms it.
pub(super) const FLUSH_EACH_WRITE: &str = "1";

/// How long a compacted topic keeps deletions. A starting node must read them all, so this is short
/// until a [slow start](super::deletions) needs more.
pub(super) const SHORT_DELETE_RETENTION: Duration = Duration::from_mins(5);
/// The same for the tables that control access, where deletions are rare.
const LONG_DELETE_RETENTION: Duration = Duration::from_hours(24);
const ACCESS_TABLES: [Table; 2] = [Table::Credentials, Table::Blocked];

/// How to create a topic.
#[derive(Clone)]
pub(super) struct TopicSpec {
    partitions: i32,
    replication: i32,
    settings: Properties,
    /// The keys of the settings that are neither fixed nor configured.
    optional: Vec<&'static str>,
}

impl TopicSpec {
    pub(super) fn new(
        settings: &KafkaSettings,
        topic: &RequiredTopic<'_>,
        brokers: usize,
    ) -> Result<Self, StorageError> {
        let max_message_bytes = topic.kind.max_message_bytes(settings);
        let mut spec = Self {
            partitions: 1,
            replication: settings.replicas(brokers) as i32,
            settings: [(MAX_MESSAGE_BYTES_KEY.to_owned(), max_message_bytes.to_string())].into(),
            optional: Vec::new(),
        };
        for (key, value) in topic.kind.retention_settings() {
            spec.set_default(key, value);
        }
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
        let name_of = |table| settings.topic_name(settings.table_topic(table));
        match topic.kind {
            TopicKind::Log { partitions, .. } => spec.partitions = partitions as i32,
            TopicKind::Payloads { partitions } => {
                spec.partitions = partitions as i32;
                spec.compact_soon(SHORT_DELETE_RETENTION);
            }
            TopicKind::Table if ACCESS_TABLES.map(name_of).contains(&topic.name) => {
                spec.compact_soon(LONG_DELETE_RETENTION);
            }
            TopicKind::Table | TopicKind::State => spec.compact_soon(SHORT_DELETE_RETENTION),
            TopicKind::Application => {
                spec.partitions = 1;
                // Kafka deletes whole segments, so they must be small compared with the retention.
                spec.set_optional(SEGMENT_BYTES_KEY, &SEGMENT_BYTES.to_string());
            }
        }
        if let Some(keeps) = topic.kind.keeps() {
            let (history, bytes) = (HistoryLimits::DEFAULT, max_message_bytes as u64);
            for (key, value) in segment_limits::wanted(keeps, history, &spec.settings, bytes) {
                spec.set_optional(key, &value.to_string());
            }
        }
        // This overrides even a configured segment size.
        spec.settings.extend(sizes_to_raise(&spec.settings, max_message_bytes));
        let replicas = usize::try_from(spec.replication).unwrap_or(0);
        spec.set_optional(MIN_IN_SYNC_KEY, &min_in_sync(replicas).to_string());
        spec.set_optional(UNCLEAN_ELECTION_KEY, "false");
        Ok(spec)
    }

    /// Makes Kafka sync each write if one power cut can hit all replicas.
    pub(super) fn sync_if_exposed(&mut self, hosts: Hosts) {
        if hosts.share_power(usize::try_from(self.replication).unwrap_or(0)) {
            self.set_optional(FLUSH_KEY, FLUSH_EACH_WRITE);
        }
    }

    pub(super) fn partitions(&self) -> i32 {
        self.partitions
    }

    pub(super) fn replicas(&self) -> i32 {
        self.replication
    }

    pub(super) fn settings(&self) -> &Properties {
        &self.settings
    }

    /// The same topic with one partition, which Kafka validates at the lowest charge to a quota.
    pub(super) fn with_one_partition(&self) -> Self {
        Self { partitions: 1, ..self.clone() }
    }

    /// Leaves out the optional settings that Kafka has refused for another topic.
    pub(super) fn avoid(&mut self, refused: &[(String, String)]) {
        let keys = self.optional.clone();
        for (key, value) in self.take_optional().iter().filter(|setting| !refused.contains(setting))
        {
            if let Some(key) = keys.iter().find(|known| *known == key) {
                self.set_optional(key, value);
            }
        }
    }

    /// The same topic, with Kafka's defaults for all settings but `max.message.bytes`.
    pub(super) fn with_only_record_limit(&self, bytes: usize) -> Self {
        let settings = [(MAX_MESSAGE_BYTES_KEY.to_owned(), bytes.to_string())].into();
        Self { settings, optional: Vec::new(), ..*self }
    }

    /// Removes and returns the settings that Sluice can do without, followed by second choices.
    pub(super) fn take_optional(&mut self) -> Vec<(String, String)> {
        let is_small = self.optional.contains(&SEGMENT_BYTES_KEY)
            && number(&self.settings, SEGMENT_BYTES_KEY) < Some(SEGMENT_BYTES as usize);
        let larger = is_small.then(|| (SEGMENT_BYTES_KEY.to_owned(), SEGMENT_BYTES.to_string()));
        let optional = self.optional.drain(..).filter_map(|key| self.settings.remove_entry(key));
        optional.chain(larger).collect()
    }

    pub(super) fn set_default(&mut self, key: &str, value: &str) {
        self.settings.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }

    /// A starting node should not have to read the rows of many short-lived sessions.
    fn compact_soon(&mut self, delete_retention: Duration) {
        self.set_optional(DELETE_RETENTION_KEY, &delete_retention.as_millis().to_string());
        self.set_optional("min.cleanable.dirty.ratio", "0.2");
    }

    fn set_optional(&mut self, key: &'static str, value: &str) {
        if !self.settings.contains_key(key) {
            self.optional.push(key);
            self.set_default(key, value);
        }
    }
}

impl TopicKind {
    pub(super) fn max_message_bytes(self, settings: &KafkaSettings) -> usize {
        if self == Self::State { settings.max_state_bytes() } else { settings.max_message_bytes() }
    }

    /// `None` if the topic's retention decides. Shorter segments would then drop messages sooner.
    pub(super) fn keeps(self) -> Option<Keeps> {
        match self {
            Self::Log { has_history: true, .. } => Some(Keeps::History),
            Self::Log { has_history: false, .. } => Some(Keeps::Recent),
            Self::Payloads { .. } | Self::Table | Self::State => Some(Keeps::Keys),
            Self::Application => None,
        }
    }

    /// Settings without which Kafka would delete messages or rows. They take precedence over the
    /// configured properties.
    pub(super) fn retention_settings(self) -> &'static [(&'static str, &'static str)] {
        match self {
            // Records must not be deleted by age or size.
            Self::Log { .. } => {
                &[("cleanup.policy", "delete"), ("retention.ms", "-1"), ("retention.bytes", "-1")]
            }
            Self::Payloads { .. } | Self::Table | Self::State => &[("cleanup.policy", "compact")],
            // Sluice applies the age limit itself.
            Self::Application => &[("cleanup.policy", "delete"), ("retention.ms", "-1")],
        }
    }
}

/// Requires two in-sync replicas only if writes can still succeed while one broker is down.
pub(super) fn min_in_sync(replicas: usize) -> usize {
    if replicas >= 3 { 2 } else { 1 }
}

/// The changes that let a topic accept records of this size. Kafka also rejects a batch that is
/// larger than a segment.
pub(super) fn sizes_to_raise(settings: &Properties, bytes: usize) -> Properties {
    let keys = [MAX_MESSAGE_BYTES_KEY, SEGMENT_BYTES_KEY].into_iter();
    let too_low = keys.filter(|key| number(settings, key).is_some_and(|limit| limit < bytes));
    too_low.map(|key| (key.to_owned(), bytes.to_string())).collect()
}

pub(super) fn number(settings: &Properties, key: &str) -> Option<usize> {
    settings.get(key)?.parse().ok()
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
            TopicSpec::new(&settings, &RequiredTopic::new(&settings, config, kind), brokers)
                .expect("is valid")
        };
        let table = spec(&config, TopicKind::Table, 3);
        assert_eq!((table.partitions, table.replication), (4, 3));
        assert_eq!(table.settings["min.insync.replicas"], "2");
        assert_eq!(table.settings["segment.bytes"], "2097152");
        let log = spec(&config, TopicKind::Log { partitions: 1, has_history: true }, 3);
        assert_eq!((log.partitions, &*log.settings["retention.ms"]), (1, "-1"));
        let default = spec(&TopicConfig::default(), TopicKind::Table, 1);
        assert_eq!((default.partitions, default.replication), (1, 1));
        assert_eq!(default.settings["cleanup.policy"], "compact");
        assert_eq!(default.settings["min.insync.replicas"], "1");
    }

    #[test]
    fn replicas_on_separate_machines_are_not_synced() {
        let settings = KafkaSettings::new(KafkaConfig::default());
        for (brokers, hosts, configured, expected) in [
            (3, Hosts::MaybeSeveral, None, None),
            (3, Hosts::MaybeSeveral, Some(("replication.factor", "1")), Some("1")),
            (1, Hosts::MaybeSeveral, None, Some("1")),
            (3, Hosts::One, None, Some("1")),
            (3, Hosts::One, Some((FLUSH_KEY, "500")), Some("500")),
        ] {
            let property =
                configured.map(|(key, value): (&str, &str)| (key.to_owned(), value.to_owned()));
            let properties: Vec<(String, String)> = property.into_iter().collect();
            let config = TopicConfig { properties, ..TopicConfig::default() };
            let topic = RequiredTopic::new(&settings, &config, TopicKind::Application);
            let mut spec = TopicSpec::new(&settings, &topic, brokers).expect("is valid");
            spec.sync_if_exposed(hosts);
            let found = spec.settings.get(FLUSH_KEY).map(String::as_str);
            assert_eq!(found, expected, "{brokers} brokers, {hosts:?}, {configured:?}");
        }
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
            (&configured, TopicKind::Log { partitions: 1, has_history: true }),
            (&configured, TopicKind::State),
        ] {
            let topic = RequiredTopic::new(&settings, config, kind);
            let spec = TopicSpec::new(&settings, &topic, 1).expect("is valid");
            let max_message_bytes = &spec.settings[MAX_MESSAGE_BYTES_KEY];
            assert_eq!(&spec.settings["segment.bytes"], max_message_bytes, "{kind:?}");
        }
    }
}
