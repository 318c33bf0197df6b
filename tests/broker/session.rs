//! Clean start, Session Present and session expiry (requirements `SES-*`).

use std::thread::sleep;
use std::time::Duration;

use sluice_harness::support::{Broker, Client, Connect, Level, Start, Will, prop, wire};

const SECOND: Duration = Duration::from_secs(1);

/// DISCONNECT with reason 0x00 and a Session Expiry Interval.
fn disconnect_with_expiry(expiry: u32) -> Vec<u8> {
    let property = prop::session_expiry(expiry);
    wire::frame(0xE0, &wire::concat(&[&[0], &wire::varint(property.len()), &property]))
}

#[track_caller]
fn close_with(mut client: Client, bytes: &[u8]) {
    client.send(bytes);
    client.expect_close();
}

/// Whether a session exists. As a side effect, this ends the session.
#[track_caller]
fn is_present(broker: &Broker, id: &str) -> bool {
    let client = Client::connect(broker, &Connect::v5(id).resume());
    let present = client.session_present;
    client.disconnect();
    present
}

/// SES-1, MQTT-4.1.0-2, MQTT-3.2.2-3: an expired session is deleted with its subscriptions and
/// queued messages, however its connection ended.
#[test]
fn an_expired_session_is_removed() {
    let broker = Broker::start();
    let connect = |id: &str, expiry: u32| Connect::v5(id).resume().expiry(expiry);
    for (id, expiry) in [("disconnected", 1), ("reset", 1), ("not expired", 60)] {
        let mut client = Client::connect(&broker, &connect(id, expiry));
        assert_eq!(client.connack.number(0x11), None, "the requested expiry is accepted");
        client.subscribe("t", 1);
        if id == "reset" { client.reset() } else { client.disconnect() }
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    broker.await_metric("connectedSessions", 1.0);
    publisher.publish("t", "queued", 1);
    // Sessions expire even if their clients never reconnect.
    broker.await_metric("allClientSessions", 2.0);
    broker.await_metric("subscriptions", 1.0);
    assert_eq!(broker.metric("sessionsExpired_total"), Some(2.0));
    for id in ["disconnected", "reset"] {
        let mut client = Client::connect(&broker, &connect(id, 0));
        assert!(!client.session_present, "{id}");
        publisher.publish("t", "later", 1);
        client.expect_no_more(&broker);
    }
    let mut not_expired = Client::connect(&broker, &connect("not expired", 0));
    assert!(not_expired.session_present);
    assert_eq!(not_expired.recv_and_ack().payload(), "queued");
}

/// SES-2, section 3.14.2.2.2: the expiry interval in DISCONNECT replaces the one in CONNECT. With
/// 0, the session ends at once.
#[test]
fn disconnect_may_change_the_expiry() {
    let broker = Broker::start();
    let connect =
        |id: &str, expiry: u32| Client::connect(&broker, &Connect::v5(id).resume().expiry(expiry));
    close_with(connect("longer", 1), &disconnect_with_expiry(30));
    close_with(connect("never", 1), &disconnect_with_expiry(u32::MAX));
    close_with(connect("shorter", 300), &disconnect_with_expiry(1));
    close_with(connect("kept", 30), &wire::DISCONNECT);
    let with_will = wire::concat(&[&[4, 5], &prop::session_expiry(30)]);
    close_with(connect("with Will", 1), &wire::frame(0xE0, &with_will));
    close_with(connect("at once", 300), &disconnect_with_expiry(0));
    assert!(!is_present(&broker, "at once"));
    broker.await_metric("sessionsExpired_total", 1.0);
    sleep(SECOND);
    for id in ["longer", "never", "kept", "with Will"] {
        assert!(is_present(&broker, id), "{id}");
    }
    assert!(!is_present(&broker, "shorter"));
}

/// Section 3.14.2.2.2: if CONNECT had no expiry interval, one in DISCONNECT is a protocol error,
/// and the Will is published. An interval of 0 is allowed.
#[test]
fn disconnect_cannot_set_an_expiry_if_connect_had_none() {
    let broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("w", 1);
    Client::connect(&broker, &Connect::v5("x").persistent()).disconnect();
    for resumes in [true, false] {
        let connect = Connect::v5("x").resume().will(Will::new("w", "error").qos(1));
        let mut client = Client::connect(&broker, &connect);
        assert_eq!(client.session_present, resumes);
        client.send(&disconnect_with_expiry(10));
        client.expect_disconnect(&[0x82]);
        assert_eq!(watcher.recv_and_ack().payload(), "error");
        let mut client = Client::connect(&broker, &connect);
        assert!(!client.session_present);
        client.send(&disconnect_with_expiry(0));
        assert!(client.expect_close().packets.is_empty());
    }
    watcher.expect_silence(SECOND / 4);
}

/// Section 3.2.2.3.2: CONNACK contains the expiry interval if the broker has reduced
/// it. The limit also applies to DISCONNECT.
#[test]
fn the_maximum_session_expiry_applies_to_connect_and_disconnect() {
    let broker = Start::new().env("MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL", 2).start();
    for requested in [3, 300, u32::MAX] {
        let client = Client::connect(&broker, &Connect::v5("x").expiry(requested));
        assert_eq!(client.connack.number(0x11), Some(2), "requested expiry: {requested}");
        close_with(client, &disconnect_with_expiry(requested));
        let reconnected = Client::connect(&broker, &Connect::v5("x").resume().expiry(2));
        assert!(reconnected.session_present);
        assert_eq!(reconnected.connack.number(0x11), None, "the requested expiry is accepted");
        close_with(reconnected, &disconnect_with_expiry(requested));
    }
    broker.await_metric("sessionsExpired_total", 1.0);
    assert!(!is_present(&broker, "x"));
}

/// Persistent MQTT 3 sessions expire after the configured time.
#[test]
fn mqtt_3_sessions_expire_after_the_configured_time() {
    let broker = Start::new().env("MQTT_CLIENT_SESSION_EXPIRY_TTL", 1).start();
    Client::connect(&broker, &Connect::v311("x").persistent()).disconnect();
    assert!(Client::connect(&broker, &Connect::v311("x").persistent()).session_present);
    broker.await_metric("sessionsExpired_total", 1.0);
    assert!(!Client::connect(&broker, &Connect::v311("x").persistent()).session_present);
}

/// SES-6, MQTT-3.1.2-5, MQTT-4.5.0-1: a persistent session keeps its subscriptions, and receives
/// the messages that it missed, even if it began with a clean start.
#[test]
fn a_resumed_session_receives_missed_messages() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let connects = [
        Connect::new(Level::V31, "v31").persistent(),
        Connect::v311("v311").persistent(),
        Connect::v5("clean start 1").expiry(300),
        Connect::v5("clean start 0").persistent(),
    ];
    for connect in &connects {
        for qos in [1, 2] {
            let mut client = Client::connect(&broker, connect);
            assert!(!client.session_present);
            client.subscribe("t", qos);
            client.reset();
            broker.await_metric("connectedSessions", 1.0);
            publisher.publish("t", "missed", qos);
            let resumed = connect.clone().resume();
            let mut client = Client::connect(&broker, &resumed);
            // MQTT 3.1 has no Session Present.
            assert_eq!(client.session_present, connect.level != Level::V31);
            let received = client.recv_and_ack();
            assert_eq!(
                (received.payload(), received.qos, received.dup),
                ("missed".into(), qos, false)
            );
            publisher.publish("t", "live", qos);
            assert_eq!(client.recv_and_ack().payload(), "live");
            client.disconnect();
            let clean = Connect::new(connect.level, connect.id());
            Client::connect(&broker, &clean).disconnect();
        }
    }
}

