//! The entries of a queue whose messages are in memory.

use std::collections::VecDeque;

use sluice_storage::QueueEntry;

use super::meta::CounterDelta;

/// For size limits, an entry counts as its topic, properties and payload plus this many bytes.
pub(crate) const OVERHEAD_BYTES: u64 = 32;
/// Memory use of an entry without its message.
const ENTRY_MEMORY_BYTES: usize = 96;
/// An empty buffer is freed if its capacity exceeds this many entries.
const KEPT_CAPACITY: usize = 4096;
/// A checkpoint shrinks a buffer that is mostly unused, but not below this many entries.
const IDLE_CAPACITY: usize = 16;

/// The newest entries. Those that have left the queue stay in place, so that the index of an entry
/// is always `seq - first`.
#[derive(Debug)]
pub(super) struct HotEntries {
    entries: VecDeque<QueueEntry>,
    first: u64,
    /// The memory that the entries use, including their messages.
    bytes: usize,
}

impl HotEntries {
    pub(super) fn new(next_seq: u64) -> Self {
        Self { entries: VecDeque::new(), first: next_seq, bytes: 0 }
    }

    /// All entries below this sequence number are cold.
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// The sequence number of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    pub(super) fn get(&self, seq: u64) -> Option<&QueueEntry> {
        self.entries.get(seq.checked_sub(self.first)? as usize)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &QueueEntry)> {
        (self.first..).zip(&self.entries)
    }

    /// The sizes of the entries from `seq` on, as counted against a size limit.
    pub(super) fn sizes_from(&self, seq: u64) -> impl Iterator<Item = u64> {
        self.entries.range((seq - self.first) as usize..).map(counted_bytes)
    }

    pub(super) fn push(&mut self, entry: QueueEntry, delta: &mut CounterDelta) {
        let cost = memory_bytes(&entry);
        self.bytes += cost;
        delta.hot_bytes += cost as isize;
        self.entries.push_back(entry);
    }

    /// Passes over entries that are cold from the start.
    pub(super) fn skip(&mut self, count: u64) {
        debug_assert!(self.entries.is_empty());
        self.first += count;
    }

    pub(super) fn evict_below(&mut self, seq: u64, delta: &mut CounterDelta) {
        while self.first < seq {
            let Some(entry) = self.entries.pop_front() else { break };
            let cost = memory_bytes(&entry);
            self.first += 1;
            self.bytes -= cost;
            delta.hot_bytes -= cost as isize;
        }
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0);
        if self.entries.is_empty() && self.entries.capacity() > KEPT_CAPACITY {
            // Frees the buffer after a long backlog was moved to the database.
            self.entries = VecDeque::new();
        }
    }

    /// Releases unused capacity: no memory limit accounts for it, and there can be millions of
    /// queues.
    pub(super) fn shrink(&mut self) {
        if self.entries.capacity() > 8 * self.entries.len() {
            self.entries.shrink_to(IDLE_CAPACITY.max(2 * self.entries.len()));
        }
    }
}

fn memory_bytes(entry: &QueueEntry) -> usize {
    let batch = entry.message.batch();
    // The batch stays in memory as a whole, so its messages share the cost.
    ENTRY_MEMORY_BYTES + batch.body().len() / batch.len().max(1)
}

fn counted_bytes(entry: &QueueEntry) -> u64 {
    entry.message.batch().message_bytes(entry.message.index()) as u64 + OVERHEAD_BYTES
}
