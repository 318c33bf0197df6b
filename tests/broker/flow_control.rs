//! Receive Maximum in both directions, packet IDs and acknowledgements (FLO-1 … FLO-15,
//! RM-1 … RM-5).
//!
//! A client has credit for as many unacknowledged messages as its Receive Maximum allows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sluice_harness::support::wire::{QOS_1, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Publish, Start, TIMEOUT, prop, wire,
};

const QUIET: Duration = Duration::from_millis(150);
/// The reason under which messages are counted if they are dropped while they wait for credit.
const WINDOW_EXCEEDED: &str = "Inflight window exceeded";

fn publisher(broker: &Broker) -> Client {
    Client::connect(broker, &Connect::v5("publisher"))
}

fn session(receive_maximum: u16) -> Connect {
    Connect::v5("s").persistent().with(prop::receive_maximum(receive_maximum))
}

/// Connects a client, and subscribes it to `t`.
fn subscriber(broker: &Broker, connect: &Connect, qos: u8) -> Client {
    let mut client = Client::connect(broker, connect);
    client.subscribe("t", qos);
    client
}

fn publish_numbers(client: &mut Client, numbers: std::ops::Range<usize>, qos: u8) {
    for number in numbers {
        client.publish("t", number.to_string(), qos);
    }
}

/// Publishes `count` numbered messages at QoS 1, in bursts of 500.
fn publish_fast(broker: &Broker, count: usize) {
    publish_fast_padded(broker, count, 1);
}

/// Like `publish_fast`, but pads each payload to `length`.
fn publish_fast_padded(broker: &Broker, count: usize, length: usize) {
    let mut client = Client::connect(broker, &Connect::v5("fast"));
    for start in (0..count).step_by(500) {
        let ids = 1..=(count - start).min(500) as u16;
        let packet = |id: u16| {
            let number = start + usize::from(id) - 1;
            wire::publish(Level::V5, QOS_1, "t", id, &[], format!("{number:<length$}"))
        };
        client.send(&ids.clone().flat_map(packet).collect::<Vec<_>>());
        for id in ids {
            client.wait_for_ack(AckKind::Puback, id);
        }
    }
}

/// Receives `count` messages without acknowledging them, and fails if more arrive.
fn receive_exactly(client: &mut Client, count: usize) -> Vec<Publish> {
    let messages = (0..count).map(|_| client.expect_publish()).collect();
    client.expect_silence(QUIET);
    messages
}

fn payloads(received: &[Publish]) -> Vec<String> {
    received.iter().map(Publish::payload).collect()
}

/// FLO-1, RM-4, MQTT-4.9.0-1: the Receive Maximum in CONNECT determines the credit of a
/// connection. Messages that are resent use credit, too.
#[test]
fn each_connection_starts_with_its_own_receive_maximum() {
    let broker = Broker::start();
    let mut client = subscriber(&broker, &session(1), 1);
    let mut publisher = publisher(&broker);
    publish_numbers(&mut publisher, 0..1, 1);
    assert_eq!(client.expect_publish().payload(), "0");
    client.reset();
    publish_numbers(&mut publisher, 1..5, 1);
    let mut client = Client::connect(&broker, &session(4));
    let received = receive_exactly(&mut client, 4);
    assert_eq!(payloads(&received), ["0", "1", "2", "3"]);
    assert_eq!(
        received.iter().map(|publish| publish.dup).collect::<Vec<_>>(),
        [true, false, false, false]
    );
    client.reset();
    let mut client = Client::connect(&broker, &session(1));
    for number in 0..5 {
        let received = receive_exactly(&mut client, 1);
        assert_eq!(payloads(&received), [number.to_string()]);
        assert_eq!(received[0].dup, number < 4);
        client.send(&wire::ack(4, received[0].id));
    }
    client.expect_no_more(&broker);
}

