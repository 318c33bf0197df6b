//! QoS 1 and 2 exchanges (requirements `QOS-*`).

use std::collections::BTreeSet;
use std::time::Duration;

use sluice_harness::support::wire::{DUP, QOS_1, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Publish, Start, prop, wire,
};

const LEVELS: [Level; 2] = [Level::V311, Level::V5];

fn publish_qos2(client: &mut Client, flags: u8, id: u16, text: &str) {
    let bytes = wire::publish(client.level, QOS_2 | flags, "t", id, &[], text);
    client.send(&bytes);
}

fn release(client: &mut Client, id: u16) -> u8 {
    client.send(&wire::ack(6, id));
    client.wait_for_ack(AckKind::Pubcomp, id)
}

/// Subscribes to all topics at QoS 2.
fn subscriber(broker: &Broker, level: Level) -> Client {
    let mut subscriber = Client::connect(broker, &Connect::new(level, "sub").persistent());
    subscriber.subscribe("#", 2);
    subscriber
}

/// Expects exactly these payloads.
#[track_caller]
fn assert_receives(broker: &Broker, subscriber: &mut Client, expected: &[&str]) {
    let received: Vec<String> =
        expected.iter().map(|_| subscriber.recv_and_ack().payload()).collect();
    assert_eq!(received, expected);
    subscriber.expect_no_more(broker);
}

/// QOS-1, MQTT-4.3.3-10, v3.1.1 MQTT-4.3.3-2: a QoS 2 PUBLISH that is repeated before PUBREL is
/// answered with PUBREC each time, and delivered once, even on a new connection and after a crash.
#[test]
fn a_repeated_qos2_publish_is_answered_each_time_and_delivered_once() {
    for level in LEVELS {
        let mut broker = Broker::start();
        let mut sub = subscriber(&broker, level);
        let connect = Connect::new(level, "pub").persistent();
        let mut publisher = Client::connect(&broker, &connect);
        publish_qos2(&mut publisher, 0, 1, "once");
        for _ in 0..5 {
            assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 1), 0);
            publish_qos2(&mut publisher, DUP, 1, "once");
        }
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 1), 0);
        publisher.reset();
        let mut publisher = Client::connect(&broker, &connect);
        publish_qos2(&mut publisher, DUP, 1, "once");
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 1), 0);
        assert_eq!(sub.recv_and_ack().payload(), "once");
        // The crash could repeat a marker.
        sub.ping();
        sub.expect_silence(Duration::from_millis(50));

        broker.kill_and_restart();
        let mut publisher = Client::connect(&broker, &connect);
        assert!(publisher.session_present, "{level:?}");
        publish_qos2(&mut publisher, DUP, 1, "once");
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 1), 0);
        assert_eq!(release(&mut publisher, 1), 0);
        publisher.publish("t", "next", 2);
        let mut sub = Client::connect(&broker, &Connect::new(level, "sub").persistent());
        let received: Vec<String> = sub
            .drain_at_least(1, Duration::from_millis(300))
            .iter()
            .map(Publish::payload)
            .collect();
        assert_eq!(received, ["next"], "{level:?}: a completed QoS 2 message was delivered again");
    }
}

/// QOS-2, MQTT-4.3.3-8, MQTT-3.3.1-3: a PUBLISH with DUP=1 and an unknown packet ID is a new
/// message. DUP is not forwarded.
#[test]
fn a_dup_of_an_unknown_id_is_a_new_message() {
    for level in LEVELS {
        let broker = Broker::start();
        let mut sub = subscriber(&broker, level);
        let mut publisher = Client::connect(&broker, &Connect::new(level, "pub"));
        publish_qos2(&mut publisher, DUP, 9, "two");
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 9), 0);
        assert_eq!(release(&mut publisher, 9), 0);
        publisher.send(&wire::publish(level, QOS_1 | DUP, "t", 10, &[], "one"));
        publisher.wait_for_ack(AckKind::Puback, 10);
        for expected in ["two", "one"] {
            let received = sub.recv_and_ack();
            assert_eq!((received.payload().as_str(), received.dup), (expected, false));
        }
        sub.expect_no_more(&broker);
    }
}

