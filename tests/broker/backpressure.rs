//! Fast publishers and slow subscribers: backpressure, dropped and queued messages, and memory
//! usage (IN-2 … IN-6, OUT-1 … OUT-6, DEV-1 … DEV-6).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, SetOnDrop, Start, prop, wire,
};

const QUIET: Duration = Duration::from_millis(200);

/// Water marks and a socket buffer so small that a few messages fill them.
fn low_watermarks() -> Start {
    Start::new()
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .env("NETTY_SO_SEND_BUFFER", 8)
}

fn publisher(broker: &Broker) -> Client {
    Client::connect(broker, &Connect::v5("publisher"))
}

/// A subscriber to `t` with a small receive buffer.
fn slow_subscriber(broker: &Broker, connect: &Connect, qos: u8) -> Client {
    let mut client = Client::open_with_small_buffer(broker, connect.level).handshake(connect);
    client.subscribe("t", qos);
    client
}

/// Publishes and receives message 0, which makes the broker reserve packet IDs for the session
/// (docs/decisions/016-packet-ids.md). The broker can then send later messages at once, without
/// reading them from the queue, until the connection is unwritable.
fn take_first(client: &mut Client, publisher: &mut Client) {
    publish_large(publisher, 0..1, 1);
    assert_eq!(number(&client.recv_and_ack().payload()), 0);
    client.ping();
}

/// Publishes numbered messages of 4 KiB, and waits until the broker has read them.
fn publish_large(client: &mut Client, numbers: std::ops::Range<usize>, qos: u8) {
    for number in numbers {
        client.publish("t", format!("{number:<4096}"), qos);
    }
    client.ping();
}

fn number(payload: &str) -> usize {
    payload.trim_end().parse().unwrap()
}

/// Receives messages until none arrives for a while, without acknowledging them. Returns their
/// numbers and packet IDs.
fn receive_all(client: &mut Client) -> Vec<(usize, u16)> {
    let next = || match client.recv_within(QUIET) {
        Some(Packet::Publish(publish)) => Some((number(&publish.payload()), publish.id)),
        Some(other) => panic!("unexpected {other:?}"),
        None => None,
    };
    std::iter::from_fn(next).collect()
}

/// IN-2, INV-1, INV-3: the broker acknowledges messages in the order in which they were sent.
/// After a crash, the subscriber receives all acknowledged messages.
#[test]
fn acknowledged_messages_survive_a_crash() {
    let mut broker = Broker::start();
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe("t", 1);
    client.disconnect();
    let mut publisher = publisher(&broker);
    let packets: Vec<u8> = (1..=900)
        .flat_map(|id| wire::publish(Level::V5, QOS_1, "t", id, &[], id.to_string()))
        .collect();
    publisher.send(&packets);
    let mut acknowledged = 0;
    while acknowledged < 300 {
        match publisher.recv() {
            Packet::Ack { kind: AckKind::Puback, id, code: 0, .. } => {
                acknowledged += 1;
                assert_eq!(id, acknowledged, "acknowledgements are in order");
            }
            other => panic!("unexpected {other:?}"),
        }
    }
    broker.kill_and_restart();
    let mut client = Client::connect(&broker, &session);
    let received = client.drain_at_least(acknowledged.into(), QUIET);
    let received: Vec<u16> =
        received.iter().map(|publish| publish.payload().parse().unwrap()).collect();
    assert!(received.iter().copied().eq(1..=received.len() as u16), "in order, without a gap");
}

