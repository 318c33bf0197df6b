//! The configuration of Kafka clients, from the operator's settings and Sluice's defaults.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use sluice_cluster_services::Topic;
use sluice_outbound::kafka_trust_default;
use sluice_storage::Table;

use crate::{KafkaConfig, TopicConfig};

/// The maximum size of a record in the state topic.
const STATE_BYTES: usize = 16 << 20;
/// A longer name of the control log leaves no room for a suffix, so a hash replaces its end.
const MAX_STEM_BYTES: usize = 249 - ".checkpoint".len();
/// The replication factor of a new topic, unless it is configured or there are fewer brokers.
const DEFAULT_REPLICAS: usize = 3;
/// The highest `message.max.bytes` that librdkafka allows.
const PRODUCER_MAX_BYTES: usize = 1_000_000_000;

/// The `linger.ms` with which librdkafka writes the logs. It sets the pace of the requests.
const LOG_LINGER_MS: &str = "3";
/// The `linger.ms` of the other producers. The producer of application logs overrides this value,
/// because that producer is [flushed](super::flush) explicitly.
const LINGER_MS: &str = "1";
/// The consumers' `fetch.wait.max.ms`: how long Kafka holds a fetch request that finds no records.
const FETCH_WAIT_MS: &str = "500";
/// The same for the logs. librdkafka has one fetch request in flight per broker, so a new reader,
/// or one whose buffer was full, waits up to this long while the other logs are idle.
const LOG_FETCH_WAIT_MS: &str = "100";
/// The same for scans of the history, each of which can wait for the last request of another.
const SCAN_FETCH_WAIT_MS: &str = "2";
/// A scan discards what it has fetched ahead, so it fetches little.
const SCAN_FETCH_BYTES: &str = "262144";
/// The `fetch.wait.max.ms` of application logs. librdkafka omits a log whose buffer is full from the
/// next fetch request. If the other logs are idle, Kafka holds that request for this long, so a log
/// with a backlog gets only one fetch response per wait. A shorter wait costs more CPU time while
/// logs are idle.
const APPLICATION_FETCH_WAIT_MS: &str = "100";
/// The same for the queues of integrations, which may have to carry all traffic of a cluster. With
/// their larger buffer, this wait allows about 160 MB per second even if other queues are idle.
const INTEGRATION_FETCH_WAIT_MS: &str = "25";
/// The space that a Kafka record needs for its key and its header, in addition to the payload.
const KEY_AND_HEADER_BYTES: usize = 3 * 65_536;
/// An upper bound for what Kafka adds to the key and value of a single record.
const BATCH_HEADER_BYTES: usize = 1024;

/// Settings that operators cannot change: durability, ordering and fencing depend on them. The list
/// includes librdkafka's aliases.
const FIXED_SETTINGS: &[&str] = &[
    "acks",
    "allow.auto.create.topics",
    "auto.commit.enable",
    "auto.offset.reset",
    "bootstrap.servers",
    "check.crcs",
    "delivery.timeout.ms",
    "enable.auto.commit",
    "enable.auto.offset.store",
    "enable.gapless.guarantee",
    "enable.idempotence",
    "enable.partition.eof",
    "group.id",
    "isolation.level",
    "max.in.flight",
    "max.in.flight.requests.per.connection",
    "message.max.bytes",
    "message.send.max.retries",
    "message.timeout.ms",
    "metadata.broker.list",
    "request.required.acks",
    "retries",
    "transaction.timeout.ms",
    "transactional.id",
];

/// The prefetch limit for consumers of application logs. It is small, because each client's log
/// has its own buffer of this size. Operators can change the limit only for other consumers.
const APPLICATION_PREFETCH_KIB: &str = "256";
/// The same for integrations, of which there are at most 100.
const INTEGRATION_PREFETCH_KIB: &str = "4096";
/// For both kinds, the prefetch limit in records.
const PREFETCH_RECORDS: &str = "1000";

