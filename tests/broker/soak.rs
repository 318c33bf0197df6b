//! Runs slow, stalled, crashing and flooding clients together, with random behaviour. The number of
//! lost messages must equal the broker's drop counters, and no state may remain afterwards.

use std::collections::BTreeMap;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Publish, Random, SetOnDrop, TIMEOUT, prop, wire,
};

/// Clients without a persistent session. They stay connected for a whole round, so any message that
/// they miss was dropped. `stalled1` subscribes at QoS 1, the others at QoS 0.
const TRANSIENT: [&str; 4] = ["fast", "slow0", "stalled0", "stalled1"];
/// Persistent sessions, which receive every message.
const PERSISTENT: [&str; 3] = ["reconnecting1", "reconnecting2", "slow"];
const PUBLISHERS: usize = 2;

/// Gauges that are 0 when all clients have disconnected.
const GAUGES: [&str; 10] = [
    "connectedSessions",
    "allClientSessions",
    "subscriptions",
    "nonWritableClients",
    "heldReaders",
    "inboundBudgetUsedBytes",
    "publishLogLagBytes",
    "flowControl_inflightCount",
    "flowControl_delayedQueueSize",
    "lastWillClients",
];

/// One round: clients connect, exchange messages, and disconnect.
struct Round<'a> {
    broker: &'a Broker,
    seed: u64,
    /// Makes the publishers wait until the `TRANSIENT` and `PERSISTENT` clients have subscribed.
    ready: Barrier,
    /// Tells the publishers to stop.
    stop_publishing: AtomicBool,
    /// Set once all published messages have been routed.
    all_routed: AtomicBool,
    published: AtomicUsize,
}

impl Round<'_> {
    fn random(&self, role: u64) -> Random {
        Random::seeded(self.seed.wrapping_mul(31).wrapping_add(role))
    }

    fn is_all_routed(&self) -> bool {
        self.all_routed.load(Ordering::Acquire)
    }

    /// Publishes bursts of random size at QoS 1.
    fn publish(&self, index: usize) {
        let mut random = self.random(index as u64);
        let mut client = Client::connect(self.broker, &Connect::v5(format!("p{index}")));
        self.ready.wait();
        let mut number = 0;
        while !self.stop_publishing.load(Ordering::Relaxed) {
            let burst = 1 + random.below(20) as u16;
            let size = 16_usize << random.below(8);
            let frame = |n: u16| {
                let payload = format!("{:<size$}", format!("{index} {}", number + usize::from(n)));
                wire::publish(Level::V5, QOS_1, format!("s/{index}"), 1 + n, &[], payload)
            };
            client.send(&(0..burst).flat_map(frame).collect::<Vec<u8>>());
            client.expect_acks(AckKind::Puback, 1..=burst);
            number += usize::from(burst);
            std::thread::sleep(Duration::from_millis(random.below(8) as u64));
        }
        self.published.fetch_add(number, Ordering::Release);
        client.disconnect();
    }

    /// Publishes at QoS 0 to a topic without subscribers, and returns the number of messages.
    fn flood(&self) -> usize {
        let mut random = self.random(100);
        let mut client = Client::connect(self.broker, &Connect::v5("flood"));
        let mut sent = 0;
        while !self.stop_publishing.load(Ordering::Relaxed) {
            let burst = random.below(200);
            let frame = wire::publish(Level::V5, QOS_0, "flood", 0, &[], [b'x'; 300]);
            client.send(&frame.repeat(burst));
            client.ping();
            sent += burst;
            std::thread::sleep(Duration::from_millis(random.below(20) as u64));
        }
        client.disconnect();
        sent
    }

    /// Receives messages at this client's pace until the end of the round, and returns the count.
    fn receive(&self, index: usize) -> usize {
        let (id, mut random) = (TRANSIENT[index], self.random(200 + index as u64));
        let connect = Connect::v5(id).with(prop::receive_maximum(10));
        let mut client = match id {
            "fast" => Client::connect(self.broker, &connect),
            _ => Client::open_with_small_buffer(self.broker, Level::V5).handshake(&connect),
        };
        client.subscribe("s/#", u8::from(id == "stalled1"));
        let (mut seen, mut received) = (Seen::default(), 0);
        self.ready.wait();
        while !self.is_all_routed() {
            if id.starts_with("stalled") {
                std::thread::sleep(Duration::from_millis(20));
                continue;
            }
            if let Some(publish) = client.recv_and_ack_within(Duration::from_millis(20)) {
                seen.check_order(id, &publish);
                received += 1;
            }
            if id == "slow0" {
                std::thread::sleep(Duration::from_millis(random.below(30) as u64));
            }
        }
        let mut quiet = 0;
        while quiet < 2 {
            // PINGRESP follows the messages that were sent before it. Messages that waited for
            // credit arrive later, so repeat until two pings in a row bring no message.
            client.ping();
            let rest = client.drain(Duration::ZERO);
            rest.iter().for_each(|publish| seen.check_order(id, publish));
            received += rest.len();
            quiet = if rest.is_empty() { quiet + 1 } else { 0 };
        }
        client.disconnect();
        received
    }

    /// Receives every message with a persistent session. All clients except `slow` reconnect at
    /// random.
    fn receive_with_session(&self, index: usize) {
        let (id, mut random) = (PERSISTENT[index], self.random(300 + index as u64));
        let connect = Connect::v5(id).persistent().with(prop::receive_maximum(50));
        let open = || match id {
            "slow" => Client::open_with_small_buffer(self.broker, Level::V5).handshake(&connect),
            _ => Client::connect(self.broker, &connect),
        };
        let mut client = open();
        client.subscribe("s/#", 1);
        let mut seen = Seen::default();
        self.ready.wait();
        let published = || self.published.load(Ordering::Acquire);
        let mut last_progress = Instant::now();
        while !self.is_all_routed() || seen.count() < published() {
            let before = seen.count();
            let count = random.below(150);
            for _ in 0..count {
                let Some(publish) = client.recv_and_ack_within(Duration::from_millis(20)) else {
                    break;
                };
                seen.check_complete(id, &publish);
                if id == "slow" && !self.is_all_routed() {
                    std::thread::sleep(Duration::from_millis(random.below(10) as u64));
                }
            }
            if seen.count() > before || !self.is_all_routed() {
                last_progress = Instant::now();
            }
            assert!(
                last_progress.elapsed() < TIMEOUT,
                "{id} received only {} of {} messages, seed {}",
                seen.count(),
                published(),
                self.seed
            );
            if id != "slow" && !self.is_all_routed() {
                match random.below(3) {
                    0 => client.reset(),
                    1 => client.disconnect(),
                    // The connection stays open, and the next one takes over.
                    _ => {}
                }
                client = open();
                assert!(client.session_present, "{id}");
            }
        }
        client.ping();
        client.disconnect();
        Client::connect(self.broker, &Connect::v5(id)).disconnect();
    }

    /// Connects repeatedly, receives only a few messages, and breaks the connection.
    fn crash_repeatedly(&self) {
        let mut random = self.random(400);
        while !self.is_all_routed() {
            let connect = Connect::v5("crashing").with(prop::receive_maximum(5));
            let mut client =
                Client::open_with_small_buffer(self.broker, Level::V5).handshake(&connect);
            client.subscribe("s/#", random.below(2) as u8);
            for _ in 0..random.below(30) {
                client.recv_and_ack_within(Duration::from_millis(10));
            }
            client.reset();
        }
    }
}

