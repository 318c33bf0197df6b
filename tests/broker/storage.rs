//! Stored messages and sessions after a restart (requirements `STO-*`).

use std::time::{Duration, Instant};

use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Publish, prop, wire};

/// STO-9, section 4.1, MQTT-3.8.4-8: for an offline client, neither QoS 0 messages nor messages
/// for QoS 0 subscriptions are queued.
#[test]
fn qos_0_messages_are_not_queued_for_offline_clients() {
    let mut broker = Broker::start();
    for connect in [Connect::v311("sub").persistent(), Connect::v5("sub5").persistent()] {
        let mut sub = Client::connect(&broker, &connect);
        sub.subscribe_with(&[(b"a", 1), (b"b", 0)], &[]);
        sub.disconnect();
        let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
        for round in 0..2 {
            publisher.publish("a", "0 on a", 0);
            publisher.publish("b", "1 on b", 1);
            publisher.publish("a", "1 on a", 1);
            if round == 1 {
                broker.kill_and_restart();
            }
            broker.settle();
            let mut sub = Client::connect(&broker, &connect);
            let received = sub.drain_at_least(1, Duration::from_millis(100));
            // After the crash, the last acknowledged message can be repeated with DUP=1.
            let limit = if round == 1 { 2 } else { 1 };
            assert!((1..=limit).contains(&received.len()), "{received:?}");
            assert!(received.iter().all(|publish| publish.payload() == "1 on a"), "{received:?}");
            sub.disconnect();
        }
    }
}

/// STO-11, MQTT-4.5.0-1: subscriptions are loaded before the listener starts, so the first message
/// after a crash reaches all subscribers.
#[test]
fn the_first_publish_after_a_restart_reaches_everyone() {
    const SESSIONS: usize = 40;
    const FILTERS: usize = 50;
    let mut broker = Broker::start();
    let connect = |number: usize| Connect::v5(format!("sub{number}")).persistent();
    for number in 0..SESSIONS {
        let mut sub = Client::connect(&broker, &connect(number));
        let filters: Vec<Vec<u8>> =
            (0..FILTERS).map(|filter| format!("f/{number}/{filter}").into_bytes()).collect();
        let mut requested: Vec<(&[u8], u8)> =
            filters.iter().map(|filter| (filter.as_slice(), 1)).collect();
        requested.push((b"early", 1));
        sub.subscribe_with(&requested, &[]);
        sub.disconnect();
    }
    broker.kill_and_restart();
    let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
    publisher.publish("early", "to all", 1);
    for number in 0..SESSIONS {
        publisher.publish(format!("f/{number}/{}", number % FILTERS), "to one", 1);
    }
    for number in 0..SESSIONS {
        let mut sub = Client::connect(&broker, &connect(number));
        assert_eq!(sub.recv_and_ack().payload(), "to all");
        assert_eq!(sub.recv_and_ack().topic(), format!("f/{number}/{}", number % FILTERS));
    }
}

/// Every PUBLISH property that the broker forwards to subscribers.
fn all_properties(number: usize) -> Vec<u8> {
    wire::concat(&[
        &prop::byte(0x01, 1),
        &prop::message_expiry(3600),
        &prop::text(0x03, "text/plain"),
        &prop::text(0x08, format!("answers/{number}")),
        &prop::text(0x09, [0, 1, number as u8]),
        &prop::user("a", number.to_string()),
        &prop::user("a", "twice"),
    ])
}

