//! Flow control and rate limits on several nodes.

use std::time::{Duration, Instant};

use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, wire};

use crate::nodes::{nodes_with, nodes_with_own_settings, payloads};

/// Water marks so low that a few messages exceed them.
const SMALL_WRITE_BUFFERS: [(&str, &str); 3] = [
    ("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", "64"),
    ("NETTY_WRITE_BUFFER_LOW_WATER_MARK", "32"),
    ("NETTY_SO_SEND_BUFFER", "8"),
];

/// Connects a client with a small receive buffer.
fn connect_with_small_buffer(broker: &Broker, connect: &Connect) -> Client {
    Client::open_with_small_buffer(broker, Level::V5).handshake(connect)
}

/// DEV-1, DEV-2, DEV-3, TKO-4: a congested session moves to another node and back. It gets all its
/// messages, in order, and none is dropped.
#[test]
fn a_congested_session_recovers_on_another_node() {
    const MESSAGES: usize = 60;
    // Two publishers have a common order only in one partition.
    let settings = [&SMALL_WRITE_BUFFERS[..], &[("TB_KAFKA_PUBLISH_PARTITIONS", "1")]].concat();
    let nodes = nodes_with(2, &settings, &[]);
    let connect = Connect::v5("slow").persistent();
    let mut slow = connect_with_small_buffer(&nodes[0], &connect);
    slow.subscribe("t", 1);
    let mut publishers = [0, 1].map(|node| {
        let broker: &Broker = &nodes[node];
        Client::connect(broker, &Connect::v5(format!("p{node}")))
    });
    // The first message makes the queue reserve packet IDs, so that later messages go straight into
    // the outbox. Without reserved IDs, they would wait in the queue while the socket is full, and
    // the outbox might never reach its high-water mark.
    publishers[0].publish("t", "first", 1);
    assert_eq!(slow.recv_and_ack().payload(), "first");
    let mut next = 0;
    for round in 0..2 {
        let (old_node, new_node) = (&nodes[round % 2], &nodes[(round + 1) % 2]);
        for number in 0..MESSAGES {
            let number = round * MESSAGES + number;
            publishers[number % 2].publish("t", format!("{number:<4096}"), 1);
        }
        match round {
            0 => old_node.await_metric("nonWritableClients", 1.0),
            // `nonWritableClients` is unreliable in this round: the outbox may be writable again,
            // while delivery stays paused until the client has acknowledged everything.
            _ => old_node.eventually("messages are in flight", |node| {
                node.metric("flowControl_inflightCount") > Some(0.0)
            }),
        }
        slow = connect_with_small_buffer(new_node, &connect);
        assert!(slow.session_present, "round {round}");
        old_node.await_metric("nonWritableClients", 0.0);
        // The client reads half of the messages, and is congested again on the new node.
        for _ in 0..MESSAGES / 2 {
            let payload = slow.recv_and_ack().payload();
            assert_eq!(payload.trim_end(), next.to_string(), "round {round}");
            next += 1;
        }
        slow.ping();
    }
    while next < 2 * MESSAGES {
        assert_eq!(slow.recv_and_ack().payload().trim_end(), next.to_string());
        next += 1;
    }
    slow.ping();
    for node in &nodes {
        node.await_metric("nonWritableClients", 0.0);
        node.await_metric("flowControl_inflightCount", 0.0);
        assert_eq!(node.metric("droppedMsgs_total"), Some(0.0));
    }
}

