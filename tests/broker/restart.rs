//! Restarts and crashes (SES-5, WIL-11, INV-2).

use std::thread::sleep;
use std::time::{Duration, Instant};

use sluice_harness::services::on_cluster;
use sluice_harness::support::wire::{QOS_1, QOS_2};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, Will, wire};

const SECOND: Duration = Duration::from_secs(1);

/// INV-2, MQTT-4.1.0-1: a crash loses no session, subscription, retained message or queued message.
/// QoS 2 exchanges continue with their packet ID.
#[test]
fn a_kill_loses_nothing_that_was_acknowledged() {
    let mut broker = Broker::start();
    let connects = [Connect::v311("v311").persistent(), Connect::v5("v5").persistent()];
    for connect in &connects {
        let mut client = Client::connect(&broker, connect);
        client.subscribe_with(&[(b"a/+", 1), (b"b/#", 2), (b"removed", 1)], &[]);
        client.unsubscribe(&[b"removed"]);
        client.disconnect();
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").persistent());
    publisher.retain("b/r", "retained");
    for number in 0..50 {
        publisher.publish("a/x", number.to_string(), 1);
    }
    publisher.publish("removed", "not subscribed", 1);
    publisher.publish("b", "qos 2", 2);
    // A QoS 2 exchange that is not complete before the crash.
    let id = publisher.fresh_id();
    let incomplete = wire::publish(Level::V5, QOS_2, "b/incomplete", id, &[], "once");
    publisher.send(&incomplete);
    assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, id), 0);
    broker.kill_and_restart();

    let mut publisher = Client::connect(&broker, &Connect::v5("publisher").persistent());
    assert!(publisher.session_present);
    let mut resent = incomplete;
    resent[0] |= 8;
    publisher.send(&resent);
    assert_eq!(publisher.wait_for_ack(AckKind::Pubrec, id), 0);
    publisher.send(&wire::ack(6, id));
    assert_eq!(publisher.wait_for_ack(AckKind::Pubcomp, id), 0);
    for connect in &connects {
        let mut client = Client::connect(&broker, connect);
        assert!(client.session_present);
        assert_eq!(client.recv_and_ack().payload(), "retained");
        for number in 0..50 {
            assert_eq!(client.recv_and_ack().payload(), number.to_string());
        }
        assert_eq!(client.recv_and_ack().payload(), "qos 2");
        assert_eq!(client.recv_and_ack().payload(), "once");
        client.ping();
        client.expect_silence(SECOND / 4);
        client.unsubscribe(&[b"b/#"]);
        client.subscribe("own", 1);
        publisher.publish("removed", "not subscribed", 1);
        publisher.publish("own", "live", 1);
        assert_eq!(client.recv_and_ack().payload(), "live");
        client.unsubscribe(&[b"own"]);
        client.disconnect();
    }
    let mut late = Client::connect(&broker, &Connect::v5("late"));
    late.subscribe("b/r", 1);
    assert_eq!(late.recv_and_ack().payload(), "retained");
}

/// INV-2: a node whose dispatcher has panicked must not keep acknowledging messages that it cannot
/// route. It exits, and the next start recovers as after a crash.
#[cfg(debug_assertions)]
#[test]
fn a_panic_of_the_dispatcher_stops_the_node() {
    let folder = tempfile::tempdir().unwrap();
    let trigger = folder.path().join("trigger");
    let point = format!("batch.dispatched:1:{}", trigger.display());
    let mut broker = Start::new().env("SLUICE_FAIL_POINT", point).allow_log("panic").start();
    let connect = Connect::v5("subscriber").persistent();
    let mut client = Client::connect(&broker, &connect);
    client.subscribe("t", 1);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "acknowledged", 1);

    // The fail point panics if the trigger file contains `panic`, but aborts the process if the
    // file is empty. So the file is written under another name first.
    let prepared = folder.path().join("prepared");
    std::fs::write(&prepared, "panic").unwrap();
    std::fs::rename(&prepared, &trigger).unwrap();
    let id = publisher.fresh_id();
    publisher.send(&wire::publish(Level::V5, QOS_1, "other", id, &[], "reaches the fail point"));
    assert_eq!(broker.await_exit().code(), Some(1));

    std::fs::remove_file(&trigger).unwrap();
    broker.start_again();
    let mut client = Client::connect(&broker, &connect);
    assert_eq!(client.recv_and_ack().payload(), "acknowledged");
}