/// SES-7, MQTT-3.2.2-2, -3 (v5), MQTT-3.2.2-1, -2 (3.1.1): Session Present is 1 if a session is
/// resumed, even one without subscriptions, and 0 otherwise.
#[test]
fn session_present_is_correct() {
    let broker = Broker::start();
    for level in [Level::V311, Level::V5] {
        let kept = Connect::new(level, "x").persistent();
        let clean = Connect::new(level, "x");
        let flags = [&kept, &kept, &clean, &kept].map(|connect| {
            let client = Client::connect(&broker, connect);
            let present = client.session_present;
            client.disconnect();
            present
        });
        assert_eq!(flags, [false, true, false, false], "{level:?}");
        Client::connect(&broker, &clean).disconnect();
    }
    // Clean start deletes the old session, even if the new one is persistent.
    let clean_persistent = Connect::v5("y").expiry(300);
    for (connect, present) in [
        (&clean_persistent, false),
        (&clean_persistent, false),
        (&clean_persistent.clone().resume(), true),
    ] {
        let client = Client::connect(&broker, connect);
        assert_eq!(client.session_present, present);
        client.reset();
    }
}

/// SES-7, MQTT-3.2.2-6 (v5): CONNACK with an error has Session Present 0, even if the session
/// exists.
#[test]
fn a_refused_connect_has_session_present_0() {
    let broker = Broker::start();
    Client::connect(&broker, &Connect::v5("x").persistent()).disconnect();
    let method = Connect::v5("x").persistent().with(prop::text(0x15, "unknown"));
    let mut client = Client::open(&broker, Level::V5);
    client.send(&method.bytes());
    match client.expect_close().packets.as_slice() {
        [sluice_harness::support::Packet::Connack { session_present: false, code: 0x8C, .. }] => {}
        other => panic!("{other:?}"),
    }
    assert!(is_present(&broker, "x"), "the refused CONNECT changed nothing");
}

