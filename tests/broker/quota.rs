//! The throughput quota, and the rate limit for copying messages into durable queues. Both are
//! token buckets. Their refill periods are so long that no tokens are added during a test.

use std::time::Duration;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::{DUP, QOS_0, QOS_1, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Publish, Start, Will, wire,
};

/// Time to wait for messages that must not arrive.
const QUIET: Duration = Duration::from_millis(150);

/// The log message when the quota is exceeded.
const QUOTA_EXCEEDED: &str = "throughput quota exceeded";

/// Settings for a broker whose throughput quota holds this many tokens.
fn with_tokens(tokens: u32) -> Start {
    operator::setup()
        .env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true)
        .env("MQTT_TOTAL_RATE_LIMITS_CONFIG", format!("{tokens}:86400"))
        .allow_log(QUOTA_EXCEEDED)
}

/// Publishes at QoS 1, one message after another, and returns the reason codes.
fn publish(client: &mut Client, topic: &str, times: usize) -> Vec<u8> {
    // 0x10 (no subscribers) is also a success.
    let without_0x10 = |code| if code == 0x10 { 0 } else { code };
    (0..times).map(|n| without_0x10(client.publish(topic, n.to_string(), 1))).collect()
}

fn admitted(codes: &[u8]) -> usize {
    assert!(codes.iter().all(|code| matches!(code, 0 | 0x97)), "{codes:02x?}");
    codes.iter().filter(|code| **code == 0).count()
}

fn quota_state(broker: &Broker) -> Value {
    Operator::login(broker).get("/api/license/throughput").ok()
}

/// Receives the messages that the broker has sent to this client so far, and returns their number.
fn sent_so_far(client: &mut Client) -> usize {
    client.ping();
    client.drain(Duration::from_millis(20)).len()
}

fn delivered(broker: &Broker) -> usize {
    broker.metric("deliveredMsgs_total").unwrap_or(0.0) as usize
}

fn recv_and_ack_copies(client: &mut Client, copies: usize) -> Vec<Publish> {
    (0..copies).map(|_| client.recv_and_ack()).collect()
}

