//! DEV-5: on a single node, a subscriber that keeps acknowledging can exceed the default queue
//! limit. Every full queue causes a warning.

use std::assert_matches;
use std::ops::Range;

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, prop, wire};

const LIMIT: &str = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
const BUDGET: &str = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_BURST_BYTES";
const DEFAULT_LIMIT: usize = 10_000;
const BURST: usize = 12_000;
const IN_FLIGHT: usize = 100;
const DROPPED: &str = "Queue limit exceeded";

fn single_node() -> Start {
    Start::new().env("STORAGE_TYPE", "embedded")
}

fn session(id: &str) -> Connect {
    Connect::v5(id).persistent().with(prop::receive_maximum(IN_FLIGHT as u16))
}

fn subscribe(broker: &Broker, connect: &Connect) -> Client {
    let mut client = Client::connect(broker, connect);
    client.subscribe("numbers", 1);
    client
}

/// Publishes these numbers to the topic `numbers`, and waits until they are routed.
pub(crate) fn publish_numbers(broker: &Broker, numbers: Range<usize>) {
    let mut publisher = Client::connect(broker, &Connect::v5("counter"));
    for batch in Vec::from_iter(numbers).chunks(200) {
        let packets = batch.iter().zip(1..).flat_map(|(number, id)| {
            wire::publish(Level::V5, QOS_1, "numbers", id, &[], number.to_string())
        });
        publisher.send(&Vec::from_iter(packets));
        publisher.expect_acks(AckKind::Puback, 1..=batch.len() as u16);
    }
    broker.settle();
}

/// Receives these numbers in order, and skips earlier ones that are sent again.
#[track_caller]
fn receive(client: &mut Client, numbers: Range<usize>) {
    let mut next = numbers.start;
    while next < numbers.end {
        let message = client.recv_and_ack();
        let number: usize = message.payload().parse().unwrap();
        assert!(number == next || (message.dup && number < next), "{number} instead of {next}");
        next += usize::from(number == next);
    }
}

#[track_caller]
fn expect_one_warning(broker: &Broker, client: &str, setting: &str) {
    let is_warning = |line: &&str| line.contains("WARN") && line.contains(setting);
    broker.eventually(setting, |broker| broker.log().lines().any(|line| is_warning(&line)));
    let log = broker.log();
    let warnings: Vec<&str> = log.lines().filter(is_warning).collect();
    assert_matches!(warnings[..], [line] if line.contains(client));
}

#[test]
fn only_a_connected_subscriber_exceeds_the_default_limit() {
    let broker = single_node().start();
    subscribe(&broker, &session("offline")).disconnect();
    let _taken_over = subscribe(&broker, &session("online"));
    let mut online = Client::connect(&broker, &session("online"));
    publish_numbers(&broker, 0..BURST);
    receive(&mut online, 0..BURST);
    let lost = BURST - DEFAULT_LIMIT;
    receive(&mut Client::connect(&broker, &session("offline")), lost..lost + 1);
    broker.await_dropped(DROPPED, lost);
}

#[test]
fn a_limit_that_the_operator_has_set_is_strict() {
    let broker = single_node().env(LIMIT, DEFAULT_LIMIT).start();
    let mut client = subscribe(&broker, &session("online"));
    publish_numbers(&broker, 0..BURST);
    let first_kept = BURST - DEFAULT_LIMIT;
    receive(&mut client, 0..IN_FLIGHT);
    receive(&mut client, first_kept..first_kept + 1);
    broker.await_dropped(DROPPED, first_kept - IN_FLIGHT);
}

#[test]
fn a_burst_survives_a_reconnect_a_restart_and_a_crash() {
    let interruptions: [fn(&mut Broker); 3] = [|_| {}, Broker::restart, Broker::kill_and_restart];
    for interrupt in interruptions {
        let mut broker = single_node().env(LIMIT, 200).env(BUDGET, 1 << 20).start();
        let mut client = subscribe(&broker, &session("online"));
        publish_numbers(&broker, 0..1000);
        receive(&mut client, 0..150);
        interrupt(&mut broker);
        client.reset();
        publish_numbers(&broker, 1000..1500);
        receive(&mut Client::connect(&broker, &session("online")), 150..1500);
        assert_eq!(broker.dropped(DROPPED), 0);
    }
}

#[test]
fn a_shared_group_keeps_a_burst_for_a_member_that_reconnects() {
    let broker = single_node().env(LIMIT, 200).env(BUDGET, 1 << 20).start();
    let mut member = Client::connect(&broker, &session("member"));
    member.subscribe("$share/group/numbers", 1);
    member.disconnect();
    publish_numbers(&broker, 0..1000);
    receive(&mut Client::connect(&broker, &session("member")), 0..1000);
}

#[test]
fn messages_beyond_the_budget_are_dropped_and_counted() {
    let broker = single_node().env(LIMIT, 200).env(BUDGET, 40_000).start();
    let mut client = subscribe(&broker, &session("online"));
    publish_numbers(&broker, 0..3000);
    let mut received = 1;
    while client.recv_and_ack().payload() != "2999" {
        received += 1;
    }
    // A message counts as 43 bytes, so the budget holds 930.
    assert!((900..=930 + IN_FLIGHT).contains(&received), "{received}");
    broker.await_dropped(DROPPED, 3000 - received);
    expect_one_warning(&broker, "online", "persisted-messages.burst-bytes");
    // Setting the limit would disable the default budget.
    assert!(!broker.log().contains("persisted-messages.limit"), "{}", broker.log());
}

#[test]
fn full_queues_cause_one_warning_for_each_limit() {
    let start = Start::new().env(LIMIT, 10).env("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", 10);
    let broker = start.start();
    subscribe(&broker, &session("offline")).disconnect();
    let _stalled = subscribe(&broker, &Connect::v5("stalled").with(prop::receive_maximum(1)));
    publish_numbers(&broker, 0..1000);
    expect_one_warning(&broker, "offline", "device.persisted-messages.limit");
    expect_one_warning(&broker, "stalled", "mqtt.flow-control.delayed-queue-max-size");
}

#[test]
fn full_application_queues_cause_a_warning() {
    let broker = operator::setup_basic()
        .env("STORAGE_TYPE", "embedded")
        .env("SECURITY_ALLOW_ANONYMOUS", "true")
        .env("TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES", "retention.bytes:1000")
        .env("TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC_PROPERTIES", "retention.bytes:1000")
        .allow_log("anonymous access")
        .start();
    let value = json!({ "userName": "app", "password": PASSWORD });
    let body = json!({ "name": "app", "clientType": "APPLICATION", "credentialsValue": value });
    Operator::login(&broker).post("/api/mqtt/client/credentials", &body).ok();
    let mut client = subscribe(&broker, &session("billing").user("app").password(PASSWORD));
    client.subscribe("$share/group/numbers", 1);
    client.disconnect();
    publish_numbers(&broker, 0..1000);
    expect_one_warning(&broker, "billing", "app-persisted-msg.topic-properties");
    expect_one_warning(
        &broker,
        "$share/group/numbers",
        "app-persisted-msg-shared.topic-properties",
    );
}