/// QOS-4, MQTT-4.3.3-11, section 3.7.2.1: PUBREL is always answered, even on a resumed session and
/// after the exchange has ended. For an unknown packet ID, the code is 0x92.
#[test]
fn every_pubrel_is_answered() {
    for level in LEVELS {
        let broker = Broker::start();
        let mut sub = subscriber(&broker, level);
        let connect = Connect::new(level, "pub").persistent();
        let mut publisher = Client::connect(&broker, &connect);
        publish_qos2(&mut publisher, 0, 7, "released");
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 7), 0);
        publisher.reset();
        let mut publisher = Client::connect(&broker, &connect);
        assert!(publisher.session_present);
        assert_eq!(release(&mut publisher, 7), 0);
        let unknown = if level.is_v5() { 0x92 } else { 0 };
        assert_eq!(release(&mut publisher, 7), unknown, "repeated PUBREL");
        assert_eq!(release(&mut publisher, 4711), unknown, "an unused id");
        publisher.ping();
        assert_receives(&broker, &mut sub, &["released"]);
    }
}

/// QOS-5, MQTT-4.3.3-8: after a reconnect, each PUBLISH on the new connection is answered with one
/// PUBREC. The new connection receives no PUBREC for a PUBLISH that was sent on the old one.
#[test]
fn a_resumed_publish_gets_one_pubrec() {
    for level in LEVELS {
        let broker = Broker::start();
        let mut sub = subscriber(&broker, level);
        let connect = Connect::new(level, "pub").persistent();
        let mut publisher = Client::connect(&broker, &connect);
        publish_qos2(&mut publisher, 0, 5, "resumed");
        publisher.reset();
        let mut publisher = Client::connect(&broker, &connect);
        publish_qos2(&mut publisher, DUP, 5, "resumed");
        assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 5), 0);
        publisher.ping();
        publisher.expect_silence(Duration::from_millis(100));
        assert_eq!(release(&mut publisher, 5), 0);
        assert_receives(&broker, &mut sub, &["resumed"]);
    }
}

/// QOS-6, MQTT-4.3.3-12, section 4.1: completed deliveries are stored promptly. After a crash, no
/// message is lost, and no completed QoS 2 delivery is repeated. At QoS 1, only the latest
/// deliveries may be repeated.
#[test]
fn completed_deliveries_stay_completed_after_a_kill() {
    const MESSAGES: usize = 600;
    const RECEIVED: usize = 300;
    const WINDOW: usize = 20;
    for qos in [1, 2] {
        let mut broker = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 50).start();
        let connect = Connect::v5("sub").persistent().with(prop::receive_maximum(WINDOW as u16));
        let mut sub = Client::connect(&broker, &connect);
        sub.subscribe("t", qos);
        sub.disconnect();
        let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
        let packets: Vec<u8> = (1..=MESSAGES as u16)
            .flat_map(|id| wire::publish(Level::V311, QOS_1, "t", id, &[], id.to_string()))
            .collect();
        // A message is delivered at QoS 2 only if it was published at QoS 2.
        let packets = if qos == 1 { packets } else { qos2_packets(MESSAGES) };
        publisher.send(&packets);
        let kind = if qos == 1 { AckKind::Puback } else { AckKind::Pubrec };
        publisher.expect_acks(kind, 1..=MESSAGES as u16);

        let mut sub = Client::connect(&broker, &connect);
        let mut done: Vec<String> =
            (0..RECEIVED - WINDOW).map(|_| sub.recv_and_ack().payload()).collect();
        sub.ping();
        await_stored_acknowledgements(&broker);
        done.extend((0..WINDOW).map(|_| sub.recv_and_ack().payload()));
        sub.ping();
        broker.kill_and_restart();
        let mut sub = Client::connect(&broker, &connect);
        assert!(sub.session_present);
        let rest: Vec<String> = sub
            .drain_at_least(MESSAGES - done.len(), Duration::from_millis(300))
            .iter()
            .map(Publish::payload)
            .collect();
        let distinct: BTreeSet<&String> = done.iter().chain(&rest).collect();
        assert_eq!(distinct.len(), MESSAGES, "QoS {qos}: nothing is lost");
        let repeated = done.len() + rest.len() - MESSAGES;
        let limit = if qos == 2 { 0 } else { 2 * WINDOW };
        assert!(repeated <= limit, "QoS {qos}: {repeated} messages were repeated");
    }
}

