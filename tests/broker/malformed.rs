//! Malformed packets (requirements `PAR-*`) end their connection, and affect nothing else.

use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{
    Broker, Client, Connect, Level, Packet, Start, TIMEOUT, Will, hex, prop, wire,
};

const MALFORMED: [u8; 2] = [0x81, 0x82];

/// Sends these bytes after CONNECT. The broker must close the connection, in MQTT 5 with one of
/// these codes.
#[track_caller]
fn assert_refused(broker: &Broker, level: Level, bytes: &[u8], codes: &[u8]) {
    let mut client = Client::connect(broker, &Connect::new(level, "malformed"));
    client.try_send(bytes);
    client.expect_disconnect(codes);
}

/// PAR-1, MQTT-1.5.5-1: variable byte integers that are too long, and lengths beyond the end of
/// the packet, end the connection without using much CPU or memory.
#[test]
fn bad_variable_byte_integers_end_the_connection() {
    let broker = Broker::start();
    Client::connect(&broker, &Connect::v5("before")).ping();
    let (rss, cpu) = (broker.rss_kib(), broker.cpu_ticks());
    for level in Level::ALL {
        for bytes in ["30ffffffff7f", "c0ffffffff7f", "30ffffffff01", "82 80808080 00"] {
            assert_refused(&broker, level, &hex(bytes), &[0x81, 0x82, 0x95]);
        }
    }
    let v5 = [
        "c0 8000",
        "c0 808000",
        "30 0a 0001 61 ffffffff7f 6d6d",
        "30 05 0001 61 8000",
        "30 04 0001 61 80",
        "30 05 0001 61 7f 6d",
        "82 09 0001 02 0b00 0001 61 00",
        "82 0c 0001 05 0bffffffff 0001 61 00",
        "82 0d 0001 06 0bffffffff7f 0001 61 00",
        "82 0b 0001 04 0b80 8000 0001 61 00",
    ];
    for bytes in v5 {
        assert_refused(&broker, Level::V5, &hex(bytes), &MALFORMED);
    }
    for first in ["10ffffffff7f", "10ffffffff01"] {
        let mut client = Client::open(&broker, Level::V5);
        client.send_hex(first);
        client.expect_connect_refused(&[0x81, 0x82, 0x95]);
    }
    let spent = broker.cpu_ticks() - cpu;
    assert!(spent < 200, "{spent} ticks of CPU for a few malformed packets");
    let growth = broker.rss_kib().saturating_sub(rss);
    assert!(growth < 8 * 1024, "memory grew by {growth} KiB");
}

/// PAR-3, MQTT-4.12.0-7: packets that only a server may send are a protocol error, and the Will is
/// published.
#[test]
fn server_packets_from_a_client_are_a_protocol_error() {
    let broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("will", 1);
    let server =
        ["20020000", "2003000000", "9003000100", "900400010000", "b0020001", "b00400010000"];
    let others = ["d000", "0000", "f000", "f0020000", "f0021800"];
    for level in [Level::V311, Level::V5] {
        for (index, bytes) in server.iter().chain(&others).enumerate() {
            let will = Will::new("will", format!("{level:?} {index}")).qos(1);
            let mut client = Client::connect(&broker, &Connect::new(level, "c").will(will));
            client.send_hex(bytes);
            client.expect_disconnect(&MALFORMED);
            assert_eq!(watcher.recv_and_ack().payload(), format!("{level:?} {index}"));
        }
    }
}