/// IN-4: the broker reads from fast publishers only as fast as it can process their messages, so
/// its memory stays limited. Every message is delivered or counted as dropped.
#[test]
fn tcp_backpressure_slows_fast_publishers() {
    const PUBLISHERS: usize = 4;
    const MESSAGES: usize = 500;
    let broker = Start::new()
        .env("LISTENER_READ_AHEAD", 10)
        .env("LISTENER_INBOUND_BUDGET_BYTES", 1_048_576)
        .start();
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe("t/#", 1);
    let before = broker.rss_kib();
    let done = AtomicBool::new(false);
    let peak = std::thread::scope(|scope| {
        let stop_monitor = SetOnDrop(&done);
        let monitor = scope.spawn(|| {
            let mut peak = before;
            while !done.load(Ordering::Relaxed) {
                peak = peak.max(broker.rss_kib());
                std::thread::sleep(Duration::from_millis(10));
            }
            peak
        });
        let publishers: Vec<_> = (0..PUBLISHERS)
            .map(|index| {
                let mut client = Client::connect(&broker, &Connect::v5(format!("fast {index}")));
                scope.spawn(move || {
                    for number in 0..MESSAGES {
                        let payload = format!("{number:<60000}");
                        let topic = format!("t/{index}");
                        client.send(&wire::publish(Level::V5, QOS_0, topic, 0, &[], payload));
                    }
                    client.ping();
                })
            })
            .collect();
        publishers.into_iter().for_each(|publisher| publisher.join().unwrap());
        drop(stop_monitor);
        monitor.join().unwrap()
    });
    let growth = peak.saturating_sub(before);
    assert!(growth < 48 * 1024, "grew by {growth} KiB for {} KiB sent", PUBLISHERS * MESSAGES * 60);
    let dropped = || broker.dropped("Channel not writable");
    let received = client.drain_until(QUIET, |count| count + dropped() >= PUBLISHERS * MESSAGES);
    assert_eq!(
        received.len() + dropped(),
        PUBLISHERS * MESSAGES,
        "delivered or counted as dropped"
    );
    // Each message counts in two series, for all messages and for successful ones.
    broker.await_metric("incomingPublishMsg_consumed_total", 4000.0);
}

/// IN-5: the broker pauses reading from a connection until the log has stored its messages, and
/// then always resumes.
#[test]
fn paused_connections_are_always_read_again() {
    const MESSAGES: u16 = 3000;
    let broker = Start::new().env("LISTENER_READ_AHEAD", 20).start();
    std::thread::scope(|scope| {
        for index in 0..4 {
            let mut client = Client::connect(&broker, &Connect::v311(format!("paused {index}")));
            scope.spawn(move || {
                let packet = |id| wire::publish(Level::V311, QOS_1, "t", id, &[], "m");
                client.send(&(1..=MESSAGES).flat_map(packet).collect::<Vec<_>>());
                for id in 1..=MESSAGES {
                    assert_eq!(client.wait_for_ack(AckKind::Puback, id), 0);
                }
            });
        }
    });
}

/// IN-5, OUT-4, INV-10: the broker stops reading from a client that does not read its responses,
/// and does not count that time against the keep alive. Reading resumes once the client has read
/// the responses.
#[test]
fn the_keep_alive_timer_stops_while_a_connection_is_paused() {
    // The responses exceed the limit of the outbox and the socket buffers.
    const PINGS: usize = 100_000;
    let broker = low_watermarks().start();
    // On a busy machine, a debug build needs seconds for the pings of one read.
    let connect = Connect::v5("s").keep_alive(5);
    let mut client = Client::open_with_small_buffer(&broker, Level::V5).handshake(&connect);
    // Send them at once: on a busy machine, the keep alive could expire between two writes.
    client.send(&wire::PINGREQ.repeat(PINGS));
    broker.await_metric("heldReaders", 1.0);
    // The timeout is 7.5 s (1.5 times the keep alive).
    std::thread::sleep(Duration::from_secs(11));
    assert_eq!(broker.metric("heldReaders"), Some(1.0));
    assert_eq!(broker.metric("connectedSessions"), Some(1.0));
    broker.await_metric("nonWritableClients", 1.0);
    for _ in 0..PINGS {
        assert_eq!(client.recv(), Packet::Pingresp);
    }
    broker.eventually("reading resumes", |broker| broker.metric("heldReaders") == Some(0.0));
    client.ping();
    broker.await_metric("nonWritableClients", 0.0);
    // The keep alive applies again.
    client.expect_disconnect(&[0x8D]);
}

