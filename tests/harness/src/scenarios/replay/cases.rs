//! The cases that run on a single node and in a cluster. Clients publish on the first node, and
//! replay on the last one.

use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD};
use crate::support::{AckKind, Broker, Client, Connect, Level, Publish, prop, wire};

pub const SETTINGS: [(&str, &str); 4] = [
    ("SECURITY_ADMIN_PASSWORD", PASSWORD),
    ("SECURITY_MQTT_BASIC_ENABLED", "true"),
    ("MQTT_REPLAY_MAX_PER_NODE", "3"),
    ("MQTT_REPLAY_MAX_PER_CLIENT", "2"),
];
pub const OVERTAKEN: &str = "its replay had not reached";

const NO_LOCAL: u8 = 4;

pub fn prepare(nodes: &[Broker]) -> Operator {
    let admin = Operator::login(&nodes[nodes.len() - 1]);
    admin.credential("user", &json!({ "userName": "user" }));
    set_history(&admin, &json!({ "enabled": true, "excludedTopics": ["p/private/#"] }));
    add_stream(&admin);
    let first = Operator { address: nodes[0].http_address(), token: admin.token.clone() };
    nodes[0].eventually("the stream", |_| first.get("/api/rules/streams").text.contains("plant"));
    admin
}

fn add_stream(admin: &Operator) {
    admin.post("/api/rules/streams", &json!({ "name": "plant", "topic_filter": "p/#" })).ok();
}

pub fn set_history(admin: &Operator, change: &Value) {
    admin.request("PUT", "/api/history", Some(&change.to_string())).ok();
}

pub fn connect(node: &Broker, connect: Connect) -> Client {
    Client::connect(node, &connect.user("user"))
}

pub fn replay(client: &mut Client, filter: &str, offset: &str) -> u8 {
    client.subscribe_with(&[(filter.as_bytes(), 1)], &prop::user("stream-offset", offset))[0]
}

/// Publishes up to 1000 numbers at once.
pub fn publish_numbers(client: &mut Client, topic: &str, numbers: Range<usize>) {
    let ids = 1..=numbers.len() as u16;
    let packet = |(n, id): (usize, u16)| {
        wire::publish(Level::V5, wire::QOS_1, topic, id, &[], n.to_string())
    };
    client.send(&numbers.zip(ids.clone()).flat_map(packet).collect::<Vec<_>>());
    client.expect_acks(AckKind::Puback, ids);
}