/// SES-8, MQTT-3.1.2-4 (v5), MQTT-3.1.2-6 (3.1.1): after a clean start, no message or subscription
/// of an earlier session remains.
#[test]
fn a_clean_start_deletes_the_previous_session() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let mut publish = |range: std::ops::Range<usize>, qos: u8| {
        for number in range {
            publisher.publish("t", number.to_string(), qos);
        }
    };
    let expect = |client: &mut Client, range: std::ops::Range<usize>| {
        range.for_each(|number| assert_eq!(client.recv_and_ack().payload(), number.to_string()));
    };
    for level in [Level::V311, Level::V5] {
        let kept = Connect::new(level, "x").persistent();
        for cycle in 0..5 {
            let qos = cycle % 2 + 1;
            let mut client = Client::connect(&broker, &kept);
            assert!(!client.session_present);
            client.subscribe("t", qos);
            publish(0..10, qos);
            expect(&mut client, 0..10);
            client.ping();
            client.reset();
            publish(10..20, qos);
            let mut client = Client::connect(&broker, &kept);
            expect(&mut client, 10..20);
            // Leave two unacknowledged messages and one unsent message in the session.
            publish(20..22, qos);
            client.expect_publish();
            client.disconnect();
            publish(22..23, qos);
            let mut client = Client::connect(&broker, &Connect::new(level, "x"));
            publish(23..24, qos);
            client.expect_no_more(&broker);
            client.disconnect();
            let mut client = Client::connect(&broker, &kept);
            assert!(!client.session_present);
            client.subscribe("t", qos);
            publish(100..120, qos);
            expect(&mut client, 100..120);
            client.expect_no_more(&broker);
            client.disconnect();
            Client::connect(&broker, &Connect::new(level, "x")).disconnect();
        }
    }
}

/// SES-10, MQTT-3.1.2-6 (3.1.1), MQTT-4.1.0-2 (v5): ended and expired sessions leave no state
/// behind, even after a restart.
#[test]
fn ended_sessions_leave_no_state() {
    const CLIENTS: usize = 250;
    let mut broker = Broker::start();
    let join = |broker: &Broker, connect: Connect, number: usize| {
        let mut client = Client::connect(broker, &connect);
        client.subscribe(format!("t/{}/#", number % 10), 1);
        client.subscribe("t/#", 1);
        client
    };
    let mut clients: Vec<Client> = (0..CLIENTS)
        .map(|number| {
            let id = format!("clean{number}");
            let level = [Level::V5, Level::V311, Level::V31][number % 3];
            join(&broker, Connect::new(level, id), number)
        })
        .collect();
    clients.extend(
        (0..CLIENTS).map(|number| {
            join(&broker, Connect::v5(format!("expiring{number}")).expiry(2), number)
        }),
    );
    broker.await_metric("allClientSessions", 2.0 * CLIENTS as f64);
    broker.await_metric("subscriptions", 4.0 * CLIENTS as f64);
    clients.into_iter().for_each(Client::reset);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..100 {
        publisher.publish(format!("t/{}/x", number % 10), "m", 1);
    }
    for name in ["subscriptions", "subscriptionTopicTrieSize", "subscriptionTrieNodes"] {
        broker.await_metric(name, 0.0);
    }
    broker.await_metric("allClientSessions", 1.0);
    publisher.disconnect();
    broker.restart();
    broker.await_metric("allClientSessions", 0.0);
    broker.await_metric("subscriptions", 0.0);
    for id in ["clean7", "expiring7"] {
        assert!(!is_present(&broker, id));
    }
    broker.kill_and_restart();
    broker.await_metric("allClientSessions", 0.0);
    broker.await_metric("subscriptions", 0.0);
}

