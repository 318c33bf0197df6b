//! Clients that move between nodes find the same sessions, Wills, retained messages and QoS 2
//! exchanges as on a single node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use sluice_harness::support::wire::{DUP, QOS_0, QOS_1, QOS_2, RETAIN};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Random, Will, prop, wire,
};

use crate::nodes::{nodes, nodes_with, payloads};

const SECOND: Duration = Duration::from_secs(1);

fn client(broker: &Broker, id: &str) -> Client {
    Client::connect(broker, &Connect::v5(id))
}

/// Sends DISCONNECT with a Session Expiry Interval.
fn disconnect_with_expiry(mut client: Client, expiry: u32) {
    client.send(&wire::frame(
        0xE0,
        &wire::concat(&[&[0], &wire::block(Level::V5, &prop::session_expiry(expiry))]),
    ));
    client.expect_close();
}

/// TKO-2, TKO-6, TKO-7, TKO-8: many connections with the same client IDs are opened and aborted
/// on all nodes. The last one gets the session, and the earlier ones leave no connection or session
/// behind.
#[test]
fn clients_with_the_same_id_do_not_affect_other_clients() {
    let nodes = nodes(2, &[]);
    let mut healthy = client(&nodes[0], "healthy");
    healthy.subscribe("healthy", 1);
    let mut remote = client(&nodes[1], "far");
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for seed in 0..8 {
            let (nodes, stop) = (&nodes, &stop);
            scope.spawn(move || {
                let mut random = Random::seeded(seed + 1);
                while !stop.load(Ordering::Relaxed) {
                    let node = random.below(nodes.len());
                    connect_briefly(&nodes[node], &mut random);
                }
            });
        }
        let deadline = Instant::now() + 3 * SECOND;
        while Instant::now() < deadline {
            remote.publish("healthy", "alive", 1);
            assert_eq!(healthy.recv_and_ack().payload(), "alive");
        }
        stop.store(true, Ordering::Relaxed);
    });
    for round in 0..10 {
        let connect = Connect::v5("y").persistent();
        let mut first = Client::connect(&nodes[round % 2], &connect);
        first.subscribe("t", 1);
        let mut last = Client::connect(&nodes[(round + 1) % 2], &connect);
        last.subscribe("t", 1);
        first.expect_disconnect(&[0x8E]);
        remote.publish("t", round.to_string(), 1);
        assert_eq!(last.recv_and_ack().payload(), round.to_string());
        last.ping();
    }
    client(&nodes[0], "y").disconnect();
    nodes[0].eventually("all other sessions have ended", |_| {
        for number in 0..5 {
            // A connection that was reset may be processed later and get the session.
            let mut clean = Client::open(&nodes[number % 2], Level::V5);
            clean.send(&Connect::v5(format!("x{}", number + 1)).bytes());
            drop(clean.recv_or_end(SECOND));
            clean.try_send(&wire::DISCONNECT);
        }
        nodes.iter().filter_map(|node| node.metric("connectedSessions")).sum::<f64>() == 2.0
            && nodes.iter().filter_map(|node| node.metric("allClientSessions")).sum::<f64>() == 2.0
    });
}

fn connect_briefly(node: &Broker, random: &mut Random) {
    let level = *random.pick(&Level::ALL);
    let connect = Connect::new(level, format!("x{}", random.below(5) + 1));
    let connect = if random.below(2) == 0 { connect.persistent() } else { connect };
    let mut client = Client::open(node, level);
    let mut alive = client.try_send(&connect.bytes());
    for packet in 1..=random.below(6) as u16 {
        let filter = format!("r/{}", random.below(25));
        let subscribe = wire::subscribe(level, packet, &[], &[(filter.as_bytes(), 1)]);
        alive = alive && client.try_send(&subscribe);
    }
    if random.below(2) == 0 { client.reset() } else { drop(client) }
}

/// TKO-2: a client gets no answer from a frozen node, and connects to another one.
#[test]
fn a_connect_that_was_given_up_does_not_end_the_session_on_another_node() {
    let nodes = nodes(2, &[]);
    let mut given_up = Client::open(&nodes[0], Level::V5);
    let refused = nodes[0].metric("connectionRefused_total");
    nodes[0].pause();
    given_up.send(&Connect::v5("x").bytes());
    drop(given_up);
    let mut device = Client::connect(&nodes[1], &Connect::v5("x").persistent());
    nodes[0].resume();
    nodes[0].eventually("it is refused", |node| node.metric("connectionRefused_total") > refused);
    device.subscribe("t", 1);
    client(&nodes[0], "publisher").publish("t", "kept", 1);
    assert_eq!(device.recv_and_ack().payload(), "kept");
}