/// OUT-4: the broker notices a closed connection even if it has paused reading from it.
#[test]
fn a_paused_client_that_disconnects_is_noticed() {
    let broker = low_watermarks().start();
    let mut client =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("s"));
    let block = wire::PINGREQ.repeat(1000);
    while broker.metric("heldReaders") != Some(1.0) {
        client.send(&block);
    }
    client.reset();
    broker.await_metric("heldReaders", 0.0);
    broker.await_metric("connectedSessions", 0.0);
}

/// OUT-1, OUT-2, OUT-3, MET-1: above the high-water mark, the broker drops and counts QoS 0
/// messages. If buffering in memory is disabled, it does the same with all messages for
/// non-persistent subscribers. The gauge `nonWritableClients` counts unwritable connections until
/// they recover or close. Other subscribers are not affected.
#[test]
fn messages_for_unwritable_connections_are_dropped_and_counted() {
    const MESSAGES: usize = 200;
    let broker = low_watermarks().env("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", 0).start();
    let connects = [
        (Connect::v5("non-persistent"), 1),
        (Connect::v5("qos-0").persistent(), 0),
        (Connect::v311("v3"), 2),
    ];
    let mut slow: Vec<Client> =
        connects.iter().map(|(connect, qos)| slow_subscriber(&broker, connect, *qos)).collect();
    let mut fast = Client::connect(&broker, &Connect::v5("fast"));
    fast.subscribe("t", 2);
    let mut publisher = publisher(&broker);
    broker.await_metric("nonWritableClients", 0.0);
    for sent in 0..MESSAGES {
        publish_large(&mut publisher, sent..sent + 1, 2);
        assert_eq!(number(&fast.recv_and_ack().payload()), sent);
    }
    broker.await_metric("nonWritableClients", 3.0);
    let dropped = broker.dropped("Channel not writable");
    let mut received = 0;
    for client in &mut slow[..2] {
        let numbers = receive_all(client);
        assert!(numbers.is_sorted(), "in order");
        assert!((5..MESSAGES / 2).contains(&numbers.len()), "{}", numbers.len());
        received += numbers.len();
    }
    broker.eventually("two connections are writable again", |broker| {
        broker.metric("nonWritableClients") == Some(1.0)
    });
    let numbers = receive_all(&mut slow[2]);
    received += numbers.len();
    assert_eq!(received + dropped, 3 * MESSAGES, "delivered or counted as dropped");
    assert_eq!(broker.metric("droppedMsgs_total"), Some(dropped as f64), "no other drop reason");
    // Closed connections do not count as unwritable.
    fast.disconnect();
    publish_large(&mut publisher, 0..MESSAGES, 1);
    assert!(broker.metric("nonWritableClients") >= Some(1.0));
    slow.into_iter().for_each(Client::reset);
    broker.eventually("the connections are closed", |broker| {
        broker.metric("nonWritableClients") == Some(0.0)
    });
}

/// OUT-4, RM-2, INV-6: the water marks limit the output buffer of each connection. Further messages
/// wait in memory, up to a byte limit for all subscribers together.
#[test]
fn slow_subscribers_use_limited_memory() {
    const SLOW: usize = 30;
    let broker = low_watermarks()
        .env("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", 60_000)
        .env("MQTT_FLOW_CONTROL_DELAYED_QUEUE_TOTAL_BYTES", 2 << 20)
        .start();
    let connect = |index: usize| {
        let connect = Connect::v5(format!("slow {index}"));
        if index.is_multiple_of(2) { connect.with(prop::receive_maximum(1)) } else { connect }
    };
    let _slow: Vec<Client> =
        (0..SLOW).map(|index| slow_subscriber(&broker, &connect(index), 1)).collect();
    let mut publisher = publisher(&broker);
    publish_large(&mut publisher, 0..50, 1);
    let before = broker.rss_kib();
    publish_large(&mut publisher, 0..1000, 1);
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 16 * 1024, "grew by {growth} KiB for {SLOW} subscribers and 4 MB sent");
    // Half of the subscribers stay writable: their Receive Maximum is 1, and one message does not
    // fill the buffer.
    broker.await_metric("nonWritableClients", SLOW as f64 / 2.0);
}

