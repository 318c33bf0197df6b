//! Keeps the entries of a queue, and moves them from memory into chunks and the database.

use std::collections::VecDeque;
use std::sync::Arc;

use sluice_storage::{LogBatch, LogOffset, QueueEntry, QueuePointer, SeqSet, SourceId};

use super::hot::HotEntries;
use super::losses::Locator;
use super::meta::{ChunkChanges, CounterDelta, Evict, LogRange, QueueMeta};
use crate::chunks::entry::{ChunkEntry, MessageLocation};
use crate::chunks::{Chunk, Chunks};

#[derive(Debug)]
pub(super) struct Entries {
    hot: HotEntries,
    chunks: Chunks,
    /// A previous checkpoint has stored all entries below this sequence number. The next regular
    /// one evicts their messages from memory.
    stored_below: u64,
    /// The floor at the start of the latest write to the database. That write may still be running,
    /// or may have failed.
    stored_floor: u64,
}

impl Entries {
    pub(super) fn stored(chunks: VecDeque<Chunk>, floor: u64, next_seq: u64) -> Self {
        Self {
            hot: HotEntries::new(next_seq),
            chunks: Chunks::stored(chunks, next_seq),
            stored_below: next_seq,
            stored_floor: floor,
        }
    }

    /// The database has all entries, in these chunks.
    pub(super) fn replace_chunks(&mut self, chunks: VecDeque<Chunk>) {
        debug_assert!(self.hot.is_empty());
        self.chunks = Chunks::stored(chunks, self.hot.end());
    }

    pub(super) fn assert_invariants(&self, meta: &QueueMeta) {
        debug_assert_eq!(self.hot.end(), meta.next_seq);
        debug_assert!(self.chunks.end() <= meta.next_seq);
        debug_assert!(self.stored_below <= self.chunks.end());
        debug_assert!(self.stored_floor <= meta.floor());
        debug_assert!(
            meta.unacked
                .above(self.chunks.end().saturating_sub(1))
                .next()
                .is_none_or(|unpacked| unpacked >= self.hot.first()),
            "INV-2: an entry is neither in memory nor in a chunk"
        );
    }

    pub(super) fn hot(&self) -> &HotEntries {
        &self.hot
    }

    pub(super) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    pub(super) fn stored_floor(&self) -> u64 {
        self.stored_floor
    }

    pub(super) fn locate(&self, seq: u64) -> Locator {
        match self.hot.get(seq) {
            Some(entry) => Locator::Known((entry.source.position.offset, entry.source.index)),
            None => Locator::InChunk(seq, self.chunks.sources(seq, seq)),
        }
    }

    pub(super) fn push(&mut self, entry: QueueEntry, delta: &mut CounterDelta) {
        self.hot.push(entry, delta);
    }

    /// Adds cold entries, and returns by how much the unstored chunks have grown. There must be at
    /// least one pointer, and no hot entry.
    pub(super) fn push_pointers(
        &mut self,
        batch: &LogBatch,
        pointers: &[QueuePointer],
        ttl_ms: Option<u64>,
    ) -> isize {
        let before = self.chunks.unstored_bytes();
        // One entry is reused, to avoid changing a reference count for each message.
        let mut entry = ChunkEntry {
            location: MessageLocation::Pointer { offset: LogOffset::ZERO, index: 0 },
            original: None,
            delivery: pointers[0].delivery,
            subscription_ids: Arc::default(),
            expires_at_ms: None,
            group: None,
        };
        for (seq, pointer) in (self.hot.end()..).zip(pointers) {
            let (position, item) = &batch.items[pointer.item as usize];
            let messages = item.batch();
            let default_expiry =
                ttl_ms.map(|ttl_ms| messages.received_at_ms().saturating_add(ttl_ms));
            entry.location =
                MessageLocation::Pointer { offset: position.offset, index: pointer.index };
            entry.delivery = pointer.delivery;
            entry.expires_at_ms = messages.expires_at_ms(pointer.index as usize).or(default_expiry);
            self.chunks.push(seq, &entry);
        }
        self.hot.skip(pointers.len() as u64);
        self.unstored_since(before)
    }

