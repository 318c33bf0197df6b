//! Counts what the queues store, by tenant.

use std::collections::BTreeMap;
use std::ops::Range;

use ahash::AHashSet;
use sluice_storage::give_way::{Holding, OUTSIDE, scale};
use sluice_storage::{QueueKey, StorageError};
use sluice_storage_io::Database;

use crate::chunks::PageSources;
use crate::chunks::cold_read::{MessageReader, PageRequest, entries, read_message};
use crate::queue::Queue;
use crate::queue::hot::OVERHEAD_BYTES;
use crate::queue::losses::Place;
use crate::queue::measure::{Contents, Count};
use crate::queue::meta::CounterDelta;
use crate::queue::sizes::Run;
use crate::queues::Queues;
use crate::wal::Wal;

/// The size of a queue's cold entries is at first estimated from this many messages.
const SAMPLES: u64 = 32;
/// One census begins to read the samples of at most this many queues, and of this many bytes.
const MAX_SAMPLED_QUEUES: usize = 1024;
const MAX_SAMPLED_BYTES: u64 = 32 << 20;
/// To find shared messages, a census reads about this many entries. If there are more, it reads only
/// every n-th queue, so a message of all queues counts n times.
const MAX_READ_ENTRIES: u64 = 1 << 20;
/// Finding a queue's chunks takes about as long as reading this many entries.
const ENTRIES_PER_LOOKUP: u64 = 64;
/// A longer queue is not read, and counts as if it shared no message.
const MAX_READ_DEPTH: u64 = 1 << 16;

/// Entries, and where the first of them is stored.
type Sample = (Range<u64>, PageSources);

/// A queue that is not empty.
pub(super) struct Counted {
    pub(super) key: QueueKey,
    pub(super) number: u64,
    pub(super) count: Count,
    depth: u64,
}

#[derive(Default)]
pub(super) struct TenantCount {
    pub(super) queues: Vec<Counted>,
    pub(super) holding: Holding,
    /// The part of the holding that is not relocated.
    pub(super) bytes_in_log: u64,
}

pub(super) struct Census<'a> {
    pub(super) wal: &'a Wal,
    pub(super) database: &'a dyn Database,
    pub(super) queues: &'a Queues,
}