/// The next expected number of each publisher.
#[derive(Default)]
struct Seen(BTreeMap<String, usize>);

impl Seen {
    fn number(publish: &Publish) -> (String, usize) {
        let payload = publish.payload();
        let (publisher, number) = payload.trim_end().split_once(' ').unwrap();
        (publisher.to_owned(), number.parse().unwrap())
    }

    /// Messages can be missing, but not reordered.
    fn check_order(&mut self, id: &str, publish: &Publish) {
        let (publisher, number) = Self::number(publish);
        let next = self.0.entry(publisher).or_default();
        assert!(number >= *next, "{id}: {number} after {next}");
        *next = number + 1;
    }

    /// No message is missing, and repeated ones have DUP.
    fn check_complete(&mut self, id: &str, publish: &Publish) {
        let (publisher, number) = Self::number(publish);
        let next = self.0.entry(publisher).or_default();
        assert!(number == *next || number < *next && publish.dup, "{id}: {number}, not {next}");
        *next = (*next).max(number + 1);
    }

    fn count(&self) -> usize {
        self.0.values().sum()
    }
}

/// The number of dropped messages of each client.
type Losses = BTreeMap<&'static str, usize>;

/// Runs one round, adds to `losses`, and returns the number of published QoS 1 messages.
fn round(broker: &Broker, seed: u64, time: Duration, losses: &mut Losses) -> usize {
    let round = Round {
        broker,
        seed,
        ready: Barrier::new(TRANSIENT.len() + PERSISTENT.len() + PUBLISHERS),
        stop_publishing: AtomicBool::new(false),
        all_routed: AtomicBool::new(false),
        published: AtomicUsize::new(0),
    };
    let round = &round;
    std::thread::scope(|scope| {
        // The scope waits for the subscribers even after a panic, and they wait for this flag.
        let all_routed = SetOnDrop(&round.all_routed);
        let transient: Vec<_> =
            (0..TRANSIENT.len()).map(|index| scope.spawn(move || round.receive(index))).collect();
        let persistent: Vec<_> = (0..PERSISTENT.len())
            .map(|index| scope.spawn(move || round.receive_with_session(index)))
            .collect();
        let crashing = scope.spawn(|| round.crash_repeatedly());
        let flood = scope.spawn(|| round.flood());
        let publishers: Vec<_> =
            (0..PUBLISHERS).map(|index| scope.spawn(move || round.publish(index))).collect();
        std::thread::sleep(time);
        round.stop_publishing.store(true, Ordering::Relaxed);
        publishers.into_iter().for_each(|thread| thread.join().unwrap());
        *losses.entry("flood").or_default() += flood.join().unwrap();
        broker.settle();
        drop(all_routed);
        let published = round.published.load(Ordering::Acquire);
        for (id, subscriber) in TRANSIENT.into_iter().zip(transient) {
            *losses.entry(id).or_default() += published - subscriber.join().unwrap();
        }
        persistent.into_iter().for_each(|thread| thread.join().unwrap());
        crashing.join().unwrap();
        published
    })
}

