//! STO-18: Kafka's disk use follows Sluice's limits.

mod long;

use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::scenarios::replay::cases::set_history;
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Broker, Start};

use crate::kafka_admin::{KafkaAdmin, Operation, Resource};

const REFUSED: &str = "Kafka refuses to adjust segments";
const UNSYNCED: &str = "Kafka refuses to sync";
const BYTES: &str = "segment.bytes";
const AGE: &str = "segment.ms";
const LAG: &str = "max.compaction.lag.ms";
const FIFTY_MIB: &str = "52428800";
const HISTORY_LOGS: [&str; 5] = ["publish", "retained", "queue", "checkpoint", "history"];

fn cluster(services: &Services, prefix: &str) -> Start {
    let settings = services.settings();
    let start = settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
    start
        .default_partitions()
        .env("STORAGE_TYPE", "cluster")
        .env("TB_KAFKA_PREFIX", prefix)
        .env("CACHE_PREFIX", prefix)
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
}

#[track_caller]
fn await_command(node: &Broker, topic: &str, changes: &str) {
    let command = format!("--entity-name {topic} --add-config {changes}");
    node.eventually(&command, |node| node.log().contains(&command));
    assert_eq!(node.get("/actuator/health").0, 200);
    assert_eq!(node.metric("unmetNeeds"), Some(0.0));
}

#[test]
fn segments_follow_the_history_on_new_and_existing_topics_unless_the_operator_has_set_them() {
    let (kafka, prefix) = (KafkaAdmin::new(services().kafka()), services().prefix());
    let topic = |name: &str| format!("{prefix}tbmq.{name}");
    let log = |name: &str| topic(&format!("msg.all.{name}"));
    // These topics are from an earlier release.
    for (topic, key, value) in [
        (topic("msg.all"), "retention.ms", "-1"),
        (log("retained"), "retention.ms", "-1"),
        (topic("msg.retained"), "cleanup.policy", "compact"),
    ] {
        kafka.create(&topic);
        kafka.set(&topic, key, value);
        kafka.set(&topic, "max.message.bytes", "11010048");
        kafka.set(&topic, BYTES, FIFTY_MIB);
    }
    let mut node = cluster(services(), &prefix).start();
    for name in HISTORY_LOGS {
        kafka.await_setting(&log(name), BYTES, "11011883");
        kafka.await_setting(&log(name), AGE, "21600883");
    }
    for name in ["msg.all", "msg.all.downlink", "msg.all.payload", "msg.retained", "sys.state"] {
        kafka.await_setting(&topic(name), AGE, "300000");
    }
    for name in ["msg.all.payload", "msg.retained", "client.session"] {
        kafka.await_setting(&topic(name), LAG, "600883");
    }

    // A node adjusts the topic `history` after the other logs, and `segment.ms` last.
    kafka.set(&log("queue"), AGE, "3600000");
    kafka.set(&log("publish"), "max.message.bytes", "20000000");
    let large = json!({ "enabled": true, "maxAgeSeconds": 604_800, "maxBytes": 100_u64 << 30 });
    set_history(&Operator::login(&node), &large);
    kafka.await_setting(&log("history"), AGE, "151200883");
    kafka.await_setting(&log("queue"), BYTES, "104858883");
    set_history(&Operator::login(&node), &json!({ "enabled": false }));
    kafka.await_setting(&log("history"), AGE, "300883");
    kafka.await_setting(&log("queue"), BYTES, "11011883");
    kafka.await_setting(&log("publish"), BYTES, "20000883");

    kafka.set(&log("queue"), BYTES, FIFTY_MIB);
    node.change_setting("TB_KAFKA_MSG_ALL_TOPIC_PROPERTIES", format!("{BYTES}:{FIFTY_MIB}"));
    node.restart();
    set_history(&Operator::login(&node), &large);
    kafka.await_setting(&log("history"), AGE, "151200883");
    assert_eq!(kafka.setting(&log("queue"), BYTES).unwrap(), FIFTY_MIB);
    assert_eq!(kafka.setting(&log("queue"), AGE).unwrap(), "3600000");
}

#[test]
fn without_the_permission_a_node_starts_and_prints_the_command() {
    use Operation::{Create, Delete, DescribeConfigs, Read, Write};
    let (kafka, prefix) = (KafkaAdmin::new(services().kafka()), services().prefix());
    for operation in [Create, Read, Write, Delete, DescribeConfigs] {
        kafka.grant(Resource::Topic, &prefix, operation);
    }
    let existing = format!("{prefix}tbmq.msg.all.retained");
    kafka.create(&existing);
    kafka.set(&existing, "retention.ms", "-1");
    kafka.set(&existing, "max.message.bytes", "11010048");
    let login = "security.protocol:SASL_PLAINTEXT;sasl.mechanism:PLAIN;\
                 sasl.username:sluice;sasl.password:secret";
    let node = cluster(services(), &prefix)
        .env("TB_KAFKA_SERVERS", services().kafka_with_sasl())
        .env("TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG", login)
        .env("HISTORY_MESSAGES_ENABLED", false)
        .allow_log(REFUSED)
        .allow_log(UNSYNCED)
        .start();
    // The command must stay safe when the history is turned on.
    await_command(&node, &existing, "segment.bytes=11011883,segment.ms=21600883");
    assert_eq!(node.log().matches("kafka-configs.sh").count(), 1, "new topics need no change");
}

#[test]
fn a_managed_kafka_gets_the_settings_that_it_allows() {
    let kafka = KafkaAdmin::new(services().kafka());
    let prefix = format!("managed.{}", services().prefix());
    let start = cluster(services(), &prefix).allow_log(REFUSED).allow_log(UNSYNCED);
    let node = start.allow_log("lowers the maximum").start();
    let publish = format!("{prefix}tbmq.msg.all.publish");
    await_command(&node, &publish, "segment.bytes=10486883,segment.ms=21600883");
    assert!(node.log().contains("segment.ms cannot be 300000"));
    kafka.await_setting(&publish, BYTES, FIFTY_MIB);
    kafka.await_setting(&format!("{prefix}tbmq.msg.all.payload"), LAG, "600883");
    set_history(&Operator::login(&node), &json!({ "maxBytes": 100_u64 << 30 }));
    kafka.await_setting(&publish, BYTES, "104858883");
}
