//! The broker's memory use with clients that are slow, offline, or never acknowledge.

use std::collections::BTreeSet;
use std::time::Duration;

use sluice_harness::services::on_cluster;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, prop, wire};

/// One MiB in KiB, the unit of `rss_kib`.
const MIB: u64 = 1024;

/// Publishes messages at QoS 1, and waits for their acknowledgements.
fn publish_many(client: &mut Client, topic: &str, from: usize, messages: usize, bytes: usize) {
    let payload = vec![b'x'; bytes];
    for chunk in (from..from + messages).collect::<Vec<_>>().chunks(500) {
        let id = |n: &usize| (n % 60_000 + 1) as u16;
        let frame = |n| wire::publish(client.level, QOS_1, topic, id(n), &[], &payload);
        let frames: Vec<u8> = chunk.iter().flat_map(frame).collect();
        client.send(&frames);
        client.expect_acks(AckKind::Puback, chunk.iter().map(id));
    }
}

/// MEM-2: the broker reads a queue only as fast as the client acknowledges. It never sends more
/// messages than Receive Maximum allows, and does not load the whole queue into memory.
#[test]
fn a_backlog_is_sent_at_the_clients_pace() {
    const BACKLOG: usize = 8000;
    // The buffers for Kafka can grow by 20 MB, which would hide a small backlog.
    let bytes = if on_cluster() { 8000 } else { 2000 };
    let broker = Broker::start();
    let slow = Connect::v5("slow").persistent().with(prop::receive_maximum(20));
    let mut client = Client::connect(&broker, &slow);
    client.subscribe("t", 1);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish_many(&mut publisher, "t", 0, BACKLOG, bytes);
    // Messages are queued after their acknowledgement, which takes memory too.
    broker.settle();
    let before = broker.rss_kib();
    let mut client = Client::connect(&broker, &slow.resume());
    let mut outstanding: Vec<u16> = Vec::new();
    let mut received = 0;
    while received < BACKLOG {
        // The whole window arrives before the first acknowledgement.
        while outstanding.len() < 20.min(BACKLOG - received) {
            outstanding.push(client.expect_publish().id);
        }
        if received % 2000 == 0 {
            client.ping();
            assert!(client.recv_within(Duration::from_millis(50)).is_none(), "window exceeded");
        }
        received += outstanding.len();
        let acks: Vec<u8> = outstanding.drain(..).flat_map(|id| wire::ack(4, id)).collect();
        client.send(&acks);
    }
    let growth = broker.rss_kib().saturating_sub(before);
    let backlog = (BACKLOG * bytes / 1024) as u64;
    assert!(growth < backlog * 3 / 4, "{growth} KiB for a backlog of {backlog} KiB");
    client.ping();
}

/// MEM-3: the queue of each offline client is limited, and every dropped message is counted.
#[test]
fn queues_of_offline_clients_are_limited() {
    const CLIENTS: usize = 60;
    // On a busy machine, the queues cannot be written fast enough, and the broker pauses the
    // publisher.
    let broker = Start::new()
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 50)
        .allow_log("pausing publishers")
        .start();
    for n in 0..CLIENTS {
        let mut client = Client::connect(&broker, &Connect::v5(format!("away{n}")).persistent());
        client.subscribe("#", 1);
        client.disconnect();
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish_many(&mut publisher, "t", 0, 500, 1000);
    let expected = |messages: usize| (CLIENTS * (messages - 50)) as f64;
    broker.eventually("all dropped messages are counted", |b| {
        b.dropped("Queue limit exceeded") as f64 == expected(500)
    });
    let before = broker.rss_kib();
    // Publish in steps. Otherwise, the dispatcher may route all messages as one batch, and its
    // temporary memory would be mistaken for growing queues.
    for from in (500..3500).step_by(500) {
        publish_many(&mut publisher, "t", from, 500, 1000);
        broker.eventually("all dropped messages are counted", |b| {
            b.dropped("Queue limit exceeded") as f64 == expected(from + 500)
        });
    }
    let growth = broker.rss_kib().saturating_sub(before);
    // 180 000 copies of 1 KB were queued and dropped. The publish log keeps 32 MiB in memory. In a
    // cluster, the Kafka client (16 MiB) and the Redis client have their own buffers.
    let bound = if on_cluster() { 160 } else { 48 };
    assert!(growth < bound * MIB, "{growth} KiB");
    let mut client = Client::connect(&broker, &Connect::v5("away7").persistent().resume());
    (0..50).for_each(|_| drop(client.recv_and_ack()));
    client.expect_no_more(&broker);
}

