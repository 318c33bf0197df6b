//! Properties, packet sizes, expiry and topic aliases (PRP-1 … PRP-10).

use std::time::{Duration, Instant};

use sluice_harness::support::wire::{QOS_0, QOS_1, QOS_2, RETAIN};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, Will, prop, wire};

const QUIET: Duration = Duration::from_millis(150);

fn publisher(broker: &Broker) -> Client {
    Client::connect(broker, &Connect::v5("publisher"))
}

/// A payload for topic `t` without properties, so that the whole MQTT 5 packet has this size.
fn payload_for_size(total: usize, qos: u8) -> String {
    let head = 2 + 3 + usize::from(qos > 0) * 2 + 1;
    "x".repeat(total - head)
}

/// PRP-1, OUT-6, MQTT-3.1.2-24, -25: messages above the client's Maximum Packet Size are dropped
/// and counted, whether they are live, queued or retained. Others are still delivered.
#[test]
fn messages_above_the_clients_packet_size_are_dropped() {
    let broker = Broker::start();
    let session = Connect::v5("s").with(prop::u32(0x27, 99)).with(prop::receive_maximum(1));
    let queued = Connect::v5("q").with(prop::u32(0x27, 99)).with(prop::receive_maximum(1));
    let queued = queued.persistent();
    let mut large = Client::connect(&broker, &Connect::v5("large"));
    large.subscribe("t", 2);
    let mut clients = [&session, &queued].map(|connect| Client::connect(&broker, connect));
    clients.iter_mut().for_each(|client| assert_eq!(client.subscribe("t", 2), 2));
    let mut publisher = publisher(&broker);
    let publish_round = |publisher: &mut Client| {
        for qos in 0..3 {
            for total in [98, 100, 99, 101] {
                publisher.publish("t", payload_for_size(total, qos), qos);
            }
        }
    };
    let fitting_sizes: Vec<usize> = vec![98, 99, 98, 99, 98, 99];
    let size = |qos: u8, payload: usize| payload + 6 + usize::from(qos > 0) * 2;
    let sizes = |client: &mut Client, count: usize| -> Vec<usize> {
        let received = client.drain_at_least(count, QUIET);
        let mut sizes: Vec<_> =
            received.iter().map(|publish| (publish.qos, publish.payload.len())).collect();
        sizes.sort_by_key(|(qos, _)| *qos);
        sizes.into_iter().map(|(qos, payload)| size(qos, payload)).collect()
    };
    publish_round(&mut publisher);
    assert_eq!(large.drain_at_least(12, QUIET).len(), 12);
    clients.iter_mut().for_each(|client| assert_eq!(sizes(client, 6), fitting_sizes));
    broker.await_dropped("Packet too large", 12);
    let [client, persistent_client] = clients;
    persistent_client.disconnect();
    client.disconnect();
    publish_round(&mut publisher);
    // The QoS 0 messages must be routed while the client is offline.
    (0..12).for_each(|_| _ = large.recv_and_ack());
    let mut persistent_client = Client::connect(&broker, &queued);
    assert_eq!(sizes(&mut persistent_client, 4), fitting_sizes[2..], "QoS 0 is not queued");
    broker.await_dropped("Packet too large", 12 + 4);
    for (total, topic) in [(90, "r/fits"), (200, "r/large"), (90, "r/last")] {
        publisher.retain(topic, "x".repeat(total - 20));
    }
    let mut late = Client::connect(&broker, &session);
    late.subscribe("r/#", 1);
    let topics: Vec<String> =
        late.drain_at_least(2, QUIET).iter().map(|publish| publish.topic()).collect();
    assert_eq!(topics, ["r/fits", "r/last"]);
    late.ping();
}

