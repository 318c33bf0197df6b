//! Rate limits for messages, bytes and connections, and how clients of each protocol version notice
//! them.

use std::net::TcpStream;

use sluice_harness::support::wire::{DUP, QOS_1, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Publish, Start, wire,
};

const BURST: u16 = 100;

/// Starts a broker with these limits for each publisher. The tests use windows of at least an
/// hour, which do not end during a test, even on a slow machine.
fn start_limited(windows: &str) -> Broker {
    Start::new()
        .env("MQTT_INCOMING_RATE_LIMITS_ENABLED", true)
        .env("MQTT_INCOMING_RATE_LIMITS_CLIENT_CONFIG", windows)
        .start()
}

/// A persistent subscriber, which receives all accepted messages.
fn subscriber(broker: &Broker) -> Client {
    let mut subscriber = Client::connect(broker, &Connect::v5("subscriber").persistent());
    subscriber.subscribe("t/#", 1);
    subscriber
}

/// Publishes 100 messages at once, and returns the codes of the acknowledgements.
fn publish_burst(client: &mut Client, qos: u8) -> Vec<u8> {
    let id = |n: u16| if qos == 0 { 0 } else { n };
    let publish = |n: u16| {
        wire::publish(client.level, qos << 1, format!("t/{qos}"), id(n), &[], n.to_string())
    };
    let bytes: Vec<u8> = (1..=BURST).flat_map(publish).collect();
    client.send(&bytes);
    let kind = if qos == 1 { AckKind::Puback } else { AckKind::Pubrec };
    match qos {
        0 => Vec::new(),
        _ => (1..=BURST).map(|n| client.wait_for_ack(kind, n)).collect(),
    }
}

/// Publishes a last message, and returns everything that a subscriber to `t/#` receives before it.
fn take_until_end(broker: &Broker, subscriber: &mut Client) -> Vec<Publish> {
    let mut publisher = Client::connect(broker, &Connect::v5("last"));
    publisher.publish("t/end", "", 1);
    let mut received = Vec::new();
    loop {
        let publish = subscriber.recv_and_ack();
        if publish.topic() == "t/end" {
            return received;
        }
        received.push(publish);
    }
}

/// LIM-1, LIM-2, QTA-1: messages over the limit are answered with 0x97 at QoS 1 and 2, and dropped
/// at QoS 0. The client stays connected, and every dropped message is counted.
#[test]
fn v5_clients_are_told_of_each_publish_over_the_limit() {
    let broker = start_limited("10:3600,300:86400");
    let mut subscriber = subscriber(&broker);
    for qos in [1, 2, 0] {
        let mut client = Client::connect(&broker, &Connect::v5(format!("p{qos}")));
        let codes = publish_burst(&mut client, qos);
        let stored = codes.iter().filter(|code| **code == 0).count();
        let refused = codes.iter().filter(|code| **code == 0x97).count();
        if qos > 0 {
            assert_eq!((stored, refused), (10, 90), "QoS {qos}: {codes:02x?}");
        }
        client.ping();
    }
    // In a cluster, the last message can overtake those of other publishers.
    let mut received: Vec<Publish> = (0..30).map(|_| subscriber.recv_and_ack()).collect();
    received.extend(take_until_end(&broker, &mut subscriber));
    let count = |topic: &str| received.iter().filter(|publish| publish.topic() == topic).count();
    assert_eq!((count("t/1"), count("t/2"), count("t/0")), (10, 10, 10));
    broker.await_dropped("Rate limits", 270);
    assert_eq!(broker.metric("rateLimited_total"), Some(270.0));
}

/// LIM-2, QTA-1: MQTT 3 has no reason code for an exceeded limit, so the broker closes the
/// connection. The messages that it accepted before are stored.
#[test]
fn v3_clients_over_the_limit_are_disconnected() {
    for level in [Level::V31, Level::V311] {
        for qos in [0, 1, 2] {
            let broker = start_limited("10:3600");
            let mut subscriber = subscriber(&broker);
            let mut client = Client::connect(&broker, &Connect::new(level, "p"));
            let id = |n: u16| if qos == 0 { 0 } else { n };
            let publish = |n| wire::publish(level, qos << 1, "t/x", id(n), &[], n.to_string());
            let bytes: Vec<u8> = (1..=11).flat_map(publish).collect();
            client.send(&bytes);
            let closed = client.expect_close();
            let acks = |packet: &Packet| matches!(packet, Packet::Ack { .. });
            assert!(closed.packets.iter().all(acks), "{level:?} QoS {qos}: {closed:?}");
            for n in 1..=10 {
                assert_eq!(subscriber.recv_and_ack().payload, n.to_string().as_bytes());
            }
            broker.await_dropped("Rate limits", 1);
        }
    }
}

/// LIM-1: the limit applies to the client ID, not to the connection.
#[test]
fn reconnecting_does_not_reset_the_limit() {
    let broker = start_limited("3:3600");
    for round in 0..3 {
        let mut client = Client::connect(&broker, &Connect::v5("p"));
        let code = client.publish("t/x", "m", 1) & 0x80;
        assert_eq!(code, 0, "round {round}");
        client.disconnect();
    }
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    assert_eq!(client.publish("t/x", "m", 1), 0x97);
    let mut other = Client::connect(&broker, &Connect::v5("other"));
    assert_eq!(other.publish("t/x", "m", 1) & 0x80, 0, "another client has its own limit");
}

