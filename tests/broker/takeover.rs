//! Session takeover (requirements `TKO-*`): a new connection with the same client ID replaces the
//! old one. `tests/cluster` tests this with several nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Random, Will, prop, wire,
};

const SECOND: Duration = Duration::from_secs(1);

/// TKO-1, MQTT-3.1.4-3 (v5), MQTT-3.1.4-2 (3.1.1): the replaced client receives 0x8E in MQTT 5,
/// and nothing in older versions, whatever version the new client uses.
#[test]
fn the_replaced_client_is_told_why() {
    let broker = Broker::start();
    for old in Level::ALL {
        for new in Level::ALL {
            let mut a = Client::connect(&broker, &Connect::new(old, "x"));
            let mut b = Client::connect(&broker, &Connect::new(new, "x"));
            a.expect_disconnect(&[0x8E]);
            b.ping();
            b.disconnect();
        }
    }
    assert_eq!(broker.metric("sessionTakeovers_total"), Some(9.0));
}

/// TKO-2, MQTT-4.1.0-1: the new connection keeps its session and subscriptions when the old socket
/// is closed, at once or two seconds later.
#[test]
fn the_end_of_the_old_connection_does_not_affect_the_new_one() {
    const CLIENTS: usize = 200;
    let broker = Broker::start();
    let connect = |number: usize| {
        let id = format!("x{number}");
        match number % 4 {
            0 => Connect::v5(id),
            1 => Connect::v5(id).persistent(),
            2 => Connect::v311(id),
            _ => Connect::v311(id).persistent(),
        }
    };
    let join = |number: usize| {
        let mut client = Client::connect(&broker, &connect(number));
        client.subscribe(format!("to/{number}"), 1);
        client
    };
    let mut old: Vec<Client> = (0..CLIENTS).map(join).collect();
    let mut new: Vec<Client> = (0..CLIENTS).map(join).collect();
    let held = old.split_off(CLIENTS / 2);
    old.into_iter().for_each(Client::reset);
    thread::sleep(2 * SECOND);
    drop(held);
    thread::sleep(SECOND);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..CLIENTS {
        publisher.publish(format!("to/{number}"), "m", 1);
    }
    for (number, client) in new.iter_mut().enumerate() {
        assert_eq!(client.recv_and_ack().topic(), format!("to/{number}"));
        client.ping();
    }
    broker.await_metric("allClientSessions", CLIENTS as f64 + 1.0);
    broker.await_metric("subscriptions", CLIENTS as f64);
}

/// TKO-2: a subscription that is made right after a takeover is kept.
#[test]
fn a_subscription_right_after_a_takeover_is_kept() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let mut before: Option<Client> = None;
    for round in 0..60 {
        let connect = if round % 2 == 0 { Connect::v5("x") } else { Connect::v5("x").persistent() };
        let mut client = Client::connect(&broker, &connect);
        // The old connection sends UNSUBSCRIBE just after it has been replaced.
        if let Some(mut before) = before.take() {
            before.try_send(&wire::unsubscribe(Level::V5, 9, &[b"t"]));
            before.reset();
        }
        assert!(client.subscribe("t", 1) < 0x80);
        publisher.publish("t", round.to_string(), 1);
        assert_eq!(client.recv_and_ack().payload(), round.to_string());
        before = Some(client);
    }
}

/// TKO-2: the broker reads a CONNECT only after its client has closed the connection.
#[test]
fn a_connect_that_was_given_up_takes_no_session() {
    let broker = Broker::start();
    let mut given_up = Client::open(&broker, Level::V5);
    let mut client = Client::connect(&broker, &Connect::v5("x").persistent());
    client.subscribe("t", 1);
    let refused = broker.metric("connectionRefused_total");
    broker.pause();
    given_up.send(&Connect::v5("x").bytes());
    drop(given_up);
    broker.resume();
    broker.eventually("it is refused", |broker| broker.metric("connectionRefused_total") > refused);
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "kept", 1);
    assert_eq!(client.recv_and_ack().payload(), "kept");
}

/// DISCONNECT that ends the session.
fn disconnect_with_expiry_0() -> Vec<u8> {
    wire::frame(0xE0, &wire::concat(&[&[0, 5], &prop::session_expiry(0)]))
}