/// FLO-2, RM-2, RM-5, MQTT-3.3.4-9: repeated acknowledgements, and those with unknown packet IDs,
/// do not let the broker send more messages at a time.
#[test]
fn duplicate_and_unknown_acks_add_no_credit() {
    for connect in [session(2), Connect::v5("s").with(prop::receive_maximum(2))] {
        let broker = Broker::start();
        let mut client = subscriber(&broker, &connect, 2);
        let mut publisher = publisher(&broker);
        for number in 0..60 {
            publisher.publish("t", number.to_string(), 1 + (number % 2) as u8);
        }
        let mut in_flight: Vec<Publish> = Vec::new();
        let mut next = 0;
        while next < 60 {
            // While a message is in flight, the broker may be waiting for its acknowledgement, so
            // wait only briefly for the next one.
            let wait = |in_flight: &[Publish]| match in_flight {
                [] => TIMEOUT,
                _ => Duration::from_millis(15),
            };
            while let Some(packet) = client.recv_within(wait(&in_flight)) {
                match packet {
                    Packet::Publish(publish) => {
                        assert_eq!(publish.payload(), next.to_string());
                        next += 1;
                        in_flight.push(publish);
                    }
                    Packet::Ack { kind: AckKind::Pubrel, code, .. } => {
                        // The response to a PUBREC that is repeated, or has an unknown ID.
                        assert!([0, 0x92].contains(&code));
                    }
                    other => panic!("unexpected {other:?}"),
                }
            }
            assert!(in_flight.len() <= 2, "{} in flight", in_flight.len());
            let publish = in_flight.remove(0);
            client
                .send(&[wire::ack(4, 60_000), wire::ack(7, 60_001), wire::ack(5, 60_002)].concat());
            if publish.qos == 1 {
                client.send(&[wire::ack(4, publish.id), wire::ack(4, publish.id)].concat());
                continue;
            }
            client.send(&[wire::ack(5, publish.id), wire::ack(5, publish.id)].concat());
            let pubrel = |packet: &Packet| match packet {
                Packet::Ack { kind: AckKind::Pubrel, id, code, .. } => {
                    *id == publish.id && *code == 0
                }
                _ => false,
            };
            client.wait_for(pubrel);
            client.send(&[wire::ack(7, publish.id), wire::ack(7, publish.id)].concat());
        }
    }
}

/// FLO-2, MQTT-4.3.2-2, MQTT-4.3.3-3: an acknowledgement for another QoS, or for a later step of
/// the exchange, closes the connection (v5: with 0x82). The message stays unacknowledged.
#[test]
fn the_wrong_type_of_acknowledgement_closes_the_connection() {
    let broker = Broker::start();
    let mut publisher = publisher(&broker);
    for level in [Level::V311, Level::V5] {
        // Each case is the QoS of a message and a wrong packet type to answer it with (4 = PUBACK,
        // 5 = PUBREC, 7 = PUBCOMP).
        for (qos, kind) in [(1, 5), (1, 7), (2, 4), (2, 7)] {
            let connect = Connect::new(level, "s").persistent();
            let mut client = subscriber(&broker, &connect, 2);
            publisher.publish("t", "m", qos);
            let publish = client.expect_publish();
            client.send(&wire::ack(kind, publish.id));
            client.expect_disconnect(&[0x82]);
            let mut client = Client::connect(&broker, &connect.resume());
            let resent = client.recv_and_ack();
            assert_eq!(
                (resent.id, resent.dup),
                (publish.id, true),
                "QoS {qos}, packet type {kind}"
            );
            client.disconnect();
            Client::connect(&broker, &Connect::new(level, "s")).disconnect();
        }
    }
}

/// FLO-4, RM-1, RM-3, MQTT-3.3.4-7: an MQTT 5 client may have as many unfinished QoS 1 and 2
/// exchanges as the Receive Maximum in CONNACK allows. One more closes the connection with 0x93.
#[test]
fn exceeding_the_receive_maximum_closes_the_connection() {
    let broker = Start::new().env("MQTT_MAX_IN_FLIGHT_MSGS", 5).start();
    let mut client = publisher(&broker);
    assert_eq!(client.connack.number(0x21), Some(5));
    let qos2 = |id| wire::publish(Level::V5, QOS_2, "t", id, &[], "m");
    for id in 1..=5 {
        client.send(&qos2(id));
        assert_eq!(client.wait_for_ack(AckKind::Pubrec, id), 0);
    }
    // A repeated PUBLISH does not count again, and a repeated PUBREL does not free more credit.
    client.send(&qos2(3));
    assert_eq!(client.wait_for_ack(AckKind::Pubrec, 3), 0);
    client.send(&[wire::ack(6, 3), wire::ack(6, 3)].concat());
    assert_eq!(client.wait_for_ack(AckKind::Pubcomp, 3), 0);
    assert!([0, 0x92].contains(&client.wait_for_ack(AckKind::Pubcomp, 3)));
    client.send(&qos2(6));
    assert_eq!(client.wait_for_ack(AckKind::Pubrec, 6), 0);
    client.send(&qos2(7));
    client.expect_disconnect(&[0x93]);
    let mut v3_client = Client::connect(&broker, &Connect::v311("v3"));
    for id in 1..=20 {
        v3_client.send(&wire::publish(Level::V311, QOS_2, "t", id, &[], "m"));
    }
    assert_eq!(v3_client.wait_for_ack(AckKind::Pubrec, 20), 0, "MQTT 3 has no such limit");
}