/// Settings of the Java client that librdkafka does not have, or that take other values there. They
/// are ignored.
const JAVA_ONLY_SETTINGS: &[&str] = &[
    "auto.include.jmx.reporter",
    "buffer.memory",
    "key.deserializer",
    "key.serializer",
    "max.block.ms",
    "max.poll.records",
    "max.request.size",
    "metric.reporters",
    "partition.assignment.strategy",
    "partitioner.class",
    "value.deserializer",
    "value.serializer",
];

/// The settings of the Kafka storage.
#[derive(Clone, Debug)]
pub struct KafkaSettings {
    pub config: KafkaConfig,
    /// Part of Kafka's `client.id`, `group.id` and `transactional.id`.
    pub consumer_name: String,
    /// The maximum size of a log record: the messages from one socket read, and their metadata.
    pub max_record_bytes: usize,
    /// The size of the largest MQTT packet for which `max_record_bytes` was calculated.
    pub max_packet_bytes: usize,
    /// The producers' default `batch.size`.
    pub batch_bytes: usize,
    /// An append to a log fails if Kafka has not confirmed it within this time.
    pub append_timeout: Duration,
}

impl KafkaSettings {
    pub fn new(config: KafkaConfig) -> Self {
        Self {
            config,
            consumer_name: "dispatcher".into(),
            max_record_bytes: 1 << 20,
            max_packet_bytes: 1 << 19,
            batch_bytes: 1_000_000,
            append_timeout: Duration::from_secs(30),
        }
    }

    /// The topic's name in Kafka, with the prefix.
    pub(super) fn topic_name(&self, topic: &TopicConfig) -> String {
        format!("{}{}", self.config.prefix, topic.name)
    }

    /// The name of a log's topic in Kafka.
    pub fn log_topic(&self, topic: Topic) -> String {
        let control = self.topic_name(&self.config.topics.log);
        if topic == Topic::Control {
            return control;
        }
        if control.len() <= MAX_STEM_BYTES {
            return format!("{control}.{}", topic.name());
        }
        let (length, hash) = (MAX_STEM_BYTES - 8, crc32c::crc32c(control.as_bytes()));
        format!("{control:.length$}{hash:08x}.{}", topic.name())
    }

    pub(super) fn table_topic(&self, table: Table) -> &TopicConfig {
        let topics = &self.config.topics;
        match table {
            Table::Sessions => &topics.sessions,
            Table::Subscriptions => &topics.subscriptions,
            Table::Retained => &topics.retained,
            Table::Credentials => &topics.credentials,
            Table::Blocked => &topics.blocked,
            Table::Settings => &topics.settings,
            Table::Integrations => &topics.integrations,
        }
    }

    /// The defaults for all clients.
    fn base(&self) -> ClientConfig {
        let mut base = ClientConfig::new();
        base.set("bootstrap.servers", &self.config.servers)
            .set("client.id", format!("sluice-{}", self.consumer_name))
            .set("socket.nagle.disable", "true")
            .set("socket.keepalive.enable", "true")
            .set("reconnect.backoff.ms", "50")
            .set("reconnect.backoff.max.ms", "1000")
            // Also limits the pause before the client asks again for a new partition leader.
            .set("retry.backoff.max.ms", "200")
            .set("topic.metadata.refresh.interval.ms", "60000")
            // The syslog level "info".
            .set("log_level", "6");
        base
    }

    /// Applies the operator's settings for all clients, for one kind of client, and for one topic.
    fn apply_all(
        &self,
        config: &mut ClientConfig,
        of_kind: &[(String, String)],
        of_topic: &[(String, String)],
    ) {
        for settings in [&self.config.common, of_kind, of_topic] {
            apply(config, settings);
        }
        if let Some((name, value)) = kafka_trust_default(|name| config.get(name)) {
            config.set(name, value);
        }
    }

    pub(super) fn admin(&self) -> ClientConfig {
        let mut admin = self.base();
        self.apply_all(&mut admin, &self.config.admin, &[]);
        // Looking up a topic must not create it with Kafka's default settings.
        admin.set("allow.auto.create.topics", "false");
        admin
    }