/// PRP-1: topic, Subscription Identifiers, topic aliases and properties count towards the packet
/// size.
#[test]
fn the_packet_size_includes_topic_and_properties() {
    let broker = Broker::start();
    let connect = Connect::v5("s").with(prop::u32(0x27, 100)).with(prop::u16(0x22, 5)).persistent();
    let mut client = Client::connect(&broker, &connect);
    let topic = "t".repeat(60);
    client.subscribe_with(&[(topic.as_bytes(), 1)], &prop::subscription_id(300));
    let mut publisher = publisher(&broker);
    // The packet has 70 bytes besides the payload, and a new alias adds 3. Once the second message
    // has set the alias, later packets omit the topic, and have only 13 bytes besides the payload.
    for length in [31, 27, 88, 87] {
        publisher.publish(&topic, "x".repeat(length), 1);
    }
    let received = client.drain_at_least(2, QUIET);
    let lengths: Vec<_> = received.iter().map(|publish| publish.payload.len()).collect();
    assert_eq!(lengths, [27, 87]);
    assert!(received.iter().all(|publish| publish.properties.subscription_ids() == [300]));
    broker.await_dropped("Packet too large", 2);
}

/// PRP-1: the broker leaves out a new topic alias if the message fits only without it.
#[test]
fn a_topic_alias_does_not_make_a_message_too_large() {
    let broker = Broker::start();
    let connect = Connect::v5("s").with(prop::u32(0x27, 100)).with(prop::u16(0x22, 5));
    let mut client = Client::connect(&broker, &connect);
    let topic = "t".repeat(60);
    client.subscribe(&topic, 1);
    let mut publisher = publisher(&broker);
    // Without an alias, the packet has 67 bytes besides the payload. A new alias adds 3.
    for length in [33, 30] {
        publisher.publish(&topic, "x".repeat(length), 1);
    }
    let received = client.drain_at_least(2, QUIET);
    let aliases: Vec<_> = received.iter().map(|publish| publish.properties.number(0x23)).collect();
    assert_eq!(aliases, [None, Some(1)]);
    assert!(received.iter().all(|publish| publish.topic() == topic));
}

/// PRP-3, MQTT-3.2.2-19, -20, MQTT-3.4.2-2, MQTT-3.9.2-1: no response exceeds the client's Maximum
/// Packet Size. If a response cannot be shortened, the connection is closed.
#[test]
fn responses_respect_the_clients_packet_size() {
    let broker = Start::new().env("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", 5).start();
    let small = |id: &str, limit| Connect::v5(id).with(prop::u32(0x27, limit));
    // CONNACK and the first two responses fit into 20 bytes without optional properties. A SUBACK
    // with 40 reason codes does not.
    let mut client = Client::connect(&broker, &small("s", 20));
    client.publish("$s", "m", 1);
    client.subscribe("a/#/b", 0);
    client.send(&wire::subscribe(Level::V5, 9, &[], &[(b"t".as_slice(), 0); 40]));
    let closed = client.expect_close();
    let suback = |packet: &Packet| matches!(packet, Packet::Suback { .. });
    assert!(!closed.packets.iter().any(suback), "{closed:?}");
    let mut client = Client::connect(&broker, &small("t", 100));
    client.send(&wire::publish(Level::V5, QOS_1 | QOS_2, "t", 1, &[], "QoS 3"));
    let closed = client.expect_close();
    assert!(closed.reason().is_some(), "{closed:?}");
}

/// PRP-4: with the default settings, messages of several megabytes are accepted, and delivered
/// live, from a queue after a crash, and as retained messages. Device lists of zigbee2mqtt are that
/// large.
#[test]
fn large_messages_are_accepted_by_default() {
    let mut broker = Broker::start();
    let offline = Connect::v5("away").persistent();
    let mut client = Client::connect(&broker, &offline);
    assert_eq!(client.connack.number(0x27), Some(10 << 20));
    client.subscribe("devices", 1);
    client.disconnect();
    let payload: String = ('a'..='z').cycle().take(6 << 20).collect();
    let mut live = Client::connect(&broker, &Connect::v311("live"));
    live.subscribe("devices", 1);
    let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
    publisher.retain("devices", &payload);
    assert!(live.recv_and_ack().payload() == payload, "the live copy differs");
    broker.kill_and_restart();
    let mut client = Client::connect(&broker, &offline);
    assert!(client.recv_and_ack().payload() == payload, "the queued copy differs");
    let mut late = Client::connect(&broker, &Connect::v311("late"));
    late.subscribe("devices", 0);
    assert!(late.recv_and_ack().payload() == payload, "the retained copy differs");
}

