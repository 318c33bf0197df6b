//! When Wills are published, and when they are not (requirements `WIL-*`).

use std::thread::sleep;
use std::time::{Duration, Instant};

use sluice_harness::support::wire::QOS_0;
use sluice_harness::support::{Broker, Client, Connect, Level, Start, Will, prop, wire};

const SECOND: Duration = Duration::from_secs(1);
/// A delay or expiry in seconds that never ends during a test.
const LONG: u32 = 600;

#[track_caller]
fn watcher(broker: &Broker) -> Client {
    let mut watcher = Client::connect(broker, &Connect::v5("watcher"));
    assert!(watcher.subscribe("w/#", 2) < 0x80);
    watcher
}

/// DISCONNECT with a reason code and properties.
fn disconnect_with(code: u8, properties: &[u8]) -> Vec<u8> {
    wire::frame(0xE0, &wire::concat(&[&[code], &wire::varint(properties.len()), properties]))
}

/// Sends these bytes, and waits until the broker closes the connection.
#[track_caller]
fn close_with(mut client: Client, bytes: &[u8]) {
    client.send(bytes);
    client.expect_close();
}

/// WIL-1, MQTT-3.1.2-8: a takeover publishes the Will of the replaced connection once, before any
/// message of the new connection.
#[test]
fn a_takeover_publishes_the_will_once_and_first() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    let connects = [
        Connect::new(Level::V31, "x"),
        Connect::v311("x"),
        Connect::v311("x").persistent(),
        Connect::v5("x"),
        Connect::v5("x").persistent(),
    ];
    for connect in connects {
        for new_level in [Level::V5, Level::V311] {
            let will = Will::new("w/x", "gone").qos(1);
            let mut a = Client::connect(&broker, &connect.clone().will(will));
            let mut b = Client::connect(&broker, &Connect::new(new_level, "x"));
            b.publish("w/x", "here", 1);
            a.expect_disconnect(&[0x8E]);
            assert_eq!(watcher.recv_and_ack().payload(), "gone", "{connect:?}");
            assert_eq!(watcher.recv_and_ack().payload(), "here", "{connect:?}");
            b.disconnect();
        }
    }
    watcher.ping();
    watcher.expect_silence(SECOND / 2);
    assert_eq!(broker.metric("publishedWills_total"), Some(10.0));
    assert_eq!(broker.metric("lastWillClients"), Some(0.0));
}

/// WIL-1, MQTT-3.1.4-3: with a Will Delay, a takeover publishes the Will only if it ends the
/// session.
#[test]
fn a_takeover_publishes_a_delayed_will_only_if_the_session_ends() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    let with_will = |payload: &str, expiry: u32| {
        let will = Will::new("w/x", payload).qos(1).delay(1);
        Connect::v5("x").resume().expiry(expiry).will(will)
    };
    let _a = Client::connect(&broker, &with_will("resumed", LONG));
    let b = Client::connect(&broker, &Connect::v5("x").persistent());
    assert!(b.session_present);
    watcher.expect_silence(3 * SECOND);
    b.disconnect();

    let will = Will::new("w/x", "clean").qos(1).delay(LONG);
    let _a = Client::connect(&broker, &Connect::v5("y").expiry(LONG).will(will));
    let _b = Client::connect(&broker, &Connect::v5("y"));
    assert_eq!(watcher.recv_and_ack().payload(), "clean");

    let will = Will::new("w/x", "no expiry").qos(1).delay(LONG);
    let _a = Client::connect(&broker, &Connect::v5("z").will(will));
    let b = Client::connect(&broker, &Connect::v5("z").persistent());
    assert!(!b.session_present);
    assert_eq!(watcher.recv_and_ack().payload(), "no expiry");
}

/// WIL-2, MQTT-3.1.3-9: a client that reconnects before the Will Delay has passed cancels its
/// Will. Otherwise, the Will is published after the delay.
#[test]
fn a_client_that_returns_in_time_cancels_its_will() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    let connect = |id: &str| {
        let will = Will::new(format!("w/{id}"), "gone").qos(1).delay(2);
        Connect::v5(id).resume().expiry(60).will(will)
    };
    let [returning, absent] = ["back", "gone"].map(|id| Client::connect(&broker, &connect(id)));
    let start = Instant::now();
    returning.reset();
    absent.reset();
    sleep(SECOND / 2);
    let reconnected = Client::connect(&broker, &Connect::v5("back").persistent());
    assert!(reconnected.session_present);
    assert_eq!(watcher.recv_and_ack().topic(), "w/gone");
    assert!(start.elapsed() > Duration::from_millis(1900), "after {:?}", start.elapsed());
    watcher.expect_silence(2 * SECOND);
    assert_eq!(broker.metric("lastWillClients"), Some(0.0));
}

