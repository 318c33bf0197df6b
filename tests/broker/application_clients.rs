//! APPLICATION clients (APP-1 to APP-3): their persistent sessions have separate queues that are
//! limited only by the retention settings.

use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Publish, Start, Will, prop, wire,
};

const QUIET: Duration = Duration::from_millis(500);

/// Starts a broker with the users `app` (type APPLICATION) and `dev` (type DEVICE).
fn start_broker(start: Start) -> (Broker, Operator) {
    let broker = start.start();
    let operator = Operator::login(&broker);
    credential(&operator, None, "app", "APPLICATION");
    credential(&operator, None, "dev", "DEVICE");
    (broker, operator)
}

fn credential(operator: &Operator, id: Option<&str>, user: &str, client_type: &str) -> String {
    let value = json!({ "userName": user });
    let mut body = json!({ "name": user, "clientType": client_type, "hasPassword": false, "credentialsValue": value });
    if let Some(id) = id {
        body["id"] = json!(id);
    }
    let saved = operator.post("/api/mqtt/client/credentials", &body).ok();
    saved["id"].as_str().expect("an id").to_owned()
}

fn app(id: &str) -> Connect {
    Connect::v5(id).user("app").persistent()
}

fn dev(id: &str) -> Connect {
    Connect::v5(id).user("dev").persistent()
}

/// Publishes one message per number, with at most 100 unacknowledged at a time.
fn publish_numbers(publisher: &mut Client, topic: &str, numbers: std::ops::Range<usize>, qos: u8) {
    let numbers: Vec<usize> = numbers.collect();
    for chunk in numbers.chunks(100) {
        if qos == 2 {
            for number in chunk {
                publisher.publish(topic, number.to_string(), 2);
            }
            continue;
        }
        let ids: Vec<u16> = chunk.iter().map(|_| publisher.fresh_id()).collect();
        let packet = |(number, id): (&usize, &u16)| {
            wire::publish(publisher.level, QOS_1, topic, *id, &[], number.to_string())
        };
        let packets: Vec<u8> = chunk.iter().zip(&ids).flat_map(packet).collect();
        publisher.send(&packets);
        publisher.expect_acks(AckKind::Puback, ids);
    }
}

