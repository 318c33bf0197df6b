//! INV-2: Kafka syncs the topics whose replicas share a machine, so a power cut loses nothing.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::application_nodes::await_application_topics;
use crate::kafka_admin::KafkaAdmin;
use crate::power_cut::{cut_all_power, services_for_a_cut};

const FLUSH: &str = "flush.messages";
const NEVER: &str = "9223372036854775807";
const PREFIX: &str = "cut.";
const DOWNLINK: &str = "cut.tbmq.msg.all.downlink";

/// The user `app` is an APPLICATION client.
fn connect(node: &Broker, user: &str) -> Client {
    Client::connect(node, &Connect::v5(user).user(user).persistent())
}

/// Leaves messages in the queues of a DEVICE and an APPLICATION client, and a retained one.
fn fill(node: &Broker, count: usize) {
    let operator = Operator::login(node);
    operator.application_user();
    for user in ["device", "publisher"] {
        operator.credential(user, &json!({ "userName": user }));
    }
    for user in ["device", "app"] {
        let mut subscriber = connect(node, user);
        assert_eq!(subscriber.subscribe("t", 1), 1);
        subscriber.disconnect();
    }
    let mut publisher = connect(node, "publisher");
    for number in 0..count {
        assert!(publisher.publish("t", number.to_string(), 1) < 0x80);
    }
    for user in ["device", "app"] {
        assert_eq!(connect(node, user).expect_publish().payload(), "0");
    }
    assert!(publisher.retain("state", "closed") < 0x80);
}

fn setup(services: &Services) -> Start {
    let settings = services.settings().into_iter();
    settings.fold(operator::setup_basic(), |start, (name, value)| start.env(&name, value))
}

fn start(services: &Services) -> Broker {
    setup(services).env("TB_KAFKA_PREFIX", PREFIX).allow_log("WARN").allow_log("ERROR").start()
}

fn survive_a_power_cut(services: &Services, mut node: Broker) {
    fill(&node, 100);
    node.kill();
    let shortened = cut_all_power(services);
    node.start_again();

    for user in ["device", "app"] {
        let mut subscriber = connect(&node, user);
        assert!(subscriber.session_present, "{user}");
        for number in 0..100 {
            assert_eq!(subscriber.recv_and_ack().payload(), number.to_string(), "{user}");
        }
    }
    let mut reader = connect(&node, "publisher");
    reader.subscribe("state", 1);
    assert_eq!(reader.recv_and_ack().payload(), "closed");
    assert!(!node.log().contains("Kafka has lost"));
    let own = Vec::from_iter(shortened.iter().filter(|partition| partition.starts_with(PREFIX)));
    assert!(!own.is_empty(), "the downlink needs no sync");
    assert!(own.iter().all(|partition| partition.starts_with(DOWNLINK)), "{own:?}");
}

#[test]
fn a_single_replica_survives_a_power_cut() {
    let services = services_for_a_cut(&[]);
    survive_a_power_cut(&services, start(&services));
}

#[test]
fn a_start_corrects_existing_topics_unless_the_operator_has_chosen_a_value() {
    let (kafka, prefix) = (KafkaAdmin::new(services().kafka()), services().prefix());
    let topic = |name: &str| format!("{prefix}tbmq.{name}");
    let mut node = setup(services()).env("TB_KAFKA_PREFIX", &prefix).start();
    fill(&node, 1);
    let application = await_application_topics(services().kafka(), &prefix, 1).remove(0);
    kafka.await_setting("__transaction_state", FLUSH, "1");
    node.stop();

    let (downlink, topics) = (topic("msg.all.downlink"), kafka.topics(&prefix));
    assert!(topics.contains(&topic("msg.all.publish")) && topics.contains(&application));
    for name in topics.iter().filter(|name| **name != downlink) {
        assert_eq!(kafka.setting(name, FLUSH).unwrap(), "1", "{name}");
        // Release 0.3.0 created its topics without the setting.
        kafka.reset(name, FLUSH, NEVER);
    }
    let [own, configured, foreign] = ["client.blocked", "msg.retained", "msg.app.a"].map(topic);
    kafka.set(&own, FLUSH, "500");
    kafka.create(&foreign);
    node.change_setting("TB_KAFKA_RETAINED_MSG_TOPIC_PROPERTIES", format!("{FLUSH}:{NEVER}"));
    node.start_again();

    // The node changes this topic last.
    kafka.await_setting(&application, FLUSH, "1");
    for name in topics.iter().chain([&foreign]) {
        let is_unsynced = [&downlink, &configured, &foreign].contains(&name);
        let others = if is_unsynced { NEVER } else { "1" };
        let expected = if *name == own { "500" } else { others };
        assert_eq!(kafka.setting(name, FLUSH).unwrap(), expected, "{name}");
    }
}

mod long {
    use super::{DOWNLINK, FLUSH, NEVER, start, survive_a_power_cut};
    use crate::kafka_admin::KafkaAdmin;
    use crate::power_cut::services_for_a_cut;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn three_brokers_on_one_host_survive_a_power_cut() {
        let services = services_for_a_cut(&["--kafka=3"]);
        survive_a_power_cut(&services, start(&services));
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn the_brokers_of_the_compose_files_sync_all_but_the_downlink() {
        let compose = include_str!("../../docker-compose.yml");
        assert!(compose.contains("\n  KAFKA_LOG_FLUSH_INTERVAL_MESSAGES: 1\n"));
        let options = ["--kafka=3", "--kafka-property=log.flush.interval.messages=1"];
        let services = services_for_a_cut(&options);
        let (node, kafka) = (start(&services), KafkaAdmin::new(services.kafka()));
        kafka.create("inherits");
        kafka.await_setting("inherits", FLUSH, "1");
        kafka.await_setting(DOWNLINK, FLUSH, NEVER);
        survive_a_power_cut(&services, node);
    }
}