fn await_stored_acknowledgements(broker: &Broker) {
    let checkpoints = || broker.metric("checkpoint_seconds_count").expect("the metric exists");
    match checkpoints() {
        // Only embedded storage updates this metric. A cluster writes acknowledgements to Redis.
        0.0 => std::thread::sleep(Duration::from_millis(400)),
        // The next checkpoint may have begun before the last acknowledgement.
        count => broker.eventually("two checkpoints", |_| checkpoints() >= count + 2.0),
    }
}

fn qos2_packets(count: usize) -> Vec<u8> {
    let publish = |id: u16| wire::publish(Level::V311, QOS_2, "t", id, &[], id.to_string());
    (1..=count as u16).flat_map(publish).collect()
}

/// QOS-8, MQTT-4.3.3-7, MQTT-4.3.3-13: an exchange that has started continues after the message
/// has expired, both with the publisher and with the subscriber.
#[test]
fn expiry_does_not_end_a_started_exchange() {
    let broker = Broker::start();
    let connect = Connect::v5("sub").persistent();
    let mut sub = Client::connect(&broker, &connect);
    sub.subscribe("#", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    let expiry = prop::message_expiry(1);
    publisher.publish_with("t", "short lived", QOS_2, &expiry);
    let started = sub.expect_publish();
    sub.send(&wire::ack(5, started.id));
    assert_eq!(sub.wait_for_ack(AckKind::Pubrel, started.id), 0);
    publisher.send(&wire::publish(Level::V5, QOS_2, "u", 77, &expiry, "not released yet"));
    assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, 77), 0);
    let waiting = sub.expect_publish();
    sub.reset();
    std::thread::sleep(Duration::from_millis(1600));
    assert_eq!(release(&mut publisher, 77), 0, "PUBCOMP after the expiry");
    let mut sub = Client::connect(&broker, &connect);
    assert_eq!(sub.wait_for_ack(AckKind::Pubrel, started.id), 0, "PUBREL is repeated");
    sub.send(&wire::ack(7, started.id));
    let resent = sub.recv_and_ack();
    assert_eq!(
        (resent.id, resent.dup),
        (waiting.id, true),
        "a message that was sent before it expired"
    );
    sub.expect_no_more(&broker);
}

/// QOS-10, DEV-5: above the queue limit, the oldest messages are dropped and counted. PUBACK still
/// has the reason code 0x00, because the message was stored.
#[test]
fn every_message_is_delivered_or_counted_as_dropped() {
    const MESSAGES: usize = 500;
    const LIMIT: usize = 100;
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = Start::new().env(limit, LIMIT).start();
    let connect = Connect::v5("sub").persistent();
    let mut sub = Client::connect(&broker, &connect);
    sub.subscribe("t", 1);
    sub.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    for number in 0..MESSAGES {
        assert_eq!(publisher.publish("t", number.to_string(), 1), 0);
    }
    // When the probe message arrives, all earlier ones are in the queue.
    let mut probe = Client::connect(&broker, &Connect::v311("probe"));
    probe.subscribe("probe", 1);
    publisher.publish("probe", "", 1);
    probe.recv_and_ack();
    broker.await_dropped("Queue limit exceeded", MESSAGES - LIMIT);
    let mut sub = Client::connect(&broker, &connect);
    let received = sub.drain_at_least(LIMIT, Duration::from_millis(300));
    let expected: Vec<String> =
        (MESSAGES - LIMIT..MESSAGES).map(|number| number.to_string()).collect();
    let received: Vec<String> = received.iter().map(Publish::payload).collect();
    assert_eq!(received, expected, "the newest are kept");
    let page = broker.scrape();
    let is_queue_limit = |line: &&str| {
        line.starts_with("droppedMsgs_by_reason_total") && line.contains("Queue limit exceeded")
    };
    let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
    let counted: f64 = page.lines().filter(is_queue_limit).map(value).sum();
    assert_eq!(counted, (MESSAGES - LIMIT) as f64, "every drop is counted");
}