/// QUO-1, QUO-2, QUO-3, QUO-5: a message costs one token, plus one for each persistent subscriber
/// and each shared group. Its delivery from a queue is free, even after a reconnect. Above the
/// quota, messages are refused and not stored.
#[test]
fn a_publish_is_charged_for_its_whole_fan_out() {
    let broker = with_tokens(20).start();
    let mut online = Client::connect(&broker, &Connect::v5("online").persistent());
    online.subscribe("t/#", 1);
    // Two matching filters of one session cost one token.
    online.subscribe("t/+", 2);
    let offline = Connect::v5("offline").persistent();
    let mut client = Client::connect(&broker, &offline);
    client.subscribe("t/x", 1);
    client.disconnect();
    let mut members = ["m1", "m2"].map(|id| Client::connect(&broker, &Connect::v311(id)));
    for member in &mut members {
        member.subscribe("$share/g/t/x", 1);
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let codes = publish(&mut publisher, "t/x", 8);
    assert_eq!(codes, [0, 0, 0, 0, 0, 0x97, 0x97, 0x97], "each message costs four tokens");
    let payload = |publish: &Publish| String::from_utf8(publish.payload.clone()).unwrap();
    let expected = ["0", "1", "2", "3", "4"];
    assert_eq!(
        recv_and_ack_copies(&mut online, 5).iter().map(payload).collect::<Vec<_>>(),
        expected
    );
    broker.eventually("messages are delivered", |broker| delivered(broker) == 10);
    assert_eq!(members.iter_mut().map(sent_so_far).sum::<usize>(), 5);
    let mut reconnected = Client::connect(&broker, &offline.resume());
    assert_eq!(
        recv_and_ack_copies(&mut reconnected, 5).iter().map(payload).collect::<Vec<_>>(),
        expected
    );
    broker.await_dropped("Rate limits", 3);
    let mut v3_client = Client::connect(&broker, &Connect::v311("old"));
    v3_client.send(&wire::publish(Level::V311, QOS_0, "t/x", 0, &[], "m"));
    v3_client.expect_disconnect(&[]);
    assert_eq!(broker.metric("rateLimited_total"), Some(4.0));
}

/// QUO-4, QUO-5: copies for non-persistent subscribers are charged when they are sent. Without
/// tokens, they are dropped and counted.
#[test]
fn copies_for_non_persistent_subscribers_are_charged_when_sent() {
    let broker = with_tokens(30).start();
    let mut subscribers = ["a", "b"].map(|id| Client::connect(&broker, &Connect::v5(id)));
    for subscriber in &mut subscribers {
        subscriber.subscribe("t/#", 1);
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let codes = publish(&mut publisher, "t/x", 40);
    let admitted = admitted(&codes);
    broker.eventually("every message is sent or dropped", |broker| {
        delivered(broker) + broker.dropped("Rate limits") == 40 - admitted + 2 * admitted
    });
    let sent: usize = subscribers.iter_mut().map(sent_so_far).sum();
    assert_eq!(admitted + sent, 30, "{codes:02x?}");
    let dropped = (40 - admitted) + (2 * admitted - sent);
    broker.await_dropped("Rate limits", dropped);
}

/// QUO-4, QUO-5: SUBSCRIBE succeeds, but retained messages above the quota are not sent. They do
/// not count as dropped.
#[test]
fn retained_messages_stop_at_the_quota() {
    let broker = with_tokens(10).start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    (0..4).for_each(|n| assert_eq!(publisher.retain(format!("t/{n}"), "v") & 0x80, 0));
    let mut first = Client::connect(&broker, &Connect::v5("first"));
    assert_eq!(first.subscribe("t/#", 0), 0);
    recv_and_ack_copies(&mut first, 4);
    let mut second = Client::connect(&broker, &Connect::v5("second").persistent());
    assert_eq!(second.subscribe("t/#", 1), 1);
    recv_and_ack_copies(&mut second, 2);
    let mut third = Client::connect(&broker, &Connect::v311("third"));
    assert_eq!(third.subscribe("t/#", 0), 0);
    assert!(third.drain(QUIET).is_empty());
    assert!(second.drain(QUIET).is_empty());
    assert_eq!(broker.dropped("Rate limits"), 0);
}

/// QUO-2: a Will costs tokens like any message, and is dropped and counted above the quota. Until
/// the broker notices that the quota is used up, it publishes Wills and charges for them later.
#[test]
fn wills_count_towards_the_quota() {
    let broker = with_tokens(2).start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let disconnect_with_will = |id: &str| {
        let connect = Connect::v5(id).will(Will::new("w/x", "gone").qos(1));
        Client::connect(&broker, &connect).reset();
        broker.await_metric("lastWillClients", 0.0);
    };
    disconnect_with_will("first");
    broker.await_metric("publishedWills_total", 1.0);
    assert_eq!(publisher.publish("t/x", "m", 1) & 0x80, 0);
    let mut attempts = 0;
    let wills = |broker: &Broker| broker.metric("publishedWills_total").unwrap_or(0.0) as usize;
    while broker.dropped("Rate limits") == attempts {
        // After a refused PUBLISH, the broker remembers for a second that the quota is used up.
        // Retry if the Will comes later than that.
        attempts += 1;
        assert_eq!(publish(&mut publisher, "t/x", 1), [0x97]);
        disconnect_with_will(&format!("attempt {attempts}"));
        let total = 2 * attempts + 1;
        broker.eventually("the Will is published or dropped", |broker| {
            wills(broker) + broker.dropped("Rate limits") == total
        });
        assert!(attempts < 10, "Wills are published above the quota");
    }
}

/// QUO-9: an exceeded quota is logged. The REST API shows it for five minutes, or until an operator
/// acknowledges it.
#[test]
fn a_rejected_publish_sets_the_quota_indicator() {
    let broker = with_tokens(1).start();
    assert_eq!(quota_state(&broker)["reached"], false);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    assert_eq!(publish(&mut publisher, "t/x", 3), [0, 0x97, 0x97]);
    let raised = quota_state(&broker);
    assert_eq!(raised["reached"], true);
    assert!(raised["reachedSince"].as_u64() > Some(1_700_000_000_000));
    broker.eventually("a warning is logged", |broker| broker.log().contains(QUOTA_EXCEEDED));
    assert_eq!(broker.log().matches(QUOTA_EXCEEDED).count(), 1, "logged at most once per minute");
    let operator = Operator::login(&broker);
    let response = operator.request("POST", "/api/license/throughput/acknowledge", None);
    assert_eq!(response.status, 200);
    assert_eq!(quota_state(&broker)["reached"], false);
    assert_eq!(publish(&mut publisher, "t/x", 1), [0x97]);
    assert_eq!(quota_state(&broker)["reached"], true);
}

/// A repeated QoS 2 message costs nothing, and the quota does not reject messages that a resumed
/// session resends (docs/decisions/015).
#[test]
fn resent_messages_are_not_rejected_by_the_quota() {
    let broker = with_tokens(2).start();
    let connect = Connect::v5("p").persistent();
    let mut publisher = Client::connect(&broker, &connect);
    for _ in 0..5 {
        publisher.send(&wire::publish(Level::V5, QOS_2 | DUP, "t/x", 1, &[], "a"));
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 1) & 0x80, 0);
    }
    assert_eq!(publish(&mut publisher, "t/y", 2), [0, 0x97]);
    publisher.reset();
    let mut publisher = Client::connect(&broker, &connect.resume());
    publisher.send(&wire::publish(Level::V5, QOS_1 | DUP, "t/x", 9, &[], "b"));
    assert_eq!(publisher.wait_for_ack(AckKind::Puback, 9) & 0x80, 0);
    assert_eq!(publish(&mut publisher, "t/y", 1), [0x97]);
}