/// SES-1, SES-2, SES-7, SES-10, SES-11, SES-12: whichever node a client connects to, Session
/// Present has the same value as it would on a single node.
#[test]
fn every_node_resumes_the_same_session() {
    let nodes = nodes(2, &[]);
    let v311 = Connect::v311("v311");
    let connects = [(true, false), (true, true), (false, false), (true, false)];
    for (round, (resumes, present)) in connects.into_iter().enumerate() {
        let connect = if resumes { v311.clone().persistent() } else { v311.clone() };
        let found = Client::connect(&nodes[round % 2], &connect);
        assert_eq!(found.session_present, present, "round {round}");
        found.disconnect();
    }
    let without_expiry = Connect::v5("v5").resume();
    Client::connect(&nodes[0], &without_expiry).disconnect();
    assert!(!Client::connect(&nodes[1], &without_expiry).session_present);

    let mut publisher = client(&nodes[1], "publisher");
    publisher.retain("kept", "value");
    let persistent = Connect::v5("s").persistent();
    let mut on_a = Client::connect(&nodes[0], &persistent);
    on_a.subscribe("kept", 1);
    assert_eq!(on_a.recv_and_ack().payload(), "value");
    on_a.disconnect();
    let mut on_b = Client::connect(&nodes[1], &persistent);
    assert!(on_b.session_present);
    publisher.publish("kept", "next", 1);
    assert_eq!(on_b.recv_and_ack().payload(), "next", "the earlier value is not sent again");
    disconnect_with_expiry(on_b, 1);
    let extended = Connect::v5("extended").expiry(1);
    disconnect_with_expiry(Client::connect(&nodes[1], &extended), 300);
    let expiring = Client::connect(&nodes[0], &Connect::v5("expiring").expiry(1));
    expiring.disconnect();
    nodes[0].eventually("the sessions expire", |_| {
        let sum = |name| nodes.iter().filter_map(|node| node.metric(name)).sum::<f64>();
        // The number of sessions is updated twice a second, so it may be outdated. Three sessions
        // remain: `v311`, `publisher`, and `extended`, whose DISCONNECT has set 300 s.
        sum("sessionsExpired_total") == 2.0 && sum("allClientSessions") == 3.0
    });
    assert!(Client::connect(&nodes[0], &extended.resume()).session_present);
    assert!(!Client::connect(&nodes[0], &persistent).session_present);
}

/// WIL-3, WIL-4, WIL-5, WIL-8, WIL-9, WIL-12: a Will is published or discarded as on a single
/// node.
#[test]
fn wills_are_published_when_clients_move() {
    let nodes = nodes(2, &[]);
    let mut watcher = client(&nodes[1], "watcher");
    watcher.subscribe("w", 1);
    let absent = Connect::v5("absent").persistent();
    let mut offline = Client::connect(&nodes[1], &absent);
    offline.subscribe("w", 2);
    offline.disconnect();
    let will = |text: &str| Will::new("w", text).qos(2);
    let no_session = Connect::v5("1").will(will("no session").delay(3600));
    Client::connect(&nodes[0], &no_session).reset();
    assert_eq!(watcher.recv_and_ack().payload(), "no session");

    let delayed_will = Connect::v5("2").persistent().will(will("a clean start").delay(3600));
    Client::connect(&nodes[0], &delayed_will).reset();
    nodes[0].await_metric("connectedSessions", 0.0);
    let clean = client(&nodes[1], "2");
    assert!(!clean.session_present);
    assert_eq!(watcher.recv_and_ack().payload(), "a clean start");

    let mut requests_will = Client::connect(&nodes[0], &Connect::v5("3").will(will("asked for")));
    requests_will.send(&wire::frame(0xE0, &[4]));
    assert_eq!(watcher.recv_and_ack().payload(), "asked for");

    let device = Connect::v5("4").will(will("offline").retain());
    let _device = Client::connect(&nodes[0], &device);
    let mut reconnected = client(&nodes[1], "4");
    reconnected.retain("w", "online");
    assert_eq!(payloads(&mut watcher, 2), ["offline", "online"], "the Will is not published later");
    let mut late = client(&nodes[0], "late");
    late.subscribe("w", 1);
    assert_eq!(late.recv_and_ack().payload(), "online");
    let retained_will = Connect::v5("5").will(Will::new("last", "kept").retain());
    Client::connect(&nodes[1], &retained_will).reset();
    nodes[0].eventually("the Will is retained", |node| {
        let mut later = client(node, "later");
        later.subscribe("last", 1);
        let kept = later.recv_and_ack_within(SECOND / 2);
        kept.is_some_and(|message| message.retain && message.payload() == "kept")
    });

    let mut offline = Client::connect(&nodes[0], &absent);
    let received = payloads(&mut offline, 5);
    assert_eq!(received, ["no session", "a clean start", "asked for", "offline", "online"]);
}

