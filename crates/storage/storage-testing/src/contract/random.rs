//! Random sequences of appends, acknowledgements, PUBRECs, packet ID reservations, commits, crashes
//! and restarts, compared with a simple model. Each failure names its seed.

use std::collections::{BTreeMap, BTreeSet};

use sluice_storage::{PacketIdRange, QueueKey};

use super::harness::{FIRST, device_queue, id_range, text};
use super::{Factory, Harness, Options};

const STEPS: u32 = 120;
/// The queue is compared with the model once in this many steps.
const CHECK_EVERY: u32 = 5;

/// A xorshift generator.
#[derive(Debug)]
pub(super) struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// The expected state of the queue.
#[derive(Debug, Default)]
struct Model {
    /// All messages that were added, by sequence number.
    texts: BTreeMap<u64, String>,
    /// Acknowledged messages. After a crash, they may be in the queue again.
    acked: BTreeSet<u64>,
    /// Messages that were acknowledged since the last crash. They must not be in the queue.
    acked_since_crash: BTreeSet<u64>,
    /// Messages whose PUBREC has arrived.
    pubrecs: BTreeSet<u64>,
    id_ranges: Vec<PacketIdRange>,
    published: u64,
}

impl Model {
    fn publish(&mut self, count: u64) -> Vec<String> {
        let texts: Vec<String> = (0..count).map(|n| (self.published + n).to_string()).collect();
        for text in &texts {
            self.published += 1;
            self.texts.insert(self.published, text.clone());
        }
        texts
    }

    /// Compares the messages that were read from the queue with the model.
    fn check(&mut self, found: &[(u64, String, bool)], context: &str) {
        let mut queued = BTreeSet::new();
        for (seq, text, has_pubrec) in found {
            assert!(queued.insert(*seq), "{context}: {seq} was read twice");
            assert_eq!(self.texts.get(seq), Some(text), "{context}: sequence {seq}");
            assert!(
                !self.acked_since_crash.contains(seq),
                "{context}: {seq} reappeared without a crash"
            );
            if self.pubrecs.contains(seq) {
                assert!(has_pubrec, "{context}: the PUBREC of {seq} is lost");
            }
            // If a crash has restored the message, it must be acknowledged again.
            self.acked.remove(seq);
        }
        for seq in self.texts.keys() {
            assert!(queued.contains(seq) || self.acked.contains(seq), "{context}: {seq} is lost");
        }
    }
}

/// Returns the sequence number and text of each queued message, and whether its PUBREC has arrived.
async fn read_all(harness: &Harness, queue: &QueueKey) -> Vec<(u64, String, bool)> {
    let (mut after, mut messages) = (0, Vec::new());
    loop {
        let page = harness.page(queue, FIRST, after, 5).await;
        let Some(last) = page.messages.last() else { return messages };
        after = last.seq;
        messages.extend(
            page.messages
                .iter()
                .map(|queued| (queued.seq, text(&queued.message), queued.has_pubrec)),
        );
    }
}

/// Performs one random operation on both the engine and the model.
async fn step(harness: &mut Harness, queue: &QueueKey, model: &mut Model, rng: &mut Xorshift) {
    match rng.below(12) {
        // Publish a batch, and usually route it.
        0..4 => {
            let texts = model.publish(1 + rng.below(4));
            let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
            harness.publish(&texts).await;
            if rng.below(3) > 0 {
                harness.route(queue, FIRST).await;
            }
        }
        // Acknowledge messages, sometimes out of order.
        4..7 => {
            harness.route(queue, FIRST).await;
            let queued = read_all(harness, queue).await;
            let start = if rng.below(3) == 0 { rng.below(4) as usize } else { 0 };
            let picked = queued.iter().skip(start).take(1 + rng.below(6) as usize);
            let seqs: Vec<u64> = picked.map(|(seq, ..)| *seq).collect();
            let sent_below = seqs.last().map_or(0, |last| last + 1);
            if seqs.is_empty() {
                harness.stores.queues.session.close(queue, FIRST, sent_below);
            } else {
                harness.stores.queues.session.ack(queue, FIRST, &seqs, sent_below);
            }
            model.acked.extend(&seqs);
            model.acked_since_crash.extend(&seqs);
        }
        // Record PUBRECs.
        7 => {
            harness.route(queue, FIRST).await;
            let queued = read_all(harness, queue).await;
            let seqs: Vec<u64> = queued.iter().take(2).map(|(seq, ..)| *seq).collect();
            harness.mark_received(queue, FIRST, &seqs).await;
            model.pubrecs.extend(&seqs);
        }
        // Reserve packet IDs.
        8 => {
            let first =
                model.id_ranges.last().map_or(1, |range| range.first_seq + u64::from(range.count));
            let reserved = id_range(first, 1 + (first % 60_000) as u16, 1 + rng.below(9) as u16);
            harness.reserve(queue, FIRST, reserved).await;
            model.id_ranges.push(reserved);
        }
        // Commit.
        9 | 10 => {
            harness.route(queue, FIRST).await;
            harness.commit("state");
        }
        // Restart or crash.
        _ => {
            let is_clean = rng.below(3) == 0;
            if is_clean {
                harness.restart().await;
            } else {
                harness.crash().await;
                model.acked_since_crash.clear();
            }
            harness.route(queue, FIRST).await;
        }
    }
}

/// DEV-8, INV-2: messages are neither lost nor queued twice, and keep their sequence numbers,
/// PUBRECs and packet IDs. Only a crash may bring back an acknowledged message.
pub async fn queues_survive_random_crashes(factory: &dyn Factory) {
    for seed in 1..=factory.seeds() {
        let options = Options { seed, ..Options::default() };
        let mut harness = Harness::with(factory, options).await;
        // Spread the seed over 64 bits. With a small seed, the first numbers are not random enough.
        let mut rng = Xorshift(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let (mut model, queue) = (Model::default(), device_queue("c"));
        harness.open(&queue, FIRST).await;
        for number in 0..STEPS {
            step(&mut harness, &queue, &mut model, &mut rng).await;
            if number % CHECK_EVERY != 0 {
                continue;
            }
            harness.route(&queue, FIRST).await;
            let context = format!("seed {seed}, step {number}");
            let found = read_all(&harness, &queue).await;
            model.check(&found, &context);
            let state = harness.open(&queue, FIRST).await;
            assert_eq!(state.next_seq, model.published + 1, "{context}");
            let is_needed = |range: &&PacketIdRange| {
                let covered = range.first_seq..range.first_seq + u64::from(range.count);
                found.iter().any(|(seq, ..)| covered.contains(seq)) || covered.end > state.next_seq
            };
            let id_ranges: Vec<PacketIdRange> =
                model.id_ranges.iter().filter(is_needed).copied().collect();
            assert_eq!(state.id_ranges, id_ranges, "{context}");
        }
    }
}