/// RM-2, RM-4: the client's new CONNECT sets Receive Maximum. Messages that are sent again count
/// towards it, QoS 0 messages do not.
#[test]
fn receive_maximum_is_reset_on_another_node() {
    use sluice_harness::support::prop;
    let nodes = nodes_with(2, &[], &[]);
    let connect = |credit: u16| Connect::v5("c").persistent().with(prop::receive_maximum(credit));
    let mut client = Client::connect(&nodes[0], &connect(2));
    client.subscribe("t", 1);
    client.subscribe("zero", 0);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p"));
    (0..10).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    let first = [client.expect_publish(), client.expect_publish()];
    publisher.publish("zero", "z", 0);
    assert_eq!(
        client.recv_and_ack().payload(),
        "z",
        "QoS 0 does not count towards Receive Maximum"
    );
    // In a take-over, the queue can open before it knows what was sent. Then all messages have DUP.
    client.disconnect();
    nodes[0].settle();
    let mut client = Client::connect(&nodes[1], &connect(5));
    let received: Vec<_> = (0..5).map(|_| client.expect_publish()).collect();
    assert_eq!(
        received[..2].iter().map(|publish| publish.id).collect::<Vec<_>>(),
        first.map(|publish| publish.id)
    );
    assert!(
        received[..2].iter().all(|publish| publish.dup)
            && received[2..].iter().all(|publish| !publish.dup)
    );
    publisher.publish("zero", "z", 0);
    assert_eq!(client.recv_and_ack().payload(), "z", "Receive Maximum is reached");
    let acks: Vec<u8> = received
        .iter()
        .flat_map(|publish| sluice_harness::support::wire::ack(4, publish.id))
        .collect();
    client.send(&acks);
    assert_eq!(payloads(&mut client, 5), ["5", "6", "7", "8", "9"]);
}

/// DEV-7, INV-2: all nodes share the token bucket that limits how fast messages enter DEVICE
/// queues. A rejected copy is counted once, and does not arrive after the session has moved.
#[test]
fn nodes_share_the_rate_limit_for_queued_copies() {
    const TOKENS: usize = 5;
    let windows = format!("{TOKENS}:86400");
    let settings = [
        ("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_ENABLED", "true"),
        ("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_CONFIG", windows.as_str()),
    ];
    let nodes = nodes_with(2, &settings, &[]);
    let connects = ["a", "b"].map(|id| Connect::v5(id).persistent());
    let mut clients: Vec<Client> = Vec::new();
    for (node, connect) in nodes.iter().zip(&connects) {
        let mut client = Client::connect(node, connect);
        client.subscribe("t", 1);
        clients.push(client);
    }
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("p"));
    (0..10).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    let dropped = || nodes.iter().map(|node| node.dropped("Rate limits")).sum::<usize>();
    nodes[0].eventually("the rejected copies are counted", |_| dropped() == 20 - TOKENS);
    drop(clients);
    let mut clients = [0, 1].map(|index| Client::connect(&nodes[1 - index], &connects[index]));
    let mut numbers = [Vec::<usize>::new(), Vec::new()];
    nodes[0].eventually("the admitted copies arrive", |_| {
        for (client, numbers) in clients.iter_mut().zip(&mut numbers) {
            assert!(client.session_present);
            let copies = client.drain(Duration::from_secs(1));
            numbers.extend(copies.iter().map(|copy| copy.payload().parse::<usize>().unwrap()));
            assert!(numbers.is_sorted(), "{numbers:?}");
        }
        numbers.concat().len() >= TOKENS
    });
    let received = numbers.concat().len();
    assert_eq!((received, dropped()), (TOKENS, 20 - TOKENS), "each copy takes one token");
}

/// DEV-7.
#[test]
fn the_rate_limit_for_queued_copies_covers_a_group_of_devices() {
    let settings = [
        ("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_ENABLED", "true"),
        ("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_CONFIG", "3:86400"),
    ];
    let nodes = nodes_with(1, &settings, &[]);
    let mut member = Client::connect(&nodes[0], &Connect::v5("m").persistent());
    member.subscribe("$share/g/t", 1);
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("p"));
    publisher.publish("t", "free", 0);
    assert_eq!(payloads(&mut member, 1), ["free"]);
    (0..5).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    assert_eq!(payloads(&mut member, 3), ["0", "1", "2"]);
    nodes[0].await_dropped("Rate limits", 2);
}