/// Receives and acknowledges messages with these numbers, in this order.
#[track_caller]
fn take_numbers(client: &mut Client, numbers: std::ops::Range<usize>) {
    for number in numbers {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
}

/// The number of messages in the queue of a client, from the REST API.
fn lag(operator: &Operator, id: &str) -> u64 {
    let session = operator.get(&format!("/api/client-session?clientId={id}")).ok();
    session["lag"].as_u64().expect("a lag")
}

/// APP-1, APP-3: the limit for queues of DEVICE clients does not apply. An APPLICATION client
/// receives every message of QoS 1 and 2, once and in order; a DEVICE client receives only the
/// newest ones.
#[test]
fn application_clients_receive_all_missed_messages() {
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let (broker, operator) = start_broker(operator::setup_basic().env(limit, 10));
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
    publisher.publish("t/before", "before the subscription", 1);
    for connect in [app("a"), dev("d")] {
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("t/#", 2);
        client.disconnect();
    }
    publish_numbers(&mut publisher, "t/1", 0..1500, 1);
    publish_numbers(&mut publisher, "t/2", 1500..1600, 2);
    publish_numbers(&mut publisher, "t/1", 1600..2000, 1);
    broker.settle();
    assert_eq!(lag(&operator, "a"), 2000);
    let mut device = Client::connect(&broker, &dev("d"));
    take_numbers(&mut device, 1990..2000);
    let mut client = Client::connect(&broker, &app("a"));
    assert!(client.session_present);
    broker.await_metric("activeAppProcessors", 1.0);
    take_numbers(&mut client, 0..2000);
    client.ping();
    broker.eventually("all messages are acknowledged", |_| lag(&operator, "a") == 0);
    assert_eq!(
        broker.metric("appProcessor_total"),
        Some(2100.0),
        "each of the 100 QoS 2 messages counts twice, for PUBREC and for PUBCOMP"
    );
    let timed = broker.metric("appProcessor_latency_seconds_count");
    assert!(timed.is_some_and(|timed| (2.0..=2100.0).contains(&timed)), "{timed:?} measurements");
    publish_numbers(&mut publisher, "t/1", 2000..2500, 1);
    take_numbers(&mut client, 2000..2500);
    client.expect_no_more(&broker);
    client.disconnect();
    broker.await_metric("activeAppProcessors", 0.0);
}

/// APP-2: after a reconnect, a restart or a crash, unacknowledged messages are sent again with DUP
/// and the same packet ID. After a crash, acknowledged ones may be repeated, too. Later messages
/// follow without a gap.
#[test]
fn only_unacknowledged_messages_are_sent_again() {
    let (mut broker, _) = start_broker(operator::setup_basic());
    let connect = || app("a").with(prop::receive_maximum(20));
    let mut client = Client::connect(&broker, &connect());
    client.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
    publish_numbers(&mut publisher, "t", 0..100, 1);
    let mut next = 0;
    let mut unacknowledged_at_crash: Vec<Publish> = Vec::new();
    for round in 0..3 {
        let sent: Vec<Publish> = (0..20).map(|_| client.expect_publish()).collect();
        let numbers = sent.iter().map(Publish::payload);
        assert!(numbers.eq((next..next + 20).map(|number| number.to_string())));
        client.ping();
        client.expect_silence(QUIET);
        // Acknowledge the first seven, and two more out of order.
        for publish in sent[..7].iter().chain([&sent[9], &sent[8]]) {
            client.send(&wire::ack(4, publish.id));
        }
        let next_messages: Vec<Publish> = (0..9).map(|_| client.expect_publish()).collect();
        assert_eq!(next_messages[8].payload(), (next + 28).to_string());
        client.ping();
        match round {
            0 => client.reset(),
            1 => {
                client.disconnect();
                broker.restart();
            }
            _ => {
                broker.kill();
                broker.start_again();
            }
        }
        client = Client::connect(&broker, &connect());
        assert!(client.session_present);
        let unacknowledged = [&sent[7..8], &sent[10..], &next_messages].concat();
        if round == 2 {
            // After a crash, acknowledged messages may be sent again, too.
            unacknowledged_at_crash = unacknowledged;
            break;
        }
        for earlier in &unacknowledged[..20] {
            let resent = client.expect_publish();
            assert_eq!((resent.payload(), resent.id), (earlier.payload(), earlier.id));
            assert!(resent.dup, "{} is sent again", resent.payload());
            client.send(&wire::ack(4, resent.id));
        }
        next += 29;
    }
    let mut rest: Vec<Publish> = Vec::new();
    while rest.last().is_none_or(|last| last.payload() != "99") {
        rest.push(client.recv_and_ack());
    }
    let numbers: Vec<usize> =
        rest.iter().map(|publish| publish.payload().parse().unwrap()).collect();
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    assert!(numbers.ends_with(&(next + 29..100).collect::<Vec<_>>()), "{numbers:?}");
    for earlier in &unacknowledged_at_crash {
        let resent = rest.iter().find(|publish| publish.payload == earlier.payload);
        assert_eq!(
            resent.map(|publish| (publish.id, publish.dup)),
            Some((earlier.id, true)),
            "packet ID and DUP of message {} in {numbers:?}",
            earlier.payload()
        );
    }
}

/// APP-2, MQTT-4.3.3: after a crash, the broker resumes each QoS 2 exchange where it left off.
/// After PUBREC it sends only PUBREL.
#[test]
fn qos_2_exchanges_continue_after_a_crash() {
    let (mut broker, _) = start_broker(operator::setup_basic());
    let mut client = Client::connect(&broker, &app("a"));
    client.subscribe("t", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
    publish_numbers(&mut publisher, "t", 0..3, 2);
    let sent: Vec<Publish> = (0..3).map(|_| client.expect_publish()).collect();
    client.send(&wire::ack(5, sent[1].id));
    assert_eq!(client.wait_for_ack(AckKind::Pubrel, sent[1].id), 0);
    broker.kill_and_restart();
    let mut client = Client::connect(&broker, &app("a"));
    let first = client.expect_publish();
    assert_eq!((first.payload(), first.id, first.dup), ("0".into(), sent[0].id, true));
    assert_eq!(client.wait_for_ack(AckKind::Pubrel, sent[1].id), 0);
    client.send(&wire::ack(7, sent[1].id));
    let third = client.expect_publish();
    assert_eq!((third.payload(), third.id, third.dup), ("2".into(), sent[2].id, true));
    client.expect_no_more(&broker);
}

/// APP-2: messages wait in the queue of a client that does not read. Other clients receive theirs
/// without delay. When the client reads again, it receives every message once and in order.
#[test]
fn a_client_that_does_not_read_delays_no_others() {
    let (broker, operator) = start_broker(operator::setup_basic());
    let mut slow = Client::open_with_small_buffer(&broker, Level::V5).handshake(&app("a"));
    slow.subscribe("t", 1);
    let mut other = Client::connect(&broker, &app("b"));
    other.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
    let payload = |number: usize| format!("{number} {}", "x".repeat(30_000));
    for number in 0..300 {
        publisher.publish("t", payload(number), 1);
        assert_eq!(other.recv_and_ack().payload(), payload(number));
    }
    assert!(lag(&operator, "a") >= 290, "{}", lag(&operator, "a"));
    for number in 0..300 {
        assert_eq!(slow.recv_and_ack().payload(), payload(number));
    }
    slow.ping();
    assert_eq!(lag(&operator, "a"), 0);
}

/// APP-1: a clean start or an administrator deletes the session with its queue. The queued messages
/// count as dropped, and the next session starts empty.
#[test]
fn the_queue_is_deleted_with_its_session() {
    let (broker, operator) = start_broker(operator::setup_basic());
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
    for (round, clean) in [true, false].into_iter().enumerate() {
        let mut client = Client::connect(&broker, &app("a"));
        assert!(!client.session_present);
        client.subscribe("t", 1);
        client.disconnect();
        publish_numbers(&mut publisher, "t", 0..10, 1);
        broker.settle();
        match clean {
            true => Client::connect(&broker, &Connect::v5("a").user("app")).disconnect(),
            false => drop(operator.delete("/api/client-session/remove?clientId=a").ok()),
        }
        broker.eventually("the dropped messages are counted", |broker| {
            broker.dropped("Session ended") == 10 * (round + 1)
        });
    }
    let mut client = Client::connect(&broker, &app("a"));
    assert!(!client.session_present);
    client.subscribe("t", 1);
    publish_numbers(&mut publisher, "t", 10..12, 1);
    take_numbers(&mut client, 10..12);
}

/// APP-1: if the client type in the credential changes, an existing session keeps its type and its
/// messages. After a clean start, the new type applies.
#[test]
fn no_message_is_lost_when_the_client_type_changes() {
    let (broker, operator) = start_broker(operator::setup_basic());
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
    let id = credential(&operator, None, "u", "DEVICE");
    let connect = || Connect::v5("c").user("u").persistent();
    let session_type = || {
        let session = operator.get("/api/client-session?clientId=c").ok();
        session["clientType"].as_str().expect("a type").to_owned()
    };
    for (before, after) in [("DEVICE", "APPLICATION"), ("APPLICATION", "DEVICE")] {
        let mut client = Client::connect(&broker, &connect());
        client.subscribe("t", 1);
        client.ping();
        assert_eq!(session_type(), before);
        client.disconnect();
        publish_numbers(&mut publisher, "t", 0..50, 1);
        credential(&operator, Some(&id), "u", after);
        let mut client = Client::connect(&broker, &connect());
        assert!(client.session_present);
        take_numbers(&mut client, 0..50);
        publish_numbers(&mut publisher, "t", 50..60, 1);
        take_numbers(&mut client, 50..60);
        assert_eq!(session_type(), before);
        client.disconnect();
        Client::connect(&broker, &Connect::v5("c").user("u")).disconnect();
        broker.eventually("the session is deleted", |_| {
            operator.get("/api/client-session?clientId=c").status == 404
        });
    }
}

/// QTA-5: above the limit, new persistent APPLICATION clients are rejected with 0x97 (v3: 3).
/// Clients that already have a session, and other kinds of clients, are accepted. After a session
/// is removed, a new client can connect.
#[test]
fn the_number_of_application_clients_is_limited() {
    let start = operator::setup_basic().env("MQTT_APPLICATION_CLIENTS_LIMIT", 2);
    let (mut broker, operator) = start_broker(start);
    Client::connect(&broker, &app("a")).disconnect();
    let mut second = Client::connect(&broker, &app("b"));
    let refused = |broker: &Broker, connect: &Connect, code: u8| {
        let mut client = Client::open(broker, connect.level);
        client.send(&connect.bytes());
        match client.recv() {
            Packet::Connack { code: answered, .. } => assert_eq!(answered, code),
            other => panic!("CONNECT was answered with {other:?}"),
        }
        client.expect_close();
    };
    refused(&broker, &app("c"), 0x97);
    refused(&broker, &Connect::v311("c").user("app").persistent(), 3);
    Client::connect(&broker, &Connect::v5("c").user("app")).disconnect();
    Client::connect(&broker, &dev("d")).disconnect();
    second.ping();
    Client::connect(&broker, &app("a")).disconnect();
    Client::connect(&broker, &app("b")).disconnect();
    broker.restart();
    refused(&broker, &app("c"), 0x97);
    let operator = Operator { address: broker.http_address(), ..operator };
    operator.delete("/api/client-session/remove?clientId=a").ok();
    Client::connect(&broker, &app("c")).disconnect();
}

/// When a take-over is refused, the existing connection stays open. Its Will must therefore still
/// count towards `mqtt.sessions-max-bytes`, which leaves no room for a second large Will.
#[test]
fn a_refused_takeover_frees_no_session_memory() {
    let start = operator::setup_basic()
        .env("MQTT_APPLICATION_CLIENTS_LIMIT", 1)
        .env("MQTT_SESSIONS_MAX_BYTES", 100_000)
        .allow_log("mqtt.sessions-max-bytes is reached");
    let (broker, _operator) = start_broker(start);
    let with_will = |id| Connect::v5(id).user("app").will(Will::new("w", "x".repeat(30_000)));
    let _counted = Client::connect(&broker, &app("a"));
    let _existing = Client::connect(&broker, &with_will("b"));
    for connect in [app("b"), with_will("c")] {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&connect.bytes());
        client.expect_connect_refused(&[0x97]);
    }
}

/// Not for a cluster: Kafka removes only whole segments, and does so lazily.
mod embedded {
    use super::*;

    /// APP-3: above the retention limit, the oldest messages are dropped and counted. The newest ones
    /// are delivered in order.
    #[test]
    fn retention_drops_and_counts_the_oldest_messages() {
        let name = "TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES";
        let (broker, operator) =
            start_broker(operator::setup_basic().env(name, "retention.bytes:65536"));
        let mut client = Client::connect(&broker, &app("a"));
        client.subscribe("t", 1);
        client.disconnect();
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher").user("dev"));
        let payload = |number: usize| format!("{number} {}", "x".repeat(900));
        for number in 0..200 {
            publisher.publish("t", payload(number), 1);
        }
        broker.settle();
        let queued = lag(&operator, "a") as usize;
        assert!((60..=75).contains(&queued), "{queued} messages in 64 KiB");
        broker.eventually("the dropped messages are counted", |broker| {
            broker.dropped("Queue limit exceeded") == 200 - queued
        });
        let mut client = Client::connect(&broker, &app("a"));
        for number in 200 - queued..200 {
            assert_eq!(client.recv_and_ack().payload(), payload(number));
        }
        client.expect_no_more(&broker);
    }
}
