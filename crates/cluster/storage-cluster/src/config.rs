//! The operator-facing Kafka configuration.

use std::time::Duration;

/// How to reach Kafka, and which topics to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KafkaConfig {
    /// `host:port` of one or more brokers, separated by commas.
    pub servers: String,
    /// The prefix of all topic and group names.
    pub prefix: String,
    /// librdkafka settings for all Kafka clients. `consumer`, `producer` and `admin` each apply to
    /// one kind of client.
    pub common: Vec<(String, String)>,
    pub consumer: Vec<(String, String)>,
    pub producer: Vec<(String, String)>,
    pub admin: Vec<(String, String)>,
    /// How long startup, shutdown and administrative commands wait for Kafka.
    pub command_timeout: Duration,
    /// The number of replicas that topics should have. `None`: one per broker, up to three.
    pub replication_factor: Option<usize>,
    /// The highest `max.message.bytes` that Kafka allows for a topic. `None`: ask Kafka.
    pub max_record_bytes: Option<usize>,
    /// The number of publish partitions. `None`: the number that the cluster has, or the default.
    pub publish_partitions: Option<u32>,
    /// The same for queue partitions.
    pub queue_partitions: Option<u32>,
    pub topics: Topics,
}

impl KafkaConfig {
    /// Returns the first setting that needs OpenSSL, if this program was built without it.
    pub fn setting_needing_openssl(&self) -> Option<&(String, String)> {
        if cfg!(feature = "kafka-tls") {
            return None;
        }
        self.client_settings().find(|(name, value)| needs_openssl(name, value))
    }

    /// Whether a client would wait for an OAuth token, which Sluice cannot fetch. librdkafka
    /// creates only unsigned tokens for tests by itself.
    pub fn needs_oauth_token(&self) -> bool {
        let has = |prefix: &str, wanted: &str| {
            self.client_settings()
                .any(|(name, value)| name.starts_with(prefix) && value.eq_ignore_ascii_case(wanted))
        };
        has("sasl.mechanism", "OAUTHBEARER")
            && (has("security.protocol", "SASL_SSL") || has("security.protocol", "SASL_PLAINTEXT"))
            && !["true", "t", "1"].iter().any(|on| has("enable.sasl.oauthbearer.unsecure.jwt", on))
    }

    fn client_settings(&self) -> impl Iterator<Item = &(String, String)> {
        let topics = self.topics.all();
        [&self.common, &self.consumer, &self.producer, &self.admin]
            .into_iter()
            .chain(topics.into_iter().flat_map(|topic| [&topic.consumer, &topic.producer]))
            .flatten()
    }
}

fn needs_openssl(name: &str, value: &str) -> bool {
    let value = value.to_ascii_uppercase();
    match name {
        "security.protocol" => matches!(value.as_str(), "SSL" | "SASL_SSL"),
        "sasl.mechanism" | "sasl.mechanisms" => {
            value.starts_with("SCRAM-") || value == "OAUTHBEARER"
        }
        _ => false,
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicConfig {
    /// The topic's name, without the prefix.
    pub name: String,
    /// The topic's settings in Kafka, including `partitions` and `replication.factor`. They are
    /// used when the topic is created.
    pub properties: Vec<(String, String)>,
    /// Additional librdkafka settings for the consumers of this topic.
    pub consumer: Vec<(String, String)>,
    /// Additional librdkafka settings for the producers of this topic.
    pub producer: Vec<(String, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topics {
    /// The control log. The other logs share its settings, and add a suffix to its name.
    pub log: TopicConfig,
    pub retained: TopicConfig,
    pub sessions: TopicConfig,
    pub subscriptions: TopicConfig,
    pub credentials: TopicConfig,
    pub blocked: TopicConfig,
    pub settings: TopicConfig,
    pub integrations: TopicConfig,
    /// The state that belongs to the table topics, and properties that are fixed at the
    /// cluster's first start.
    pub state: TopicConfig,
    /// The logs of APPLICATION clients and integrations. `name` is the prefix of their topic names.
    pub application: TopicConfig,
    /// The logs of shared subscription groups of APPLICATION clients, named in the same way.
    pub application_shared: TopicConfig,
}

impl Topics {
    pub fn all(&self) -> [&TopicConfig; 11] {
        [
            &self.log,
            &self.retained,
            &self.sessions,
            &self.subscriptions,
            &self.credentials,
            &self.blocked,
            &self.settings,
            &self.integrations,
            &self.state,
            &self.application,
            &self.application_shared,
        ]
    }
}

/// The default retention of logs of APPLICATION clients and groups: a week, 1000 MiB (APP-3,
/// SHR-4).
const APPLICATION_RETENTION: [(&str, &str); 2] =
    [("retention.ms", "604800000"), ("retention.bytes", "1048576000")];

impl Default for Topics {
    fn default() -> Self {
        let topic = |name: &str| TopicConfig { name: name.to_owned(), ..TopicConfig::default() };
        let retention = APPLICATION_RETENTION.map(|(name, value)| (name.into(), value.into()));
        let application_topic =
            |name: &str| TopicConfig { properties: retention.to_vec(), ..topic(name) };
        Self {
            log: topic("tbmq.msg.all"),
            retained: topic("tbmq.msg.retained"),
            sessions: topic("tbmq.client.session"),
            subscriptions: topic("tbmq.client.subscriptions"),
            credentials: topic("tbmq.client.credentials"),
            blocked: topic("tbmq.client.blocked"),
            settings: topic("tbmq.sys.settings"),
            integrations: topic("tbmq.sys.integrations"),
            state: topic("tbmq.sys.state"),
            application: application_topic("tbmq.msg.app"),
            application_shared: application_topic("tbmq.msg.app.shared"),
        }
    }
}

impl Default for KafkaConfig {
    fn default() -> Self {
        Self {
            servers: "localhost:9092".to_owned(),
            prefix: String::new(),
            common: Vec::new(),
            consumer: Vec::new(),
            producer: Vec::new(),
            admin: Vec::new(),
            command_timeout: Duration::from_secs(30),
            replication_factor: None,
            max_record_bytes: None,
            publish_partitions: None,
            queue_partitions: None,
            topics: Topics::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsecured_oauth_tokens_are_accepted_in_every_spelling_of_librdkafka() {
        for (value, is_needed) in [("true", false), ("T", false), ("1", false), ("false", true)] {
            let common = [
                ("security.protocol", "SASL_SSL"),
                ("sasl.mechanism", "OAUTHBEARER"),
                ("enable.sasl.oauthbearer.unsecure.jwt", value),
            ];
            let common = common.map(|(name, value)| (name.into(), value.into())).into();
            let config = KafkaConfig { common, ..KafkaConfig::default() };
            assert_eq!(config.needs_oauth_token(), is_needed, "{value}");
        }
    }
}
