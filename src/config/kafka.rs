//! The section `queue.kafka`.

use sluice_settings::{Reader, host_and_port, items};
use sluice_storage_cluster::{KafkaConfig, TopicConfig, Topics};

/// The limit for a configured name, and separately for the prefix. Kafka allows 249 characters in
/// the whole topic name, which is not checked here.
const MAX_NAME_BYTES: usize = 200;

pub(super) fn read(r: &mut Reader<'_>) -> KafkaConfig {
    KafkaConfig {
        servers: r.read("queue.kafka.bootstrap.servers", "host:port,host:port,…", |text| {
            let are_servers = items(text).all(|server| host_and_port(server).is_some());
            (!text.is_empty() && are_servers).then(|| text.to_owned())
        }),
        prefix: topic_name(r, "queue.kafka.kafka-prefix"),
        common: r.pairs("queue.kafka.default.config"),
        consumer: r.pairs("queue.kafka.default.consumer.config"),
        producer: r.pairs("queue.kafka.default.producer.config"),
        admin: r.pairs("queue.kafka.admin.config"),
        command_timeout: r.seconds("queue.kafka.admin.command-timeout", 1..=3600),
        topics: Topics {
            log: topic(r, "msg-all"),
            retained: topic(r, "retained-msg"),
            sessions: topic(r, "client-session"),
            subscriptions: topic(r, "client-subscriptions"),
            credentials: topic(r, "client-credentials"),
            blocked: topic(r, "blocked-client"),
            settings: topic(r, "settings"),
            integrations: topic(r, "integrations"),
            state: topic(r, "state"),
            application: topic(r, "app-persisted-msg"),
            // These topics share the producer and consumer settings of `application`.
            application_shared: TopicConfig {
                name: topic_name(r, "queue.kafka.app-persisted-msg-shared.topic"),
                properties: r.pairs("queue.kafka.app-persisted-msg-shared.topic-properties"),
                ..TopicConfig::default()
            },
        },
    }
}

fn topic(r: &mut Reader<'_>, section: &str) -> TopicConfig {
    let key = |setting: &str| format!("queue.kafka.{section}.{setting}");
    TopicConfig {
        name: topic_name(r, &key("topic")),
        properties: r.pairs(&key("topic-properties")),
        consumer: r.pairs(&key("additional-consumer-config")),
        producer: r.pairs(&key("additional-producer-config")),
    }
}

/// Reads a topic name or prefix.
fn topic_name(r: &mut Reader<'_>, key: &str) -> String {
    r.read(key, "letters, digits, dot, _ and -", |text| {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        (text.len() <= MAX_NAME_BYTES && text.chars().all(is_valid)).then(|| text.to_owned())
    })
}