/// DEV-7, MET-2: the rate limit rejects a copy, but the dispatcher stalls before it stores the
/// rejection, and another node takes its place. The copy is delivered, and not counted as dropped.
#[test]
fn a_copy_is_delivered_if_its_dispatcher_moves_before_the_rejection_is_stored() {
    let folder = tempfile::tempdir().unwrap();
    let triggers = ["a", "b"].map(|node| folder.path().join(node));
    let setting = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let settings = triggers.each_ref().map(|trigger| {
        vec![
            setting("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_ENABLED", "true"),
            setting("MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_CONFIG", "1:86400"),
            setting("SLUICE_FAIL_POINT", &format!("copies.refused:1:{}", trigger.display())),
        ]
    });
    let nodes = nodes_with_own_settings(&settings, &["WARN"]);
    let connect = Connect::v5("a").persistent();
    let mut client = Client::connect(&nodes[0], &connect);
    client.subscribe("t", 1);
    client.disconnect();
    let mut watcher = Client::connect(&nodes[0], &Connect::v5("watcher"));
    watcher.subscribe("end", 1);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p"));
    for (topic, text) in [("end", "the dispatcher runs"), ("t", "0"), ("end", "no token is left")] {
        publisher.publish(topic, text, 1);
        if topic == "end" {
            watcher.recv_and_ack();
        }
    }
    // At the fail point, the dispatcher's node now deletes its file and suspends itself.
    triggers.iter().for_each(|trigger| std::fs::write(trigger, "stop").unwrap());
    let suspended = || triggers.iter().position(|trigger| !trigger.exists());
    std::thread::scope(|scope| {
        // The PUBACK may have to wait for that node.
        scope.spawn(|| publisher.publish("t", "1", 1));
        nodes[1].eventually("a node is suspended", |_| suspended().is_some());
        let suspended = suspended().unwrap();
        let mut client = Client::connect(&nodes[1 - suspended], &connect);
        assert!(client.session_present);
        assert_eq!(payloads(&mut client, 2), ["0", "1"]);
        nodes[suspended].resume();
    });
    // The resumed dispatcher stores its rejection, which has no effect that could be awaited.
    std::thread::sleep(Duration::from_secs(2));
    let dropped = nodes.iter().map(|node| node.dropped("Rate limits")).sum::<usize>();
    assert_eq!(dropped, 0, "the copy was delivered");
}

/// MET-2: each node lists the dropped messages of all nodes. Deleting the list on one node deletes
/// it on all.
#[test]
fn every_node_lists_the_dropped_messages_of_all_nodes() {
    let settings = [("SECURITY_ADMIN_PASSWORD", operator::PASSWORD)];
    let nodes = nodes_with(2, &settings, &[]);
    let publish_undelivered = |node: &Broker, id: &str, times: usize| {
        let mut client = Client::connect(node, &Connect::v5(id));
        (0..times).for_each(|_| _ = client.publish("nobody", "m", 1));
    };
    publish_undelivered(&nodes[0], "a", 3);
    publish_undelivered(&nodes[1], "b", 4);
    publish_undelivered(&nodes[1], "a", 5);
    let counters = || nodes.iter().filter_map(|node| node.metric("droppedMsgs_total")).sum::<f64>();
    nodes[0].eventually("all drops are counted", |_| counters() == 12.0);
    let list = |node: &Broker, query: &str| -> serde_json::Value {
        Operator::login(node).get(&format!("/api/dropped-messages?{query}")).ok()
    };
    for node in &nodes {
        node.eventually("all drops are listed", |node| list(node, "")["totalCount"] == 12);
        let page_for_a = list(node, "clientId=a&pageSize=1");
        assert_eq!(
            (&page_for_a["totalElements"], &page_for_a["data"][0]["count"]),
            (&1.into(), &8.into())
        );
    }
    assert_eq!(Operator::login(&nodes[0]).delete("/api/dropped-messages").status, 200);
    for node in &nodes {
        node.eventually("the list is empty", |node| list(node, "")["totalElements"] == 0);
    }
    assert_eq!(counters(), 12.0, "the counters are not reset");
    publish_undelivered(&nodes[1], "again", 1);
    nodes[0]
        .eventually("the next dropped message is listed", |node| list(node, "")["totalCount"] == 1);

    // More rows than Redis gets in one command.
    let mut client = Client::connect(&nodes[1], &Connect::v5("many"));
    let publish = |topic| wire::publish(Level::V5, 0, format!("nobody/{topic}"), 0, &[], "m");
    client.send(&Vec::from_iter((0..1200).flat_map(publish)));
    nodes[0].eventually("each has a row", |node| list(node, "")["totalElements"] == 1201);
}

