//! Within the allowed lag, Kafka absorbs a burst, and routing catches up (IN-8).

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use sluice_harness::services::services;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, SetOnDrop, Start, wire};

/// A publisher has two such chunks of messages in flight, which is the Receive Maximum.
const CHUNK: usize = 500;
const PROBE_PAUSE: Duration = Duration::from_millis(500);
const MAX_NODE_MIB: u64 = 1024;

fn start_nodes(start: Start, count: usize, allowed_seconds: u32) -> Vec<Broker> {
    let prefix = services().prefix();
    let start = start
        .env("TB_KAFKA_PREFIX", &prefix)
        .env("CACHE_PREFIX", &prefix)
        .env("QUEUE_DISPATCH_LAG_ALLOWED_SECONDS", allowed_seconds)
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 1_000_000);
    let node = |number| start.clone().env("TB_SERVICE_ID", format!("node{number}")).start();
    (0..count).map(node).collect()
}

/// Calls `work` with each number below `count`, in a thread of its own.
fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|number| scope.spawn(move || work(number))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn routed_messages(nodes: &[Broker]) -> usize {
    let name = r#"incomingPublishMsg_consumed_total{consumerId="0",statsName="totalMsgs"}"#;
    nodes.iter().map(|node| node.metric(name).unwrap() as usize).sum()
}

#[derive(Clone, Copy, Debug)]
struct Burst {
    publishers: usize,
    messages_each: usize,
    /// Persistent sessions, each of which gets every message.
    subscribers: usize,
}

impl Burst {
    fn assert_is_absorbed(self, nodes: &[Broker], with_backlog: impl FnOnce()) {
        // By default, a publisher is never ahead by as much as has been routed.
        assert!(self.deliver(nodes, with_backlog) < 0.5, "the publishers have waited for routing");
    }

    /// Calls `with_backlog` as soon as the burst is acknowledged. Returns the fraction that had been
    /// routed by then.
    fn deliver(self, nodes: &[Broker], with_backlog: impl FnOnce()) -> f64 {
        let subscribers = in_parallel(self.subscribers, |number| {
            let connect = Connect::v5(format!("s{number}")).persistent();
            let mut client = Client::connect(&nodes[number % nodes.len()], &connect);
            assert_eq!(client.subscribe("burst", 1), 1);
            client
        });
        let (total, earlier) = (self.publishers * self.messages_each, routed_messages(nodes));
        let (stop, started) = (AtomicBool::new(false), Instant::now());
        let (routed, worst) = thread::scope(|scope| {
            let stop_probes = SetOnDrop(&stop);
            let probes = scope.spawn(|| probe_until(nodes, &stop));
            let receive = |client| scope.spawn(move || self.receive(client));
            let receivers: Vec<_> = subscribers.into_iter().map(receive).collect();
            let _connections = self.publish(nodes, "burst");
            let (time, routed) = (started.elapsed(), routed_messages(nodes) - earlier);
            println!("{self:?}: acknowledged after {time:.1?}, with {routed} routed");
            with_backlog();
            // The publishers move. The new node of a lone one gets no report until the very end.
            in_parallel(self.publishers, |number| {
                let last = self.messages_each..self.messages_each + 1;
                publish(&nodes[(number + 1) % nodes.len()], number, "burst", last)
            });
            receivers.into_iter().for_each(|receiver| receiver.join().unwrap());
            println!("delivered after {:.1?}", started.elapsed());
            drop(stop_probes);
            (routed, probes.join().unwrap())
        });
        println!("{worst:.2?}");
        assert!(worst.node_mib < MAX_NODE_MIB);
        routed as f64 / total as f64
    }

    fn publish(self, nodes: &[Broker], topic: &str) -> Vec<Client> {
        in_parallel(self.publishers, |number| {
            publish(&nodes[number % nodes.len()], number, topic, 0..self.messages_each)
        })
    }

    /// Expects each message once, in the order of its publisher.
    fn receive(self, mut client: Client) {
        let mut expected = vec![0; self.publishers];
        let mut acks = Vec::new();
        for count in 1..=self.publishers * (self.messages_each + 1) {
            let message = client.expect_publish();
            let number =
                |at: usize| u32::from_be_bytes(message.payload[at..at + 4].try_into().unwrap());
            let next = &mut expected[number(0) as usize];
            assert_eq!(number(4), *next);
            *next += 1;
            // A write for each message would take the CPU time that the nodes need.
            acks.extend(wire::ack(4, message.id));
            if count % 50 == 0 {
                client.send(&std::mem::take(&mut acks));
            }
        }
        client.send(&acks);
        client.expect_silence(Duration::from_millis(100));
    }
}