/// QOS-11, MQTT-3.4.2-1, MQTT-3.5.2-1: PUBACK and PUBREC have the code 0x00 or 0x10, with and
/// without subscribers.
#[test]
fn acknowledgements_carry_success_codes_only() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    for qos in [1, 2] {
        assert!([0, 0x10].contains(&publisher.publish("no/subscribers", "x", qos)), "QoS {qos}");
    }
    let mut sub = subscriber(&broker, Level::V5);
    for qos in [1, 2] {
        assert!([0, 0x10].contains(&publisher.publish("t", "x", qos)), "QoS {qos}");
        assert_eq!(sub.recv_and_ack().qos, qos);
    }
}

/// QOS-12, MQTT-3.3.4-7: if a client repeats one PUBLISH endlessly and reads no responses, the
/// broker stops reading from it, and memory stays bounded.
#[test]
fn endless_repeats_of_one_id_use_bounded_memory() {
    let broker = Broker::start();
    let mut repeating =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("repeating"));
    publish_qos2(&mut repeating, 0, 1, "again and again");
    assert_eq!(repeating.wait_for_ack(AckKind::Pubrec, 1), 0);
    let before = broker.rss_kib();
    let repeat = wire::publish(Level::V5, QOS_2 | DUP, "t", 1, &[], "again and again");
    let sent = repeating.send_until_stuck(&repeat.repeat(1000), 1000, Duration::from_secs(2));
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 24 * 1024, "memory grew by {growth} KiB after {sent} bytes");
    // Other clients are not affected.
    let mut sub = subscriber(&broker, Level::V5);
    Client::connect(&broker, &Connect::v5("pub")).publish("t", "fine", 2);
    assert_receives(&broker, &mut sub, &["fine"]);
}

/// QOS-13: PUBCOMP frees the state of a QoS 2 exchange.
#[test]
fn completed_exchanges_release_their_state() {
    const WINDOW: u16 = 500;
    let broker = Broker::start();
    let names: Vec<String> = (0..10).map(|number| format!("pub{number}")).collect();
    let connect = |name: &String| Client::connect(&broker, &Connect::v5(name).persistent());
    let mut clients: Vec<Client> = names.iter().map(connect).collect();
    let round = |clients: &mut Vec<Client>| {
        for client in clients.iter_mut() {
            client.send(&qos2_v5_packets(WINDOW));
            client.expect_acks(AckKind::Pubrec, 1..=WINDOW);
            let releases: Vec<u8> = (1..=WINDOW).flat_map(|id| wire::ack(6, id)).collect();
            client.send(&releases);
            for id in 1..=WINDOW {
                assert_eq!(client.wait_for_ack(AckKind::Pubcomp, id), 0);
            }
        }
    };
    round(&mut clients);
    let before = broker.rss_kib();
    (0..4).for_each(|_| round(&mut clients));
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 16 * 1024, "memory grew by {growth} KiB after 20 000 exchanges");
    // Every packet ID is free: otherwise this would be a repeated message, and not delivered.
    let mut sub = subscriber(&broker, Level::V5);
    publish_qos2(&mut clients[0], 0, 1, "a new message");
    assert_eq!(clients[0].wait_for_ack(AckKind::Pubrec, 1), 0);
    match sub.recv() {
        Packet::Publish(publish) => assert_eq!(publish.payload(), "a new message"),
        other => panic!("unexpected {other:?}"),
    }
}

fn qos2_v5_packets(count: u16) -> Vec<u8> {
    (1..=count).flat_map(|id| wire::publish(Level::V5, QOS_2, "x", id, &[], "payload")).collect()
}