/// RM-3: QoS 2 exchanges that were opened on an earlier connection still use credit.
#[test]
fn open_exchanges_of_a_resumed_session_count_towards_the_receive_maximum() {
    let broker = Start::new().env("MQTT_MAX_IN_FLIGHT_MSGS", 2).start();
    let connect = Connect::v5("p").persistent();
    let qos2 = |id| wire::publish(Level::V5, QOS_2, "t", id, &[], "m");
    let mut client = Client::connect(&broker, &connect);
    for id in 1..=2 {
        client.send(&qos2(id));
        assert_eq!(client.wait_for_ack(AckKind::Pubrec, id), 0);
    }
    let mut resumed = Client::connect(&broker, &connect);
    resumed.send(&qos2(3));
    resumed.expect_disconnect(&[0x93]);
}

/// FLO-5, FLO-6, FLO-7, MQTT-2.2.1-4: after packet ID 65 535, the broker continues with 1 and loses
/// no message. It does not reuse the ID of an unacknowledged message, even after a reconnect. See
/// issue 207 of the TBMQ broker.
#[test]
fn packet_ids_wrap_around_and_skip_unacknowledged_ones() {
    const COUNT: usize = 66_000;
    let broker = Start::new()
        .env("STORAGE_EMBEDDED_SYNC", "never")
        .allow_log("sync=never")
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 65_535)
        .start();
    let mut client = subscriber(&broker, &session(200), 1);
    let mut non_persistent = subscriber(&broker, &Connect::v5("non-persistent"), 1);
    std::thread::scope(|scope| {
        scope.spawn(|| publish_fast(&broker, COUNT));
        scope.spawn(|| {
            let ids: BTreeSet<u16> = (0..COUNT)
                .map(|number| {
                    let received = non_persistent.recv_and_ack();
                    assert_eq!(received.payload(), number.to_string());
                    received.id
                })
                .collect();
            assert!(ids.into_iter().eq(1..=u16::MAX), "all packet IDs are used");
        });
        let unacknowledged = client.expect_publish();
        assert_eq!(unacknowledged.payload(), "0");
        let mut ids = BTreeSet::from([unacknowledged.id]);
        for number in 1..COUNT {
            if number == COUNT / 2 {
                client = Client::connect(&broker, &session(200));
                let resent = client.expect_publish();
                assert_eq!(
                    (resent.id, resent.dup, resent.payload()),
                    (unacknowledged.id, true, unacknowledged.payload())
                );
            }
            let received = loop {
                // Messages that were in flight before the reconnect may be sent again.
                let received = client.recv_and_ack();
                if !received.dup || received.payload() == number.to_string() {
                    break received;
                }
            };
            assert_eq!(received.payload(), number.to_string());
            assert_ne!(received.id, unacknowledged.id, "message {number} has the ID of message 0");
            ids.insert(received.id);
        }
        assert!(ids.into_iter().eq(1..=u16::MAX), "all packet IDs are used");
        client.send(&wire::ack(4, unacknowledged.id));
    });
    assert_eq!(broker.dropped("Queue limit exceeded"), 0);
}