/// INV-2: repeated crashes while a client publishes lose no acknowledged message.
#[test]
fn kills_while_publishing_lose_nothing() {
    let mut broker = Broker::start();
    let connect = Connect::v5("subscriber").persistent();
    let mut client = Client::connect(&broker, &connect);
    client.subscribe("t", 1);
    client.disconnect();
    let mut acked: Vec<String> = Vec::new();
    for round in 0..5 {
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        for number in 0..40 + round * 13 {
            let payload = format!("{round}/{number}");
            publisher.publish("t", &payload, 1);
            acked.push(payload);
        }
        // These messages are not acknowledged, and may or may not be stored.
        for number in 0..5 {
            let id = publisher.fresh_id();
            let payload = format!("{round}/unacked {number}");
            publisher.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], &payload));
        }
        broker.kill_and_restart();
    }
    let mut client = Client::connect(&broker, &connect);
    assert!(client.session_present);
    let mut received: Vec<String> = Vec::new();
    while received.last() != acked.last() {
        received.push(client.recv_and_ack().payload());
    }
    received.extend(client.drain(SECOND).iter().map(|publish| publish.payload()));
    received.retain(|payload| !payload.contains("unacked"));
    assert_eq!(received, acked, "every acknowledged message once, in order");
}

/// INV-2, DEV-5: when a subscriber has acknowledged many messages, an early checkpoint stores the
/// acknowledgements. Otherwise, those messages would reappear in the queue after each crash.
#[test]
fn subscriber_acknowledgements_are_stored_promptly() {
    const MESSAGES: usize = 1000;
    let late_checkpoint = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000);
    let mut broker = late_checkpoint.start();
    let connect = Connect::v5("subscriber").persistent();
    Client::connect(&broker, &connect).subscribe("t", 1);
    let mut pause = SECOND / 10;
    loop {
        let mut client = Client::connect(&broker, &connect);
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        for number in 0..MESSAGES {
            publisher.publish("t", number.to_string(), 1);
            client.recv_and_ack();
        }
        client.ping();
        sleep(pause);
        broker.kill_and_restart();
        let repeated = Client::connect(&broker, &connect).drain(SECOND / 4).len();
        if repeated < MESSAGES / 2 {
            break;
        }
        // On a busy machine the early checkpoint takes longer, so retry with a longer pause.
        pause *= 3;
        assert!(pause < 10 * SECOND, "{repeated} messages were repeated");
    }
}

/// INV-2, DEV-5: a crash can put messages that the subscriber has acknowledged back into its queue.
/// They do not evict new messages, even if old and new messages together exceed the queue limit.
#[test]
fn repeated_kills_do_not_fill_the_queue_of_a_client_that_acknowledges() {
    const PER_ROUND: usize = 60;
    let mut broker = Start::new()
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 100)
        .env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000)
        .start();
    let connect = Connect::v5("subscriber").persistent();
    Client::connect(&broker, &connect).subscribe("t", 1);
    let mut next = 0;
    for round in 1..=6 {
        let mut client = Client::connect(&broker, &connect);
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        if on_cluster() {
            // CONNACK does not wait for the old messages. One that a cluster evicts before it is
            // sent again counts as dropped (docs/decisions/017).
            let marker = next.to_string();
            publisher.publish("t", &marker, 1);
            client.wait_for(|it| matches!(it, Packet::Publish(it) if it.payload() == marker));
        }
        let ids: Vec<u16> = (0..PER_ROUND).map(|_| publisher.fresh_id()).collect();
        let packet = |(number, id): (usize, &u16)| {
            wire::publish(Level::V5, QOS_1, "t", *id, &[], number.to_string())
        };
        publisher.send(&(next..).zip(&ids).flat_map(packet).collect::<Vec<u8>>());
        publisher.expect_acks(AckKind::Puback, ids);
        while next < round * PER_ROUND {
            let number: usize = client.recv_and_ack().payload().parse().unwrap();
            assert!(number <= next, "got {number} instead of {next}");
            next += usize::from(number == next);
        }
        client.ping();
        assert_eq!(broker.dropped("Queue limit exceeded"), 0);
        broker.kill_and_restart();
    }
}

