//! Measures the queues of tenants, and shortens those of a tenant that exceeds its quota.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use sluice_storage::give_way::{Holding, Holdings, OUTSIDE, shorten};
use sluice_storage::{QueueKey, Shortage, StorageError};
use sluice_storage_io::Space;
use sluice_telemetry::{Direction, DropReason, record_dropped};
use tokio::time::Instant;

use super::Checkpointer;
use crate::chunks::PageSources;
use crate::chunks::cold_read::{MessageReader, PageRequest, entries, read_message};
use crate::queue::Queue;
use crate::queue::hot::OVERHEAD_BYTES;
use crate::queue::meta::CounterDelta;
use crate::queue::tenant_bytes::Run;

const INTERVAL: Duration = Duration::from_secs(1);
/// The size of a queue that was loaded from the database is estimated from this many messages.
const SAMPLES: u64 = 32;
/// One checkpoint begins to read the samples of at most this many queues, and of this many bytes.
const MAX_SAMPLED_QUEUES: usize = 1024;
const MAX_SAMPLED_BYTES: u64 = 32 << 20;

/// A queue's key and number.
type QueueId = (QueueKey, u64);
/// Entries, and where the first of them is stored.
type Sample = (Range<u64>, PageSources);

impl Checkpointer {
    /// `due` is the time of the next count.
    pub(super) fn apply_tenant_quotas(&self, due: &mut Instant) {
        let tenants = self.queues.tenants();
        if Instant::now() < *due || !tenants.has_tenants() {
            return;
        }
        let (mut holdings, mut unmeasured) = (Holdings::new(), Vec::new());
        self.visit_tenant_queues(|tenant, key, queue| {
            let bytes = queue.count_bytes();
            if bytes > 0 {
                holdings.entry(tenant.to_owned()).or_default().add(Holding::of_queue(bytes));
            }
            if unmeasured.len() < MAX_SAMPLED_QUEUES {
                let samples = samples(queue);
                if !samples.is_empty() {
                    unmeasured.push(((key.clone(), queue.meta().number), samples));
                }
            }
        });
        self.warn_early(&holdings);
        let limits = tenants.report(holdings, unmeasured.is_empty());
        if !unmeasured.is_empty() {
            return self.measure(unmeasured);
        }
        *due = Instant::now() + INTERVAL;
        if limits.is_empty() {
            return;
        }
        let mut large: BTreeMap<&String, Vec<_>> = BTreeMap::new();
        self.visit_tenant_queues(|tenant, key, queue| {
            if let Some((tenant, _)) = limits.get_key_value(tenant) {
                let id = (key.clone(), queue.meta().number);
                large.entry(tenant).or_default().push((id, queue.count_bytes()));
            }
        });
        for (tenant, queues) in large {
            shorten(queues, limits[tenant], |queue| self.shrink_to(&queue, limits[tenant]));
        }
    }

    /// A sweep sees only relocated messages. On a small volume, the history can keep so many in the
    /// log that they exceed the limit at once. This estimate is too high if queues share messages.
    fn warn_early(&self, holdings: &Holdings) {
        let log_bytes: u64 = self.wal.segments().iter().map(|it| it.end - it.base).sum();
        let queued: u64 = holdings.values().map(|holding| holding.total).sum();
        let used = queued.min(log_bytes + self.database.bytes(Space::Relocated));
        let room =
            self.settings().max_relocated_bytes.saturating_add(self.settings().max_log_bytes);
        self.queues.tenants().set_estimated_shortage(Shortage::of(holdings, used, room));
    }

    fn visit_tenant_queues(&self, mut visit: impl FnMut(&str, &QueueKey, &mut Queue)) {
        for shard in self.queues.shards() {
            for (key, queue) in &mut shard.lock().queues {
                let tenant = self.queues.tenants().tenant_of_queue(key.name());
                if tenant != OUTSIDE {
                    visit(tenant, key, queue);
                }
            }
        }
    }

    /// Returns how many bytes the queue has dropped.
    fn shrink_to(&self, (key, number): &QueueId, max_bytes: u64) -> u64 {
        let (mut freed, mut dropped) = (0, 0);
        self.queues.update(key, *number, |queue| {
            let before = queue.count_bytes();
            let first = queue.first_within(max_bytes);
            let mut delta = queue.give_way(first, 0);
            (freed, dropped) = (before - queue.count_bytes(), std::mem::take(&mut delta.dropped));
            (delta, true)
        });
        if freed > 0 {
            self.queues.tenants().note_shortened(key.name());
        }
        if dropped > 0 {
            record_dropped(
                DropReason::QueueLimitExceeded,
                Direction::Outbound,
                key.name(),
                "",
                dropped,
            );
        }
        freed
    }

    fn measure(&self, queues: Vec<(QueueId, Vec<Sample>)>) {
        let (mut messages, mut read) = (MessageReader::new(&self.wal, &*self.database), 0);
        for ((key, number), samples) in queues {
            let mut runs = Vec::new();
            for (seqs, sources) in samples {
                // The queue's reader reports an unreadable message, and counts it as dropped.
                let sizes = self.read_sizes(&mut messages, number, seqs.start, sources);
                let (message_bytes, batch_bytes) = sizes.ok().flatten().unwrap_or_default();
                read += batch_bytes as u64;
                let bytes = (message_bytes as u64 + OVERHEAD_BYTES) * (seqs.end - seqs.start);
                runs.push(Run { seqs, bytes });
            }
            self.queues.update(&key, number, |queue| {
                queue.set_measured(runs);
                (CounterDelta::default(), false)
            });
            if read >= MAX_SAMPLED_BYTES {
                return;
            }
        }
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
        let Some((_, entry)) = entries(&*self.database, &page, &mut Vec::new())?.pop() else {
            return Ok(None);
        };
        let message = read_message(messages, &entry)?;
        Ok(message.map(|it| (it.batch().message_bytes(it.index()), it.batch().body().len())))
    }
}

fn samples(queue: &Queue) -> Vec<Sample> {
    let ranges = queue.unmeasured(SAMPLES).into_iter();
    ranges.map(|seqs| (seqs.clone(), queue.chunks().sources(seqs.start, seqs.start))).collect()
}
