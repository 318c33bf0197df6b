//! Adds entries to a queue, and skips those that the log replay routes a second time (DEV-8).

use sluice_storage::{Appended, LogBatch, QueueEntry, QueuePointer, SourceId};

use super::Queue;
use super::hot::OVERHEAD_BYTES;
use super::limits::QueueLimit;
use super::meta::{CounterDelta, LogRange, MemoryPressure};

/// Under `MemoryPressure::High`, each queue may keep this many bytes of messages in memory.
const HOT_BYTES_UNDER_PRESSURE: usize = 16 << 10;

impl Queue {
    /// Call this before appending entries that are not part of the log replay.
    pub(crate) fn end_replay(&mut self) {
        self.replay.end(self.meta.next_seq);
    }

    /// Adds the entries that are not in the queue yet. The caller must have applied the queue's
    /// time to live to entries without an expiry time. Then enforces `limit`, and evicts messages
    /// if memory is short.
    pub(crate) fn append(
        &mut self,
        mut entries: Vec<QueueEntry>,
        limit: QueueLimit,
        pressure: MemoryPressure,
        log_range: &LogRange,
        now_ms: u64,
    ) -> (Appended, CounterDelta) {
        let skipped = self.count_duplicates(&entries);
        let first_seq = self.meta.next_seq;
        let appended = Appended::Added { first_seq, skipped };
        let mut delta = CounterDelta::default();
        let Some(last) = entries[skipped..].last() else { return (appended, delta) };
        self.set_last_source(last.source);
        let count = (entries.len() - skipped) as u64;
        for entry in entries.drain(skipped..) {
            self.expiries.add(entry.expires_at_ms);
            self.entries.push(entry, &mut delta);
        }
        self.meta.unacked.extend(first_seq, count);
        self.meta.next_seq += count;
        if let Some(bytes) = &mut self.bytes {
            let sizes = self.entries.hot().sizes_from(first_seq);
            bytes.add(self.meta.unacked.first().unwrap_or(first_seq), first_seq, sizes);
        }
        match limit {
            QueueLimit::Messages(limit) => {
                let max_depth = self.max_depth(now_ms, limit);
                self.trim_to(max_depth, &mut delta);
            }
            QueueLimit::Burst { messages, bytes } => {
                let sizes = self.entries.hot().sizes_from(first_seq);
                self.meta.extents.add(first_seq, sizes, bytes);
                self.trim_burst(messages, bytes, &mut delta);
            }
            QueueLimit::Bytes(max_bytes) => {
                let sizes = self.entries.hot().sizes_from(first_seq);
                let max_bytes = self.retention.max_bytes().unwrap_or(max_bytes);
                match max_bytes {
                    // A limit may be set later, for example when the integration starts.
                    u64::MAX => self.meta.extents.add_without_limit(first_seq, sizes),
                    _ => self.meta.extents.add(first_seq, sizes, max_bytes),
                }
                match self.retention.max_bytes() {
                    Some(_) => self.enforce_retention_bytes(max_bytes, &mut delta),
                    None => self.trim_to_bytes(max_bytes, &mut delta),
                }
            }
        }
        let must_evict = match pressure {
            MemoryPressure::Low => false,
            MemoryPressure::High => self.entries.hot().bytes() > HOT_BYTES_UNDER_PRESSURE,
            MemoryPressure::Critical => true,
        };
        if must_evict || self.is_lagging_integration() {
            self.entries.pack(&self.meta.unacked, log_range, &mut delta);
            self.entries.evict_below(self.meta.next_seq, &mut delta);
        }
        self.entries.drop_chunks_below(self.meta.floor(), &mut delta);
        self.assert_invariants();
        (appended, delta)
    }

    /// A faster [`Self::append`] for the queue of a lagging integration: adds the messages directly
    /// to its chunks. Changes nothing and returns `None` for any other queue, if the queue has hot
    /// entries or no size limit yet, or if the messages are duplicates or are not in the log.
    pub(crate) fn append_pointers(
        &mut self,
        batch: &LogBatch,
        pointers: &[QueuePointer],
        ttl_ms: Option<u64>,
        log_range: &LogRange,
    ) -> Option<CounterDelta> {
        let max_bytes = self.retention.max_bytes().filter(|bytes| *bytes != u64::MAX)?;
        let item = |pointer: &QueuePointer| &batch.items[pointer.item as usize].1;
        let source = |pointer: &QueuePointer| SourceId {
            incarnation: batch.incarnation,
            position: batch.items[pointer.item as usize].0,
            index: pointer.index,
        };
        let (first, last) = (source(pointers.first()?), source(pointers.last()?));
        let are_new = self.last_source(&first).is_none_or(|known| *known < first);
        let is_cold = self.is_lagging_integration() && self.entries.hot().is_empty();
        if !(is_cold && are_new && log_range.contains(&first)) {
            return None;
        }
        let first_seq = self.meta.next_seq;
        let added_bytes = self.entries.push_pointers(batch, pointers, ttl_ms);
        self.set_last_source(last);
        self.meta.unacked.extend(first_seq, pointers.len() as u64);
        self.meta.next_seq += pointers.len() as u64;
        let sizes = pointers.iter().map(|pointer| {
            item(pointer).batch().message_bytes(pointer.index as usize) as u64 + OVERHEAD_BYTES
        });
        if let Some(bytes) = &mut self.bytes {
            bytes.add(self.meta.floor(), first_seq, sizes.clone());
        }
        self.meta.extents.add(first_seq, sizes, max_bytes);
        let mut delta = self.set_retention_bytes(max_bytes);
        delta.unstored_chunk_bytes += added_bytes;
        Some(delta)
    }

    /// How many of these entries are already in the queue.
    fn count_duplicates(&self, entries: &[QueueEntry]) -> usize {
        let Some(first) = entries.first() else { return 0 };
        let last = self.last_source(&first.source);
        last.map_or(0, |last| entries.partition_point(|entry| entry.source <= *last))
    }

    /// The log position of the last message that was added from the same partition as `source`.
    fn last_source(&self, source: &SourceId) -> Option<&SourceId> {
        self.meta.last_sources.iter().find(|last| same_partition(last, source))
    }

    fn set_last_source(&mut self, source: SourceId) {
        match self.meta.last_sources.iter_mut().find(|last| same_partition(last, &source)) {
            Some(last) => *last = source,
            None => self.meta.last_sources.push(source),
        }
    }
}

fn same_partition(first: &SourceId, other: &SourceId) -> bool {
    first.incarnation == other.incarnation && first.position.partition == other.position.partition
}