/// MQTT-3.1.2-10, MQTT-3.14.4-3: a client sends a message and DISCONNECT, and reconnects at once.
/// The message is delivered, and the Will is not published.
#[test]
fn disconnect_is_processed_before_an_immediate_reconnect() {
    const ROUNDS: usize = 100;
    let broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("w/#", 1);
    for connect in [Connect::v311("x"), Connect::v311("x").persistent(), Connect::v5("x")] {
        let level = connect.level;
        let connect = connect.will(Will::new("w/will", "will"));
        let mut open = Vec::new();
        for round in 0..ROUNDS {
            let mut client = Client::connect(&broker, &connect);
            let message = wire::publish(level, QOS_0, "w/alive", 0, &[], round.to_string());
            client.send(&wire::concat(&[&message, &wire::DISCONNECT]));
            // Half of the clients keep their sockets open until the broker closes the connection.
            open.extend((round % 2 == 0).then_some(client));
        }
        for round in 0..ROUNDS {
            assert_eq!(watcher.recv_and_ack().payload(), round.to_string(), "{connect:?}");
        }
        watcher.expect_silence(SECOND / 5);
        open.into_iter().for_each(|mut client| _ = client.expect_close());
    }
    broker.await_metric("lastWillClients", 0.0);
}

/// MQTT-3.2.2-3: a session that DISCONNECT has ended is not resumed by an immediate CONNECT.
#[test]
fn a_session_ended_by_disconnect_is_not_resumed() {
    let broker = Broker::start();
    for round in 0..100 {
        let mut client = Client::connect(&broker, &Connect::v5("x").persistent().resume());
        assert!(!client.session_present, "round {round}");
        let subscribe = wire::subscribe(Level::V5, 1, &[], &[(b"t", 1)]);
        let before = if round % 2 == 0 { subscribe } else { Vec::new() };
        client.send(&wire::concat(&[&before, &disconnect_with_expiry_0()]));
    }
    broker.await_metric("allClientSessions", 0.0);
}

/// MQTT-3.14.4-3: many connections send CONNECT, a message and DISCONNECT in one write. Each
/// message is delivered, and no Will is published.
#[test]
fn pipelined_connections_end_with_their_own_disconnect() {
    let broker = Broker::start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("w/#", 1);
    let connect = Connect::v311("x").will(Will::new("w/will", "will"));
    let connect_and_disconnect = |round: usize| {
        let mut client = Client::open(&broker, Level::V311);
        let message = wire::publish(Level::V311, QOS_0, "w/alive", 0, &[], round.to_string());
        client.send(&wire::concat(&[&connect.bytes(), &message, &wire::DISCONNECT]));
        client
    };
    let clients: Vec<Client> = (0..20).map(connect_and_disconnect).collect();
    let mut seen: Vec<usize> =
        (0..20).map(|_| watcher.recv_and_ack().payload().parse().unwrap()).collect();
    seen.sort_unstable();
    assert!(seen.into_iter().eq(0..20));
    watcher.expect_silence(SECOND / 5);
    drop(clients);
}

/// MQTT-3.1.4-3: an old connection that keeps sending does not delay the new one for long.
#[test]
fn an_old_connection_that_keeps_sending_is_closed() {
    let broker = Broker::start();
    let mut old = Client::connect(&broker, &Connect::v5("x"));
    let deadline = Instant::now() + 10 * SECOND;
    thread::scope(|scope| {
        scope.spawn(|| {
            let messages = wire::publish(Level::V5, QOS_0, "t", 0, &[], [0; 100]).repeat(100);
            while Instant::now() < deadline && old.try_send(&messages) {}
        });
        thread::sleep(SECOND / 5);
        let start = Instant::now();
        let mut new = Client::connect(&broker, &Connect::v5("x"));
        let waited = start.elapsed();
        new.ping();
        assert!(waited < 3 * SECOND, "the new connection waited {waited:?}");
    });
}

/// MQTT-4.13.1-1: a client that is still sending can read DISCONNECT before the connection is
/// reset.
#[test]
fn a_replaced_client_that_is_still_sending_is_told_why() {
    let broker = Broker::start();
    let mut old = Client::connect(&broker, &Connect::v5("x"));
    let _new = Client::connect(&broker, &Connect::v5("x"));
    for packet in 0..100 {
        assert!(old.try_send(&wire::PINGREQ), "reset before packet {packet}");
        thread::sleep(Duration::from_millis(5));
    }
    old.expect_disconnect(&[0x8E]);
}

/// The first delivery of a message.
struct FirstDelivery {
    order: usize,
    id: u16,
}

