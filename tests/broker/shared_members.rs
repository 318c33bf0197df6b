//! Members of shared groups that connect and disconnect, with and without persistent sessions
//! (SHR-17, SHR-18, SHR-11, docs/decisions/010).

use std::time::Duration;

use sluice_harness::shared_groups::{Received, publish};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, prop, wire};

const QUIET: Duration = Duration::from_millis(150);

fn members(broker: &Broker, ids: std::ops::Range<usize>, filter: &str) -> Vec<Client> {
    let member = |number| {
        let mut member = Client::connect(broker, &Connect::v5(format!("m{number}")));
        assert_eq!(member.subscribe(filter, 1), 1);
        member
    };
    ids.map(member).collect()
}

/// SHR-17, TBMQ issues 88, 224 and 255: two members, and later six, receive equal shares of the
/// messages, in order and without duplicates, even with many topics.
#[test]
fn every_member_gets_its_share_of_many_topics() {
    const MESSAGES: usize = 1000;
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let mut group = members(&broker, 0..2, "$share/g/#");
    for (round, count) in [2, 6].into_iter().enumerate() {
        group.extend(members(&broker, group.len()..count, "$share/g/#"));
        for topic in 0..10 {
            let topic = format!("{round}/{topic}");
            publish(&mut publisher, &topic, 1, 0..MESSAGES / 10);
        }
        let mut received = Received::default();
        received.collect(&mut group, MESSAGES);
        received.assert_no_duplicates();
        received.assert_order();
        for member in 0..count {
            let share = received.count_of(member);
            let even_share = MESSAGES / count;
            assert!(
                (even_share - 1..=even_share + 1).contains(&share),
                "{member} of {count} got {share}"
            );
        }
    }
}