/// DEV-1, DEV-2, INV-2, INV-4: a slow persistent subscriber receives every message in order, even
/// if the broker crashes in between. Only the crash can cause duplicates, and they have DUP set.
#[test]
fn slow_persistent_subscribers_receive_everything() {
    const MESSAGES: usize = 400;
    let mut broker = low_watermarks().start();
    let session = Connect::v5("s").persistent();
    let mut client = slow_subscriber(&broker, &session, 1);
    let mut publisher = publisher(&broker);
    take_first(&mut client, &mut publisher);
    publish_large(&mut publisher, 1..MESSAGES / 2, 1);
    broker.await_metric("nonWritableClients", 1.0);
    for expected in 1..100 {
        assert_eq!(number(&client.recv_and_ack().payload()), expected);
    }
    assert_eq!(broker.dropped("Channel not writable"), 0);
    broker.kill_and_restart();
    let mut client = Client::open_with_small_buffer(&broker, Level::V5).handshake(&session);
    let mut publisher = self::publisher(&broker);
    publish_large(&mut publisher, MESSAGES / 2..MESSAGES, 1);
    let mut next = None;
    while next != Some(MESSAGES) {
        let received = client.recv_and_ack();
        let number = number(&received.payload());
        // The crash may lose the last acknowledgements. Then messages are sent again with DUP.
        assert!(number <= 100 || next == Some(number), "{number}, not {next:?}");
        assert!(number >= 100 || received.dup, "{number} is sent again without DUP");
        next = Some(number + 1);
    }
    assert_eq!(broker.metric("droppedMsgs_total"), Some(0.0));
}

/// DEV-3: when a connection is writable again, queued messages wait until all messages in flight
/// are acknowledged. The last acknowledgement resumes delivery at once. QoS 0 messages do not wait.
#[test]
fn the_last_ack_resumes_delivery_after_congestion() {
    let broker = low_watermarks().start();
    let session = Connect::v5("s").persistent();
    let mut client = slow_subscriber(&broker, &session, 1);
    client.subscribe("qos-0", 0);
    let mut publisher = publisher(&broker);
    take_first(&mut client, &mut publisher);
    publish_large(&mut publisher, 1..100, 1);
    broker.await_metric("nonWritableClients", 1.0);
    let first = receive_all(&mut client);
    assert!((5..80).contains(&first.len()), "{}", first.len());
    broker.await_metric("nonWritableClients", 0.0);
    publisher.publish("qos-0", "m", 0);
    assert_eq!(client.recv_and_ack().payload(), "m");
    let (last, others) = first.split_last().unwrap();
    others.iter().for_each(|(_, id)| client.send(&wire::ack(4, *id)));
    client.ping();
    client.expect_silence(Duration::from_millis(500));
    let start = Instant::now();
    client.send(&wire::ack(4, last.1));
    for expected in 1 + first.len()..100 {
        assert_eq!(number(&client.recv_and_ack().payload()), expected);
    }
    assert!(
        start.elapsed() < Duration::from_secs(10),
        "delivery does not wait for a periodic check"
    );
}