/// LIM-1: a message is accepted only if it stays within both the message limit and the byte limit.
#[test]
fn messages_and_bytes_are_limited_together() {
    let broker = start_limited("100:3600,bytes:1000:3600");
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    // The mask turns 0x10 (no subscribers) into 0, and 0x97 (quota exceeded) into 0x87.
    let codes =
        [400, 400, 400, 1, 400, 150].map(|n| client.publish("t/x", "m".repeat(n), 1) & 0x87);
    assert_eq!(codes, [0, 0, 0x87, 0, 0x87, 0], "the topic adds 3 bytes to each message");
}

/// A repeated QoS 2 message is answered before any limit is checked, and messages that a resumed
/// session resends are not rejected (docs/decisions/015). Only new messages are rejected.
#[test]
fn resent_messages_are_not_limited() {
    let broker = start_limited("2:3600");
    let connect = Connect::v5("p").persistent();
    let mut client = Client::connect(&broker, &connect);
    client.send(&wire::publish(Level::V5, QOS_2, "t/x", 1, &[], "a"));
    assert_eq!(client.wait_for_ack(AckKind::Pubrec, 1) & 0x80, 0);
    client.send(&wire::publish(Level::V5, QOS_1, "t/x", 2, &[], "b"));
    assert_eq!(client.wait_for_ack(AckKind::Puback, 2) & 0x80, 0);
    client.send(&wire::publish(Level::V5, QOS_2 | DUP, "t/x", 1, &[], "a"));
    assert_eq!(client.wait_for_ack(AckKind::Pubrec, 1) & 0x80, 0, "repeated");
    client.reset();
    let mut client = Client::connect(&broker, &connect.resume());
    client.send(&wire::publish(Level::V5, QOS_1 | DUP, "t/x", 2, &[], "b"));
    assert_eq!(client.wait_for_ack(AckKind::Puback, 2) & 0x80, 0, "resent");
    client.send(&wire::publish(Level::V5, QOS_1, "t/x", 3, &[], "c"));
    assert_eq!(client.wait_for_ack(AckKind::Puback, 3), 0x97, "new");
    client.send(&wire::publish(Level::V5, QOS_1 | DUP, "t/x", 4, &[], "d"));
    assert_eq!(
        client.wait_for_ack(AckKind::Puback, 4),
        0x97,
        "DUP exempts a message from the limit only until the first new message"
    );
}

/// LIM-3: the error names the key, the value and the expected format, even if the limit is
/// disabled.
#[test]
fn an_invalid_rate_limit_aborts_startup() {
    for value in ["10", "a:1", "0:1", "10:0", "1:1,1:2,1:3,1:4,1:5"] {
        let start = Start::new().env("MQTT_INCOMING_RATE_LIMITS_CLIENT_CONFIG", value);
        let Err((status, log)) = start.try_start() else { panic!("{value:?} was accepted") };
        assert_eq!(status.code(), Some(2), "{value:?}");
        for part in ["incoming-publish.client-config", value, "messages:seconds"] {
            assert!(log.contains(part), "{part} is not in:\n{log}");
        }
    }
}

/// OUT-5: the outgoing rate limit applies to messages published at QoS 0, whether or not the
/// session is persistent. QoS 1 and 2 are not limited, whatever the QoS of the subscription.
#[test]
fn outgoing_qos_0_messages_are_limited_per_subscriber() {
    let broker = Start::new()
        .env("MQTT_OUTGOING_RATE_LIMITS_ENABLED", true)
        .env("MQTT_OUTGOING_RATE_LIMITS_CLIENT_CONFIG", "5:3600")
        .start();
    let mut non_persistent = Client::connect(&broker, &Connect::v5("non-persistent"));
    let mut persistent = Client::connect(&broker, &Connect::v311("persistent").persistent());
    non_persistent.subscribe("t/#", 0);
    persistent.subscribe("t/#", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    for n in 0..20 {
        publisher.publish("t/0", n.to_string(), 0);
        publisher.publish("t/1", n.to_string(), 1);
    }
    for client in [&mut non_persistent, &mut persistent] {
        let received = take_until_end(&broker, client);
        let count =
            |topic: &str| received.iter().filter(|publish| publish.topic() == topic).count();
        assert_eq!((count("t/0"), count("t/1")), (5, 20));
    }
    broker.await_dropped("Rate limits", 30);
}

/// If an address exceeds its connection rate, the broker closes its new connections without reading
/// from them, and counts them.
#[test]
fn the_connection_rate_is_limited() {
    let broker = Start::new()
        .env("LISTENER_CONNECTION_RATE_ENABLED", true)
        .env("LISTENER_CONNECTION_RATE_PER_IP_CONFIG", "5:3600")
        .start();
    // The test harness has made the first connection, to see whether the port is open.
    let mut accepted: Vec<Client> =
        (0..4).map(|n| Client::connect(&broker, &Connect::v5(format!("c{n}")))).collect();
    for _ in 0..5 {
        let mut rejected = Client::open(&broker, Level::V5);
        rejected.try_send(&Connect::v5("rejected").bytes());
        assert!(rejected.expect_close().packets.is_empty());
    }
    accepted.iter_mut().for_each(Client::ping);
    assert_eq!(broker.metric("rateLimited_total"), Some(5.0));
    assert!(TcpStream::connect(broker.address()).is_ok(), "the port stays open");
}