/// SHR-5: a clean stop returns the unacknowledged messages of a non-persistent member to its group
/// exactly once.
#[test]
fn a_stop_returns_the_messages_of_a_non_persistent_member_once() {
    let mut broker = Broker::start();
    let persistent = Connect::v5("persistent").persistent();
    Client::connect(&broker, &persistent).subscribe("$share/g/t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let mut slow = Client::connect(&broker, &Connect::v5("slow"));
    slow.subscribe("$share/g/t", 1);
    publish(&mut publisher, "t", 1, 0..100);
    (0..100).for_each(|_| _ = slow.expect_publish());
    broker.restart();
    assert_eq!(Client::connect(&broker, &persistent).drain_at_least(100, 2 * QUIET).len(), 100);
}

/// SHR-1: a hundred members receive equal shares. No message is lost while members connect and
/// disconnect.
#[test]
fn a_hundred_members_share_evenly_while_some_come_and_go() {
    const MEMBERS: usize = 100;
    const MESSAGES: usize = 2000;
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let mut group = members(&broker, 0..MEMBERS, "$share/g/t");
    publish(&mut publisher, "t", 1, 0..MESSAGES);
    let mut received = Received::default();
    received.collect(&mut group, MESSAGES);
    received.assert_no_duplicates();
    for member in 0..MEMBERS {
        let share = received.count_of(member);
        assert!((19..=21).contains(&share), "member {member} got {share} of {MESSAGES}");
    }
    // Some members disconnect before they have acknowledged their messages.
    for step in 0..10 {
        let from = MESSAGES + step * 50;
        publish(&mut publisher, "t", 1, from..from + 50);
        let leaving: Vec<Client> = group.drain(..5).collect();
        for (index, member) in leaving.into_iter().enumerate() {
            if index % 2 == 0 { member.reset() } else { member.disconnect() }
        }
        let first = MEMBERS + step * 5;
        group.extend(members(&broker, first..first + 5, "$share/g/t"));
    }
    received.collect(&mut group, MESSAGES + 500);
}

/// SHR-5: when a new connection takes over the client ID of a non-persistent member, the messages
/// in flight to that member go to the other members.
#[test]
fn a_takeover_of_a_non_persistent_member_loses_nothing() {
    const ROUNDS: usize = 10;
    const PER_ROUND: usize = 40;
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let mut staying = members(&broker, 0..1, "$share/g/t");
    let mut received = Received::default();
    for round in 0..ROUNDS {
        let _replaced = members(&broker, 1..2, "$share/g/t");
        let numbers = round * PER_ROUND..(round + 1) * PER_ROUND;
        std::thread::scope(|scope| {
            scope.spawn(|| publish(&mut publisher, "t", 1, numbers.clone()));
            Client::connect(&broker, &Connect::v5("m1"));
        });
        received.collect(&mut staying, numbers.end);
    }
}

/// SHR-18, SHR-5: when a member without a persistent session disconnects or loses its connection,
/// its unacknowledged messages go to the others, in order and without duplicates.
#[test]
fn unacknowledged_messages_of_a_non_persistent_member_go_to_the_others() {
    for is_reset in [false, true] {
        let broker = Broker::start();
        let slow = Connect::v5("slow").with(prop::receive_maximum(10));
        let mut slow = Client::connect(&broker, &slow);
        slow.subscribe("$share/g/t", 1);
        let mut publisher = Client::connect(&broker, &Connect::v5("p"));
        publish(&mut publisher, "t", 1, 0..50);
        // A member that joins can get any message that is not routed yet.
        broker.settle();
        let taken: Vec<String> = (0..5).map(|_| slow.recv_and_ack().payload()).collect();
        assert_eq!(taken, ["0", "1", "2", "3", "4"]);
        slow.ping();
        let mut others = members(&broker, 0..3, "$share/g/t");
        if is_reset {
            slow.reset()
        } else {
            slow.disconnect()
        }
        let mut received = Received::default();
        received.collect(&mut others, 45);
        received.assert_no_duplicates();
        received.assert_order();
        assert!(!received.counts.contains_key(&("t".to_owned(), 4)));
        publish(&mut publisher, "t", 1, 50..60);
        received.collect(&mut others, 55);
        received.assert_no_duplicates();
        others.iter_mut().for_each(|other| other.expect_silence(QUIET));
        assert_eq!(broker.dropped("Session ended"), 0);
    }
}

/// SHR-18, SHR-20, MQTT-4.8.2-5: QoS 2 messages that were sent to a member without a persistent
/// session are dropped when it disconnects. Unsent messages go to the remaining members.
#[test]
fn qos_2_messages_sent_to_a_non_persistent_member_end_with_its_session() {
    let broker = Broker::start();
    let slow = Connect::v5("slow").with(prop::receive_maximum(3));
    let mut slow = Client::connect(&broker, &slow);
    slow.subscribe("$share/g/t", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publish(&mut publisher, "t", 2, 0..20);
    (0..3).for_each(|_| _ = slow.expect_publish());
    let mut others = [Client::connect(&broker, &Connect::v5("other"))];
    others[0].subscribe("$share/g/t", 2);
    slow.reset();
    let mut received = Received::default();
    received.collect(&mut others, 17);
    received.assert_no_duplicates();
    assert!((3..20).all(|number| received.counts.contains_key(&("t".to_owned(), number))));
    others[0].expect_silence(QUIET);
}

/// SHR-11: a message counts as delivered when it is acknowledged, not when it is
/// written to the socket. Messages that a member did not read are delivered later.
#[test]
fn messages_that_a_member_does_not_read_are_delivered_later() {
    const MESSAGES: usize = 500;
    for persistent in [false, true] {
        // The socket holds more than 100 of the messages, but not all. The rest waits in the outbox,
        // or in the queue, which is not read while the socket is full.
        let broker = Start::new().env("NETTY_SO_SEND_BUFFER", 128).start();
        let connect = match persistent {
            true => Connect::v5("not reading").persistent(),
            false => Connect::v5("not reading"),
        };
        let mut not_reading =
            Client::open_with_small_buffer(&broker, Level::V5).handshake(&connect);
        not_reading.subscribe("$share/g/t", 1);
        let mut publisher = Client::connect(&broker, &Connect::v5("p"));
        let text = |number: usize| format!("{number:01000}");
        for number in 0..MESSAGES {
            let id = publisher.fresh_id();
            publisher.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], text(number)));
        }
        publisher.ping();
        broker.eventually("many messages are in flight", |broker| {
            broker.metric("flowControl_inflightCount") > Some(100.0)
        });
        let mut others = members(&broker, 0..1, "$share/g/t");
        not_reading.reset();
        let mut received = Received::default();
        if persistent {
            // Messages that were already sent to the persistent member wait until it reconnects.
            others.push(Client::connect(&broker, &connect));
        }
        // Returned messages can arrive after newer ones (docs/decisions/010).
        received.collect(&mut others, MESSAGES);
        received.assert_no_duplicates();
    }
}

/// SHR-5: a persistent session ends while its queue is still empty, because the messages that were
/// assigned to it are on their way through the log. The other member receives them.
#[test]
fn a_session_that_ends_with_an_empty_queue_loses_nothing() {
    const ROUNDS: usize = 40;
    const PER_ROUND: usize = 20;
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let mut staying = members(&broker, 0..1, "$share/g/t");
    let mut received = Received::default();
    for round in 0..ROUNDS {
        let client_id = format!("ending-{round}");
        let mut ending = Client::connect(&broker, &Connect::v5(&client_id).persistent());
        ending.subscribe("$share/g/t", 1);
        let ids = 1..=PER_ROUND as u16;
        let message = |(id, number): (u16, usize)| {
            wire::publish(Level::V5, QOS_1, "t", id, &[], number.to_string())
        };
        publisher.send(&ids.clone().zip(round * PER_ROUND..).flat_map(message).collect::<Vec<_>>());
        // Vary the delay, because the time that messages spend in the log depends on the disk.
        std::thread::sleep(Duration::from_micros(50 * round as u64));
        if round % 2 == 0 {
            Client::connect(&broker, &Connect::v5(&client_id));
        } else {
            ending.send(&wire::frame(0xE0, &[&[0, 5][..], &prop::session_expiry(0)].concat()));
        }
        publisher.expect_acks(AckKind::Puback, ids);
        received.collect(&mut staying, (round + 1) * PER_ROUND);
    }
}