    pub(super) fn log_producer(&self) -> ClientConfig {
        self.producer_with_linger(LOG_LINGER_MS, &self.config.topics.log)
    }

    /// Only what the operator has set for [`Self::log_producer`].
    pub(super) fn log_producer_properties(&self) -> ClientConfig {
        let mut given = ClientConfig::new();
        self.apply_all(&mut given, &self.config.producer, &self.config.topics.log.producer);
        given
    }

    /// A consumer of the logs. It has no group, so it needs no group coordinator.
    pub(super) fn log_consumer(&self) -> ClientConfig {
        let mut consumer = self.consumer_with_wait(LOG_FETCH_WAIT_MS, &self.config.topics.log);
        consumer.remove("group.id");
        consumer
    }

    pub(super) fn log_scanner(&self) -> ClientConfig {
        let mut consumer = self.log_consumer();
        consumer
            .set("fetch.wait.max.ms", SCAN_FETCH_WAIT_MS)
            .set("max.partition.fetch.bytes", SCAN_FETCH_BYTES);
        consumer
    }

    /// A producer that never stores a record after an earlier one has failed, so that the topic has
    /// no gaps (docs/decisions/020).
    pub(super) fn producer(&self, topic: &TopicConfig) -> ClientConfig {
        self.producer_with_linger(LINGER_MS, topic)
    }

    fn producer_with_linger(&self, linger_ms: &str, topic: &TopicConfig) -> ClientConfig {
        let mut producer = self.base();
        producer
            .set("linger.ms", linger_ms)
            .set("batch.num.messages", "10000")
            .set("batch.size", self.batch_bytes.to_string())
            // Set so high that Sluice's own limits apply before librdkafka's queue is full.
            .set("queue.buffering.max.messages", "10000000")
            .set("queue.buffering.max.kbytes", "2097151");
        self.apply_all(&mut producer, &self.config.producer, &topic.producer);
        producer
            .set("acks", "all")
            // An append must not recreate a deleted topic with Kafka's default settings.
            .set("allow.auto.create.topics", "false")
            .set("enable.idempotence", "true")
            .set("enable.gapless.guarantee", "true")
            // No timeout: records wait until Kafka is available again.
            .set("message.timeout.ms", "0")
            .set("message.max.bytes", self.max_message_bytes().to_string());
        producer
    }

    /// The producer of application logs. Only the topic's size limit applies to its records,
    /// because a message may have been accepted under a higher packet limit than this node has now.
    pub(super) fn application_producer(&self) -> ClientConfig {
        self.large_record_producer(&self.config.topics.application, PRODUCER_MAX_BYTES)
    }

    /// The producer of the state topic. [`Self::row_producer`] inherits this
    /// configuration, so its `batch.size` must not exceed the size limit of the table topics.
    pub(super) fn state_producer(&self) -> ClientConfig {
        let max_bytes = self.max_message_bytes().max(self.max_state_bytes());
        self.large_record_producer(&self.config.topics.state, max_bytes)
    }

    /// A producer that sends single records of up to `max_bytes`. Batches of several records stay
    /// within [`Self::max_message_bytes`], because a topic's limit applies to whole batches.
    fn large_record_producer(&self, topic: &TopicConfig, max_bytes: usize) -> ClientConfig {
        let mut producer = self.producer(topic);
        producer.set("message.max.bytes", max_bytes.to_string());
        let configured = producer.get("batch.size").and_then(|bytes| bytes.parse().ok());
        let batch_bytes = configured.unwrap_or(usize::MAX).min(self.max_message_bytes());
        producer.set("batch.size", batch_bytes.to_string());
        producer
    }

    /// The producer that copies rows to the table topics. All nodes use the same
    /// `transactional.id`, so initializing its transactions fences all earlier such producers.
    pub(super) fn row_producer(&self) -> ClientConfig {
        let mut producer = self.state_producer();
        // A transaction cannot leave a gap: an error aborts all of it.
        producer.remove("enable.gapless.guarantee");
        producer
            .set("transactional.id", self.transactional_id())
            .set("transaction.timeout.ms", "60000")
            .set("message.timeout.ms", "30000");
        producer
    }