/// INV-7: after a crash, messages are routed again. A message does not count as dropped if its
/// subscriber had already received it and disconnected.
#[test]
fn messages_delivered_before_a_kill_are_not_counted_as_dropped() {
    let late_checkpoint = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000);
    let mut broker = late_checkpoint.start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for (id, connect) in
        [("clean", Connect::v5("clean")), ("ended", Connect::v5("ended").persistent())]
    {
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("t", 1);
        for number in 0..10 {
            publisher.publish("t", number.to_string(), number % 2);
            assert_eq!(client.recv_and_ack().payload(), number.to_string());
        }
        client.ping();
        client.disconnect();
        // A clean start ends the persistent session.
        Client::connect(&broker, &Connect::v5(id)).disconnect();
    }
    broker.kill_and_restart();
    assert_eq!(broker.metric("droppedMsgs_total"), Some(0.0));
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "no subscribers", 1);
    broker.eventually("the message without subscribers is counted", |broker| {
        broker.dropped("No subscribers") == 1
    });
}

/// INV-2: after a crash, messages are routed again, but not to subscriptions that are
/// newer than the message.
#[test]
fn a_replay_delivers_no_message_older_than_the_subscription() {
    let late_checkpoint = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000);
    let mut broker = late_checkpoint.start();
    let connects = ["early", "late"].map(|id| Connect::v5(id).persistent());
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for (number, connect) in connects.iter().enumerate() {
        let mut client = Client::connect(&broker, connect);
        client.subscribe("t", 1);
        client.disconnect();
        publisher.publish("t", number.to_string(), 1);
    }
    broker.kill_and_restart();
    for (connect, expected) in connects.iter().zip([vec!["0", "1"], vec!["1"]]) {
        let mut client = Client::connect(&broker, connect);
        let received: Vec<String> = client
            .drain_at_least(expected.len(), SECOND / 4)
            .iter()
            .map(|publish| publish.payload())
            .collect();
        assert_eq!(received, expected);
    }
}

/// SES-5, MQTT-4.1.0-2: the expiry interval of a session starts when its client disconnects, and
/// keeps running while the broker is stopped.
fn check_session_expiry(stop: fn(&mut Broker), start: fn(&mut Broker)) {
    let mut broker = Broker::start();
    for (id, expiry) in [("short", 1), ("resumed", 6), ("not resumed", 6)] {
        let mut client = Client::connect(&broker, &Connect::v5(id).expiry(expiry));
        client.subscribe("t", 1);
        client.reset();
    }
    broker.await_metric("connectedSessions", 0.0);
    let disconnected_at = Instant::now();
    // When this message is acknowledged, the disconnects are stored, too.
    Client::connect(&broker, &Connect::v5("publisher")).publish("x", "", 1);
    stop(&mut broker);
    sleep(3 * SECOND);
    start(&mut broker);
    let present = |id: &str| {
        let client = Client::connect(&broker, &Connect::v5(id).resume());
        client.session_present
    };
    assert!(!present("short"), "the session must expire while the broker is stopped");
    // On a slow machine, the session may already have expired.
    let in_time = disconnected_at.elapsed() < 5 * SECOND;
    assert!(present("resumed") || !in_time, "the session expired too early");
    sleep((disconnected_at + 7 * SECOND).saturating_duration_since(Instant::now()));
    assert!(!present("not resumed"), "the restart prolonged the session");
    broker.await_metric("subscriptions", 0.0);
}