/// QUO-1, QUO-10: the publishers of three nodes together send at twice the rate of the quota, while
/// one node is killed and restarted. The nodes admit no more than the quota, plus the initial
/// bucket and one lease per process. The test runs for `SLUICE_TESTS_QUOTA_SECONDS` (default 3). In
/// runs of 30 seconds or more, the nodes must also admit at least 95 % of the quota.
#[test]
fn nodes_share_the_throughput_quota() {
    const RATE: u64 = 200;
    let seconds = std::env::var("SLUICE_TESTS_QUOTA_SECONDS").ok().and_then(|s| s.parse().ok());
    let seconds: u64 = seconds.unwrap_or(3);
    let windows = format!("{RATE}:1");
    let settings =
        [("MQTT_TOTAL_RATE_LIMITS_ENABLED", "true"), ("MQTT_TOTAL_RATE_LIMITS_CONFIG", &windows)];
    let allowed = ["throughput quota exceeded", "missed its heartbeats"];
    let mut nodes = nodes_with(3, &settings, &allowed);
    let started = Instant::now();
    let (end, third) = (Duration::from_secs(seconds), Duration::from_secs(seconds) / 3);
    let (two, other) = nodes.split_at_mut(2);
    let (admitted, refused) = std::thread::scope(|scope| {
        let publish = |node| scope.spawn(move || overload(node, RATE, started + end));
        let mut counts: Vec<_> = two.iter().map(publish).collect();
        let first = overload(&other[0], RATE, started + third);
        other[0].kill();
        std::thread::sleep(third);
        other[0].start_again();
        let node = &other[0];
        counts.push(scope.spawn(move || overload(node, RATE, started + end)));
        let counts = counts.into_iter().map(|thread| thread.join().unwrap());
        counts.fold(first, |a, b| (a.0 + b.0, a.1 + b.1))
    });
    let elapsed = started.elapsed().as_secs_f64();
    let budget = RATE as f64 * elapsed;
    eprintln!(
        "QUO-10: {admitted} admitted, {refused} refused in {elapsed:.1} s: {:.1} % of the budget",
        100.0 * admitted as f64 / budget
    );
    // Allow for the full bucket at the start, and for one lease (0.1 s of tokens) for each of the
    // four processes: three nodes and one restart.
    let max_admitted = budget + (RATE + 4 * RATE / 10) as f64;
    assert!(admitted as f64 <= max_admitted, "{admitted} admitted of {budget:.0}");
    assert!(refused > 0, "the quota was never exceeded");
    if seconds >= 30 {
        let tolerance = (budget * 0.95)..=(budget * 1.05);
        assert!(tolerance.contains(&(admitted as f64)), "{admitted} admitted of {budget:.0}");
    }
}

/// Publishes at two thirds of `rate`, so that three publishers together reach twice that rate.
/// Returns how many messages were admitted and rejected.
fn overload(node: &Broker, rate: u64, end: Instant) -> (u64, u64) {
    const BATCH_SIZE: u16 = 8;
    let mut client = Client::connect(node, &Connect::v5(""));
    let (mut admitted, mut refused) = (0, 0);
    let pause = Duration::from_secs_f64(f64::from(BATCH_SIZE) / (2.0 * rate as f64 / 3.0));
    let mut next = Instant::now();
    while next < end {
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        next += pause;
        let publish = |id| wire::publish(Level::V5, QOS_1, "nobody", id, &[], "m");
        client.send(&(1..=BATCH_SIZE).flat_map(publish).collect::<Vec<u8>>());
        for id in 1..=BATCH_SIZE {
            match client.wait_for_ack(AckKind::Puback, id) {
                0x97 => refused += 1,
                code => {
                    assert_eq!(code & 0x80, 0, "{code:#x}");
                    admitted += 1;
                }
            }
        }
    }
    (admitted, refused)
}