/// STO-12, MQTT-3.3.2-17, MQTT-4.5.0-1: after a crash, queued messages still have all properties in
/// order, their Subscription Identifiers, and their binary payloads. The first message arrives
/// without delay.
#[test]
fn queued_messages_keep_every_field_after_a_kill() {
    const MESSAGES: u16 = 1500;
    let mut broker = Broker::start();
    let connect = Connect::v5("sub").persistent();
    let mut sub = Client::connect(&broker, &connect);
    sub.subscribe_with(&[(b"plain/#", 2)], &prop::subscription_id(7));
    sub.subscribe_with(&[(b"plain/+", 1)], &prop::subscription_id(300));
    sub.subscribe_with(&[(b"$share/g/shared/#", 2)], &prop::subscription_id(9));
    sub.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    let topic =
        |id: u16| if id.is_multiple_of(2) { format!("plain/{id}") } else { format!("shared/{id}") };
    let payload = |id: u16| (0..id % 700).map(|index| (index ^ id) as u8).collect::<Vec<u8>>();
    for from in (1..=MESSAGES).step_by(500) {
        let ids = from..(from + 500).min(MESSAGES + 1);
        for id in ids.clone() {
            let properties = all_properties(usize::from(id));
            publisher.send(&wire::publish(
                Level::V5,
                QOS_1,
                topic(id),
                id,
                &properties,
                payload(id),
            ));
        }
        publisher.expect_acks(AckKind::Puback, ids);
    }
    broker.kill_and_restart();
    let mut sub = Client::connect(&broker, &connect);
    let waited = Instant::now();
    let mut received: Vec<Publish> = vec![sub.recv_and_ack()];
    assert!(waited.elapsed() < Duration::from_secs(5), "the first message was delayed");
    received.extend((1..MESSAGES).map(|_| sub.recv_and_ack()));
    // Messages of the shared subscription and those of plain ones are each in order.
    for first in [1, 2] {
        let expected: Vec<String> = (first..=MESSAGES).step_by(2).map(topic).collect();
        let filter = expected[0].split('/').next().unwrap();
        let received: Vec<String> = received.iter().map(Publish::topic).collect();
        assert!(received.iter().filter(|topic| topic.starts_with(filter)).eq(&expected));
    }
    received.sort_by_key(|publish| {
        publish.topic().rsplit('/').next().and_then(|id| id.parse::<u16>().ok())
    });
    for (id, publish) in (1..=MESSAGES).zip(&received) {
        assert_eq!((publish.topic(), &publish.payload), (topic(id), &payload(id)));
        let expected: Vec<u32> = if id.is_multiple_of(2) { vec![7, 300] } else { vec![9] };
        assert_eq!(publish.properties.subscription_ids(), expected, "{id}");
        assert_eq!(publish.properties.number(0x01), Some(1));
        let expiry = publish.properties.number(0x02).unwrap();
        assert!((3500..=3600).contains(&expiry), "expiry {expiry}");
        assert_eq!(publish.properties.bytes(0x03), Some(b"text/plain".as_slice()));
        let answers = format!("answers/{id}");
        assert_eq!(publish.properties.bytes(0x08), Some(answers.as_bytes()));
        assert_eq!(publish.properties.bytes(0x09), Some([0, 1, id as u8].as_slice()));
        let user = [("a".to_owned(), id.to_string()), ("a".to_owned(), "twice".to_owned())];
        assert_eq!(publish.properties.user(), user);
    }
    sub.expect_no_more(&broker);
}

/// STO-3, MQTT-4.3.2-4, MQTT-4.5.0-1: a publisher pipelines messages for an offline client, and
/// repeats the unacknowledged ones after a crash. All arrive, at QoS 2 without duplicates.
/// (The tests in `tests/crash` also simulate the loss of unsynced data.)
#[test]
fn acknowledged_messages_survive_kills_while_publishing() {
    const MESSAGES: u16 = 400;
    for qos in [1_u8, 2] {
        let mut broker = Broker::start();
        let sub = Connect::v5("sub").persistent();
        Client::connect(&broker, &sub).subscribe("t", qos);
        let connect = Connect::v311("pub").persistent();
        let mut first = 1;
        while first <= MESSAGES {
            let mut publisher = Client::connect(&broker, &connect);
            let dup = if first > 1 { 8 } else { 0 };
            for id in first..=MESSAGES {
                let text = id.to_string();
                publisher.send(&wire::publish(Level::V311, dup | qos << 1, "t", id, &[], text));
            }
            let kind = if qos == 1 { AckKind::Puback } else { AckKind::Pubrec };
            let until = (first + 150).min(MESSAGES);
            publisher.expect_acks(kind, first..=until);
            first = until + 1;
            if first <= MESSAGES {
                broker.kill_and_restart();
            } else if qos == 2 {
                for id in 1..=MESSAGES {
                    publisher.send(&wire::ack(6, id));
                    publisher.wait_for_ack(AckKind::Pubcomp, id);
                }
            }
        }
        let mut sub = Client::connect(&broker, &sub);
        let received = sub.drain_at_least(usize::from(MESSAGES), Duration::from_millis(300));
        let mut next = 1;
        for publish in &received {
            let number: u16 = publish.payload().parse().unwrap();
            assert!(number <= next, "{next} is missing before {number}");
            assert!(number == next || qos == 1, "{number} was repeated at QoS 2");
            next = next.max(number + 1);
        }
        assert_eq!(next, MESSAGES + 1, "QoS {qos}: all messages arrived");
    }
}