/// TKO-4, MQTT-3.1.2-5, MQTT-4.4.0-1: no acknowledged message is lost by takeovers. Repeated
/// messages have DUP and the same packet ID, and new ones are in order.
#[test]
fn takeovers_under_load_lose_nothing() {
    const TAKEOVERS: usize = 100;
    let broker = Broker::start();
    let connect = Connect::v5("x").persistent();
    let mut client = Client::connect(&broker, &connect);
    client.subscribe("t", 1);
    let stop = AtomicBool::new(false);
    let mut seen: BTreeMap<usize, FirstDelivery> = BTreeMap::new();
    let acked = thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
            let mut acked = 0;
            while !stop.load(Ordering::Relaxed) {
                assert!(publisher.publish("t", acked.to_string(), 1) < 0x80);
                acked += 1;
                thread::sleep(Duration::from_millis(1));
            }
            acked
        });
        for _ in 0..TAKEOVERS {
            let deadline = Instant::now() + Duration::from_millis(15);
            while Instant::now() < deadline {
                if let Some(packet) = client.recv_within(Duration::from_millis(5)) {
                    record(&mut seen, &packet, Some(&mut client));
                }
            }
            let next = Client::connect(&broker, &connect);
            assert!(next.session_present);
            let mut replaced = std::mem::replace(&mut client, next);
            let closed = replaced.expect_close();
            assert_eq!(closed.reason(), Some(0x8E));
            closed.packets.iter().for_each(|packet| record(&mut seen, packet, None));
        }
        stop.store(true, Ordering::Relaxed);
        publisher.join().unwrap()
    });
    while seen.len() < acked {
        let packet = client.recv();
        record(&mut seen, &packet, Some(&mut client));
    }
    assert!(acked > TAKEOVERS, "only {acked} were published");
    assert!(seen.keys().copied().eq(0..acked), "every acknowledged message is received");
    let orders: Vec<usize> = seen.values().map(|seen| seen.order).collect();
    assert!(orders.is_sorted(), "messages were reordered: {orders:?}");
}

/// Records a PUBLISH, and acknowledges it if its connection is still open.
#[track_caller]
fn record(seen: &mut BTreeMap<usize, FirstDelivery>, packet: &Packet, client: Option<&mut Client>) {
    let Packet::Publish(publish) = packet else { return };
    let number: usize = publish.payload().parse().unwrap();
    let order = seen.len();
    match seen.get(&number) {
        None => drop(seen.insert(number, FirstDelivery { order, id: publish.id })),
        Some(seen) => {
            assert!(publish.dup, "{number} was repeated without DUP");
            assert_eq!(publish.id, seen.id, "{number} was repeated with another packet id");
        }
    }
    if let Some(client) = client {
        client.try_send(&wire::ack(4, publish.id));
    }
}

/// TKO-4: the last message before or during a takeover reaches the new connection even if no
/// further message follows.
#[test]
fn the_last_message_before_a_takeover_is_delivered() {
    let broker = Broker::start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let connect = Connect::v5("x").persistent();
    let mut client = Client::connect(&broker, &connect);
    client.subscribe("t", 1);
    for round in 0..150 {
        let payload = round.to_string();
        let id = publisher.fresh_id();
        publisher.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], &payload));
        let next = Client::connect(&broker, &connect);
        drop(std::mem::replace(&mut client, next));
        assert_eq!(client.recv_and_ack().payload(), payload);
        assert_eq!(publisher.wait_for_ack(AckKind::Puback, id), 0);
        // Make sure that the broker has read the PUBACK, or the next round would get this message
        // again.
        client.ping();
    }
}

/// TKO-6: a client ID has one connection, which receives all messages.
#[test]
fn only_the_newest_connection_receives_messages() {
    let broker = Broker::start();
    let mut a = Client::connect(&broker, &Connect::v5("x"));
    a.subscribe("t", 1);
    let mut b = Client::connect(&broker, &Connect::v311("x"));
    b.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..100 {
        publisher.publish("t", number.to_string(), 1);
    }
    for number in 0..100 {
        assert_eq!(b.recv_and_ack().payload(), number.to_string());
    }
    let closed = a.expect_close();
    assert_eq!(closed.packets.len(), 1, "the replaced client received {closed:?}");
    broker.await_metric("connectedSessions", 2.0);
    broker.await_metric("allClientSessions", 2.0);
}

