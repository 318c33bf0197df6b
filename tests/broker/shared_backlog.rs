//! The backlog of a shared group, and messages that go back to the group when a member leaves
//! (SHR-1 … SHR-5, docs/decisions/010).

use std::time::{Duration, Instant};

use sluice_harness::operator;
use sluice_harness::shared_groups::{POLL, Received, publish};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Publish, Start, TIMEOUT, prop, wire,
};

use crate::shared_policies::{app, dev, start_with_users};

const QUIET: Duration = Duration::from_millis(150);

fn member(id: &str) -> Connect {
    Connect::v5(id).persistent()
}

/// Subscribes with a persistent session, and disconnects.
fn subscribe_and_disconnect(broker: &Broker, id: &str, filter: &str) {
    let mut client = Client::connect(broker, &member(id));
    assert_eq!(client.subscribe(filter, 1), 1);
    client.disconnect();
}

/// SHR-15, SHR-3: messages that arrived while all members were offline go to the first
/// members that connect, in the order of each publisher, and before live messages.
#[test]
fn the_first_members_receive_the_group_backlog() {
    const BACKLOG: usize = 2500;
    const LIVE: usize = 500;
    const LIMIT: &str = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = Start::new().env(LIMIT, 30_000).start();
    ["a", "b"].iter().for_each(|id| subscribe_and_disconnect(&broker, id, "$share/g/+/x"));
    let mut publishers: Vec<Client> =
        ["p", "q"].iter().map(|id| Client::connect(&broker, &Connect::v5(id))).collect();
    for (publisher, topic) in publishers.iter_mut().zip(["p/x", "q/x"]) {
        publish(publisher, topic, 1, 0..BACKLOG);
    }
    let mut members = vec![Client::connect(&broker, &member("a"))];
    let mut received = Received::default();
    received.collect(&mut members, 300);
    members.push(Client::connect(&broker, &member("b")));
    for step in 0..LIVE / 50 {
        for (publisher, topic) in publishers.iter_mut().zip(["p/x", "q/x"]) {
            let from = BACKLOG + step * 50;
            publish(publisher, topic, 1, from..from + 50);
        }
        for (index, member) in members.iter_mut().enumerate() {
            while let Some(publish) = member.recv_and_ack_within(POLL) {
                received.record(index, &publish);
            }
        }
    }
    received.collect(&mut members, 2 * (BACKLOG + LIVE));
    received.assert_no_duplicates();
    received.assert_order();
    assert_eq!(received.repeated, 0);
    // The backlog is empty: messages are distributed in turn again.
    let before = [received.count_of(0), received.count_of(1)];
    let end = BACKLOG + LIVE;
    publish(&mut publishers[0], "p/x", 1, end..end + 20);
    received.collect(&mut members, 2 * end + 20);
    let shares = [received.count_of(0) - before[0], received.count_of(1) - before[1]];
    assert!(shares.iter().all(|share| *share > 0), "{shares:?}");
}

/// SHR-16: a member with QoS 0 receives nothing twice. A member that resumes its session
/// needs no SUBSCRIBE.
#[test]
fn qos_0_members_get_no_duplicates_and_resumed_members_get_messages() {
    let broker = Broker::start();
    ["a", "b", "c"].iter().for_each(|id| subscribe_and_disconnect(&broker, id, "$share/g/t"));
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 0..100);
    let mut received = Received::default();
    let mut members = vec![Client::connect(&broker, &member("a"))];
    received.collect(&mut members, 10);
    let mut first = members.remove(0);
    // The member changes to QoS 0. It still acknowledges the messages that were sent at QoS 1.
    assert_eq!(first.subscribe("$share/g/t", 0), 0);
    received.collect(std::slice::from_mut(&mut first), 100);
    publish(&mut publisher, "t", 1, 100..110);
    received.collect(std::slice::from_mut(&mut first), 110);
    first.expect_silence(QUIET);
    first.ping();
    first.reset();
    broker.await_metric("connectedSessions", 1.0);
    let mut members = [Client::connect(&broker, &member("b"))];
    assert!(members[0].session_present);
    publish(&mut publisher, "t", 1, 110..120);
    let deadline = Instant::now() + TIMEOUT;
    while !(110..120).all(|number| received.counts.contains_key(&("t".to_owned(), number))) {
        assert!(Instant::now() < deadline, "a resumed member receives nothing");
        while let Some(publish) = members[0].recv_and_ack_within(POLL) {
            received.record(1, &publish);
        }
    }
    members[0].expect_silence(QUIET);
    let missing: Vec<usize> =
        (0..120).filter(|n| !received.counts.contains_key(&("t".to_owned(), *n))).collect();
    assert_eq!(missing, Vec::<usize>::new());
    received.assert_no_duplicates();
}

