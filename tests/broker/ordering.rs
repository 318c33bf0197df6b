//! Order of messages (requirements `ORD-*`): messages of one publisher arrive in order, including
//! queued and resent messages.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_harness::services::on_cluster;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Publish, Random, Start, prop, wire,
};

/// Checks the order of each topic. The payloads are consecutive numbers, and repeated messages must
/// have DUP.
#[derive(Default)]
struct Order {
    next: BTreeMap<String, usize>,
}

impl Order {
    #[track_caller]
    fn check(&mut self, publish: &Publish) {
        let number: usize = publish.payload().parse().unwrap();
        let next = self.next.entry(publish.topic()).or_default();
        assert!(number <= *next, "{}: {number} arrived before {next}", publish.topic());
        if number == *next {
            *next += 1;
        } else {
            assert!(publish.dup, "{}: {number} was repeated without DUP", publish.topic());
        }
    }

    fn is_complete(&self, topics: usize, count: usize) -> bool {
        self.next.len() == topics && self.next.values().all(|next| *next == count)
    }
}

/// ORD-1, MQTT-4.6.0-5, -6: a subscriber that reconnects repeatedly receives all messages in the
/// order of publication. Live messages follow the queued ones.
#[test]
fn live_messages_follow_the_backlog() {
    const TOPICS: usize = 20;
    // In a cluster, each message and each reconnect takes several round trips to Kafka.
    let (per_topic, patience_ms) = if on_cluster() { (15, 500) } else { (60, 50) };
    let patience = Duration::from_millis(patience_ms);
    for qos in [1, 2] {
        let broker = Broker::start();
        let connect = Connect::v5("sub").persistent().with(prop::receive_maximum(30));
        let mut sub = Client::connect(&broker, &connect);
        sub.subscribe("ord/+", qos);
        let mut random = Random::seeded(u64::from(qos));
        let mut order = Order::default();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
                for number in 0..per_topic {
                    for topic in 0..TOPICS {
                        publisher.publish(format!("ord/{topic}"), number.to_string(), qos);
                    }
                }
            });
            while !order.is_complete(TOPICS, per_topic) {
                for _ in 0..random.below(60) {
                    let Some(publish) = sub.recv_and_ack_within(patience) else {
                        break;
                    };
                    order.check(&publish);
                }
                sub.reset();
                sub = Client::connect(&broker, &connect);
                assert!(sub.session_present);
            }
        });
    }
}

/// ORD-2 (one node), MQTT-4.6.0-5: with many publishers on one topic, the messages of each
/// publisher stay in order.
#[test]
fn many_publishers_on_one_topic_keep_their_order() {
    const PUBLISHERS: usize = 8;
    const PER_PUBLISHER: usize = 300;
    let broker = Broker::start();
    let mut sub = Client::connect(&broker, &Connect::v5("sub"));
    sub.subscribe("one", 1);
    std::thread::scope(|scope| {
        for number in 0..PUBLISHERS {
            let broker = &broker;
            scope.spawn(move || {
                let connect = Connect::v311(format!("pub{number}"));
                let mut publisher = Client::connect(broker, &connect);
                let publish = |index: usize| {
                    let text = format!("{number} {index}");
                    wire::publish(Level::V311, QOS_1, "one", index as u16 + 1, &[], text)
                };
                for index in 0..PER_PUBLISHER {
                    publisher.send(&publish(index));
                }
                let ids = 1..=PER_PUBLISHER as u16;
                publisher.expect_acks(AckKind::Puback, ids);
            });
        }
        let mut next = [0; PUBLISHERS];
        for _ in 0..PUBLISHERS * PER_PUBLISHER {
            let payload = sub.recv_and_ack().payload();
            let (number, index) = payload.split_once(' ').unwrap();
            let number: usize = number.parse().unwrap();
            assert_eq!(index.parse(), Ok(next[number]), "publisher {number}");
            next[number] += 1;
        }
    });
}

/// ORD-4, MQTT-4.4.0-1: after a reconnect and after a crash, unacknowledged messages are sent
/// again in the same order, with the same IDs and DUP=1.
#[test]
fn resends_keep_their_order_and_ids() {
    const WINDOW: usize = 50;
    let mut broker = Broker::start();
    let connect = Connect::v5("sub").persistent().with(prop::receive_maximum(WINDOW as u16));
    let mut sub = Client::connect(&broker, &connect);
    sub.subscribe("#", 2);
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    for number in 0..WINDOW + 10 {
        publisher.publish(format!("t{}", number % 7), number.to_string(), 1 + number as u8 % 2);
    }
    let fields = |publish: Publish| (publish.id, publish.qos, publish.topic(), publish.payload());
    let first: Vec<_> = (0..WINDOW).map(|_| fields(sub.expect_publish())).collect();
    sub.ping();
    sub.expect_silence(Duration::from_millis(50));
    for interruption in ["reconnect", "kill"] {
        sub.reset();
        if interruption == "kill" {
            broker.kill_and_restart();
        }
        sub = Client::connect(&broker, &connect);
        let resent: Vec<Publish> = (0..WINDOW).map(|_| sub.expect_publish()).collect();
        assert!(resent.iter().all(|publish| publish.dup), "{interruption}: DUP=1");
        let resent: Vec<_> = resent.into_iter().map(fields).collect();
        assert_eq!(resent, first, "{interruption}");
    }
}