    /// Adds the hot entries to chunks, so that their messages can be evicted from memory.
    pub(super) fn pack(
        &mut self,
        unacked: &SeqSet,
        log_range: &LogRange,
        delta: &mut CounterDelta,
    ) {
        let before = self.chunks.unstored_bytes();
        let from = self.chunks.end().max(self.hot.first());
        for seq in unacked.above(from.saturating_sub(1)) {
            let Some(entry) = self.hot.get(seq) else { break };
            let packed = ChunkEntry {
                location: location_of(entry, log_range),
                original: original_of(entry, log_range),
                delivery: entry.delivery,
                subscription_ids: Arc::clone(&entry.subscription_ids),
                expires_at_ms: entry.expires_at_ms,
                group: entry.group,
            };
            self.chunks.push(seq, &packed);
        }
        self.chunks.extend_to(self.hot.end());
        delta.unstored_chunk_bytes += self.unstored_since(before);
    }

    /// Removes the entries below `seq` from memory. The unacknowledged ones among them must already
    /// be in chunks.
    pub(super) fn evict_below(&mut self, seq: u64, delta: &mut CounterDelta) {
        self.hot.evict_below(seq, delta);
    }

    pub(super) fn drop_chunks_below(&mut self, floor: u64, delta: &mut CounterDelta) {
        let before = self.chunks.unstored_bytes();
        self.chunks.drop_below(floor);
        delta.unstored_chunk_bytes += self.unstored_since(before);
    }

    fn unstored_since(&self, before: usize) -> isize {
        self.chunks.unstored_bytes() as isize - before as isize
    }

    pub(super) fn removal_delta(&self) -> CounterDelta {
        CounterDelta {
            hot_bytes: -(self.hot.bytes() as isize),
            unstored_chunk_bytes: -(self.chunks.unstored_bytes() as isize),
            ..CounterDelta::default()
        }
    }

    // === checkpoints ===

    pub(super) fn begin_write(
        &mut self,
        meta: &QueueMeta,
        log_range: &LogRange,
    ) -> (ChunkChanges, CounterDelta) {
        let mut delta = CounterDelta::default();
        self.pack(&meta.unacked, log_range, &mut delta);
        let before = self.chunks.unstored_bytes();
        let mut chunks = Vec::new();
        let mut put = |first, record| chunks.push((first, record));
        let deleted = self.chunks.write_unstored(&meta.unacked, &mut put);
        delta.unstored_chunk_bytes += self.unstored_since(before);
        self.stored_floor = meta.floor();
        let (list_changed, lowest_added) =
            (self.chunks.take_changed(), self.chunks.take_lowest_added());
        (ChunkChanges { chunks, list_changed, deleted, lowest_added }, delta)
    }

    pub(super) fn finish_write(
        &mut self,
        written_below: Option<u64>,
        deleted: Vec<Chunk>,
        evict: Evict,
    ) -> CounterDelta {
        let mut delta = CounterDelta::default();
        let before = self.chunks.unstored_bytes();
        self.chunks.finish_write(written_below.is_some(), deleted);
        delta.unstored_chunk_bytes += self.unstored_since(before);
        if let Some(end_seq) = written_below.filter(|_| evict != Evict::Nothing) {
            let keep_from = if evict == Evict::All { end_seq } else { self.stored_below };
            self.stored_below = self.stored_below.max(end_seq);
            self.hot.evict_below(keep_from, &mut delta);
        }
        self.hot.shrink();
        delta
    }

    pub(super) fn has_changes(&self) -> bool {
        self.chunks.has_changes() || !self.hot.is_empty()
    }
}

/// A pointer to the message, or the message itself if the log no longer contains it or never did.
fn location_of(entry: &QueueEntry, log_range: &LogRange) -> MessageLocation {
    let SourceId { position, index, .. } = entry.source;
    match log_range.contains(&entry.source) {
        true => MessageLocation::Pointer { offset: position.offset, index },
        false => MessageLocation::Inline(entry.message.detached().batch().body().clone()),
    }
}

/// Where the message is, if the entry comes from a link (see `links`).
fn original_of(entry: &QueueEntry, log_range: &LogRange) -> Option<(LogOffset, u32)> {
    let is_earlier = |(offset, _): &(LogOffset, u32)| *offset < entry.source.position.offset;
    entry.message.stored_at().filter(is_earlier).filter(|_| log_range.contains(&entry.source))
}