/// PRP-4, section 3.2.2.3.6: CONNACK announces the maximum packet size. A packet above it is
/// refused as soon as its length is known, and uses no memory.
#[test]
fn oversized_packets_are_refused_before_they_are_read() {
    let broker = Start::new().env("TCP_NETTY_MAX_PAYLOAD_SIZE", 65_536).start();
    let mut client = publisher(&broker);
    assert_eq!(client.connack.number(0x27), Some(65_536));
    client.publish("t", "x".repeat(65_000), 1);
    let before = broker.rss_kib();
    let mut oversized: Vec<Client> = (0..100)
        .map(|number| Client::connect(&broker, &Connect::v5(format!("oversized {number}"))))
        .collect();
    for client in &mut oversized {
        client.send(&[0x30, 0xFF, 0xFF, 0xFF, 0x7F]);
    }
    for client in &mut oversized {
        client.expect_disconnect(&[0x95]);
    }
    // The Remaining Length is 65,537, so the packet is just above the limit.
    client.send(&[0x30, 0x81, 0x80, 0x04]);
    client.expect_disconnect(&[0x95]);
    let mut v3_client = Client::connect(&broker, &Connect::v311("old"));
    v3_client.send(&[0x30, 0x81, 0x80, 0x04]);
    v3_client.expect_disconnect(&[]);
    for number in 0..20 {
        let mut fast = Client::connect(&broker, &Connect::v5(format!("fast {number}")));
        fast.send(&[0x30, 0xFF, 0xFF, 0xFF, 0x7F]);
        while fast.try_send(&[0; 64 * 1024]) {}
    }
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 16 * 1024, "{growth} KiB");
}

/// PRP-5, MQTT-3.3.2-7, -8, -9, -12: topic aliases are valid until the connection ends, and can be
/// changed. An unknown alias is a protocol error; 0 and aliases above the maximum are answered with
/// 0x94. Messages are stored with their topic.
#[test]
fn inbound_topic_aliases_are_resolved() {
    let broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("#", 1);
    let mut client = publisher(&broker);
    let alias_maximum = client.connack.number(0x22).expect("an alias maximum") as u16;
    let alias = |number: u16| prop::u16(0x23, number);
    for (topic, number, expected) in [
        ("t", 1, "t"),
        ("", 1, "t"),
        ("u", 1, "u"),
        ("", 1, "u"),
        ("v", alias_maximum, "v"),
        ("", alias_maximum, "v"),
        ("", 1, "u"),
    ] {
        assert_eq!(client.publish_with(topic, "m", QOS_1 | RETAIN, &alias(number)), 0);
        assert_eq!(watcher.recv_and_ack().topic(), expected);
    }
    let mut late = Client::connect(&broker, &Connect::v5("late"));
    late.subscribe("#", 1);
    let topics: Vec<String> =
        late.drain_at_least(3, QUIET).iter().map(|publish| publish.topic()).collect();
    assert_eq!(topics, ["t", "u", "v"], "retained messages");
    client.disconnect();
    for (topic, number, code) in [
        ("", 1, 0x82),
        ("", alias_maximum, 0x82),
        ("t", 0, 0x94),
        ("t", alias_maximum + 1, 0x94),
        ("", 0, 0x94),
    ] {
        let mut client = publisher(&broker);
        client.send(&wire::publish(Level::V5, QOS_0, topic, 0, &alias(number), "m"));
        client.expect_disconnect(&[code]);
    }
    watcher.expect_no_more(&broker);
}