/// The broker is stopped with SIGKILL.
#[test]
fn session_expiry_continues_after_a_kill() {
    check_session_expiry(Broker::kill, Broker::start_again);
}

/// The broker is stopped with SIGTERM.
#[test]
fn session_expiry_continues_after_a_stop() {
    check_session_expiry(Broker::stop, Broker::start_again);
}

/// WIL-11, section 3.1.2.5: after a crash, clients have a grace period of 10 s to reconnect. The
/// broker then publishes the Wills of the missing clients exactly once. A second crash does not
/// restart that period. Offline sessions expire on time, however often the broker crashes.
#[test]
fn wills_are_published_and_sessions_expire_after_a_kill() {
    let mut broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher").persistent());
    watcher.subscribe("w/#", 1);
    let connect = |id: &str, delay: u32| {
        let will = Will::new(format!("w/{id}"), "gone").qos(1).delay(delay);
        Connect::v5(id).resume().expiry(60).will(will)
    };
    let ids = ["lost", "back", "delayed", "disconnected"];
    let clients = ids.map(|id| Client::connect(&broker, &connect(id, 0)));
    let [_lost, _returning, _delayed, disconnected] = clients;
    disconnected.disconnect();
    let plain = Will::new("w/plain", "gone").qos(1);
    let _plain = Client::connect(&broker, &Connect::v311("plain").will(plain));
    let _ending = Client::connect(&broker, &Connect::v5("ending").expiry(1));
    broker.kill_and_restart();
    let reconnected = Client::connect(&broker, &connect("back", 0));
    assert!(reconnected.session_present);
    drop(Client::connect(&broker, &connect("delayed", 600)));
    sleep(5 * SECOND);
    broker.kill_and_restart();
    let restarted = Instant::now();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher").persistent());
    let _reconnected = Client::connect(&broker, &connect("back", 0));
    let mut topics = [watcher.recv_and_ack().topic(), watcher.recv_and_ack().topic()];
    topics.sort_unstable();
    assert_eq!(topics, ["w/lost", "w/plain"]);
    let waited = restarted.elapsed();
    assert!(waited < 9 * SECOND, "the second crash restarted the grace period: {waited:?}");
    broker.await_metric("sessionsExpired_total", 1.0);
    watcher.expect_silence(2 * SECOND);
}

/// SIGTERM ends the broker with exit code 0, even while clients publish. MQTT 5 clients receive
/// DISCONNECT 0x8B. After the restart, every acknowledged message is delivered.
#[test]
fn a_clean_stop_under_load_loses_nothing() {
    let mut broker = Broker::start();
    let kept = Connect::v5("kept").persistent();
    let mut client = Client::connect(&broker, &kept);
    client.subscribe("t", 1);
    client.disconnect();
    let mut idle: Vec<Client> = Level::ALL
        .map(|level| Client::connect(&broker, &Connect::new(level, format!("{level:?}"))))
        .into();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let publishing = std::thread::spawn(move || {
        let mut acked = 0;
        loop {
            let id = publisher.fresh_id();
            let packet = wire::publish(Level::V5, QOS_1, "t", id, &[], acked.to_string());
            if !publisher.try_send(&packet) {
                return (acked, publisher.expect_close().reason());
            }
            match publisher.recv_within(10 * SECOND) {
                Some(sluice_harness::support::Packet::Ack { .. }) => acked += 1,
                Some(sluice_harness::support::Packet::Disconnect { code, .. }) => {
                    return (acked, Some(code));
                }
                other => panic!("{other:?}"),
            }
        }
    });
    sleep(SECOND / 2);
    broker.stop();
    let (acked, reason) = publishing.join().unwrap();
    assert_eq!(reason, Some(0x8B));
    idle.iter_mut().for_each(|client| client.expect_disconnect(&[0x8B]));
    broker.start_again();
    let mut client = Client::connect(&broker, &kept);
    assert!(client.session_present);
    for number in 0..acked {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
}