impl Census<'_> {
    /// The queues outside tenants have no quota, so they matter only if the disk is crowded.
    pub(super) fn take(&self, is_crowded: bool) -> BTreeMap<String, TenantCount> {
        let mut all = self.count_queues(is_crowded);
        let queues = all.values().flat_map(|tenant| &tenant.queues);
        let read = queues.filter(|queue| queue.depth <= MAX_READ_DEPTH);
        let work: u64 = read.map(|queue| queue.depth + ENTRIES_PER_LOOKUP).sum();
        let stride = work.div_ceil(MAX_READ_ENTRIES).max(1) as usize;
        for tenant in all.values_mut() {
            let (total, bytes_in_log) = match &tenant.queues[..] {
                [only] if !is_crowded => (only.count.bytes, 0),
                queues => self.count_once(queues, stride),
            };
            let largest = tenant.queues.iter().map(|it| it.count.waiting_bytes).max().unwrap_or(0);
            tenant.holding = Holding { total: total.max(largest), largest };
            tenant.bytes_in_log = bytes_in_log;
        }
        all
    }

    fn count_queues(&self, includes_outside: bool) -> BTreeMap<String, TenantCount> {
        let tenants = self.queues.tenants();
        let mut all: BTreeMap<String, TenantCount> = BTreeMap::new();
        let mut add = |key: &QueueKey, queue: &mut Queue| {
            let (count, number, depth) = (queue.count(), queue.meta().number, queue.depth());
            if count.bytes > 0 {
                let tenant = all.entry(tenants.tenant_of_queue(key.name()).to_owned()).or_default();
                tenant.queues.push(Counted { key: key.clone(), number, count, depth });
            }
        };
        let mut unmeasured = Vec::new();
        for shard in self.queues.shards() {
            for (key, queue) in &mut shard.lock().queues {
                if !includes_outside && tenants.tenant_of_queue(key.name()) == OUTSIDE {
                    continue;
                }
                if queue.depth() > 0 {
                    queue.track_size();
                }
                let may_sample = unmeasured.len() < MAX_SAMPLED_QUEUES;
                let samples = if may_sample { samples(queue) } else { Vec::new() };
                if samples.is_empty() {
                    add(key, queue.as_mut());
                } else {
                    unmeasured.push((key.clone(), queue.meta().number, samples));
                }
            }
        }
        let mut read_bytes = 0;
        for (key, number, samples) in unmeasured {
            let may_read = read_bytes < MAX_SAMPLED_BYTES;
            let runs = may_read.then(|| self.read_runs(number, samples, &mut read_bytes));
            self.queues.update(&key, number, |queue| {
                if let Some(runs) = runs {
                    queue.set_measured(runs);
                }
                add(&key, queue);
                (CounterDelta::default(), false)
            });
        }
        all
    }

    /// Estimates each range of entries from its first message.
    fn read_runs(&self, queue_number: u64, samples: Vec<Sample>, read_bytes: &mut u64) -> Vec<Run> {
        let (mut messages, mut found) = (MessageReader::new(self.wal, self.database), Vec::new());
        for (seqs, sources) in samples {
            // The queue's reader reports an unreadable message, and counts it as dropped.
            let sizes = self.read_sizes(&mut messages, queue_number, seqs.start, sources);
            let (message_bytes, batch_bytes) = sizes.ok().flatten().unwrap_or_default();
            *read_bytes += batch_bytes as u64;
            found.push((seqs, message_bytes as u64 + OVERHEAD_BYTES));
        }
        // One firmware image among commands says nothing about its neighbours.
        let mut sizes = Vec::from_iter(found.iter().map(|(_, bytes)| *bytes));
        sizes.sort_unstable();
        let usual = sizes.iter().rev().nth(1).map_or(u64::MAX, |second| 2 * second);
        let mut runs = Vec::new();
        for (Range { start, end }, bytes) in found {
            runs.push(Run { seqs: start..start + 1, bytes });
            if end > start + 1 {
                runs.push(Run {
                    seqs: start + 1..end,
                    bytes: bytes.min(usual) * (end - start - 1),
                });
            }
        }
        runs
    }

    /// The size of an entry's message, and of the batch that contains it.
    fn read_sizes(
        &self,
        messages: &mut MessageReader<'_>,
        queue_number: u64,
        seq: u64,
        sources: PageSources,
    ) -> Result<Option<(usize, usize)>, StorageError> {
        let page = PageRequest { queue_number, seqs: &[seq], sources, max_bytes: usize::MAX };
        let Some((_, entry)) = entries(self.database, &page, &mut Vec::new())?.pop() else {
            return Ok(None);
        };
        let message = read_message(messages, &entry)?;
        Ok(message.map(|it| (it.batch().message_bytes(it.index()), it.batch().body().len())))
    }

    /// The size of the distinct messages in these queues, and of those among them that are in the log.
    fn count_once(&self, queues: &[Counted], stride: usize) -> (u64, u64) {
        let (long, short): (Vec<_>, Vec<_>) =
            queues.iter().partition(|it| it.depth > MAX_READ_DEPTH);
        let read = Vec::from_iter(short.iter().copied().step_by(stride));
        let (mut seen, log_start) = (AHashSet::new(), self.wal.first());
        let (mut total, mut in_log) = (0, 0);
        for (place, bytes) in read.iter().flat_map(|queue| self.messages(queue)) {
            if place.is_none_or(|place| seen.insert(place)) {
                total += bytes;
                in_log +=
                    if place.is_some_and(|(offset, _)| offset >= log_start) { bytes } else { 0 };
            }
        }
        let sum = |queues: &[&Counted]| queues.iter().map(|it| it.count.bytes).sum::<u64>();
        let of_all = |bytes| sum(&long) + scale(bytes, sum(&short), sum(&read));
        (of_all(total), of_all(in_log))
    }

    /// The place and the size of each message in a queue. One without a place is shared with no other.
    fn messages(&self, queue: &Counted) -> Vec<(Option<Place>, u64)> {
        let (key, queue_number) = (&queue.key, queue.number);
        let contents = self.queues.shard(key).get(key, queue_number).map(Queue::contents);
        let Contents { hot: mut all, cold, cold_sizes } = contents.unwrap_or_default();
        let Some((seqs, sources)) = cold else { return all };
        let page = PageRequest { queue_number, seqs: &seqs, sources, max_bytes: usize::MAX };
        let found = entries(self.database, &page, &mut Vec::new()).unwrap_or_default();
        let mut found = found.into_iter().peekable();
        for (seq, bytes) in seqs.iter().zip(cold_sizes) {
            let entry = found.next_if(|(next, _)| next == seq);
            all.push((entry.and_then(|(_, entry)| entry.stored_at()), bytes));
        }
        all
    }
}

fn samples(queue: &Queue) -> Vec<Sample> {
    let ranges = queue.unmeasured(SAMPLES).into_iter();
    ranges.map(|seqs| (seqs.clone(), queue.chunks().sources(seqs.start, seqs.start))).collect()
}