/// WIL-3, MQTT-3.1.2-8: if the session ends before the Will Delay has passed, the Will is
/// published then.
#[test]
fn the_end_of_the_session_publishes_a_delayed_will() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    let connect = |expiry: u32| {
        let will = Will::new("w/x", format!("expiry {expiry}")).qos(1).delay(LONG);
        Connect::v5("x").expiry(expiry).will(will)
    };
    close_with(Client::connect(&broker, &connect(0)), &disconnect_with(4, &[]));
    assert_eq!(watcher.recv_and_ack().payload(), "expiry 0");
    Client::connect(&broker, &connect(0)).reset();
    assert_eq!(watcher.recv_and_ack().payload(), "expiry 0");
    let client = Client::connect(&broker, &connect(2));
    let start = Instant::now();
    client.reset();
    assert_eq!(watcher.recv_and_ack().payload(), "expiry 2");
    assert!(start.elapsed() > Duration::from_millis(1900), "after {:?}", start.elapsed());
    // A DISCONNECT that shortens the session also shortens the delay.
    let client = Client::connect(&broker, &connect(LONG));
    close_with(client, &disconnect_with(4, &prop::session_expiry(0)));
    assert_eq!(watcher.recv_and_ack().payload(), format!("expiry {LONG}"));
}

/// WIL-4, MQTT-3.1.2-4: a clean start during the delay ends the session and publishes the Will. The
/// Will is not published again when the delay expires.
#[test]
fn a_clean_start_publishes_a_delayed_will_once() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    for (id, delay) in [("long", LONG), ("short", 2)] {
        let will = Will::new("w/x", id).qos(1).delay(delay);
        Client::connect(&broker, &Connect::v5(id).expiry(LONG).will(will)).reset();
        broker.await_metric("connectedSessions", 1.0);
        let reconnected = Client::connect(&broker, &Connect::v5(id));
        assert!(!reconnected.session_present);
        assert_eq!(watcher.recv_and_ack().payload(), id);
        reconnected.disconnect();
    }
    watcher.expect_silence(3 * SECOND);
}

/// WIL-5, MQTT-3.14.4-3, MQTT-3.1.2-10: only a DISCONNECT with reason 0x00 removes the Will.
#[test]
fn only_a_normal_disconnect_removes_the_will() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    let connect = |level: Level, payload: &str| {
        Connect::new(level, "x").will(Will::new("w/x", payload).qos(1))
    };
    for level in Level::ALL {
        close_with(Client::connect(&broker, &connect(level, "empty")), &wire::DISCONNECT);
    }
    close_with(Client::connect(&broker, &connect(Level::V5, "zero")), &disconnect_with(0, &[]));
    close_with(Client::connect(&broker, &connect(Level::V5, "short")), &wire::frame(0xE0, &[0]));
    for code in [0x04, 0x80, 0x81, 0x82, 0x93, 0x99] {
        let payload = format!("{code:#x}");
        close_with(
            Client::connect(&broker, &connect(Level::V5, &payload)),
            &disconnect_with(code, &[]),
        );
        assert_eq!(watcher.recv_and_ack().payload(), payload);
    }
    close_with(Client::connect(&broker, &connect(Level::V5, "bare 4")), &wire::frame(0xE0, &[4]));
    assert_eq!(watcher.recv_and_ack().payload(), "bare 4");
    watcher.ping();
    watcher.expect_silence(SECOND / 2);
}