    pub(super) fn transactional_id(&self) -> String {
        format!("{}{}-rows", self.config.prefix, self.consumer_name)
    }

    pub(super) fn consumer(&self, topic: &TopicConfig) -> ClientConfig {
        self.consumer_with_wait(FETCH_WAIT_MS, topic)
    }

    fn consumer_with_wait(&self, fetch_wait_ms: &str, topic: &TopicConfig) -> ClientConfig {
        let mut consumer = self.base();
        consumer
            .set("fetch.wait.max.ms", fetch_wait_ms)
            .set("fetch.error.backoff.ms", "100")
            .set("fetch.queue.backoff.ms", "10")
            .set("queued.min.messages", "50000")
            .set("queued.max.messages.kbytes", "16384");
        self.apply_all(&mut consumer, &self.config.consumer, &topic.consumer);
        consumer
            .set("group.id", format!("{}{}", self.config.prefix, self.consumer_name))
            .set("allow.auto.create.topics", "false")
            .set("auto.offset.reset", "error")
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            .set("enable.partition.eof", "true")
            .set("isolation.level", "read_committed")
            .set("check.crcs", "true");
        consumer
    }

    /// A consumer of the logs of clients and groups. All these logs share a few such consumers
    /// (docs/decisions/009).
    pub(super) fn application_consumer(&self, topic: &TopicConfig) -> ClientConfig {
        self.queue_consumer(APPLICATION_FETCH_WAIT_MS, APPLICATION_PREFETCH_KIB, topic)
    }

    /// A consumer of the application logs that belong to integrations.
    pub(super) fn integration_consumer(&self, topic: &TopicConfig) -> ClientConfig {
        self.queue_consumer(INTEGRATION_FETCH_WAIT_MS, INTEGRATION_PREFETCH_KIB, topic)
    }

    fn queue_consumer(
        &self,
        fetch_wait_ms: &str,
        prefetch_kib: &str,
        topic: &TopicConfig,
    ) -> ClientConfig {
        let mut consumer = self.consumer_with_wait(fetch_wait_ms, topic);
        let group = format!("{}application-persisted-msg-consumer-group", self.config.prefix);
        consumer.set("group.id", group);
        let limits = [
            ("queued.max.messages.kbytes", prefetch_kib),
            ("queued.min.messages", PREFETCH_RECORDS),
        ];
        for (setting, value) in limits {
            let mut configured =
                self.config.common.iter().chain(&self.config.consumer).chain(&topic.consumer);
            if configured.any(|(name, _)| name == setting) {
                tracing::info!(
                    setting,
                    "ignoring a Kafka setting that cannot be changed for APPLICATION queues"
                );
            }
            consumer.set(setting, value);
        }
        consumer
    }

    /// The size of the largest Kafka record that a topic must accept, including key and header.
    pub(super) fn max_message_bytes(&self) -> usize {
        self.max_record_bytes + KEY_AND_HEADER_BYTES
    }

    /// The same for the state topic.
    pub(super) fn max_state_bytes(&self) -> usize {
        STATE_BYTES.min(self.config.max_record_bytes.unwrap_or(usize::MAX))
    }

    /// The limit for the key and value of a record in a log.
    pub(super) fn max_log_record_bytes(&self) -> usize {
        self.max_message_bytes() - BATCH_HEADER_BYTES
    }

    /// Lowers the size limits until no topic needs a `max.message.bytes` above `bytes`.
    pub(super) fn limit_records(&mut self, bytes: usize) {
        let excess = self.max_message_bytes().saturating_sub(bytes);
        self.max_record_bytes = self.max_record_bytes.saturating_sub(excess);
        self.max_packet_bytes = self.max_packet_bytes.saturating_sub(excess);
        self.config.max_record_bytes = Some(bytes);
    }