/// MEM-6: sessions that end with messages in flight and in their queue leave nothing behind.
#[test]
fn ended_sessions_release_their_memory() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let round = |publisher: &mut Client, n: usize| {
        let connect = Connect::v5("slow").with(prop::receive_maximum(30));
        let connect = if n.is_multiple_of(2) { connect.persistent() } else { connect };
        let mut slow = Client::connect(&broker, &connect);
        slow.subscribe("t", 1);
        publish_many(publisher, "t", n * 100, 100, 10_000);
        (0..30).for_each(|_| drop(slow.expect_publish()));
        slow.reset();
    };
    (0..20).for_each(|n| round(&mut publisher, n));
    let before = broker.rss_kib();
    (20..80).for_each(|n| round(&mut publisher, n));
    let growth = broker.rss_kib().saturating_sub(before);
    // 60 MB were in flight and queued in these rounds. The publish log keeps 32 MiB in memory.
    assert!(growth < 40 * MIB, "{growth} KiB");
    let mut last = Client::connect(&broker, &Connect::v5("slow"));
    last.ping();
    broker.await_metric("flowControl_inflightCount", 0.0);
    broker.await_metric("flowControl_delayedQueueSize", 0.0);
}

/// MEM-6: the memory of a burst goes back to the system, even if no further traffic follows.
#[test]
fn a_quiet_broker_returns_the_memory_of_a_burst() {
    const BURST: u64 = 160 * MIB;
    let broker = Start::new().env("LISTENER_INBOUND_BUDGET_BYTES", 512 << 20).start();
    let before = broker.rss_kib();
    let growth = || broker.rss_kib().saturating_sub(before);
    for packet_kib in [MIB, 8 * MIB] {
        let payload = vec![b'm'; packet_kib as usize * 1024];
        let packet = wire::publish(Level::V311, QOS_1, "t", 1, &[], payload);
        let send_incomplete = |number| {
            let mut client = Client::connect(&broker, &Connect::v311(format!("c{number}")));
            client.send(&packet[..packet.len() - 1]);
            client
        };
        let clients = Vec::from_iter((0..BURST / packet_kib).map(send_incomplete));
        broker.eventually("the packets are in memory", |_| growth() > BURST * 2 / 3);
        drop(clients);
        broker.eventually("the memory is returned", |_| growth() < BURST / 3);
    }
}

/// MEM-7: each client gets only a few topic aliases, even if it allows 65 535.
#[test]
fn the_broker_limits_outbound_topic_aliases() {
    let broker = Broker::start();
    let topic = |n: usize| format!("a/topic/that/is/long/enough/for/an/alias/of/its/own/{n}");
    let greedy = |n| Connect::v5(format!("g{n}")).with(prop::u16(0x22, 65_535));
    let mut clients: Vec<Client> = (0..20).map(|n| Client::connect(&broker, &greedy(n))).collect();
    for client in &mut clients {
        client.subscribe("#", 0);
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    for n in 0..200 {
        publisher.publish(topic(n), "m", 1);
    }
    for client in &mut clients {
        let aliases: BTreeSet<u32> =
            (0..200).filter_map(|_| client.expect_publish().properties.number(0x23)).collect();
        assert_eq!(aliases.into_iter().collect::<Vec<_>>(), (1..=10).collect::<Vec<_>>());
    }
}

/// MEM-8: retained messages above the limit use no memory.
#[test]
fn refused_retained_messages_use_no_memory() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_MAX_BYTES", 1 << 20).start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let value = vec![b'x'; 100_000];
    let mut retain = |n: usize| publisher.retain(format!("t/{n}"), &value);
    assert_eq!((0..100).filter(|n| retain(*n) == 0).count(), 10);
    let before = broker.rss_kib();
    assert!((100..1100).all(|n| retain(n) == 0x97));
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 32 * MIB, "memory grew by {growth} KiB after refusing 100 MB");
}

/// QTA-2: a client that sends oversized packets and reconnects at once is told the reason each
/// time, until the connection rate limit refuses it.
#[test]
fn reconnecting_after_oversized_packets_is_rate_limited() {
    let broker = Start::new()
        .env("LISTENER_CONNECTION_RATE_ENABLED", true)
        .env("LISTENER_CONNECTION_RATE_PER_IP_CONFIG", "11:86400")
        .env("TCP_NETTY_MAX_PAYLOAD_SIZE", 65_536)
        .start();
    let large = wire::publish(Level::V5, QOS_1, "t", 1, &[], "m".repeat(65_537));
    let (mut accepted, mut refused) = (0, 0);
    for _ in 0..30 {
        let mut client = Client::open(&broker, Level::V5);
        client.try_send(&Connect::v5("oversized").bytes());
        match client.recv_or_end(Duration::from_secs(15)) {
            Ok(Some(Packet::Connack { code: 0, properties, .. })) => {
                assert_eq!(properties.number(0x27), Some(65_536), "CONNACK announces the limit");
                client.try_send(&large);
                client.expect_disconnect(&[0x95]);
                accepted += 1;
            }
            Err(_) => refused += 1,
            other => panic!("{other:?}"),
        }
    }
    // The test harness used the first of the 11 connections, to see whether the port is open.
    assert_eq!((accepted, refused), (10, 20));
    let lines = |broker: &Broker| broker.log().matches("connection rate limit exceeded").count();
    broker.eventually("the limit is logged", |broker| lines(broker) > 0);
    assert_eq!(lines(&broker), 1, "expected only one such log line per minute");
}