/// The number of dropped messages that the REST API reports for this query.
fn dropped_messages(broker: &Broker, query: &str) -> usize {
    let path = format!("/api/dropped-messages?pageSize=1&{query}");
    let response: Value = Operator::login(broker).get(&path).ok();
    response["totalCount"].as_u64().expect("a sum") as usize
}

/// Memory is checked only in runs of at least this many seconds.
const LONG_RUN_SECONDS: u64 = 900;
/// The memory check ignores this many initial rounds, during which caches and buffers fill.
const WARM_UP: usize = 10;
/// Memory differs by up to a tenth between rounds, so the test compares medians over this many
/// rounds.
const SAMPLE: usize = 10;

fn median(rounds: &[u64]) -> u64 {
    let mut rounds = rounds.to_vec();
    rounds.sort_unstable();
    rounds[rounds.len() / 2]
}

/// Resident memory at rest: the minimum of several samples. In a long run, the samples span more
/// than the 10 s for which the allocator keeps free pages.
fn memory_at_rest(broker: &Broker, long: bool) -> u64 {
    let measure = |_| {
        std::thread::sleep(Duration::from_millis(200));
        broker.rss_kib()
    };
    (0..if long { 65 } else { 5 }).map(measure).min().unwrap()
}

/// OUT-2, OUT-3, OUT-4, DEV-1 to DEV-3, RM-2, MET-1, MET-2, INV-2, INV-4, INV-7: persistent
/// sessions receive every message in order, and any repeated message has DUP. The REST API lists
/// the messages that other clients missed as dropped, and its total equals `droppedMsgs_total`. All
/// gauges return to 0. The test runs for `SLUICE_TESTS_SOAK_SECONDS` (default 4). In runs of 900 s
/// or more, memory must not grow by more than 10 %.
#[test]
fn misbehaving_clients_lose_only_counted_messages_and_leave_no_state() {
    let seconds = std::env::var("SLUICE_TESTS_SOAK_SECONDS").ok().and_then(|s| s.parse().ok());
    let seconds: u64 = seconds.unwrap_or(4);
    let broker = operator::setup()
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .env("NETTY_SO_SEND_BUFFER", 8)
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 65_535)
        .start();
    let seed = u64::from(std::process::id());
    let round_duration = Duration::from_secs((seconds / 2).clamp(1, 10));
    let (start, mut losses, mut published) = (Instant::now(), Losses::new(), 0);
    let mut memory = Vec::new();
    while memory.len() < 2 || start.elapsed().as_secs() < seconds {
        let number = memory.len() as u64;
        published += round(&broker, seed + number, round_duration, &mut losses);
        for gauge in GAUGES {
            broker.await_metric(gauge, 0.0);
        }
        memory.push(memory_at_rest(&broker, seconds >= LONG_RUN_SECONDS));
    }
    for (id, lost) in &losses {
        assert_eq!(
            dropped_messages(&broker, &format!("clientId={id}")),
            *lost,
            "{id}, seed {seed}"
        );
    }
    assert_eq!(dropped_messages(&broker, "") as f64, broker.metric("droppedMsgs_total").unwrap());
    assert_eq!(broker.dropped("No subscribers"), losses["flood"]);
    eprintln!("soak: {published} published in {} rounds, lost {losses:?}", memory.len());
    if seconds >= LONG_RUN_SECONDS {
        assert!(memory.len() >= WARM_UP + 2 * SAMPLE, "{} rounds", memory.len());
        let start = median(&memory[WARM_UP..WARM_UP + SAMPLE]);
        let end = median(&memory[memory.len() - SAMPLE..]);
        eprintln!("soak: {start} KiB at the start, {end} KiB at the end: {memory:?}");
        assert!(end <= start + start / 10, "from {start} to {end} KiB: {memory:?}");
    }
}