/// MQTT-3.1.2-8: after a protocol error, the Will is published after the client's last message.
#[test]
fn a_will_follows_the_last_message_of_its_client() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    for level in Level::ALL {
        for qos in 0..3 {
            let will = Will::new("w/x", "will").qos(qos);
            let mut client = Client::connect(&broker, &Connect::new(level, "x").will(will));
            // Send a last message and, in the same write, a PINGRESP, which a client may not send.
            let last = wire::publish(level, QOS_0, "w/x", 0, &[], "last message");
            client.send(&wire::concat(&[&last, &[0xD0, 0]]));
            client.expect_disconnect(&[0x81, 0x82]);
            assert_eq!(watcher.recv_and_ack().payload(), "last message");
            let publish = watcher.recv_and_ack();
            assert_eq!((publish.payload(), publish.qos), ("will".into(), qos));
        }
    }
}

/// WIL-8, MQTT-3.1.2-15 (v5), MQTT-3.1.2-17 (3.1.1): a Will with RETAIN is retained, an empty one
/// deletes the retained message, and one without RETAIN does not change it.
#[test]
fn a_retained_will_is_kept() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    let subscriber = |number: usize| {
        let mut late = Client::connect(&broker, &Connect::v5(format!("late{number}")));
        late.subscribe("w/r", 2);
        late
    };
    let retained = |number: usize| {
        let publish = subscriber(number).recv_and_ack();
        (publish.payload(), publish.qos, publish.retain)
    };
    for level in Level::ALL {
        for qos in 0..3 {
            let payload = format!("{level:?} {qos}");
            let will = Will::new("w/r", &payload).qos(qos).retain();
            Client::connect(&broker, &Connect::new(level, "x").will(will)).reset();
            let live = watcher.recv_and_ack();
            assert_eq!((live.payload(), live.retain), (payload.clone(), false));
            assert_eq!(retained(usize::from(qos)), (payload, qos, true));
        }
    }
    let not_retained = Will::new("w/r", "not retained").qos(1);
    Client::connect(&broker, &Connect::v5("x").will(not_retained)).reset();
    assert_eq!(watcher.recv_and_ack().payload(), "not retained");
    assert_eq!(retained(7), ("V5 2".into(), 2, true));
    let empty = Will::new("w/r", "").qos(1).retain();
    Client::connect(&broker, &Connect::v5("x").will(empty)).reset();
    assert_eq!(watcher.recv_and_ack().payload(), "");
    subscriber(8).expect_no_more(&broker);
}

/// WIL-9, MQTT-4.5.0-1: a Will is stored and queued like any message, with its properties.
#[test]
fn a_will_is_queued_for_an_offline_session() {
    let mut broker = Broker::start();
    for granted in [1, 2] {
        let id = format!("offline{granted}");
        let mut client = Client::connect(&broker, &Connect::v5(&id).persistent());
        client.subscribe("w/#", granted);
        client.disconnect();
    }
    let will = Will::new("w/x", "gone").qos(2).with(prop::text(0x03, "text/plain"));
    let will = will.with(prop::user("k", "v")).with(prop::message_expiry(LONG));
    Client::connect(&broker, &Connect::v5("x").will(will)).reset();
    broker.await_metric("publishedWills_total", 1.0);
    broker.kill_and_restart();
    for granted in [1, 2] {
        let connect = Connect::v5(format!("offline{granted}")).persistent();
        let mut client = Client::connect(&broker, &connect);
        assert!(client.session_present);
        let received = client.recv_and_ack();
        assert_eq!((received.payload(), received.qos), ("gone".into(), granted));
        assert_eq!(received.properties.bytes(0x03), Some(&b"text/plain"[..]));
        assert_eq!(received.properties.user(), [("k".into(), "v".into())]);
        let remaining = received.properties.number(0x02);
        assert!(
            remaining.is_some_and(|remaining| remaining <= LONG && remaining + 60 > LONG),
            "{remaining:?}"
        );
        client.expect_no_more(&broker);
    }
}

/// WIL-10: a CONNECT whose Will Topic is reserved, contains a wildcard or is empty is refused,
/// and creates no session.
#[test]
fn a_will_to_a_forbidden_topic_is_refused() {
    let broker = Start::new().allow_log("the Will topic is not allowed").start();
    let mut watcher = watcher(&broker);
    watcher.subscribe("#", 1);
    for level in Level::ALL {
        for topic in ["$SYS/x", "$delayed/1/x", "w/#", "w/+", ""] {
            let connect = Connect::new(level, "x").will(Will::new(topic, "forbidden").qos(1));
            let mut client = Client::open(&broker, level);
            client.send(&connect.bytes());
            let codes: &[u8] = if level.is_v5() { &[0x81, 0x82, 0x90] } else { &[2, 3, 5] };
            client.expect_connect_refused(codes);
        }
    }
    watcher.expect_silence(SECOND / 2);
    broker.await_metric("allClientSessions", 1.0);
    broker.eventually("the topic and a remedy are logged", |broker| {
        let log = broker.log();
        log.lines().any(|line| line.contains("$SYS/x") && line.contains("notification_topic"))
    });
}