/// Connects, and returns once all messages are acknowledged. Each has 64 bytes.
fn publish(node: &Broker, publisher: usize, topic: &str, numbers: Range<usize>) -> Client {
    let mut client = Client::connect(node, &Connect::v5(format!("p{publisher}")));
    let id = |number: usize| (number % (2 * CHUNK) + 1) as u16;
    let packet = |number: usize| {
        let [from, count] = [publisher, number].map(|value| (value as u32).to_be_bytes());
        let payload = wire::concat(&[&from, &count, &[0; 56]]);
        wire::publish(Level::V5, QOS_1, topic, id(number), &[], payload)
    };
    let mut previous = 0..0;
    for first in numbers.clone().step_by(CHUNK) {
        let chunk = first..numbers.end.min(first + CHUNK);
        client.send(&chunk.clone().map(packet).collect::<Vec<_>>().concat());
        client.expect_acks(AckKind::Puback, std::mem::replace(&mut previous, chunk).map(id));
    }
    client.expect_acks(AckKind::Puback, previous.map(id));
    client
}

#[derive(Debug, Default)]
struct Worst {
    connect: Duration,
    subscribe: Duration,
    qos_2_exchange: Duration,
    lag_ms: u64,
    node_mib: u64,
}

fn timed<T>(longest: &mut Duration, step: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = step();
    *longest = started.elapsed().max(*longest);
    result
}

/// Checks that all nodes are healthy, and serve new clients.
fn probe_until(nodes: &[Broker], stop: &AtomicBool) -> Worst {
    let mut worst = Worst::default();
    for number in (0_usize..).take_while(|_| !stop.load(Ordering::Acquire)) {
        let (id, index) = (format!("sensor{number}"), number % nodes.len());
        let connect = Connect::v5(&id).persistent();
        let mut sensor = timed(&mut worst.connect, || Client::connect(&nodes[index], &connect));
        assert_eq!(timed(&mut worst.subscribe, || sensor.subscribe(&id, 1)), 1);
        // On the other nodes, the reports for these messages would satisfy the health check.
        if index == 0 {
            assert!(timed(&mut worst.qos_2_exchange, || sensor.publish("sensor", "", 2)) < 0x80);
        }
        for node in nodes {
            let (status, body) = node.get("/actuator/health");
            assert_eq!(status, 200, "{body}");
            worst.lag_ms = worst.lag_ms.max(node.metric("publishLogLagMs").unwrap() as u64);
            worst.node_mib = worst.node_mib.max(node.rss_kib() >> 10);
        }
        thread::sleep(PROBE_PAUSE);
    }
    worst
}

/// The burst fits into one read-ahead, but its copies need many round trips to the queues.
#[test]
fn a_burst_is_acknowledged_before_it_is_routed() {
    let nodes = start_nodes(Start::new(), 2, 60);
    Burst { publishers: 1, messages_each: 900, subscribers: 100 }.assert_is_absorbed(&nodes, || ());
}

mod long {
    use super::*;

    /// Routing a large burst can take two minutes. With less allowed lag, its publishers must wait.
    const ENOUGH_SECONDS: u32 = 300;

    /// The full size needs a release build in `SLUICE_BIN`. A debug build gets a tenth.
    fn large_burst(publishers: usize, allowed_seconds: u32) -> (Vec<Broker>, Burst) {
        let (start, messages) = match std::env::var_os("SLUICE_BIN") {
            Some(program) => (Start::new().program(program), 500_000),
            None => (Start::new(), 50_000),
        };
        let start = start
            .default_timeouts()
            .env("TB_KAFKA_PUBLISH_PARTITIONS", 12)
            .env("TB_KAFKA_QUEUE_PARTITIONS", 12);
        let burst = Burst { publishers, messages_each: messages / publishers, subscribers: 10 };
        (start_nodes(start, 3, allowed_seconds), burst)
    }

    fn compare_with_no_subscribers(publishers: usize) {
        let (nodes, burst) = large_burst(publishers, ENOUGH_SECONDS);
        let (started, messages) = (Instant::now(), publishers * burst.messages_each);
        burst.publish(&nodes, "nobody");
        println!("without subscribers: acknowledged after {:.1?}", started.elapsed());
        nodes[0].eventually("routing has caught up", |_| routed_messages(&nodes) >= messages);
        burst.assert_is_absorbed(&nodes, || ());
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_large_burst_of_one_publisher_is_absorbed() {
        compare_with_no_subscribers(1);
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_large_burst_of_ten_publishers_is_absorbed() {
        compare_with_no_subscribers(10);
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_burst_beyond_the_allowed_lag_waits_and_arrives_whole() {
        let (nodes, burst) = large_burst(10, 2);
        assert!(burst.deliver(&nodes, || ()) > 0.5, "the publishers have not waited for routing");
    }

    /// Its dispatchers stop in the middle of a read.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_node_that_stops_leaves_its_backlog_to_the_others() {
        let (mut nodes, burst) = large_burst(10, ENOUGH_SECONDS);
        let mut leaving = nodes.pop().unwrap();
        burst.assert_is_absorbed(&nodes, || {
            let started = Instant::now();
            leaving.stop();
            println!("a node has stopped in {:.1?}", started.elapsed());
        });
    }
}
