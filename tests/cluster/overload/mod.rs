//! Publishers send faster than the cluster can route (docs/decisions/034).

mod bursts;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{Broker, Client, Connect, Level, SetOnDrop, Start, Will, wire};

use crate::nodes::{nodes, nodes_from, payloads};

/// How often a thread of the flood checks whether the test has ended.
const POLL: Duration = Duration::from_millis(200);
const MAX_PUBLISHER_THREADS: usize = 50;

/// Publishers that send their next messages as soon as the previous ones are acknowledged.
#[derive(Clone, Copy)]
struct Flood {
    publishers: usize,
    in_flight: u16,
    payload_bytes: usize,
    /// Persistent sessions, each of which gets every message.
    subscribers: usize,
    /// A publisher that has waited this long connects again, and repeats its messages.
    patience: Duration,
}

const FAN_OUT: Flood = Flood {
    publishers: 1,
    in_flight: 100,
    payload_bytes: 64,
    subscribers: 100,
    patience: Duration::MAX,
};

impl Flood {
    /// Runs `test` once the cluster has begun to hold the publishers back.
    fn during(self, nodes: &[Broker], test: impl FnOnce()) {
        let (stop, ready) = (&AtomicBool::new(false), &AtomicUsize::new(0));
        let connect =
            &|number: usize, connect| Client::connect(&nodes[number % nodes.len()], &connect);
        let is_ready = &|| ready.load(Ordering::Acquire) == self.subscribers + self.publishers;
        let threads = self.publishers.min(MAX_PUBLISHER_THREADS);
        thread::scope(|scope| {
            let _stop = SetOnDrop(stop);
            for number in 0..self.subscribers {
                scope.spawn(move || {
                    let mut client =
                        connect(number, Connect::v5(format!("s{number}")).persistent());
                    client.subscribe("flood", 1);
                    ready.fetch_add(1, Ordering::AcqRel);
                    while !stop.load(Ordering::Acquire) {
                        client.recv_and_ack_within(POLL);
                    }
                });
            }
            for first in 0..threads {
                scope.spawn(move || {
                    let publisher = |number| connect(number, Connect::v5(format!("p{number}")));
                    let mut clients: Vec<Client> =
                        (first..self.publishers).step_by(threads).map(publisher).collect();
                    ready.fetch_add(clients.len(), Ordering::AcqRel);
                    while !is_ready() && !stop.load(Ordering::Acquire) {
                        thread::sleep(POLL);
                    }
                    self.publish(&mut clients, |index| publisher(first + index * threads), stop);
                });
            }
            nodes[0].eventually("the clients of the flood are connected", |_| is_ready());
            nodes[0].eventually("a publisher waits", |node| node.metric("heldReaders") > Some(0.0));
            test();
        });
    }

    fn publish(
        self,
        clients: &mut [Client],
        reconnect: impl Fn(usize) -> Client,
        stop: &AtomicBool,
    ) {
        let payload = "x".repeat(self.payload_bytes);
        let packet = |id| wire::publish(Level::V5, QOS_1, "flood", id, &[], &payload);
        let burst: Vec<u8> = (1..=self.in_flight).flat_map(packet).collect();
        clients.iter_mut().for_each(|client| client.send(&burst));
        let mut sent_at = vec![Instant::now(); clients.len()];
        for index in (0..clients.len()).cycle() {
            let mut acknowledged = 0;
            while acknowledged < self.in_flight {
                if stop.load(Ordering::Acquire) {
                    return;
                }
                if clients[index].recv_within(POLL).is_some() {
                    acknowledged += 1;
                } else if sent_at[index].elapsed() > self.patience {
                    clients[index] = reconnect(index);
                    break;
                }
            }
            clients[index].send(&burst);
            sent_at[index] = Instant::now();
        }
    }
}

fn assert_light_clients_are_served(flood: Flood) {
    assert_light_clients_are_served_by(&nodes(2, &["WARN"]), flood);
}