/// SHR-3, DEV-8: when the session of a group's last member ends, the group's backlog is dropped and
/// counted.
#[test]
fn the_group_backlog_is_dropped_with_the_last_member() {
    let mut broker = Broker::start();
    subscribe_and_disconnect(&broker, "a", "$share/g/t");
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 0..30);
    broker.kill_and_restart();
    let before = broker.dropped("Session ended");
    Client::connect(&broker, &Connect::v5("a")).disconnect();
    broker.eventually("the backlog is dropped", |broker| {
        broker.dropped("Session ended") == before + 30
    });
    let mut member = Client::connect(&broker, &Connect::v5("b"));
    member.subscribe("$share/g/t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 30..31);
    assert_eq!(member.recv_and_ack().payload(), "30");
    member.expect_silence(QUIET);
}

/// INV-2, SHR-3: crashes while members receive the backlog lose nothing, and repeat no QoS 2
/// message.
#[test]
fn the_group_backlog_survives_crashes_during_delivery() {
    const MESSAGES: usize = 600;
    let mut broker = Broker::start();
    for id in ["a", "b"] {
        let mut client = Client::connect(&broker, &member(id));
        client.subscribe("$share/g/t", 2);
        client.disconnect();
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 2, 0..MESSAGES);
    let mut received = Received::default();
    let slow = |id: &str| member(id).with(prop::receive_maximum(10));
    for round in 1..=3 {
        let mut members = vec![Client::connect(&broker, &slow("a"))];
        members.push(Client::connect(&broker, &slow("b")));
        received.collect(&mut members, round * MESSAGES / 5);
        broker.kill_and_restart();
    }
    let mut members = vec![Client::connect(&broker, &slow("a"))];
    members.push(Client::connect(&broker, &slow("b")));
    received.collect(&mut members, MESSAGES);
    // If a crash lost the completion of an exchange, the broker repeats PUBREL. Answer those.
    for (index, member) in members.iter_mut().enumerate() {
        member.drain(QUIET).iter().for_each(|publish| received.record(index, publish));
    }
    received.assert_no_duplicates();
}