#[track_caller]
fn expect_numbers(client: &mut Client, numbers: Range<usize>) {
    for number in numbers {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
}

fn time_of(message: &Publish) -> String {
    message.properties.user().into_iter().find(|(name, _)| name == "ts").expect("ts").1
}

fn await_event(node: &Broker, admin: &Operator, client_id: &str, text: &str) {
    let path = format!("/api/client-events?clientId={client_id}");
    node.eventually(text, |_| admin.get(&path).text.contains(text));
}

pub fn run_all(nodes: &mut [Broker]) {
    let admin = prepare(nodes);
    let (front, back) = (&nodes[0], &nodes[nodes.len() - 1]);
    let cases: [fn(&mut Client, &Broker, &Operator); 8] = [
        offsets_select_the_first_message,
        messages_keep_their_properties,
        live_messages_follow_without_gap_or_duplicate,
        current_topic_rules_apply,
        invalid_requests_are_refused,
        replays_are_limited,
        a_deleted_stream_pauses_its_replays,
        a_queue_and_a_replay_share_the_credit,
    ];
    let mut publisher = connect(front, Connect::v5("sensor"));
    for case in cases {
        case(&mut publisher, back, &admin);
        back.await_metric("activeReplays", 0.0);
    }
    a_persistent_session_continues(&mut publisher, front, back);
    a_crash_loses_nothing(nodes);
}

fn offsets_select_the_first_message(publisher: &mut Client, node: &Broker, _: &Operator) {
    for number in 0..3 {
        publish_numbers(publisher, "p/offset", number..number + 1);
        // Gives each message a time of its own.
        std::thread::sleep(Duration::from_millis(3));
    }
    let mut client = connect(node, Connect::v5("offsets"));
    assert_eq!(replay(&mut client, "$stream/plant", "earliest"), 1);
    let times: Vec<_> = (0..3).map(|_| time_of(&client.recv_and_ack())).collect();
    assert_eq!(replay(&mut client, "$stream/plant", &times[2]), 1);
    expect_numbers(&mut client, 2..3);

    let mut old = connect(node, Connect::v311("old"));
    assert_eq!(old.subscribe(format!("$s/{}/p/+", times[1]), 2), 1);
    let mut latest = connect(node, Connect::v5("latest"));
    assert_eq!(latest.subscribe("$stream/plant/p/offset", 1), 1);
    assert_eq!(client.unsubscribe(&[b"$stream/plant"]), [0]);
    publisher.publish("other", "not in the stream", 1);
    publish_numbers(publisher, "p/offset", 3..4);
    expect_numbers(&mut old, 1..4);
    expect_numbers(&mut latest, 3..4);
    client.expect_silence(Duration::from_millis(100));
}

fn messages_keep_their_properties(publisher: &mut Client, node: &Broker, _: &Operator) {
    let mut client = connect(node, Connect::v5("properties"));
    client.publish("p/own/v", "No Local", 1);
    publisher.publish("p/private/v", "excluded", 1);
    publisher.publish_with("p/old/v", "expired", wire::QOS_1, &prop::message_expiry(0));
    publisher.publish("p/0/v", "", 0);
    let properties = [prop::user("key", "forged"), prop::user("unit", "bar")].concat();
    publisher.publish_with("p/2/v", "", wire::QOS_2 | wire::RETAIN, &properties);
    client.subscribe_with(&[(b"$s/0/p/+/v", 2 | NO_LOCAL)], &prop::subscription_id(7));
    let [first, second] = [client.recv_and_ack(), client.recv_and_ack()];
    assert_eq!((first.topic().as_str(), first.qos), ("p/0/v", 0));
    assert_eq!((second.topic().as_str(), second.qos, second.retain), ("p/2/v", 1, false));
    assert_eq!(second.properties.subscription_ids(), [7]);
    let time = time_of(&second);
    let expected = [("unit", "bar"), ("key", "sensor"), ("ts", &time)];
    assert_eq!(
        second.properties.user(),
        expected.map(|(name, value)| (name.to_owned(), value.to_owned()))
    );
    assert_eq!(time.len(), 16, "microseconds");
    publisher.publish("p/last/v", "", 1);
    assert_eq!(client.recv_and_ack().topic(), "p/last/v");
}

fn live_messages_follow_without_gap_or_duplicate(
    publisher: &mut Client,
    node: &Broker,
    _: &Operator,
) {
    let mut publish = |batches: Range<usize>| {
        batches.for_each(|n| publish_numbers(publisher, "p/live", n * 100..(n + 1) * 100));
    };
    publish(0..15);
    let mut client = connect(node, Connect::v5("follower"));
    std::thread::scope(|scope| {
        scope.spawn(|| publish(15..30));
        replay(&mut client, "$stream/plant/p/live", "earliest");
        expect_numbers(&mut client, 0..3000);
    });
    publish(30..31);
    expect_numbers(&mut client, 3000..3100);
}

fn current_topic_rules_apply(publisher: &mut Client, node: &Broker, admin: &Operator) {
    let denying = |denied: &str| {
        let rule =
            |action, filter| json!({ "action": action, "operation": "all", "filter": filter });
        let rules = [rule("deny", denied), rule("allow", "p/m/#"), rule("allow", "$stream/#")];
        json!({ "userName": "meter", "authRules": { "rules": rules } })
    };
    for topic in ["p/m/a", "p/m/b", "p/m/b", "p/m/c"] {
        publisher.publish(topic, "", 1);
    }
    let id = admin.credential("meter", &denying("p/m/a"));
    let meter = Connect::v5("meter").user("meter").with(prop::receive_maximum(1));
    let mut client = Client::connect(node, &meter);
    assert_eq!(replay(&mut client, "$stream/plant", "earliest"), 0x87);
    assert_eq!(client.subscribe("$s/0/p/live", 1), 0x87);
    assert_eq!(replay(&mut client, "$stream/plant/p/m/#", "earliest"), 1);
    let first = client.expect_publish();
    assert_eq!(first.topic(), "p/m/b");
    admin.change_credential(&id, "meter", &denying("p/m/b"));
    client.send(&wire::ack(4, first.id));
    assert_eq!(client.recv_and_ack().topic(), "p/m/c");
}

fn invalid_requests_are_refused(_: &mut Client, node: &Broker, admin: &Operator) {
    let mut client = connect(node, Connect::v5("refused"));
    for (filter, offset, code) in [
        ("$stream/plant", "yesterday", 0x8F),
        ("$stream/unknown", "earliest", 0x8F),
        ("$stream/plant/#", "earliest", 0x8F),
        ("$stream/#", "earliest", 0x8F),
        ("$s/-1/p/a", "earliest", 0x8F),
        ("$s/1767225600/p/a", "earliest", 0x8F),
        ("$stream/plant", "1767225600000", 0x8F),
        ("$share/g/$s/0/p/a", "earliest", 0x8F),
        ("$s/0/other", "earliest", 0x8F),
        ("$s/0", "earliest", 0x8F),
        ("$stream/plant/p/private/v", "earliest", 0x83),
    ] {
        assert_eq!(replay(&mut client, filter, offset), code, "{filter}");
    }
    assert_eq!(connect(node, Connect::v311("refused-3")).subscribe("$s/x/p/a", 1), 0x80);
    await_event(node, admin, "refused", "the offset is not earliest");
    await_event(node, admin, "refused", "a replay cannot be shared");
}

fn replays_are_limited(_: &mut Client, node: &Broker, _: &Operator) {
    let filters: [(&[u8], u8); 3] = [(b"$s/0/p/a", 1), (b"$s/0/p/b", 1), (b"$s/0/p/c", 1)];
    let [mut first, mut second] = ["first", "second"].map(|id| connect(node, Connect::v5(id)));
    assert_eq!(first.subscribe_with(&filters, &[]), [1, 1, 0x97]);
    assert_eq!(second.subscribe_with(&filters, &[]), [1, 0x97, 0x97]);
    first.unsubscribe(&[filters[0].0]);
    assert_eq!(second.subscribe_with(&filters, &[]), [1, 1, 0x97]);
}

fn a_deleted_stream_pauses_its_replays(publisher: &mut Client, node: &Broker, admin: &Operator) {
    let mut client = connect(node, Connect::v5("paused"));
    client.subscribe("$stream/plant", 1);
    admin.request("PUT", "/api/rules/streams", Some("[]")).ok();
    publish_numbers(publisher, "p/paused", 0..2);
    await_event(node, admin, "paused", "the replay is paused");
    client.expect_silence(Duration::from_millis(50));
    add_stream(admin);
    expect_numbers(&mut client, 0..2);
}

fn a_queue_and_a_replay_share_the_credit(publisher: &mut Client, node: &Broker, _: &Operator) {
    let mut client = connect(node, Connect::v5("both").persistent().with(prop::receive_maximum(8)));
    client.subscribe("p/both", 1);
    client.subscribe("$s/latest/p/both", 1);
    publish_numbers(publisher, "p/both", 0..100);
    let mut next = [0, 0];
    for _ in 0..200 {
        let message = client.recv_and_ack();
        let expected = &mut next[usize::from(message.properties.user().is_empty())];
        assert_eq!(message.payload(), expected.to_string());
        *expected += 1;
    }
}

fn durable() -> Connect {
    Connect::v5("durable").persistent().with(prop::receive_maximum(2))
}

fn a_persistent_session_continues(publisher: &mut Client, front: &Broker, back: &Broker) {
    publish_numbers(publisher, "p/durable", 0..10);
    let mut client = connect(back, durable());
    replay(&mut client, "$stream/plant/p/durable", "earliest");
    expect_numbers(&mut client, 0..4);
    assert_eq!([client.expect_publish().payload(), client.expect_publish().payload()], ["4", "5"]);
    client.expect_silence(Duration::from_millis(50));
    client.disconnect();
    await_offline(back);
    publish_numbers(publisher, "p/durable", 10..12);

    let mut client = connect(front, durable());
    expect_numbers(&mut client, 4..12);
    replay(&mut client, "$stream/plant/p/durable", "earliest");
    publish_numbers(publisher, "p/durable", 12..13);
    expect_numbers(&mut client, 12..13);
    client.disconnect();
    await_offline(front);
    publish_numbers(publisher, "p/durable", 13..20);
}

fn await_offline(node: &Broker) {
    let admin = Operator::login(node);
    node.eventually("the client is offline", |_| {
        admin.get("/api/client-session?clientId=durable").ok()["connectionState"] == "DISCONNECTED"
    });
}

fn a_crash_loses_nothing(nodes: &mut [Broker]) {
    let node = nodes.last_mut().unwrap();
    let mut client = connect(node, durable());
    expect_numbers(&mut client, 13..15);
    node.kill_and_restart();
    let mut client = connect(node, durable());
    let first: usize = client.recv_and_ack().payload().parse().unwrap();
    assert!((13..=15).contains(&first), "continued at {first}");
    expect_numbers(&mut client, first + 1..20);
}

/// `overflow` must publish until the earlier messages are deleted.
pub fn an_overtaken_client_is_told(nodes: &[Broker], overflow: impl Fn(&mut Client, &Operator)) {
    let (admin, node) = (prepare(nodes), &nodes[0]);
    let mut client = connect(node, durable());
    client.subscribe("$stream/plant", 1);
    client.disconnect();
    await_offline(node);
    let mut publisher = connect(node, Connect::v5("sensor"));
    publisher.publish("p/lost", "", 1);
    set_history(&admin, &json!({ "maxBytes": 1 << 20 }));
    overflow(&mut publisher, &admin);
    set_history(&admin, &json!({ "maxBytes": 64 << 20 }));
    publisher.publish("p/kept", "", 1);
    connect(node, durable()).expect_disconnect(&[0x83]);
    await_event(node, &admin, "durable", OVERTAKEN);
    await_offline(node);
    assert_eq!(connect(node, durable()).recv_and_ack().topic(), "p/kept");
    assert_eq!(node.metric("replaysOvertaken_total"), Some(1.0));
}