/// PRP-6, MQTT-3.1.2-26, -27, MQTT-3.3.2-11: the broker uses no topic alias above the maximum of
/// the current connection, and each alias stands for one topic.
#[test]
fn outbound_topic_aliases_respect_the_clients_maximum() {
    let broker = Broker::start();
    let topics: Vec<String> = (0..10).map(|n| format!("{}/{n}", "long".repeat(20))).collect();
    let mut publisher = publisher(&broker);
    for alias_maximum in [None, Some(0), Some(2), Some(500), Some(1)] {
        let connect = Connect::v5("s").persistent();
        let connect = match alias_maximum {
            None => connect,
            Some(alias_maximum) => connect.with(prop::u16(0x22, alias_maximum)),
        };
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("#", 1);
        let mut known: Vec<Option<String>> = vec![None; 501];
        for round in 0..3 {
            for topic in &topics {
                publisher.publish(topic, topic, 1);
            }
            for topic in &topics {
                let received = client.recv_and_ack();
                assert_eq!(&received.payload(), topic);
                let alias = received.properties.number(0x23);
                assert!(
                    alias.unwrap_or(0) <= alias_maximum.unwrap_or(0).into(),
                    "alias {alias:?} exceeds the maximum {alias_maximum:?}"
                );
                let alias = alias.map(|alias| alias as usize);
                match (received.topic(), alias) {
                    (text, None) => assert_eq!(&text, topic),
                    (text, Some(alias)) if text.is_empty() => {
                        assert_eq!(known[alias].as_ref(), Some(topic));
                        assert!(round > 0);
                    }
                    (text, Some(alias)) => {
                        assert_eq!(&text, topic);
                        known[alias] = Some(text);
                    }
                }
            }
        }
        let used = known.iter().flatten().count();
        assert_eq!(used, usize::from(alias_maximum.unwrap_or(0)).min(10), "{alias_maximum:?}");
        client.ping();
        client.reset();
        // A new connection knows none of the old aliases, so a queued message has its topic.
        publisher.publish(&topics[0], "queued", 1);
        let mut client = Client::connect(&broker, &connect);
        let received = client.recv_and_ack();
        assert_eq!((received.topic(), received.payload().as_str()), (topics[0].clone(), "queued"));
        client.disconnect();
    }
}

/// PRP-8, DEV-4, DEV-6, MQTT-3.3.2-5, -6: expired messages are dropped and counted once. Delivered
/// messages have the remaining expiry time.
#[test]
fn expired_messages_are_counted() {
    let broker = Broker::start();
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe("t", 2);
    let mut publisher = publisher(&broker);
    publisher.publish_with("t", "live", QOS_1, &prop::message_expiry(30));
    assert!([29, 30].contains(&client.recv_and_ack().properties.number(2).unwrap()));
    client.ping();
    client.reset();
    let start = Instant::now();
    for number in 0..10 {
        let expiry = if number % 2 == 0 { 1 } else { 30 };
        publisher.publish_with(
            "t",
            number.to_string(),
            if number % 3 == 1 { QOS_2 } else { QOS_1 },
            &prop::message_expiry(expiry),
        );
    }
    publisher.publish("t", "without expiry", 1);
    std::thread::sleep(Duration::from_millis(1300));
    let mut client = Client::connect(&broker, &session);
    for number in [1, 3, 5, 7, 9] {
        let received = client.recv_and_ack();
        assert_eq!(received.payload(), number.to_string());
        let expected = 30 - start.elapsed().as_secs() as u32;
        let left = received.properties.number(2).expect("an expiry");
        assert!(left.abs_diff(expected) <= 1 && left < 30, "{left} s left, not {expected}");
    }
    let received = client.recv_and_ack();
    assert_eq!(
        (received.payload().as_str(), received.properties.number(2)),
        ("without expiry", None)
    );
    client.expect_no_more(&broker);
    broker.await_dropped("Message expired", 5);
}

/// DEV-6: queued messages expire after the configured time, unless they have their own expiry time,
/// which can be shorter or longer.
#[test]
fn queued_messages_expire_after_the_configured_time() {
    let broker =
        Start::new().env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", 1).start();
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe("t", 1);
    client.disconnect();
    let mut publisher = publisher(&broker);
    publisher.publish("t", "default expiry", 1);
    publisher.publish_with("t", "own expiry", QOS_1, &prop::message_expiry(60));
    std::thread::sleep(Duration::from_millis(1200));
    let mut client = Client::connect(&broker, &session);
    assert_eq!(client.recv_and_ack().payload(), "own expiry");
    client.expect_no_more(&broker);
    broker.await_dropped("Message expired", 1);
}