/// DEV-5: above the limit, the oldest messages are dropped and counted. Messages in flight stay
/// until they are acknowledged.
#[test]
fn a_full_queue_drops_its_oldest_messages() {
    let name = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = Start::new().env(name, 10).start();
    let session = Connect::v5("s").persistent().with(prop::receive_maximum(2));
    let mut client = Client::connect(&broker, &session);
    client.subscribe("t", 2);
    let mut publisher = publisher(&broker);
    for number in 0..20 {
        publisher.publish("t", number.to_string(), 1 + number % 2);
    }
    let queued = "deviceProcessor_total{consumerId=\"0\",statsName=\"successfulMsgs\"}";
    broker.await_metric(queued, 20.0);
    let first = [client.expect_publish(), client.expect_publish()];
    assert_eq!(first.each_ref().map(|publish| publish.payload()), ["0", "1"]);
    client.send(&wire::ack(4, first[0].id));
    client.send(&wire::ack(5, first[1].id));
    assert_eq!(client.wait_for_ack(AckKind::Pubrel, first[1].id), 0);
    client.send(&wire::ack(7, first[1].id));
    for expected in 10..20 {
        assert_eq!(client.recv_and_ack().payload(), expected.to_string());
    }
    client.expect_no_more(&broker);
    broker.await_dropped("Queue limit exceeded", 8);
    client.disconnect();
    assert_eq!(broker.metric("droppedMsgs_total"), Some(8.0));
    let refused = Start::new().env(name, 100_000_001).try_start();
    let (status, log) = refused.err().expect("the limit is too large");
    assert!(!status.success() && log.contains(name), "{log}");
}

/// DEV-5: a full queue keeps the messages in flight, even if the client has not acknowledged
/// anything. They are sent again with the same packet IDs on the next connection.
#[test]
fn a_full_queue_keeps_the_messages_in_flight() {
    let name = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = operator::setup().env(name, 3).start();
    let operator = Operator::login(&broker);
    let mut publisher = publisher(&broker);
    for (id, qos) in [("qos1", 1), ("qos2", 2)] {
        let await_queued = |count: u64| {
            let details = format!("/api/client-session/details?clientId={id}");
            broker.eventually(&format!("{count} messages are queued for {id}"), |_| {
                operator.get(&details).ok()["waitingMessages"] == count
            });
        };
        let session = Connect::v5(id).persistent().with(prop::receive_maximum(8));
        let mut client = Client::connect(&broker, &session);
        client.subscribe(id, qos);
        let mut packet_ids = Vec::new();
        for number in 0..8_u64 {
            publisher.publish(id, number.to_string(), qos);
            packet_ids.push(client.expect_publish().id);
            // In a cluster, this query also ensures that Redis has recorded the message as in
            // flight before the next one is queued.
            await_queued(number + 1);
        }
        // The client has no credit left, so these messages wait. The limit applies only to them.
        for number in 8..13 {
            publisher.publish(id, number.to_string(), qos);
        }
        await_queued(8 + 3);
        client.reset();
        let mut client = Client::connect(&broker, &session);
        for (number, packet_id) in packet_ids.into_iter().enumerate() {
            let resent = client.expect_publish();
            assert_eq!(resent.payload(), number.to_string(), "QoS {qos}");
            assert_eq!((resent.id, resent.dup), (packet_id, true), "QoS {qos}");
        }
    }
}

/// IN-6: a single message is delivered without waiting for a full batch. A burst that is larger
/// than a batch is delivered completely and in order.
#[test]
fn single_messages_and_bursts_are_delivered() {
    const BURST: usize = 5000;
    let broker = Broker::start();
    let mut subscriber = Client::connect(&broker, &Connect::v5("s"));
    subscriber.subscribe("t", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    for qos in 0..3 {
        publisher.publish("t", format!("single {qos}"), qos);
        assert_eq!(subscriber.recv_and_ack().payload(), format!("single {qos}"));
    }
    let packet = |number| wire::publish(Level::V5, QOS_0, "t", 0, &[], format!("{number:<60}"));
    publisher.send(&(0..BURST).flat_map(packet).collect::<Vec<u8>>());
    for number in 0..BURST {
        assert_eq!(subscriber.recv_and_ack().payload().trim_end(), number.to_string());
    }
}