/// SHR-19, SHR-5: when a persistent member disconnects, its unsent messages go to the other
/// members. Messages that were already sent to it wait until it reconnects.
#[test]
fn unsent_messages_of_a_disconnected_member_go_to_the_others() {
    let broker = Broker::start();
    let slow = member("a").with(prop::receive_maximum(5));
    let mut members = vec![Client::connect(&broker, &slow)];
    members[0].subscribe("$share/g/t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 0..100);
    // A member that joins can get any message that is not routed yet.
    broker.settle();
    let sent: Vec<Publish> = (0..5).map(|_| members[0].expect_publish()).collect();
    members.push(Client::connect(&broker, &member("b")));
    members[1].subscribe("$share/g/t", 1);
    members[1].expect_silence(QUIET);
    members.remove(0).reset();
    let mut received = Received::default();
    received.collect(&mut members, 95);
    received.assert_no_duplicates();
    received.assert_order();
    let mut reconnected = Client::connect(&broker, &slow);
    let resent: Vec<Publish> = (0..5).map(|_| reconnected.recv_and_ack()).collect();
    let payloads =
        |publishes: &[Publish]| publishes.iter().map(Publish::payload).collect::<Vec<_>>();
    assert_eq!(payloads(&sent), payloads(&resent));
    assert!(resent.iter().all(|publish| publish.dup));
    reconnected.expect_silence(QUIET);
    members[0].expect_silence(QUIET);
}

/// SHR-19, SHR-5, section 4.8.2: when a member's session ends, its unacknowledged QoS 1 messages go
/// to others. SHR-20, MQTT-4.8.2-5: QoS 2 messages that were already sent to it are discarded with
/// the session.
#[test]
fn an_ended_session_returns_its_messages_except_sent_qos_2() {
    enum End {
        Expired,
        CleanStart,
        Disconnect,
        Removed,
    }
    for end in [End::Expired, End::CleanStart, End::Disconnect, End::Removed] {
        let broker = operator::setup().start();
        let expiry = if matches!(end, End::Expired) { 1 } else { 300 };
        let short = Connect::v5("a").resume().expiry(expiry).with(prop::receive_maximum(6));
        let mut a = Client::connect(&broker, &short);
        a.subscribe("$share/g/+", 2);
        let mut publisher = Client::connect(&broker, &Connect::v5("p"));
        publish(&mut publisher, "one", 1, 0..2);
        publish(&mut publisher, "two", 2, 0..4);
        publish(&mut publisher, "one", 1, 2..20);
        publish(&mut publisher, "two", 2, 4..20);
        let sent: Vec<Publish> = (0..6).map(|_| a.expect_publish()).collect();
        let exchange = sent.iter().find(|publish| publish.qos == 2).unwrap();
        a.send(&wire::ack(5, exchange.id));
        a.wait_for_ack(AckKind::Pubrel, exchange.id);
        let mut members = vec![Client::connect(&broker, &member("b"))];
        members[0].subscribe("$share/g/+", 2);
        match end {
            End::Expired => a.reset(),
            End::CleanStart => {
                a.reset();
                let mut reconnected = Client::connect(&broker, &Connect::v5("a"));
                assert!(!reconnected.session_present);
                reconnected.expect_silence(QUIET);
            }
            End::Disconnect => {
                a.send(&wire::frame(0xE0, &[&[0, 5][..], &prop::session_expiry(0)].concat()));
            }
            End::Removed => {
                a.disconnect();
                let operator = operator::Operator::login(&broker);
                operator.delete("/api/client-session/remove?clientId=a").ok();
            }
        }
        let mut received = Received::default();
        received.collect(&mut members, 36);
        received.assert_no_duplicates();
        assert!((0..20).all(|number| received.counts.contains_key(&("one".to_owned(), number))));
        assert!((0..4).all(|number| !received.counts.contains_key(&("two".to_owned(), number))));
        members[0].expect_silence(QUIET);
    }
}

/// SHR-20, MQTT-4.8.2-4: a QoS 2 exchange that has started continues with the same session.
#[test]
fn a_started_qos_2_exchange_stays_with_its_member() {
    let broker = Broker::start();
    let mut a = Client::connect(&broker, &member("a"));
    a.subscribe("$share/g/t", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 2, 0..2);
    let (first, second) = (a.expect_publish(), a.expect_publish());
    a.send(&wire::ack(5, first.id));
    a.wait_for_ack(AckKind::Pubrel, first.id);
    let mut b = Client::connect(&broker, &member("b"));
    b.subscribe("$share/g/t", 2);
    a.reset();
    b.expect_silence(QUIET);
    let mut a = Client::connect(&broker, &member("a"));
    a.wait_for_ack(AckKind::Pubrel, first.id);
    a.send(&wire::ack(7, first.id));
    let resent = a.recv_and_ack();
    assert!(resent.dup && resent.id == second.id && resent.payload() == "1");
    b.expect_silence(QUIET);
}

/// SHR-5: when a member unsubscribes and then disconnects, its unacknowledged and unsent messages
/// return to the group. Messages for its plain subscriptions stay in its queue.
#[test]
fn an_unsubscribed_member_returns_its_messages_on_disconnect() {
    let broker = Broker::start();
    let mut a = Client::connect(&broker, &member("a").with(prop::receive_maximum(5)));
    a.subscribe("$share/g/t", 1);
    a.subscribe("plain", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 0..20);
    publish(&mut publisher, "plain", 1, 0..1);
    (0..5).for_each(|_| _ = a.expect_publish());
    let mut members = vec![Client::connect(&broker, &member("b"))];
    members[0].subscribe("$share/g/t", 1);
    a.unsubscribe(&[b"$share/g/t"]);
    a.reset();
    let mut received = Received::default();
    received.collect(&mut members, 20);
    received.assert_no_duplicates();
    let mut a = Client::connect(&broker, &member("a"));
    assert_eq!(a.recv_and_ack().topic(), "plain");
    a.expect_silence(QUIET);
}

/// SHR-5, INV-2: a member unsubscribes, and the broker restarts before the client disconnects. The
/// other member receives the messages, whether or not the former member's session then ends.
#[test]
fn an_unsubscribed_member_returns_its_messages_after_a_restart() {
    for (crashes, session_ends) in [(true, true), (true, false), (false, true)] {
        let mut broker = Broker::start();
        subscribe_and_disconnect(&broker, "b", "$share/g/t");
        let mut a = Client::connect(&broker, &member("a").with(prop::receive_maximum(5)));
        a.subscribe("$share/g/t", 1);
        let mut publisher = Client::connect(&broker, &Connect::v5("p"));
        publish(&mut publisher, "t", 1, 0..20);
        (0..5).for_each(|_| _ = a.expect_publish());
        a.unsubscribe(&[b"$share/g/t"]);
        if crashes {
            broker.kill_and_restart();
        } else {
            broker.restart();
        }
        if session_ends {
            assert!(!Client::connect(&broker, &Connect::v5("a")).session_present);
        }
        let mut members = [Client::connect(&broker, &member("b"))];
        let mut received = Received::default();
        received.collect(&mut members, 20);
        received.assert_no_duplicates();
        assert_eq!(broker.dropped("Session ended"), 0);
    }
}

/// SHR-15, SHR-4, SHR-5: the backlog of a group of APPLICATION clients also goes to the
/// first members that connect, and so do messages that a member returns.
#[test]
fn the_first_members_receive_the_backlog_of_an_application_group() {
    let (broker, _operator) = start_with_users(operator::setup_basic());
    for id in ["a", "b"] {
        let mut member = app(&broker, id);
        assert_eq!(member.subscribe("$share/g/t", 1), 1);
        member.disconnect();
    }
    let mut publisher = dev(&broker, "p");
    publish(&mut publisher, "t", 1, 0..400);
    let slow = member("a").user("app").with(prop::receive_maximum(5));
    let mut members = vec![Client::connect(&broker, &slow)];
    let mut received = Received::default();
    received.collect(&mut members, 50);
    members.push(app(&broker, "b"));
    publish(&mut publisher, "t", 1, 400..450);
    received.collect(&mut members, 450);
    received.assert_no_duplicates();
    received.assert_order();
    members.remove(1).disconnect();
    broker.await_metric("connectedSessions", 2.0);
    publish(&mut publisher, "t", 1, 450..500);
    let kept: Vec<usize> =
        (0..5).map(|_| members[0].expect_publish().payload().parse().unwrap()).collect();
    assert!(kept.into_iter().eq(450..455));
    members.remove(0).reset();
    members.push(app(&broker, "b"));
    received.collect(&mut members, 495);
    received.assert_no_duplicates();
    members[0].expect_silence(QUIET);
}

/// SHR-15: messages are delivered even if members reconnect constantly.
#[test]
fn constantly_reconnecting_members_lose_nothing() {
    const MESSAGES: usize = 1500;
    let broker = Broker::start();
    ["a", "b"].iter().for_each(|id| subscribe_and_disconnect(&broker, id, "$share/g/t"));
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 0..MESSAGES - 200);
    let slow = |id: &str| Client::connect(&broker, &member(id).with(prop::receive_maximum(20)));
    let mut members = vec![slow("a"), slow("b")];
    let mut received = Received::default();
    for round in 0..10 {
        let from = MESSAGES - 200 + round * 20;
        let target = from.min(received.counts.len() + 60);
        received.collect(&mut members, target);
        publish(&mut publisher, "t", 1, from..from + 20);
        let id = if round % 2 == 0 { "a" } else { "b" };
        let old = std::mem::replace(&mut members[round % 2], slow(id));
        drop(old);
    }
    received.collect(&mut members, MESSAGES);
}

/// When the last member leaves a group, its unacknowledged messages count as dropped, because no
/// other member can take them.
#[test]
fn messages_that_cannot_return_to_their_group_are_counted() {
    let broker = Broker::start();
    let mut a = Client::connect(&broker, &Connect::v5("a"));
    a.subscribe("$share/g/t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 1, 0..3);
    (0..3).for_each(|_| _ = a.expect_publish());
    a.unsubscribe(&[b"$share/g/t"]);
    a.reset();
    broker.eventually("the three unacknowledged messages count as dropped", |broker| {
        broker.dropped("Session ended") == 3
    });
}
