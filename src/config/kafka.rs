//! The section `queue.kafka`.

use sluice_settings::{Reader, host_and_port, items};
use sluice_storage_cluster::{KafkaConfig, TopicConfig, Topics};

use super::auto;

const PREFIX_KEY: &str = "queue.kafka.kafka-prefix";

/// Kafka's limit for the whole name of a topic.
const MAX_TOPIC_BYTES: usize = 249;
/// The longest `.<client ID>.<incarnation>` that is appended for an APPLICATION client.
const CLIENT_SUFFIX_BYTES: usize = 1 + 128 + 1 + 20;
/// The longest `.<filter>-<hash>.<incarnation>` that is appended for a shared subscription.
const GROUP_SUFFIX_BYTES: usize = 1 + 64 + 1 + 32 + 1 + 20;

pub(super) fn read(r: &mut Reader<'_>) -> KafkaConfig {
    let prefix = name_part(r, PREFIX_KEY);
    KafkaConfig {
        servers: r.read("queue.kafka.bootstrap.servers", "host:port,host:port,…", |text| {
            let are_servers = items(text).all(|server| host_and_port(server).is_some());
            (!text.is_empty() && are_servers).then(|| text.to_owned())
        }),
        common: r.pairs("queue.kafka.default.config"),
        consumer: r.pairs("queue.kafka.default.consumer.config"),
        producer: r.pairs("queue.kafka.default.producer.config"),
        admin: r.pairs("queue.kafka.admin.config"),
        command_timeout: r.seconds("queue.kafka.admin.command-timeout", 1..=3600),
        replication_factor: auto::read(r, "queue.kafka.replication-factor", "replicas", 1..=100),
        max_record_bytes: auto::read(
            r,
            "queue.kafka.max-record-bytes",
            "bytes",
            8_000_000..=1_000_000_000,
        ),
        publish_partitions: partitions(r, "queue.kafka.publish-partitions"),
        queue_partitions: partitions(r, "queue.kafka.queue-partitions"),
        topics: Topics {
            log: topic(r, "msg-all", &prefix, 0),
            retained: table_topic(r, "retained-msg", &prefix),
            sessions: table_topic(r, "client-session", &prefix),
            subscriptions: table_topic(r, "client-subscriptions", &prefix),
            credentials: table_topic(r, "client-credentials", &prefix),
            blocked: table_topic(r, "blocked-client", &prefix),
            settings: table_topic(r, "settings", &prefix),
            integrations: table_topic(r, "integrations", &prefix),
            state: topic(r, "state", &prefix, 0),
            application: topic(r, "app-persisted-msg", &prefix, CLIENT_SUFFIX_BYTES),
            // These topics share the producer and consumer settings of `application`.
            application_shared: TopicConfig {
                name: topic_name(
                    r,
                    "queue.kafka.app-persisted-msg-shared.topic",
                    &prefix,
                    GROUP_SUFFIX_BYTES,
                ),
                properties: r.pairs("queue.kafka.app-persisted-msg-shared.topic-properties"),
                ..TopicConfig::default()
            },
        },
        prefix,
    }
}

fn partitions(r: &mut Reader<'_>, key: &str) -> Option<u32> {
    auto::read(r, key, "partitions", 1..=256)
}

fn topic(r: &mut Reader<'_>, section: &str, prefix: &str, suffix_bytes: usize) -> TopicConfig {
    let key = |setting: &str| format!("queue.kafka.{section}.{setting}");
    TopicConfig {
        name: topic_name(r, &key("topic"), prefix, suffix_bytes),
        properties: r.pairs(&key("topic-properties")),
        consumer: r.pairs(&key("additional-consumer-config")),
        producer: r.pairs(&key("additional-producer-config")),
    }
}

/// Reads the settings of a topic that stores a table. Warns if the topic has producer settings: one
/// producer writes all tables, and it uses the settings in `queue.kafka.state`.
fn table_topic(r: &mut Reader<'_>, section: &str, prefix: &str) -> TopicConfig {
    let topic = topic(r, section, prefix, 0);
    if !topic.producer.is_empty() {
        r.warnings.push(format!(
            "queue.kafka.{section}.additional-producer-config has no effect: set \
             queue.kafka.state.additional-producer-config instead"
        ));
    }
    topic
}

/// The names of a cluster's topics. Its other topics add a suffix to one of these.
pub(super) fn topic_names(KafkaConfig { prefix, topics, .. }: &KafkaConfig) -> Vec<String> {
    topics.all().map(|topic| format!("{prefix}{}", topic.name)).into()
}

/// Reads a topic name, which must leave room for the prefix and for a suffix of `suffix_bytes`.
fn topic_name(r: &mut Reader<'_>, key: &str, prefix: &str, suffix_bytes: usize) -> String {
    let name = name_part(r, key);
    let max = MAX_TOPIC_BYTES - suffix_bytes;
    if prefix.len() + name.len() > max {
        let text = format!(
            "expected at most {max} characters together, so that the whole topic name fits into \
             Kafka's limit of {MAX_TOPIC_BYTES}"
        );
        r.report_error(&[PREFIX_KEY, key], &text);
    }
    name
}

/// Reads a topic name or prefix.
fn name_part(r: &mut Reader<'_>, key: &str) -> String {
    r.read(key, "letters, digits, dot, _ and -", |text| {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        text.chars().all(is_valid).then(|| text.to_owned())
    })
}