/// Every PUBLISH property that the broker forwards unchanged, with repeated User Properties.
fn all_properties() -> (Vec<u8>, Vec<(String, String)>) {
    let mut properties = wire::concat(&[
        &prop::byte(0x01, 1),
        &prop::text(0x08, "answer/here"),
        &prop::text(0x09, [0, 1, 255]),
        &prop::text(0x03, "text/plain; x=\u{fc}"),
    ]);
    let mut pairs = Vec::new();
    for number in 0..300 {
        let pair = (format!("key {}", number % 7), format!("value {number}"));
        properties.extend(prop::user(&pair.0, &pair.1));
        pairs.push(pair);
    }
    (properties, pairs)
}

/// PRP-9, RET-8, MQTT-3.3.2-4, -15, -16, -17, -18, -20, MQTT-3.1.3-10: properties are delivered
/// unchanged and in order: live, from a queue, to shared subscriptions, retained, after a restart,
/// and in a Will. MQTT 3 clients receive none.
#[test]
fn properties_arrive_unaltered_on_every_path() {
    let mut broker = Broker::start();
    let (properties, pairs) = all_properties();
    let check = |client: &mut Client| {
        let received = client.recv_and_ack();
        assert_eq!(received.payload(), "m");
        assert_eq!(received.properties.number(0x01), Some(1));
        assert_eq!(received.properties.bytes(0x08), Some(b"answer/here".as_slice()));
        assert_eq!(received.properties.bytes(0x09), Some([0, 1, 255].as_slice()));
        assert_eq!(received.properties.bytes(0x03), Some("text/plain; x=\u{fc}".as_bytes()));
        assert_eq!(received.properties.user(), pairs);
    };
    let connect = |broker: &Broker, id: &str| {
        let mut client = Client::connect(broker, &Connect::v5(id).persistent());
        client.subscribe("t", 1);
        client
    };
    let mut live = connect(&broker, "live");
    connect(&broker, "queued").disconnect();
    connect(&broker, "restarted").disconnect();
    let mut member = Client::connect(&broker, &Connect::v5("member"));
    member.subscribe("$share/g/t", 1);
    let mut v3_client = Client::connect(&broker, &Connect::v311("old"));
    v3_client.subscribe("t", 1);
    let mut publisher = publisher(&broker);
    assert_eq!(publisher.publish_with("t", "m", QOS_1 | RETAIN, &properties), 0);
    check(&mut live);
    check(&mut member);
    assert_eq!(v3_client.recv_and_ack().payload(), "m");
    check(&mut Client::connect(&broker, &Connect::v5("queued").persistent()));
    check(&mut connect(&broker, "late"));
    let will = Will::new("t", "m").qos(1).with(properties.clone());
    Client::connect(&broker, &Connect::v5("will").will(will)).reset();
    check(&mut live);
    broker.kill_and_restart();
    let mut restarted = Client::connect(&broker, &Connect::v5("restarted").persistent());
    check(&mut restarted);
    check(&mut restarted);
    let mut late = Client::connect(&broker, &Connect::v5("later"));
    late.subscribe("t", 1);
    check(&mut late);
}

/// PRP-10, MQTT-3.1.2-29: a client that requests no problem information receives it only in CONNACK
/// and DISCONNECT.
#[test]
fn problem_information_can_be_disabled() {
    let broker = Start::new().env("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", 1).start();
    let mut client = Client::connect(&broker, &Connect::v5("s").with(prop::byte(0x17, 0)));
    client.send(&wire::publish(Level::V5, QOS_1, "$s", 1, &[], "refused"));
    client.send(&wire::publish(Level::V5, QOS_2, "$s", 2, &[], "refused"));
    client.send(&wire::subscribe(Level::V5, 3, &[], &[(b"a", 0), (b"b", 0), (b"#/c", 0)]));
    client.send(&wire::unsubscribe(Level::V5, 4, &[b"none"]));
    client.send(&wire::ack(6, 77));
    for _ in 0..5 {
        let properties = match client.recv() {
            Packet::Ack { properties, code, .. } if code >= 0x80 => properties,
            Packet::Suback { properties, codes, .. } => {
                assert_eq!(codes, [0, 0x97, 0x8F]);
                properties
            }
            Packet::Unsuback { properties, .. } => properties,
            other => panic!("unexpected {other:?}"),
        };
        assert!(properties.0.is_empty(), "{properties:?}");
    }
}