/// PAR-5: memory usage stays bounded when clients send long IDs and user names, incomplete packets,
/// or 60,000 filters in one SUBSCRIBE.
#[test]
fn crafted_input_does_not_inflate_memory() {
    let broker = Start::new()
        .env("TCP_NETTY_MAX_PAYLOAD_SIZE", 1_048_576)
        .env("MQTT_MAX_CLIENT_ID_BYTES", 65_535)
        // A debug build needs seconds of CPU time to store and remove these IDs.
        .env("MQTT_CONNECT_CLAIM_TIMEOUT_MS", 25_000)
        .start();
    let mut healthy = Client::connect(&broker, &Connect::v5("healthy"));
    healthy.subscribe("healthy", 1);
    let before = broker.rss_kib();
    let mut held = Vec::new();
    for number in 0..100 {
        let id = format!("{number}-{}", "i".repeat(60_000));
        let mut long_names = Client::open(&broker, Level::V5);
        long_names.send(&Connect::v5(&id).user("u".repeat(60_000)).bytes());
        let mut unfinished = Client::connect(&broker, &Connect::v5(format!("u{number}")));
        unfinished.try_send(&hex("30 80 80 20"));
        unfinished.try_send(&[0, 1, b'a', 0]);
        held.extend([long_names, unfinished]);
    }
    healthy.publish("healthy", "alive", 1);
    assert_eq!(healthy.recv_and_ack().payload(), "alive");
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 96 * 1024, "200 clients used {growth} KiB");
    drop(held);

    let filters: Vec<Vec<u8>> = (0..60_000).map(|n| format!("f/{n}").into_bytes()).collect();
    let filters: Vec<(&[u8], u8)> = filters.iter().map(|filter| (filter.as_slice(), 0)).collect();
    for level in [Level::V311, Level::V5] {
        let mut client = Client::connect(&broker, &Connect::new(level, "many"));
        client.try_send(&wire::subscribe(level, 1, &[], &filters));
        client.expect_disconnect(&[0x97, 0x95, 0x82]);
    }
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 128 * 1024, "memory grew by {growth} KiB");
    healthy.publish("healthy", "still", 1);
    assert_eq!(healthy.recv_and_ack().payload(), "still");
}

/// PAR-5, section 3.14.2.1: CONNACK announces the maximum packet size. A larger packet ends the
/// connection with 0x95 before it is read.
#[test]
fn a_packet_over_the_announced_limit_is_refused() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("large"));
    let limit = client.connack.number(0x27).expect("Maximum Packet Size") as usize;
    let fitting = vec![b'm'; limit - 11];
    client.subscribe("t", 1);
    let packet = wire::publish(Level::V5, QOS_1, "t", 1, &[], &fitting);
    assert_eq!(packet.len(), limit, "the largest packet that is allowed");
    client.send(&packet);
    assert_eq!(client.recv_and_ack().payload.len(), fitting.len());
    let oversized = wire::publish(Level::V5, QOS_1, "t", 2, &[], vec![b'm'; limit]);
    client.try_send(&oversized[..100]);
    client.expect_disconnect(&[0x95]);
}

/// PAR-8, MQTT-3.3.1-4, MQTT-3.3.1-2: QoS 3, and DUP at QoS 0, are malformed, and the message is
/// not forwarded.
#[test]
fn bad_publish_flags_end_the_connection() {
    let broker = Broker::start();
    let mut catch_all = Client::connect(&broker, &Connect::v5("everything"));
    catch_all.subscribe("#", 2);
    for level in Level::ALL {
        for flags in [0x06, 0x07, 0x08, 0x09, 0x0E, 0x0F] {
            let bytes = wire::publish(level, flags, "t", 7, &[], "bad");
            assert_refused(&broker, level, &bytes, &MALFORMED);
        }
    }
    catch_all.publish("good", "good", 1);
    assert_eq!(catch_all.recv_and_ack().payload(), "good");
}

/// PAR-9, section 4.7.2: a PUBLISH to a topic that begins with `$` is refused or treated like any
/// other, and affects nobody else.
#[test]
fn publishing_to_reserved_topics_does_no_harm() {
    let broker = Broker::start();
    let mut catch_all = Client::connect(&broker, &Connect::v5("everything"));
    assert_eq!(catch_all.subscribe_with(&[(b"#", 1), (b"+/#", 1)], &[]), [1, 1]);
    // With a valid delay and topic, `$delayed/` would publish a message that `#` matches.
    let topics = ["$", "$x", "$SYS", "$SYS/a", "$share", "$share/g/t", "$queue/t", "$delayed/x/t"];
    for level in [Level::V311, Level::V5] {
        for topic in topics {
            for flags in [0, 1, 2, 3, 4] {
                let mut client = Client::connect(&broker, &Connect::new(level, "reserved"));
                client.try_send(&wire::publish(level, flags, topic, 7, &[], "reserved"));
                client.try_send(&wire::PINGREQ);
                assert_answered_or_closed(&mut client, topic);
            }
        }
    }
    catch_all.publish("plain", "plain", 1);
    assert_eq!(catch_all.recv_and_ack().payload(), "plain");
}