/// MQTT-3.14.4-3, MQTT-3.2.2-3: a client sends DISCONNECT to one node and immediately connects to
/// another. Its Will is not published, and a session that the DISCONNECT has ended is not resumed.
#[test]
fn a_disconnect_takes_effect_before_a_connect_to_another_node() {
    const ROUNDS: usize = 200;
    // On a busy machine, a node can need more than the default of 500 ms to store a DISCONNECT.
    let settings =
        [("MQTT_CONNECT_DISCONNECT_WAIT_MS", "5000"), ("MQTT_CONNECT_CLAIM_TIMEOUT_MS", "10000")];
    let nodes = nodes_with(2, &settings, &[]);
    let mut watcher = client(&nodes[1], "watcher");
    watcher.subscribe("w/#", 1);
    let connect = Connect::v5("x").persistent().will(Will::new("w/will", "will"));
    let expiry = wire::block(Level::V5, &prop::session_expiry(0));
    let mut resumed = 0;
    for round in 0..ROUNDS {
        let mut client = Client::connect(&nodes[round % 2], &connect);
        resumed += usize::from(client.session_present);
        let message = wire::publish(Level::V5, QOS_0, "w/alive", 0, &[], round.to_string());
        let disconnect = wire::frame(0xE0, &wire::concat(&[&[0], &expiry]));
        client.send(&wire::concat(&[&message, &disconnect]));
    }
    let seen = watcher.drain_at_least(ROUNDS, SECOND);
    let wills = seen.iter().filter(|message| message.topic() == "w/will").count();
    assert_eq!((seen.len() - wills, wills, resumed), (ROUNDS, 0, 0), "messages, Wills, sessions");
}

/// RET-3, RET-5, RET-9, RET-17: a retained message that one node stores is replaced, deleted or
/// expired on all nodes.
#[test]
fn retained_messages_are_the_same_on_every_node() {
    let nodes = nodes(2, &[]);
    let mut publisher = client(&nodes[0], "publisher");
    let mut live = client(&nodes[1], "live");
    live.subscribe("t", 1);
    publisher.retain("t", "one");
    let received = live.recv_and_ack();
    assert!(!received.retain && received.payload() == "one");
    let mut v311 = Client::connect(&nodes[1], &Connect::v311("v311"));
    for _ in 0..2 {
        v311.subscribe("t", 1);
        let kept = v311.recv_and_ack();
        assert!(kept.retain && kept.payload() == "one");
    }
    let mut other = client(&nodes[1], "other");
    other.retain("t", "");
    assert_eq!(live.recv_and_ack().payload(), "");
    let mut fresh = client(&nodes[0], "fresh");
    fresh.subscribe("t", 1);
    publisher.publish("t", "only live", 1);
    assert_eq!(fresh.recv_and_ack().payload(), "only live");
    publisher.publish_with("short", "soon gone", QOS_1 | RETAIN, &prop::message_expiry(1));
    nodes[1].eventually("the retained message expires on the other node", |node| {
        let mut new = client(node, "new");
        new.subscribe("short", 1);
        new.subscribe("end", 1);
        publisher.publish("end", "", 1);
        new.recv_and_ack().topic() == "end"
    });
}

