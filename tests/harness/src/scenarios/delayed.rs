//! The cases for both a single node and a cluster.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::operator::{Operator, PASSWORD};
use crate::support::wire::{DUP, QOS_1, QOS_2};
use crate::support::{AckKind, Broker, Client, Connect, Level, prop, wire};

const QUIET: Duration = Duration::from_millis(300);
/// More than the broker publishes at once.
const COUNT: u16 = 300;

pub const SETTINGS: [(&str, &str); 3] = [
    ("SECURITY_ADMIN_PASSWORD", PASSWORD),
    ("MQTT_DELAYED_PUBLISH_MAX_BYTES", "500000"),
    ("MQTT_DELAYED_PUBLISH_MAX_BYTES_PER_CLIENT", "400000"),
];

/// Makes a node crash in the middle of [`publish_many`], if `trigger` exists.
pub fn fail_point(trigger: &Path) -> String {
    format!("delayed.published:20:{}", trigger.display())
}

/// Waits until exactly `count` messages are delayed, and returns them.
pub fn waiting(broker: &Broker, count: usize) -> Vec<Value> {
    let (admin, mut page) = (Operator::login(broker), Value::Null);
    broker.eventually("the number of delayed messages", |_| {
        page = admin.get("/api/delayed-messages").ok();
        page["totalElements"] == count
    });
    page["data"].as_array().unwrap().clone()
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

pub fn messages_arrive_when_due(first: &Broker, second: &Broker) {
    let mut subscriber = Client::connect(second, &Connect::v5("lamp"));
    subscriber.subscribe("lamp/#", 2);
    let mut publisher = Client::connect(first, &Connect::v5("switch"));
    let due_s = now_s() + 2;
    let later = format!("$delayed/{due_s}/lamp/off");
    assert_eq!(publisher.publish_with(later, "later", QOS_2 | 1, &prop::user("k", "v")), 0);
    let message = subscriber.recv_and_ack();
    assert!(now_s() >= due_s);
    assert_eq!((message.topic(), message.payload()), ("lamp/off".into(), "later".into()));
    assert_eq!((message.qos, message.properties.user()), (2, vec![("k".into(), "v".into())]));
    subscriber.subscribe("lamp/off", 1);
    assert!(subscriber.recv_and_ack().retain);
    Client::connect(first, &Connect::v311("old")).publish("$delayed/0/lamp/on", "now", 0);
    assert_eq!(subscriber.recv_and_ack().payload(), "now");
    for topic in ["$delayed/soon/a", "$delayed/1", "$delayed/1/", "$delayed/1/$SYS/a"] {
        assert_eq!(publisher.publish(topic, "m", 1), 0x90, "{topic}");
    }
}

pub fn limits_apply_until_messages_are_cancelled(first: &Broker, second: &Broker) {
    let publish = |client: &str, bytes| {
        Client::connect(first, &Connect::v5(client)).publish("$delayed/900/t", vec![0; bytes], 1)
    };
    for _ in 0..2 {
        assert_eq!([publish("a", 300_000), publish("a", 150_000)], [0, 0x97]);
        assert_eq!([publish("b", 150_000), publish("c", 150_000)], [0, 0x97]);
        let admin = Operator::login(second);
        for (message, publisher) in waiting(second, 2).iter().zip(["a", "b"]) {
            assert_eq!([&message["topic"], &message["publisher"]], ["t", publisher]);
            let path = format!("/api/delayed-message?id={}", message["id"].as_str().unwrap());
            assert!(admin.get(&path).ok()["payload"].as_str().unwrap().starts_with("AAAA"));
            admin.delete(&path).ok();
            admin.delete(&path).refused(404);
        }
        waiting(first, 0);
    }
}

/// Sends a QoS 2 message without its PUBREL.
fn begin_exchange(broker: &Broker, flags: u8) -> Client {
    let mut client = Client::connect(broker, &Connect::v5("careful").persistent());
    client.send(&wire::publish(Level::V5, QOS_2 | flags, "$delayed/900/t", 7, &[], "m"));
    assert_eq!(client.wait_for_ack(AckKind::Pubrec, 7), 0);
    client
}

pub fn publish_many(broker: &Broker) {
    begin_exchange(broker, 0).disconnect();
    let mut subscriber = Client::connect(broker, &Connect::v5("counter").persistent());
    subscriber.subscribe("count", 1);
    subscriber.disconnect();
    let publish =
        |id: u16| wire::publish(Level::V311, QOS_1, "$delayed/3/count", id, &[], id.to_string());
    let mut publisher = Client::connect(broker, &Connect::v311("many"));
    publisher.send(&(1..=COUNT).flat_map(publish).collect::<Vec<_>>());
    publisher.expect_acks(AckKind::Puback, 1..=COUNT);
}

pub fn each_is_published_once(broker: &Broker) {
    waiting(broker, 1);
    let mut subscriber = Client::connect(broker, &Connect::v5("counter").persistent());
    let received = subscriber.drain_at_least(COUNT.into(), QUIET);
    let numbers: Vec<u16> = received.iter().map(|one| one.payload().parse().unwrap()).collect();
    assert_eq!(numbers, Vec::from_iter(1..=COUNT));

    // The packet ID belongs to the first message until its PUBREL.
    let mut client = begin_exchange(broker, DUP);
    waiting(broker, 1);
    client.send(&wire::ack(6, 7));
    assert_eq!(client.wait_for_ack(AckKind::Pubcomp, 7), 0);
    client.disconnect();
    begin_exchange(broker, DUP);
    waiting(broker, 2);
}
