//! PAR-6: random valid and invalid packets on many connections, compared with a model of who must
//! receive what.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_harness::support::{Broker, Client, Connect, Level, Random, hex, matches, wire};

const CLIENTS: usize = 12;
const TOPICS: [&str; 5] = ["r", "r/a", "r/b", "r/a/x", "r/b/x"];
const FILTERS: [&str; 8] = ["r", "r/#", "r/+", "r/a", "r/+/x", "r/a/#", "#", "+/a/x"];
/// Filters of shared subscriptions.
const SHARED: [&str; 3] = ["$share/g1/r/#", "$share/g1/r/a", "$share/g2/r/+"];
/// Packets that always make the broker close the connection.
const INVALID_PACKETS: [&str; 5] =
    ["20020000", "c00100", "360600016100016d", "80030001 00", "0000"];

/// A client and its part of the model.
struct ModelClient {
    client: Client,
    filters: Vec<String>,
    /// Expected messages of non-shared subscriptions.
    expected: Vec<String>,
    /// Received messages of all subscriptions.
    received: Vec<String>,
}

struct RandomTest {
    broker: Broker,
    random: Random,
    peers: Vec<ModelClient>,
    /// For each message, the number of groups that must receive it.
    shared: BTreeMap<String, usize>,
    publisher: Client,
}

impl RandomTest {
    fn new(seed: u64) -> RandomTest {
        let broker = Broker::start();
        let peers = (0..CLIENTS).map(|number| ModelClient::connect(&broker, number)).collect();
        let publisher = Client::connect(&broker, &Connect::v5("publisher"));
        let random = Random::seeded(seed);
        RandomTest { broker, random, peers, shared: BTreeMap::new(), publisher }
    }

    fn step(&mut self, number: usize) {
        let index = self.random.below(CLIENTS);
        match self.random.below(20) {
            0..6 => self.subscribe(index),
            6..9 => self.unsubscribe(index),
            9..17 => self.publish(number),
            17 => self.reconnect(index, false),
            18 => self.reconnect(index, true),
            _ => self.peers[index].client.ping(),
        }
    }

    fn subscribe(&mut self, index: usize) {
        let filters: Vec<&str> = FILTERS.iter().chain(&SHARED).copied().collect();
        let filter = (*self.random.pick(&filters)).to_owned();
        let peer = &mut self.peers[index];
        assert!(peer.client.subscribe(&filter, 1) < 0x80, "{filter}");
        if !peer.filters.contains(&filter) {
            peer.filters.push(filter);
        }
    }

    /// Waits for in-flight messages first, because the model does not know which member of a
    /// group receives them.
    fn unsubscribe(&mut self, index: usize) {
        self.check();
        let peer = &mut self.peers[index];
        if peer.filters.is_empty() {
            return;
        }
        let filter = peer.filters.swap_remove(self.random.below(peer.filters.len()));
        peer.client.unsubscribe(&[filter.as_bytes()]);
    }

    fn publish(&mut self, number: usize) {
        let topic = *self.random.pick(&TOPICS);
        let payload = format!("{number} {topic}");
        let mut groups: Vec<&str> = Vec::new();
        for peer in &mut self.peers {
            let plain = |filter: &String| !filter.starts_with('$') && matches(filter, topic);
            if peer.filters.iter().any(plain) {
                peer.expected.push(payload.clone());
            }
            let shared_filters = peer.filters.iter().filter(|filter| {
                let parts: Vec<&str> = filter.splitn(3, '/').collect();
                filter.starts_with('$') && matches(parts[2], topic)
            });
            groups.extend(shared_filters.map(String::as_str));
        }
        groups.sort_unstable();
        groups.dedup();
        self.shared.insert(payload.clone(), groups.len());
        let qos = self.random.below(2) as u8 + 1;
        assert!(self.publisher.publish(topic, payload, qos) < 0x80);
    }

    /// Disconnects, normally or by an invalid packet, and connects with a new session.
    fn reconnect(&mut self, index: usize, with_error: bool) {
        self.check();
        let peer = &mut self.peers[index];
        if with_error {
            peer.client.try_send(&hex(self.random.pick::<&str>(&INVALID_PACKETS)));
            peer.client.expect_close();
        } else {
            peer.client.send(&wire::DISCONNECT);
            peer.client.expect_close();
        }
        peer.client = Client::connect(&self.broker, &ModelClient::options(index));
        peer.filters.clear();
    }

    /// Waits for all expected messages, and compares them.
    fn check(&mut self) {
        let expected: usize = self.shared.values().sum::<usize>()
            + self.peers.iter().map(|peer| peer.expected.len()).sum::<usize>();
        let mut quiet = 0;
        while self.peers.iter().map(|peer| peer.received.len()).sum::<usize>() < expected {
            let mut received = 0;
            for peer in &mut self.peers {
                let wait = Duration::from_millis(2);
                while let Some(publish) = peer.client.recv_and_ack_within(wait) {
                    peer.received.push(publish.payload());
                    received += 1;
                }
            }
            quiet = if received > 0 { 0 } else { quiet + 1 };
            assert!(quiet < 400, "messages are missing: {}", self.describe());
        }
        self.compare();
    }

    /// Checks that every non-shared subscription received its messages, and that the remaining
    /// messages are exactly those expected for the shared groups.
    fn compare(&mut self) {
        let mut remaining: BTreeMap<String, usize> = BTreeMap::new();
        let state = self.describe();
        for peer in &mut self.peers {
            for due in peer.expected.drain(..) {
                let index = peer.received.iter().position(|payload| *payload == due);
                let index = index.unwrap_or_else(|| panic!("{due} is missing: {state}"));
                peer.received.swap_remove(index);
            }
            peer.received.drain(..).for_each(|payload| *remaining.entry(payload).or_default() += 1);
        }
        self.shared.retain(|_, count| *count > 0);
        assert_eq!(remaining, self.shared, "messages for shared groups: {state}");
        self.shared.clear();
    }

    fn describe(&self) -> String {
        let line = |(number, peer): (usize, &ModelClient)| {
            format!(
                "{number}: {:?} expected {:?} received {:?}",
                peer.filters, peer.expected, peer.received
            )
        };
        let lines: Vec<String> = self.peers.iter().enumerate().map(line).collect();
        format!("expected for groups {:?}\n{}", self.shared, lines.join("\n"))
    }
}

impl ModelClient {
    fn options(number: usize) -> Connect {
        let level = [Level::V5, Level::V311, Level::V31][number % 3];
        Connect::new(level, format!("peer{number}"))
    }

    fn connect(broker: &Broker, number: usize) -> ModelClient {
        let client = Client::connect(broker, &ModelClient::options(number));
        ModelClient { client, filters: Vec::new(), expected: Vec::new(), received: Vec::new() }
    }
}

/// PAR-6, SHR-1: deliveries match the model, and memory does not grow.
#[test]
fn random_sequences_match_the_model() {
    for seed in [1, 2, 3] {
        eprintln!("seed {seed}");
        let mut test = RandomTest::new(seed);
        let before = test.broker.rss_kib();
        for number in 0..400 {
            test.step(number);
        }
        test.check();
        for peer in &mut test.peers {
            peer.client.expect_no_more(&test.broker);
        }
        let growth = test.broker.rss_kib().saturating_sub(before);
        assert!(growth < 32 * 1024, "memory grew by {growth} KiB");
    }
}