/// QOS-2, QOS-4, QOS-5, ORD-4, FLO-8: QoS 2 exchanges of subscribers and publishers continue
/// with their packet IDs and in order.
#[test]
fn qos2_exchanges_continue_on_another_node() {
    let nodes = nodes(2, &[]);
    let connect = Connect::v5("s").persistent();
    let mut subscriber = Client::connect(&nodes[0], &connect);
    subscriber.subscribe("t", 2);
    let sender = Connect::v5("p").persistent();
    let mut publisher = Client::connect(&nodes[1], &sender);
    (0..6).for_each(|number| _ = publisher.publish("t", number.to_string(), 2));
    let first: Vec<_> = (0..6).map(|_| subscriber.expect_publish()).collect();
    // The first exchange is complete, PUBREC was sent for the next two, and the last three have not
    // been acknowledged.
    for publish in &first[..3] {
        subscriber.send(&wire::ack(5, publish.id));
        subscriber.wait_for_ack(AckKind::Pubrel, publish.id);
    }
    subscriber.send(&wire::ack(7, first[0].id));
    subscriber.ping();
    subscriber.reset();
    let mut subscriber = Client::connect(&nodes[1], &connect);
    assert!(subscriber.session_present);
    let mut released = Vec::new();
    let mut resent = Vec::new();
    while released.len() + resent.len() < 5 {
        match subscriber.recv() {
            Packet::Ack { kind: AckKind::Pubrel, id, .. } => released.push(id),
            Packet::Publish(publish) => resent.push((publish.id, publish.dup, publish.payload())),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(released, [first[1].id, first[2].id]);
    let expected: Vec<_> =
        first[3..].iter().map(|message| (message.id, true, message.payload())).collect();
    assert_eq!(resent, expected);

    publisher.send(&wire::publish(Level::V5, QOS_2, "t", 50, &[], "cut off"));
    publisher.wait_for_ack(AckKind::Pubrec, 50);
    publisher.reset();
    let mut publisher = Client::connect(&nodes[0], &sender);
    publisher.send(&wire::ack(6, 50));
    assert_eq!(publisher.wait_for_ack(AckKind::Pubcomp, 50), 0);
    publisher.send(&wire::ack(6, 51));
    assert_eq!(publisher.wait_for_ack(AckKind::Pubcomp, 51), 0x92, "an unused packet ID");
    publisher.send(&wire::publish(Level::V5, QOS_2 | DUP, "t", 52, &[], "its first copy was lost"));
    publisher.wait_for_ack(AckKind::Pubrec, 52);
    publisher.send(&wire::ack(6, 52));
    publisher.wait_for_ack(AckKind::Pubcomp, 52);
    let rest = [subscriber.expect_publish(), subscriber.expect_publish()];
    assert_eq!(rest.map(|message| message.payload()), ["cut off", "its first copy was lost"]);
}

/// WIL-11: the services return under new client IDs before the other node notices the crash. Their
/// messages are for several partitions, so that some wait for a dispatcher of the failed node.
#[test]
fn the_will_of_a_failed_node_does_not_replace_a_later_state() {
    const SERVICES: usize = 8;
    let mut nodes = nodes(2, &["WARN"]);
    let with_will = |node: &Broker, id: String, topic: &str| {
        Client::connect(node, &Connect::v5(id).will(Will::new(topic, "offline").qos(1).retain()))
    };
    let mut watcher = client(&nodes[1], "watcher");
    watcher.subscribe("#", 1);
    let topics = Vec::from_iter((0..SERVICES).map(|number| format!("back/{number}")));
    let _old =
        Vec::from_iter(topics.iter().map(|it| with_will(&nodes[0], format!("old-{it}"), it)));
    let mut away = with_will(&nodes[0], "away".into(), "away");
    away.retain("away", "online");
    assert_eq!(watcher.recv_and_ack().payload(), "online");
    nodes[0].kill();
    let _new = Vec::from_iter(topics.iter().map(|topic| {
        let mut client = with_will(&nodes[1], format!("new-{topic}"), topic);
        client.send(&wire::publish(Level::V5, QOS_1 | RETAIN, topic, 1, &[], "online"));
        client
    }));
    let received = watcher.drain_at_least(SERVICES + 1, SECOND);
    let wills = received.iter().filter(|message| message.payload() == "offline");
    assert_eq!(Vec::from_iter(wills.map(|will| will.topic())), ["away"]);
}