/// QUO-1: there is no quota unless a setting or a plan (a signed license file) defines one. A plan
/// is accepted only if the binary was built with a public key to verify it.
#[test]
fn without_a_plan_or_setting_there_is_no_quota() {
    let broker = operator::setup().start();
    let quota = quota_state(&broker);
    assert_eq!((&quota["limited"], &quota["plan"]), (&false.into(), &Value::Null));
    if option_env!("SLUICE_PLAN_PUBLIC_KEY").is_none() {
        let refused = Start::new()
            .env("TBMQ_LICENSE_FILE", "plan.jwt")
            .allow_log("built without a public key");
        let Err((status, log)) = refused.try_start() else {
            panic!("the broker accepted a plan without a public key")
        };
        assert_eq!(status.code(), Some(1));
        assert!(log.contains("built without a public key"), "{log}");
    }
}

/// DEV-7: messages are copied into the queues of DEVICE (ordinary) clients at a limited rate.
/// Excess copies are dropped and counted. Queued copies stay in their queue, even after a crash.
#[test]
fn copies_into_persistent_queues_are_rate_limited() {
    let mut broker = Start::new()
        .env("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_ENABLED", true)
        .env("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_CONFIG", "5:86400")
        .start();
    let connects = ["a", "b", "c"].map(|id| Connect::v5(id).persistent());
    for connect in &connects {
        let mut client = Client::connect(&broker, connect);
        client.subscribe("t/#", 1);
        client.disconnect();
    }
    let mut plain = Client::connect(&broker, &Connect::v5("plain"));
    plain.subscribe("t/#", 1);
    plain.subscribe("later", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t/x", 3);
    recv_and_ack_copies(&mut plain, 3);
    broker.eventually("dropped messages are counted", |broker| broker.dropped("Rate limits") == 4);
    assert_eq!(broker.metric("rateLimited_total"), Some(4.0));
    // The broker counts refused copies first, and records them in the publish log afterwards. Once
    // a later message has been routed, that record is stored.
    publish(&mut publisher, "later", 1);
    recv_and_ack_copies(&mut plain, 1);
    broker.kill_and_restart();
    // Because of that record, the replay after the restart does not queue the refused copies.
    publish(&mut Client::connect(&broker, &Connect::v5("p")), "end", 1);
    let got_second_message = connects.into_iter().filter(|connect| {
        let mut client = Client::connect(&broker, &connect.clone().resume());
        assert_eq!(client.recv_and_ack().payload, b"0");
        let extra = client.drain(Duration::from_secs(1));
        assert!(
            extra.len() <= 1 && extra.iter().all(|publish| publish.payload == b"1"),
            "{extra:?}"
        );
        !extra.is_empty()
    });
    assert_eq!(got_second_message.count(), 2);
}

#[test]
fn rest_messages_above_the_quota_do_not_count_as_retained() {
    let broker = with_tokens(2).env("MQTT_RETAIN_MSG_MAX_COUNT", 30).start();
    let operator = Operator::login(&broker);
    let is_refused = |number: &usize| {
        let message = json!({ "topic": number.to_string(), "payload": "m", "retain": true });
        operator.post("/api/mqtt/publish", &message).status != 202
    };
    // The number of refusals varies: while the node waits for tokens from the bucket, it accepts
    // messages and charges them later.
    let refused = (0..40).filter(is_refused).count();
    // All refusals must come from the quota. The limit of 30 retained messages is checked first, so
    // it would cause some refusals if refused messages counted towards it.
    assert_eq!(broker.metric("rateLimited_total"), Some(refused as f64));
}