/// Sensors connect and publish during the flood. Each has a new client ID, so that some share a
/// partition with the flood.
fn assert_light_clients_are_served_by(nodes: &[Broker], flood: Flood) {
    /// Far above the usual times, because tests share their machine.
    const MAX_DELAY: Duration = Duration::from_secs(10);
    let mut subscriber = Client::connect(&nodes[1], &Connect::v5("display").persistent());
    subscriber.subscribe("sensor", 1);
    flood.during(nodes, || {
        for number in 0..16 {
            let started = Instant::now();
            let connect = Connect::v5(format!("sensor{number}")).persistent();
            let mut sensor = Client::connect(&nodes[number % 2], &connect);
            let connack = started.elapsed();
            assert_eq!(sensor.publish("sensor", number.to_string(), 1), 0);
            let puback = started.elapsed() - connack;
            assert_eq!(subscriber.recv_and_ack().payload(), number.to_string());
            let delivery = started.elapsed() - connack;
            println!("CONNACK {connack:.2?}, PUBACK {puback:.2?}, delivery {delivery:.2?}");
            assert!(started.elapsed() < MAX_DELAY);
            thread::sleep(POLL);
        }
        for node in nodes {
            let (status, body) = node.get("/actuator/health");
            assert_eq!(status, 200, "{body}");
        }
    });
}

/// IN-8: the cost of a message is the number of its copies.
#[test]
fn a_fast_publisher_with_many_subscribers_does_not_hold_up_light_clients() {
    assert_light_clients_are_served(FAN_OUT);
}

/// MQTT-3.14.4-3, INV-7: the client does not wait for its old connection to close. Its messages
/// make it a heavy publisher, so they wait at the gate, with the DISCONNECT behind them.
#[test]
fn a_client_that_disconnects_and_moves_under_overload_loses_nothing_and_has_no_will() {
    const MOVES: usize = 12;
    const MESSAGES: usize = 400;
    let nodes = nodes(2, &["WARN"]);
    let mut observer = Client::connect(&nodes[0], &Connect::v5("observer"));
    observer.subscribe("mover", 0);
    Flood { publishers: 20, ..FAN_OUT }.during(&nodes, || {
        let connect = Connect::v5("mover").will(Will::new("mover", "will"));
        let mut expected: Vec<String> = (0..MOVES * MESSAGES).map(|n| n.to_string()).collect();
        for (round, payloads) in expected.chunks(MESSAGES).enumerate() {
            let mut mover = Client::connect(&nodes[round % 2], &connect);
            for payload in payloads {
                mover.send(&wire::publish(Level::V5, QOS_0, "mover", 0, &[], payload));
            }
            mover.send(&wire::DISCONNECT);
        }
        // Only this connection ends without a DISCONNECT.
        let last = Connect::v5("mover").will(Will::new("mover", "last will"));
        drop(Client::connect(&nodes[MOVES % 2], &last));
        expected.push("last will".into());
        assert_eq!(payloads(&mut observer, expected.len()), expected);
    });
}

mod long {
    use super::*;

    /// IN-8
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn many_publishers_of_small_batches_do_not_hold_up_light_clients() {
        assert_light_clients_are_served(Flood {
            publishers: 5000,
            in_flight: 10,
            subscribers: 6,
            ..FAN_OUT
        });
    }

    /// IN-8
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn long_bursts_do_not_hold_up_light_clients() {
        assert_light_clients_are_served(Flood {
            publishers: 300,
            in_flight: 1000,
            subscribers: 1,
            ..FAN_OUT
        });
    }

    /// IN-8
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn many_publishers_of_large_messages_do_not_hold_up_light_clients() {
        assert_light_clients_are_served(Flood {
            publishers: 1000,
            in_flight: 2,
            payload_bytes: 20_000,
            subscribers: 1,
            ..FAN_OUT
        });
    }

    /// IN-8: the messages of a connection that is taken over must not skip the gate.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn publishers_that_time_out_and_reconnect_do_not_hold_up_light_clients() {
        assert_light_clients_are_served(Flood {
            publishers: 300,
            in_flight: 1000,
            subscribers: 1,
            patience: Duration::from_secs(2),
            ..FAN_OUT
        });
    }

    /// IN-8
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn reconnects_do_not_hold_up_light_clients_with_default_partitions() {
        let nodes = nodes_from(&Start::new().default_partitions(), &[vec![], vec![]], &["WARN"]);
        let patience = Duration::from_secs(2);
        let flood = Flood { publishers: 300, in_flight: 1000, subscribers: 1, patience, ..FAN_OUT };
        assert_light_clients_are_served_by(&nodes, flood);
    }
}