/// FLO-8, MQTT-4.4.0-1: the packet IDs of messages in flight stay reserved when a session is
/// resumed.
#[test]
fn a_resumed_session_reuses_no_packet_id_in_flight() {
    let broker = Broker::start();
    let mut client = subscriber(&broker, &session(10), 2);
    publish_numbers(&mut publisher(&broker), 0..110, 2);
    let mut payloads: BTreeMap<u16, String> = BTreeMap::new();
    let mut released = BTreeSet::new();
    for number in 0..10 {
        let received = client.expect_publish();
        payloads.insert(received.id, received.payload());
        if number < 5 {
            client.send(&wire::ack(5, received.id));
            assert_eq!(client.wait_for_ack(AckKind::Pubrel, received.id), 0);
            released.insert(received.id);
        }
    }
    client.reset();
    let mut client = Client::connect(&broker, &session(10));
    let mut done: BTreeSet<String> = BTreeSet::new();
    while done.len() < 110 {
        match client.recv() {
            Packet::Publish(received) => {
                assert!(!released.contains(&received.id), "sent again after PUBREC: {received:?}");
                let known = payloads.insert(received.id, received.payload());
                assert!(known.is_none_or(|known| known == received.payload() && received.dup));
                client.send(&wire::ack(5, received.id));
            }
            Packet::Ack { kind: AckKind::Pubrel, id, .. } => {
                client.send(&wire::ack(7, id));
                released.remove(&id);
                done.insert(payloads.remove(&id).expect("the ID is in use"));
            }
            other => panic!("unexpected {other:?}"),
        }
    }
    assert!(payloads.is_empty(), "{payloads:?}");
    client.expect_no_more(&broker);
}

/// FLO-10, MQTT-3.3.1-1, -2, -3: the broker sets DUP on messages that it resends, and on no others.
/// It does not forward the publisher's DUP flag.
#[test]
fn dup_is_set_only_on_resends() {
    let broker = Broker::start();
    let mut client = subscriber(&broker, &session(10), 2);
    let mut at_qos_0 = subscriber(&broker, &Connect::v5("qos-0"), 0);
    let mut publisher = publisher(&broker);
    publisher.publish_with("t", "0", wire::DUP | QOS_1, &[]);
    publisher.publish_with("t", "1", wire::DUP | QOS_2, &[]);
    for _ in 0..2 {
        assert!(!at_qos_0.recv_and_ack().dup);
        assert!(!client.expect_publish().dup);
    }
    client.reset();
    broker.await_metric("connectedSessions", 2.0);
    publisher.publish("t", "2", 1);
    let mut client = Client::connect(&broker, &session(10));
    let received = receive_exactly(&mut client, 3);
    let seen: Vec<_> = received.iter().map(|publish| (publish.payload(), publish.dup)).collect();
    let expected = [("0", true), ("1", true), ("2", false)];
    assert_eq!(seen, expected.map(|(text, dup)| (text.to_owned(), dup)));
}

/// FLO-12, RM-2, MQTT-3.3.4-10, MQTT-4.9.0-3: without credit, the broker still sends PUBREL,
/// SUBACK, PINGRESP and messages of QoS 0.
#[test]
fn control_packets_and_qos_0_are_sent_without_credit() {
    for connect in [session(1), Connect::v5("s").with(prop::receive_maximum(1))] {
        let broker = Broker::start();
        let mut client = subscriber(&broker, &connect, 2);
        let mut publisher = publisher(&broker);
        publish_numbers(&mut publisher, 0..3, 2);
        for number in 0..3 {
            let received = client.expect_publish();
            assert_eq!(received.payload(), number.to_string());
            client.ping();
            assert_eq!(client.subscribe("qos-0", 0), 0);
            publisher.publish("qos-0", "m", 0);
            assert_eq!(client.recv_and_ack().payload(), "m");
            client.send(&wire::ack(5, received.id));
            assert_eq!(client.wait_for_ack(AckKind::Pubrel, received.id), 0);
            client.expect_silence(Duration::from_millis(50));
            client.send(&wire::ack(7, received.id));
        }
    }
}

/// FLO-13, MQTT-4.4.0-1: the broker resends PUBLISH and PUBREL only after a reconnect.
#[test]
fn messages_are_not_resent_on_an_open_connection() {
    let broker = Broker::start();
    let mut client = subscriber(&broker, &session(10), 2);
    let mut publisher = publisher(&broker);
    publisher.publish("t", "1", 1);
    publisher.publish("t", "2", 2);
    let two = [client.expect_publish(), client.expect_publish()];
    client.send(&wire::ack(5, two[1].id));
    assert_eq!(client.wait_for_ack(AckKind::Pubrel, two[1].id), 0);
    client.expect_silence(Duration::from_secs(3));
}