/// TKO-7: many clients share a few client IDs, subscribe and unsubscribe at random, and break
/// their connections while another client publishes. Other clients are not affected, and no state
/// remains.
#[test]
fn many_clients_with_the_same_id_do_not_affect_others() {
    let mut broker = Broker::start();
    let mut healthy = Client::connect(&broker, &Connect::v5("healthy"));
    healthy.subscribe("healthy", 1);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for seed in 0..16 {
            let (broker, stop) = (&broker, &stop);
            scope.spawn(move || {
                let mut random = Random::seeded(seed + 1);
                while !stop.load(Ordering::Relaxed) {
                    connect_and_subscribe_randomly(broker, &mut random);
                }
            });
        }
        scope.spawn(|| {
            let mut flood = Client::connect(&broker, &Connect::v5("flood"));
            while !stop.load(Ordering::Relaxed) {
                for number in 0..25 {
                    flood.publish(format!("r/{number}/x"), "flood", 0);
                }
                flood.ping();
                thread::sleep(Duration::from_millis(5));
            }
        });
        let deadline = Instant::now() + 3 * SECOND;
        while Instant::now() < deadline {
            healthy.publish("healthy", "alive", 1);
            assert_eq!(healthy.recv_and_ack().payload(), "alive");
        }
        stop.store(true, Ordering::Relaxed);
    });
    // End the remaining sessions with a clean start. The broker may process the CONNECT of an
    // aborted connection later, which creates a session again, so retry.
    broker.eventually("only the healthy client's session is left", |broker| {
        for number in 1..=5 {
            let clean = Connect::v5(format!("x{number}"));
            let mut client = Client::open(broker, clean.level);
            client.send(&clean.bytes());
            match client.recv() {
                // A late CONNECT can also take over this connection, so sending may fail.
                Packet::Connack { code: 0, .. } => {
                    client.try_send(&wire::DISCONNECT);
                    client.expect_close();
                }
                // Other connections with this client ID are still waiting for the session.
                Packet::Connack { code: 0x88 | 0x89, .. } => return false,
                other => panic!("CONNECT was answered with {other:?}"),
            }
        }
        broker.metric("allClientSessions") == Some(1.0)
    });
    broker.await_metric("subscriptions", 1.0);
    broker.await_metric("connectedSessions", 1.0);
    assert!(broker.is_running());
}

/// Connects with one of five client IDs, subscribes and unsubscribes at random, and then closes or
/// resets the connection.
fn connect_and_subscribe_randomly(broker: &Broker, random: &mut Random) {
    let id = format!("x{}", random.below(5) + 1);
    let level = *random.pick(&Level::ALL);
    let connect = Connect::new(level, id);
    let connect = if random.below(2) == 0 { connect.persistent() } else { connect };
    let mut client = Client::open(broker, level);
    let mut alive = client.try_send(&connect.bytes());
    for packet in 1..=10 {
        let filter = match random.below(3) {
            0 => format!("r/{}/x", random.below(25)),
            1 => format!("r/{}/#", random.below(25)),
            _ => format!("$share/g/r/{}/+", random.below(25)),
        };
        let filter = filter.as_bytes();
        let bytes = match random.below(3) {
            0 => wire::unsubscribe(level, packet, &[filter]),
            _ => wire::subscribe(level, packet, &[], &[(filter, random.below(3) as u8)]),
        };
        alive = alive && client.try_send(&bytes);
    }
    drop(client.recv_within(Duration::from_millis(random.below(40) as u64)));
    if random.below(3) > 0 {
        client.reset();
    }
}

/// TKO-8: two clients keep taking over each other's session. Each receives DISCONNECT 0x8E, other
/// clients are not affected, the client ID stays usable, and no new metric series appear.
#[test]
fn two_clients_competing_for_an_id_do_not_affect_others() {
    let broker = Broker::start();
    let mut healthy = Client::connect(&broker, &Connect::v5("healthy"));
    healthy.subscribe("healthy", 1);
    // The periodic check may report the duplicate ID, in one series for all clients.
    let is_counted = |line: &&str| !line.starts_with('#') && !line.starts_with("sluiceProblems{");
    let series = |broker: &Broker| {
        let page = broker.scrape();
        page.lines().filter(is_counted).count()
    };
    healthy.publish("healthy", "before", 1);
    healthy.recv_and_ack();
    let before = series(&broker);
    let (stop, takeovers) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let mut client = Client::connect(&broker, &Connect::v5("x"));
                    while !stop.load(Ordering::Relaxed) {
                        match client.recv_within(Duration::from_millis(50)) {
                            None => {}
                            Some(Packet::Disconnect { code: 0x8E, .. }) => {
                                takeovers.fetch_add(1, Ordering::Relaxed);
                                break;
                            }
                            Some(other) => panic!("{other:?}"),
                        }
                    }
                }
            });
        }
        for number in 0..200 {
            healthy.publish("healthy", number.to_string(), 1);
            assert_eq!(healthy.recv_and_ack().payload(), number.to_string());
            thread::sleep(Duration::from_millis(10));
        }
        stop.store(true, Ordering::Relaxed);
    });
    let takeovers = takeovers.into_inner();
    assert!(takeovers > 20, "only {takeovers} takeovers");
    assert!(broker.metric("sessionTakeovers_total") >= Some(takeovers as f64));
    assert_eq!(series(&broker), before, "metric series");
    Client::connect(&broker, &Connect::v5("x")).ping();
}