/// SES-11, MQTT-3.3.1-9: resuming a session sends no retained messages. Only SUBSCRIBE does.
#[test]
fn resuming_sends_no_retained_message() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.retain("t", "r");
    for level in Level::ALL {
        let connect = Connect::new(level, format!("{level:?}")).persistent();
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("t", 1);
        assert_eq!(client.recv_and_ack().payload(), "r");
        client.ping();
        client.reset();
        broker.await_metric("connectedSessions", 1.0);
        let mut client = Client::connect(&broker, &connect);
        client.expect_no_more(&broker);
        client.subscribe("t", 1);
        let received = client.recv_and_ack();
        assert_eq!((received.payload(), received.retain), ("r".into(), true));
        client.disconnect();
    }
}

/// SES-12, MQTT-3.1.2-23, section 3.1.2.11.2: without an expiry interval, an MQTT 5 session ends
/// with its connection. An MQTT 3.1.1 session with clean session 0 does not.
#[test]
fn without_an_expiry_a_session_ends_with_its_connection() {
    let broker = Broker::start();
    for (connect, present) in
        [(Connect::v5("five").resume(), false), (Connect::v311("four").resume(), true)]
    {
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("t", 1);
        client.reset();
        broker.await_metric("connectedSessions", 0.0);
        let reconnected = Client::connect(&broker, &connect);
        assert_eq!(reconnected.session_present, present);
        reconnected.disconnect();
    }
}

/// SES-12, MQTT-3.1.2-5: a session and its queue can be resumed with another protocol version. If
/// the new connection has no expiry interval, the session ends with it.
#[test]
fn a_session_continues_across_protocol_versions() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let [v311, v5] = [Level::V311, Level::V5].map(|level| Connect::new(level, "x").persistent());
    let mut client = Client::connect(&broker, &v311);
    client.subscribe("t", 2);
    client.disconnect();
    for (number, connect) in [&v5, &v311, &v5, &Connect::v5("x").resume()].iter().enumerate() {
        publisher.publish("t", format!("one {number}"), 1);
        publisher.publish("t", format!("two {number}"), 2);
        let mut client = Client::connect(&broker, connect);
        assert!(client.session_present, "step {number}");
        assert_eq!(client.recv_and_ack().payload(), format!("one {number}"));
        assert_eq!(client.recv_and_ack().payload(), format!("two {number}"));
        publisher.publish("t", "live", 2);
        assert_eq!(client.recv_and_ack().payload(), "live");
        client.ping();
        client.disconnect();
    }
    assert!(!Client::connect(&broker, &v311).session_present);
    broker.await_metric("subscriptions", 0.0);
}

/// STO-4, MQTT-4.5.0-1: a client that acknowledges only a few messages per connection receives all
/// messages in order, and no acknowledged message again.
#[test]
fn slow_acknowledgements_across_reconnects_skip_nothing() {
    const ALL: usize = 200;
    let broker = Broker::start();
    let connect = Connect::v5("slow").persistent().with(prop::receive_maximum(10));
    let mut slow = Client::connect(&broker, &connect);
    slow.subscribe("t", 1);
    slow.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let (mut next, mut published) = (0, 0);
    while next < ALL {
        while published < ALL.min(next + 40) {
            publisher.publish("t", published.to_string(), 1);
            published += 1;
        }
        let mut slow = Client::connect(&broker, &connect);
        assert!(slow.session_present);
        let received: Vec<_> = (next..ALL.min(next + 10)).map(|_| slow.expect_publish()).collect();
        for (number, publish) in (next..).zip(&received) {
            assert_eq!(publish.payload(), number.to_string());
        }
        received.iter().take(7).for_each(|publish| slow.send(&wire::ack(4, publish.id)));
        next += received.len().min(7);
        slow.ping();
        slow.reset();
    }
}

/// Section 4.12, MQTT-4.12.0-7: without an authentication method, AUTH is a protocol error, before
/// and after CONNECT.
#[test]
fn auth_without_a_method_is_a_protocol_error() {
    let broker = Broker::start();
    for auth in ["f000", "f00118", "f0021800"] {
        let mut client = Client::connect(&broker, &Connect::v5("x"));
        client.send_hex(auth);
        client.expect_disconnect(&[0x81, 0x82]);
        let mut client = Client::open(&broker, Level::V5);
        client.send_hex(auth);
        client.expect_bytes_then_close(&[]);
    }
}