/// WIL-12, MQTT-3.1.2-10: the Will of a half-open connection is published when the client
/// reconnects, before its new messages, and not later.
#[test]
fn the_will_of_a_half_open_connection_is_published_at_the_takeover() {
    let broker = Broker::start();
    let mut watcher = watcher(&broker);
    for level in [Level::V311, Level::V5] {
        let will = Will::new("w/state", "offline").qos(1).retain();
        let connect = Connect::new(level, "x").keep_alive(1).will(will);
        // The client neither reads nor writes any more.
        let _half_open = Client::connect(&broker, &connect);
        let mut b = Client::connect(&broker, &Connect::new(level, "x"));
        b.retain("w/state", "online");
        assert_eq!(watcher.recv_and_ack().payload(), "offline");
        assert_eq!(watcher.recv_and_ack().payload(), "online");
        watcher.expect_silence(3 * SECOND);
        let mut late = Client::connect(&broker, &Connect::v5("late"));
        late.subscribe("w/state", 1);
        assert_eq!(late.recv_and_ack().payload(), "online");
        b.disconnect();
    }
}

/// WIL-14, MQTT-4.13.1-1: a delayed Will is published when the session ends, at the latest. Invalid
/// Will properties are refused, and leak no memory.
#[test]
fn will_delays_end_with_the_session_and_invalid_properties_are_refused() {
    let mut broker = Broker::start();
    let mut watcher = watcher(&broker);
    let will = Will::new("w/x", "ended").qos(1).delay(5);
    Client::connect(&broker, &Connect::v5("x").expiry(1).will(will)).reset();
    let refuse = |property: Vec<u8>| {
        let will = Will::new("w/x", "invalid").with(property);
        let mut client = Client::open(&broker, Level::V5);
        client.send(&Connect::v5("invalid").will(will).bytes());
        client.expect_connect_refused(&[0x81, 0x82]);
    };
    let delay = prop::u32(0x18, 1);
    let invalid = [
        prop::session_expiry(1),
        prop::u16(0x23, 1),
        prop::subscription_id(1),
        prop::byte(0x01, 2),
        wire::concat(&[&delay, &delay]),
        prop::text(0x08, "reply/#"),
    ];
    invalid.iter().for_each(|property| refuse(property.clone()));
    let before = broker.rss_kib();
    for number in 0..1500 {
        refuse(invalid[number % invalid.len()].clone());
    }
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 8 * 1024, "memory grew by {growth} KiB");
    assert_eq!(watcher.recv_and_ack().payload(), "ended");
    watcher.expect_silence(5 * SECOND);
    assert!(broker.is_running());
    assert_eq!(broker.metric("lastWillClients"), Some(0.0));
}

/// Section 3.1.2.5: when the broker stops, it publishes the Wills of all connected clients. A
/// subscriber receives them once after the restart.
#[test]
fn a_clean_stop_publishes_all_wills() {
    let mut broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("offline").persistent());
    client.subscribe("w/#", 1);
    client.disconnect();
    let connect = |id: &str| {
        let will = Will::new(format!("w/{id}"), "gone").qos(1);
        Client::connect(&broker, &Connect::v5(id).will(will))
    };
    let _connected: Vec<Client> =
        (0..20).map(|number| connect(&format!("connected{number}"))).collect();
    connect("disconnected").disconnect();
    broker.restart();
    let mut client = Client::connect(&broker, &Connect::v5("offline").persistent());
    let mut topics: Vec<String> = (0..20).map(|_| client.recv_and_ack().topic()).collect();
    topics.sort_unstable();
    topics.dedup();
    assert_eq!(topics.len(), 20, "{topics:?}");
    client.expect_silence(SECOND);
}