/// ORD-5, MQTT-3.8.4-1: messages published after SUBACK are delivered. So are messages that the
/// same connection publishes right after SUBSCRIBE.
#[test]
fn a_subscription_is_active_when_suback_arrives() {
    let broker = Broker::start();
    let mut sub = Client::connect(&broker, &Connect::v5("sub"));
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    for round in 0..300 {
        let topic = format!("g/{round}/x");
        sub.subscribe(format!("g/{round}/#"), (round % 3) as u8);
        publisher.publish(&topic, round.to_string(), (round % 2) as u8);
        let received = sub.recv_and_ack();
        assert_eq!((received.topic(), received.payload()), (topic, round.to_string()));
    }
    for round in 0..100_u16 {
        let topic = format!("h/{round}");
        let subscribe = wire::subscribe(Level::V5, 1000 + round, &[], &[(topic.as_bytes(), 1)]);
        let publish = wire::publish(Level::V5, QOS_1, &topic, 2000 + round, &[], "own");
        sub.send(&wire::concat(&[&subscribe, &publish]));
        assert_eq!(sub.recv_and_ack().topic(), topic, "SUBSCRIBE and PUBLISH in one write");
    }
}

/// ORD-6, MQTT-4.6.0-2, INV-3: with 10 000 pipelined messages, acknowledgements and deliveries are
/// in the order of the packets, even if the broker is paused meanwhile.
#[test]
fn acknowledgements_and_deliveries_are_in_packet_order() {
    const MESSAGES: u16 = 10_000;
    let broker = Broker::start();
    let mut sub = Client::connect(&broker, &Connect::v311("sub").persistent());
    sub.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
    let mut chunk = Vec::new();
    for id in 1..=MESSAGES {
        chunk.extend(wire::publish(Level::V311, QOS_1, "t", id, &[], id.to_string()));
        if id % 1000 == 0 {
            publisher.send(&std::mem::take(&mut chunk));
        }
        if id == MESSAGES / 2 {
            broker.pause();
            std::thread::sleep(Duration::from_millis(200));
            broker.resume();
        }
    }
    for id in 1..=MESSAGES {
        match publisher.recv() {
            sluice_harness::support::Packet::Ack {
                kind: AckKind::Puback, id: acked_id, ..
            } => {
                assert_eq!(acked_id, id, "PUBACK in the order of PUBLISH");
            }
            other => panic!("unexpected {other:?}"),
        }
    }
    for id in 1..=MESSAGES {
        assert_eq!(sub.recv_and_ack().payload(), id.to_string());
    }
}

/// ORD-1: order is preserved when the fan-out is large enough to be split across threads.
#[test]
fn a_large_fan_out_keeps_the_order() {
    const MESSAGES: usize = 20;
    let broker = Start::new().env("SERVICE_WORKER_THREADS", 4).start();
    let subscriber = |number: usize| {
        let connect = Connect::v311(format!("sub-{number}"));
        let connect = if number < 150 { connect.persistent() } else { connect };
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("fan-out", 1);
        client
    };
    let subscribers: Vec<Client> = (0..300).map(subscriber).collect();
    let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
    for number in 0..MESSAGES {
        publisher.publish("fan-out", number.to_string(), 1);
    }
    for mut client in subscribers {
        for number in 0..MESSAGES {
            assert_eq!(client.recv_and_ack().payload(), number.to_string());
        }
        client.ping();
    }
}

/// INV-2, ORD-1: the threads that share a large fan-out also fill the queues of offline clients.
#[test]
fn a_large_fan_out_reaches_the_queues_of_offline_clients() {
    const MESSAGES: usize = 20;
    let mut broker = Start::new().env("SERVICE_WORKER_THREADS", 4).start();
    let sessions: Vec<_> =
        (0..200).map(|number| Connect::v311(format!("sub-{number}")).persistent()).collect();
    for session in &sessions {
        let mut client = Client::connect(&broker, session);
        client.subscribe("fan-out", 1);
        client.disconnect();
    }
    let mut publisher = Client::connect(&broker, &Connect::v311("pub"));
    for number in 0..MESSAGES {
        publisher.publish("fan-out", number.to_string(), 1);
    }
    broker.kill_and_restart();
    for session in &sessions {
        let mut client = Client::connect(&broker, session);
        for number in 0..MESSAGES {
            assert_eq!(client.recv_and_ack().payload(), number.to_string());
        }
        client.ping();
    }
}

/// INV-3: when one sync to disk stores the messages of many publishers, several threads send the
/// acknowledgements. Each publisher still receives its own in order.
#[test]
fn many_publishers_get_their_acknowledgements_in_order() {
    const ROUNDS: u16 = 20;
    let broker = Start::new().env("SERVICE_WORKER_THREADS", 4).start();
    let publisher = |number| Client::connect(&broker, &Connect::v311(format!("pub-{number}")));
    let mut publishers: Vec<Client> = (0..400).map(publisher).collect();
    for id in 1..=ROUNDS {
        // When the broker resumes, it finds a message on every socket.
        broker.pause();
        for publisher in &mut publishers {
            publisher.send(&wire::publish(Level::V311, QOS_1, "many", id, &[], "x"));
        }
        broker.resume();
        publishers[0].expect_acks(AckKind::Puback, [id]);
    }
    for publisher in &mut publishers[1..] {
        for expected in 1..=ROUNDS {
            match publisher.recv() {
                sluice_harness::support::Packet::Ack {
                    kind: AckKind::Puback, id, code, ..
                } => {
                    assert_eq!((id, code & 0x80), (expected, 0));
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    }
}