    /// Lowers the size limits to those of a table topic with this `max.message.bytes`. A row that
    /// is acknowledged, but too large for its topic, would keep all tables from being saved.
    pub(super) fn limit_rows(&mut self, bytes: usize) {
        self.max_packet_bytes =
            self.max_packet_bytes.min(bytes.saturating_sub(KEY_AND_HEADER_BYTES).max(bytes / 4));
        self.batch_bytes = self.batch_bytes.min(bytes);
    }

    /// The replication factor for a new topic on this many brokers.
    pub(super) fn replicas(&self, brokers: usize) -> usize {
        brokers.min(self.config.replication_factor.unwrap_or(DEFAULT_REPLICAS))
    }
}

/// Kafka applies a quota to all connections with one client ID, so the control log has its own.
pub(super) fn log_client_id(config: &ClientConfig, topics: &[Topic]) -> String {
    let suffix = if topics == [Topic::Control] { "-control" } else { "" };
    format!("{}{suffix}", config.get("client.id").unwrap_or_default())
}

/// Applies an operator's settings. Translates some property names of the Java client, and an alias
/// of `linger.ms`, to the names that Sluice uses with librdkafka.
fn apply(config: &mut ClientConfig, settings: &[(String, String)]) {
    for (name, value) in settings {
        let name = match name.as_str() {
            // librdkafka ignores the prefix `topic.` in the name of a topic setting.
            fixed if FIXED_SETTINGS.contains(&fixed.trim_start_matches("topic.")) => {
                tracing::info!(setting = fixed, "ignoring a Kafka setting that cannot be changed");
                continue;
            }
            ignored if JAVA_ONLY_SETTINGS.contains(&ignored) => continue,
            "sasl.jaas.config" => {
                if let Some(username) = jaas_option(value, "username") {
                    config.set("sasl.username", username);
                }
                if let Some(password) = jaas_option(value, "password") {
                    config.set("sasl.password", password);
                }
                continue;
            }
            "fetch.max.wait.ms" => "fetch.wait.max.ms",
            "queue.buffering.max.ms" => "linger.ms",
            "ssl.truststore.location" => "ssl.ca.location",
            other => other,
        };
        config.set(name, value);
    }
}

/// Returns the value of `name="value"` in a JAAS configuration.
fn jaas_option(jaas_config: &str, name: &str) -> Option<String> {
    let mut rest = jaas_config;
    loop {
        let (before, after) = rest.split_once('=')?;
        let (value, after_value) = split_jaas_value(after.trim_start());
        if before.split_whitespace().next_back() == Some(name) {
            return Some(value);
        }
        rest = after_value;
    }
}