/// FLO-14, MQTT-4.4.0-2: after a PUBACK or PUBREC with an error code, the broker does not resend
/// the message, sends no PUBREL, and continues with the next message.
#[test]
fn an_error_acknowledgement_ends_the_exchange() {
    let broker = Broker::start();
    let mut client = subscriber(&broker, &session(1), 2);
    let mut publisher = publisher(&broker);
    for number in 0..50 {
        publisher.publish("t", number.to_string(), 1 + (number % 2) as u8);
    }
    for number in 0..50 {
        let received = client.expect_publish();
        assert_eq!(received.payload(), number.to_string());
        let kind = if received.qos == 1 { 0x40 } else { 0x50 };
        client.send(&wire::frame(kind, &[&received.id.to_be_bytes()[..], &[0x80]].concat()));
    }
    client.expect_no_more(&broker);
    client.reset();
    let mut client = Client::connect(&broker, &session(1));
    client.expect_no_more(&broker);
}

/// FLO-15, section 4.4: a client may acknowledge both the original message and the resent one.
#[test]
fn an_extra_puback_after_a_resend_is_ignored() {
    let broker = Broker::start();
    let mut client = subscriber(&broker, &session(5), 1);
    let mut publisher = publisher(&broker);
    publish_numbers(&mut publisher, 0..1, 1);
    let unacknowledged = client.expect_publish();
    client.reset();
    let mut client = Client::connect(&broker, &session(5));
    assert_eq!(client.expect_publish().id, unacknowledged.id);
    client.send(&[wire::ack(4, unacknowledged.id), wire::ack(4, unacknowledged.id)].concat());
    publish_numbers(&mut publisher, 1..300, 1);
    for number in 1..300 {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
    client.expect_no_more(&broker);
}

/// RM-1: MQTT 3 clients cannot send a Receive Maximum, so a setting determines it.
#[test]
fn v3_clients_have_a_configured_receive_maximum() {
    let broker = Start::new().env("MQTT_FLOW_CONTROL_MQTT_3X_RECEIVE_MAX", 3).start();
    for connect in [Connect::v311("s"), Connect::v311("s").persistent()] {
        let mut client = subscriber(&broker, &connect, 1);
        publish_numbers(&mut publisher(&broker), 0..5, 1);
        let received = receive_exactly(&mut client, 3);
        assert_eq!(payloads(&received), ["0", "1", "2"]);
        client.send(&wire::ack(4, received[0].id));
        assert_eq!(client.recv_and_ack().payload(), "3");
    }
}

/// RM-2: without a persistent session, messages wait in memory for credit, in order. Above the
/// limit, they are dropped and counted.
#[test]
fn the_number_of_messages_waiting_for_credit_is_limited() {
    let broker = Start::new()
        .env("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", 10)
        .env("MQTT_FLOW_CONTROL_TTL", 3600)
        .start();
    let connect = Connect::v5("s").with(prop::receive_maximum(2));
    let mut client = subscriber(&broker, &connect, 1);
    let mut publisher = publisher(&broker);
    publish_numbers(&mut publisher, 0..20, 1);
    broker
        .eventually("2 messages are sent, 10 wait", |broker| broker.dropped(WINDOW_EXCEEDED) == 8);
    let mut received = vec![client.expect_publish(), client.expect_publish()];
    assert_eq!(payloads(&received), ["0", "1"]);
    client.expect_silence(QUIET);
    assert_eq!(broker.metric("flowControl_inflightCount"), Some(2.0));
    assert_eq!(broker.metric("flowControl_delayedQueueSize"), Some(10.0));
    for number in 2..12 {
        client.send(&wire::ack(4, received.remove(0).id));
        received.push(client.expect_publish());
        assert_eq!(received[1].payload(), number.to_string());
    }
    publish_numbers(&mut publisher, 20..23, 1);
    broker.await_metric("flowControl_delayedQueueSize", 3.0);
    drop(client);
    broker.eventually("nothing is in flight", |broker| {
        broker.metric("flowControl_inflightCount") == Some(0.0)
            && broker.metric("flowControl_delayedQueueSize") == Some(0.0)
            && broker.dropped("Session ended") == 3
    });
    broker.await_dropped(WINDOW_EXCEEDED, 8);
}

/// RM-2: messages wait in memory no longer than the configured time.
#[test]
fn messages_that_wait_too_long_for_credit_are_dropped() {
    let broker = Start::new().env("MQTT_FLOW_CONTROL_TTL", 1).start();
    let connect = Connect::v5("s").with(prop::receive_maximum(2));
    let mut client = subscriber(&broker, &connect, 1);
    let mut publisher = publisher(&broker);
    publish_numbers(&mut publisher, 0..2, 1);
    let received = [client.expect_publish(), client.expect_publish()];
    publish_numbers(&mut publisher, 2..7, 1);
    broker.await_metric("flowControl_delayedQueueSize", 5.0);
    std::thread::sleep(Duration::from_millis(1100));
    received.iter().for_each(|publish| client.send(&wire::ack(4, publish.id)));
    broker.eventually("five messages are dropped", |broker| broker.dropped(WINDOW_EXCEEDED) == 5);
    publish_numbers(&mut publisher, 7..8, 1);
    assert_eq!(client.recv_and_ack().payload(), "7");
}

/// RM-2, MQTT-4.5.0-1: a client without a persistent session receives every message, even if it
/// reads or acknowledges slowly, as long as its waiting messages stay within the limits.
#[test]
fn slow_clients_without_a_queue_receive_everything() {
    const MESSAGES: usize = 1000;
    let broker = Start::new().env("NETTY_SO_SEND_BUFFER", 8).start();
    let one_by_one = Connect::v5("acknowledges slowly").with(prop::receive_maximum(1));
    let connects = [(one_by_one, 1), (Connect::v311("reads slowly"), 2)];
    let mut clients: Vec<Client> = connects
        .iter()
        .map(|(connect, qos)| {
            let mut client =
                Client::open_with_small_buffer(&broker, connect.level).handshake(connect);
            client.subscribe("t", *qos);
            client
        })
        .collect();
    publish_fast_padded(&broker, MESSAGES, 5000);
    for client in &mut clients {
        for number in 0..MESSAGES {
            assert_eq!(client.recv_and_ack().payload().trim_end(), number.to_string());
        }
        client.expect_no_more(&broker);
    }
    assert_eq!(broker.metric("droppedMsgs_total"), Some(0.0));
    broker.await_metric("flowControl_delayedQueueSize", 0.0);
}

/// RM-2, INV-7: byte limits apply to the waiting messages of each client, and of all clients
/// together. Messages that exceed a limit are dropped and counted. Sending the waiting messages
/// frees their memory for other clients.
#[test]
fn the_size_of_messages_waiting_for_credit_is_limited() {
    const MESSAGES: usize = 300;
    // The total limit counts only the bytes above each client's high-water mark (64 KiB here), so
    // both limits allow a similar number of messages.
    let limits = [
        ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_BYTES", 200_000),
        ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_TOTAL_BYTES", 100_000),
    ];
    for (name, bytes) in limits {
        let broker = Start::new()
            .env(name, bytes)
            .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
            .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
            .start();
        let mut received = 0;
        for round in 1..=2 {
            let connect = Connect::v5("s").with(prop::receive_maximum(1));
            let mut client = subscriber(&broker, &connect, 1);
            publish_fast_padded(&broker, MESSAGES, 5000);
            let waiting =
                || broker.metric("flowControl_delayedQueueSize").unwrap_or_default() as usize;
            // One message is in flight.
            broker.eventually("all other messages wait or are dropped", |broker| {
                received + 1 + waiting() + broker.dropped(WINDOW_EXCEEDED) == round * MESSAGES
            });
            let waiting = waiting();
            assert!((30..45).contains(&waiting), "{waiting} messages wait with {name}");
            received += waiting + 1;
            for number in 0..=waiting {
                assert_eq!(client.recv_and_ack().payload().trim_end(), number.to_string());
            }
            client.expect_no_more(&broker);
            client.disconnect();
        }
    }
}