/// After a PUBLISH and a PINGREQ, the broker must send a valid response or close the connection.
fn assert_answered_or_closed(client: &mut Client, topic: &str) {
    let code = match client.recv_or_end(TIMEOUT) {
        Err(_) | Ok(Some(Packet::Pingresp)) => return,
        Ok(Some(Packet::Ack { code, .. } | Packet::Disconnect { code, .. })) => code,
        Ok(Some(other)) => panic!("{topic}: {other:?}"),
        Ok(None) => panic!("{topic}: the broker neither responded nor closed the connection"),
    };
    assert!([0, 0x10, 0x81, 0x82, 0x87, 0x90].contains(&code), "{topic}: {code:#x}");
}

/// PAR-9: a thousand refused CONNECTs with properties leak no memory.
#[test]
fn refused_connects_do_not_leak_memory() {
    let broker = Broker::start();
    let properties: Vec<u8> = (0..50).flat_map(|_| prop::user("k".repeat(100), "v")).collect();
    let bad = Connect::v5("bad").with(properties).with(prop::receive_maximum(0)).bytes();
    let refuse = |times: usize| {
        for _ in 0..times {
            let mut client = Client::open(&broker, Level::V5);
            client.send(&bad);
            client.expect_connect_refused(&MALFORMED);
        }
    };
    refuse(100);
    let before = broker.rss_kib();
    refuse(1000);
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 4 * 1024, "memory grew by {growth} KiB");
}

/// PAR-1, PAR-8: packets can arrive byte by byte.
#[test]
fn packets_may_arrive_byte_by_byte() {
    let broker = Broker::start();
    for level in Level::ALL {
        let mut client = Client::open(&broker, level);
        let bytes = wire::concat(&[
            &Connect::new(level, "slow").bytes(),
            &wire::subscribe(level, 1, &[], &[(b"t", 1)]),
            &wire::publish(level, QOS_1, "t", 2, &[], "payload"),
            &wire::PINGREQ,
        ]);
        for byte in bytes {
            client.send(&[byte]);
        }
        client.wait_for(|packet| matches!(packet, Packet::Suback { .. }));
        assert_eq!(client.recv_and_ack().payload(), "payload");
        client.wait_for(|packet| *packet == Packet::Pingresp);
    }
}

/// PAR-5, INV-4: removing filters is about as fast as adding them, however many a client has, and
/// other clients are served meanwhile.
#[test]
fn removing_many_filters_does_not_delay_other_clients() {
    const FILTERS: usize = 40_000;
    const BATCH_SIZE: usize = 2000;
    let broker = Broker::start();
    let mut healthy = Client::connect(&broker, &Connect::v5("healthy"));
    healthy.subscribe("healthy", 1);
    let mut greedy = Client::connect(&broker, &Connect::v5("greedy"));
    let filters: Vec<Vec<u8>> = (0..FILTERS).map(|n| format!("f/{n}").into_bytes()).collect();
    let start = broker.cpu_ticks();
    for chunk in filters.chunks(BATCH_SIZE) {
        let requested: Vec<(&[u8], u8)> =
            chunk.iter().map(|filter| (filter.as_slice(), 1)).collect();
        assert!(greedy.subscribe_with(&requested, &[]).iter().all(|code| *code == 1));
    }
    let added = broker.cpu_ticks() - start;
    for chunk in filters.chunks(BATCH_SIZE) {
        let filter_slices: Vec<&[u8]> = chunk.iter().map(Vec::as_slice).collect();
        assert!(greedy.unsubscribe(&filter_slices).iter().all(|code| *code == 0));
        healthy.publish("healthy", "alive", 1);
        assert_eq!(healthy.recv_and_ack().payload(), "alive");
    }
    let removed = broker.cpu_ticks() - start - added;
    assert!(
        removed < 4 * added + 100,
        "{removed} ticks of CPU to unsubscribe, {added} to subscribe"
    );
}