/// Returns the value at the start of `text`, without quotes and escapes, and the remaining text.
fn split_jaas_value(text: &str) -> (String, &str) {
    let mut chars = text.chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let is_end = |c: char| c.is_whitespace() || c == ';';
        let (value, rest) = text.split_once(is_end).unwrap_or((text, ""));
        return (value.to_owned(), rest);
    };
    let mut value = String::new();
    while let Some(next) = chars.next().filter(|c| *c != quote) {
        value.extend(if next == '\\' { chars.next() } else { Some(next) });
    }
    (value, chars.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(common: &[(&str, &str)]) -> KafkaSettings {
        let common = common.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        KafkaSettings::new(KafkaConfig { common, ..KafkaConfig::default() })
    }

    /// The SASL configuration of a TBMQ installation works unchanged.
    #[test]
    fn a_jaas_configuration_sets_username_and_password() {
        let jaas_config = "org.apache.kafka.common.security.scram.ScramLoginModule required \
                    username=\"u\" password=\"p w\";";
        let settings = settings(&[("sasl.jaas.config", jaas_config), ("sasl.mechanism", "PLAIN")]);
        let producer = settings.producer(&TopicConfig::default());
        assert_eq!(producer.get("sasl.username"), Some("u"));
        assert_eq!(producer.get("sasl.password"), Some("p w"));
        assert_eq!(producer.get("sasl.mechanism"), Some("PLAIN"));
    }

    #[test]
    fn jaas_options_can_have_spaces_and_escapes() {
        for (options, password) in [
            (r#"username = "u" password = 'p';"#, "p"),
            ("username=u\npassword=p;", "p"),
            (r#"username="u" password="a\"b\\c";"#, r#"a"b\c"#),
            (r#"password="username=x" username="u";"#, "username=x"),
        ] {
            let jaas_config = format!("PlainLoginModule required {options}");
            let producer = settings(&[("sasl.jaas.config", &jaas_config)]).log_producer();
            assert_eq!(producer.get("sasl.username"), Some("u"), "{options}");
            assert_eq!(producer.get("sasl.password"), Some(password), "{options}");
        }
    }

    #[test]
    fn the_logs_have_valid_names_even_if_the_control_log_has_the_longest() {
        let [a, b] = ["a", "b"].map(|end| {
            let mut settings = settings(&[]);
            settings.config.topics.log.name = "n".repeat(248) + end;
            settings.log_topic(Topic::Checkpoint)
        });
        assert!(a != b && a.len() == 249, "{a}");
    }

    /// IN-6.
    #[test]
    fn producers_limit_the_time_and_size_of_batches() {
        let settings = settings(&[]);
        for producer in [settings.producer(&TopicConfig::default()), settings.log_producer()] {
            let number = |key| producer.get(key).and_then(|value| value.parse::<u32>().ok());
            assert!(number("linger.ms").is_some_and(|millis| millis <= 20));
            assert!(number("batch.size").is_some_and(|bytes| bytes <= 1 << 20));
        }
    }

    #[test]
    fn batches_of_rows_fit_into_their_topics() {
        for max_record_bytes in [1, 200_000, 16 << 20] {
            let settings = KafkaSettings { max_record_bytes, ..settings(&[]) };
            let batch: usize =
                settings.state_producer().get("batch.size").unwrap().parse().unwrap();
            assert!(batch <= settings.max_message_bytes(), "{batch} for {max_record_bytes}");
        }
    }

    /// No configuration can change the order or the durability of records (docs/decisions/020).
    #[test]
    fn operators_cannot_weaken_durability_or_order() {
        let configured = [("acks", "1"), ("enable.idempotence", "false"), ("linger.ms", "7")];
        let producer = settings(&configured).log_producer();
        assert_eq!(producer.get("acks"), Some("all"));
        assert_eq!(producer.get("enable.idempotence"), Some("true"));
        assert_eq!(producer.get("linger.ms"), Some("7"));
        let with_alias = settings(&[("queue.buffering.max.ms", "8")]).log_producer();
        assert_eq!(with_alias.get("linger.ms"), Some("8"));
    }

    /// librdkafka has two names for some settings, and also accepts the prefix `topic.`.
    #[test]
    fn another_name_does_not_change_a_fixed_setting() {
        for name in [
            "auto.commit.enable",
            "max.in.flight",
            "message.send.max.retries",
            "metadata.broker.list",
            "request.required.acks",
            "topic.message.timeout.ms",
            "topic.request.required.acks",
        ] {
            assert_eq!(settings(&[(name, "1")]).log_producer().get(name), None, "{name}");
        }
    }

    /// `apply` must skip these settings, because it then logs that they are ignored. Otherwise,
    /// Sluice would silently overwrite the operator's values.
    #[test]
    fn settings_that_sluice_overwrites_are_skipped() {
        for name in ["check.crcs", "isolation.level", "transaction.timeout.ms"] {
            let mut config = ClientConfig::new();
            apply(&mut config, &[(name.to_owned(), "1".to_owned())]);
            assert_eq!(config.get(name), None, "{name}");
        }
    }

    /// An append must not recreate a deleted topic with Kafka's default settings.
    #[test]
    fn producers_do_not_create_topics() {
        let settings = settings(&[("allow.auto.create.topics", "true")]);
        for producer in [
            settings.log_producer(),
            settings.application_producer(),
            settings.state_producer(),
            settings.row_producer(),
        ] {
            assert_eq!(producer.get("allow.auto.create.topics"), Some("false"));
        }
    }
}
