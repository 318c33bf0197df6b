//! One queue as a state machine without locks, clocks or I/O.
//!
//! An entry is *hot* while its message is in memory. It is *cold* when only a *chunk* (a packed
//! block of entries, see `chunks`) contains it, usually as a pointer into the log. `meta.unacked`
//! contains the sequence numbers of both kinds; the lowest one is the queue's *floor*. Checkpoints
//! write chunks to the database. An entry that is acknowledged before the next checkpoint is never
//! written, unless it is already in a chunk that other entries still need.
//!
//! `meta.sent_below` is the *send position*: the entries below it have been sent.
//!
//! After a restart, the dispatcher routes the log again from its last commit. This module calls
//! that the *log replay*.

mod expiry_order;
pub(crate) mod limits;
pub(crate) mod losses;
pub(crate) mod meta;
pub(crate) mod records;
pub(crate) mod tenant_bytes;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use sluice_mqtt::QoS;
use sluice_storage::{
    Appended, Incarnation, IntegrationProgress, LogBatch, LogIncarnation, LogOffset, PacketIdRange,
    QueueEntry, QueueKey, QueuePointer, QueueState, QueuedMessage, SourceId,
};

use self::expiry_order::ExpiryOrder;
use self::limits::{QueueLimit, SizeExtents};
use self::losses::{Cause, Locator, Losses, Place, QueueLosses};
use self::meta::{ChunkChanges, CounterDelta, Evict, Expiry, LogRange, MemoryPressure, QueueMeta};
use self::tenant_bytes::QueueBytes;
use crate::chunks::entry::{ChunkEntry, MessageLocation};
use crate::chunks::{Chunk, Chunks, PageSources};

/// The most entries that can be in flight, one per packet ID. If `trim_oldest` grows
/// `Queue::trimmed` beyond this size, it removes the oldest entry from that set and counts it as
/// dropped.
const MAX_TRIMMED: usize = 65_535;
/// When a reader stalls in a burst, at most this many entries stay until a scan has removed the
/// expired ones. This limits the memory that the scan needs.
const MAX_STALLED_SCAN_ENTRIES: u64 = 250_000;
/// Memory use of an entry without its message.
const ENTRY_MEMORY_BYTES: usize = 96;

/// For size limits, an entry counts as its topic, properties and payload plus this many bytes.
pub(crate) const OVERHEAD_BYTES: u64 = 32;

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) meta: QueueMeta,
    /// The entries in `hot_first..meta.next_seq`. Removed entries (those not in `meta.unacked`)
    /// stay in place, so that the index of an entry is always `seq - hot_first`.
    hot: VecDeque<QueueEntry>,
    hot_first: u64,
    /// The memory that the entries in `hot` use, including their messages.
    hot_bytes: usize,
    chunks: Chunks,
    /// A previous checkpoint has stored all entries below this sequence number. The next regular
    /// one evicts their messages from memory.
    stored_below: u64,
    /// The floor at the start of the latest write to the database. That write may still be running,
    /// or may have failed.
    stored_floor: u64,
    /// Entries removed from a full queue (by the limit, or because they had expired) while they may
    /// have been in flight. They are counted as dropped only if the client never acknowledges them.
    trimmed: BTreeSet<u64>,
    /// The budget for bursts, not the limit, has removed the newest entry in `trimmed`.
    trimmed_by_budget: bool,
    /// Entries below this sequence number may have been sent before the last crash.
    maybe_sent_below: u64,
    /// The first entry that was added after the log replay, if there is one yet.
    first_seq_after_replay: Option<u64>,
    /// The current connection may have read the entries below this sequence number.
    read_below: u64,
    expiries: ExpiryOrder,
    /// The queue is full and may contain expired entries. The next checkpoint removes them.
    scan_due: bool,
    /// The number of entries that a client has acknowledged, or an integration has sent, since the
    /// last checkpoint. After a crash, they would be sent again.
    pub(crate) acked: u64,
    /// The reader has acknowledged an entry since the burst began or was last checked.
    pub(crate) has_acked: bool,
    /// Changes whenever the reader takes entries.
    pub(crate) progress: u16,
    /// Packet IDs were reserved since the queue was loaded.
    has_reserved: bool,
    /// The queue differs from the database.
    pub(crate) dirty: bool,
    /// The queue is in `QueueShard::watched`.
    pub(crate) is_watched: bool,
    /// See `pointer_index`. [`LogOffset::MAX`] if the queue is not listed there.
    pub(crate) indexed_at: LogOffset,
    /// The queue's removal was submitted to the log, but is not applied yet.
    pub(crate) removal_pending: bool,
    /// The size limit, if this queue belongs to an integration. Such a queue keeps entries after
    /// they were sent, so that the integration can rewind. The limit covers both sent and unsent
    /// entries. `meta.sent_below` is the integration's position.
    retention_bytes: Option<u64>,
    /// The number of unsent entries that an integration's retention limits have removed.
    lost: u64,
    losses: Option<Box<Losses>>,
    /// Only if the queue's name has a tenant.
    pub(crate) bytes: Option<Box<QueueBytes>>,
}

/// When `Queue::hot` becomes empty, it is freed if its capacity exceeds this many entries.
const KEPT_CAPACITY: usize = 4096;
/// A checkpoint shrinks `Queue::hot` if it is mostly unused, but not below this many entries.
const IDLE_CAPACITY: usize = 16;
/// Under `MemoryPressure::High`, each queue may keep this many bytes of messages in memory.
const HOT_BYTES_UNDER_PRESSURE: usize = 16 << 10;
/// If an integration is more than this many messages behind, new ones are evicted from memory at
/// once. They would be evicted anyway before the integration reads them, and evicting many of them
/// together would delay the dispatcher.
const MAX_INTEGRATION_LAG_IN_MEMORY: u64 = 20_000;

fn memory_bytes(entry: &QueueEntry) -> usize {
    let batch = entry.message.batch();
    // The batch stays in memory as a whole, so its messages share the cost.
    ENTRY_MEMORY_BYTES + batch.body().len() / batch.len().max(1)
}

/// The size of an entry, as counted against a size limit.
fn counted_bytes(entry: &QueueEntry) -> u64 {
    entry.message.batch().message_bytes(entry.message.index()) as u64 + OVERHEAD_BYTES
}

fn range_end(range: &PacketIdRange) -> u64 {
    range.first_seq.saturating_add(u64::from(range.count))
}

impl Queue {
    pub(crate) fn new(number: u64, incarnation: Incarnation) -> Self {
        let meta = QueueMeta { number, incarnation, next_seq: 1, ..QueueMeta::default() };
        Self { expiries: ExpiryOrder::new(), ..Self::from_stored(meta, VecDeque::new()) }
    }

    /// A queue that was loaded from the database. All its entries are cold.
    pub(crate) fn from_stored(meta: QueueMeta, chunks: VecDeque<Chunk>) -> Self {
        let next = meta.next_seq;
        let stored_floor = meta.unacked.first().unwrap_or(next);
        Self {
            meta,
            hot: VecDeque::new(),
            hot_first: next,
            hot_bytes: 0,
            chunks: Chunks::stored(chunks, next),
            stored_below: next,
            stored_floor,
            trimmed: BTreeSet::new(),
            trimmed_by_budget: false,
            maybe_sent_below: 0,
            first_seq_after_replay: None,
            read_below: 0,
            expiries: ExpiryOrder::unknown(),
            scan_due: false,
            acked: 0,
            has_acked: false,
            progress: 0,
            has_reserved: false,
            dirty: false,
            is_watched: false,
            indexed_at: LogOffset::MAX,
            removal_pending: false,
            retention_bytes: None,
            lost: 0,
            losses: None,
            bytes: None,
        }
    }

    /// Called when the stored entries were converted from version 1 into these chunks.
    pub(crate) fn finish_conversion(&mut self, chunks: VecDeque<Chunk>) {
        self.chunks = Chunks::stored(chunks, self.meta.next_seq);
        self.meta.is_version_1 = false;
    }

    /// Marks the queue as belonging to an integration. Until [`Self::set_retention_bytes`] sets the
    /// real size limit, the limit is `u64::MAX`, and nothing is removed.
    pub(crate) fn for_integration(self) -> Self {
        Self { retention_bytes: Some(u64::MAX), ..self }
    }

    /// Called after a crash. It is unknown which of the reserved packet IDs were used, so all of
    /// them count as used. Returns `true` if this clears `sent_below_exact`, in which case the
    /// queue must be written again.
    pub(crate) fn recover(&mut self) -> bool {
        // A reservation in the log shows that the client was connected after the last checkpoint.
        self.meta.has_reader |= self.has_reserved;
        self.maybe_sent_below = self.meta.id_ranges.back().map_or(0, range_end);
        std::mem::replace(&mut self.meta.sent_below_exact, false)
    }

    pub(crate) fn depth(&self) -> u64 {
        self.meta.unacked.len()
    }

    /// The size of a tenant's queue, as far as it is measured.
    pub(crate) fn count_bytes(&mut self) -> u64 {
        self.bytes.as_mut().map_or(0, |bytes| bytes.count(&self.meta.unacked))
    }

    /// Call this before appending entries that are not part of the log replay.
    pub(crate) fn end_replay(&mut self) {
        if self.first_seq_after_replay.is_none() {
            self.first_seq_after_replay = Some(self.meta.next_seq);
        }
    }

    /// The queue's limit neither counts nor removes the entries below this sequence number. They
    /// were sent, or the client may have acknowledged them before the last crash. Such entries must
    /// not push out messages that the client has never received.
    fn exempt_below(&self) -> u64 {
        match self.first_seq_after_replay {
            Some(first) => self.meta.sent_below.max(self.maybe_sent_below.min(first)),
            // The replay also restores entries that the limit had removed before the crash. So that
            // the limit can remove them again, only entries that were certainly sent are exempt.
            None => self.meta.sent_below,
        }
    }

    /// The number of entries above the limit, not counting those below [`Self::exempt_below`] and
    /// those in [`Self::recovered_pubrecs`].
    fn excess(&self, limit: u64) -> u64 {
        let above_limit = self.depth().saturating_sub(limit);
        if above_limit == 0 {
            return 0;
        }
        let excess = above_limit.saturating_sub(self.meta.unacked.count_below(self.exempt_below()));
        excess - self.recovered_pubrecs().take(excess as usize).count() as u64
    }

    /// The entries at or above [`Self::exempt_below`] that were added before the last restart and
    /// have a PUBREC.
    ///
    /// A crash resets `sent_below` to the last checkpoint but keeps all later PUBRECs, so these
    /// entries can fill the whole queue. The limit cannot remove them. If it counted them, it would
    /// remove undelivered messages instead.
    fn recovered_pubrecs(&self) -> impl Iterator<Item = u64> + '_ {
        let end = self.first_seq_after_replay.unwrap_or(self.meta.next_seq);
        let pubrecs = self.meta.pubrecs.range(self.exempt_below()..).copied();
        pubrecs.take_while(move |seq| *seq < end).filter(|seq| self.meta.unacked.contains(*seq))
    }

    pub(crate) fn stored_floor(&self) -> u64 {
        self.stored_floor
    }

    /// Whether entries above the floor have been removed.
    pub(crate) fn has_gaps(&self) -> bool {
        self.floor() + self.depth() < self.meta.next_seq
    }

    pub(crate) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    #[cfg(test)]
    pub(crate) fn hot_capacity(&self) -> usize {
        self.hot.capacity()
    }

    /// How the memory counters change when the queue is removed.
    pub(crate) fn removal_delta(&self) -> CounterDelta {
        CounterDelta {
            hot_bytes: -(self.hot_bytes as isize),
            unstored_chunk_bytes: -(self.chunks.unstored_bytes() as isize),
            ..CounterDelta::default()
        }
    }

    /// The first unacknowledged entry, or `next_seq` if there is none.
    fn floor(&self) -> u64 {
        self.meta.unacked.first().unwrap_or(self.meta.next_seq)
    }

    // === append ===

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
            let cost = memory_bytes(&entry);
            self.hot_bytes += cost;
            delta.hot_bytes += cost as isize;
            self.hot.push_back(entry);
        }
        self.meta.unacked.extend(first_seq, count);
        self.meta.next_seq += count;
        if let Some(bytes) = &mut self.bytes {
            let sizes = self.hot.range((first_seq - self.hot_first) as usize..).map(counted_bytes);
            bytes.add(self.meta.unacked.first().unwrap_or(first_seq), first_seq, sizes);
        }
        match limit {
            QueueLimit::Messages(limit) => {
                let max_depth = self.max_depth(now_ms, limit);
                self.trim_to(max_depth, &mut delta);
            }
            QueueLimit::Burst { messages, bytes } => {
                let sizes =
                    self.hot.range((first_seq - self.hot_first) as usize..).map(counted_bytes);
                self.meta.extents.add(first_seq, sizes, bytes);
                self.trim_burst(messages, bytes, &mut delta);
            }
            QueueLimit::Bytes(max_bytes) => {
                let sizes =
                    self.hot.range((first_seq - self.hot_first) as usize..).map(counted_bytes);
                let max_bytes = self.retention_bytes.unwrap_or(max_bytes);
                match max_bytes {
                    // A limit may be set later, for example when the integration starts.
                    u64::MAX => self.meta.extents.add_without_limit(first_seq, sizes),
                    _ => self.meta.extents.add(first_seq, sizes, max_bytes),
                }
                match self.retention_bytes {
                    Some(_) => self.enforce_retention_bytes(max_bytes, &mut delta),
                    None => self.trim_to_bytes(max_bytes, &mut delta),
                }
            }
        }
        let must_evict = match pressure {
            MemoryPressure::Low => false,
            MemoryPressure::High => self.hot_bytes > HOT_BYTES_UNDER_PRESSURE,
            MemoryPressure::Critical => true,
        };
        if must_evict || self.is_lagging_integration() {
            self.pack(log_range, &mut delta);
            self.evict_below(self.meta.next_seq, &mut delta);
        }
        self.drop_chunks_below_floor(&mut delta);
        (appended, delta)
    }

    /// Adds the hot entries to chunks, so that their messages can be evicted from memory.
    fn pack(&mut self, log_range: &LogRange, delta: &mut CounterDelta) {
        let before = self.chunks.unstored_bytes();
        let from = self.chunks.end().max(self.hot_first);
        for seq in self.meta.unacked.above(from.saturating_sub(1)) {
            let Some(entry) = self.hot.get((seq - self.hot_first) as usize) else { break };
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
        self.chunks.extend_to(self.meta.next_seq);
        delta.unstored_chunk_bytes += self.chunks.unstored_bytes() as isize - before as isize;
    }

    fn drop_chunks_below_floor(&mut self, delta: &mut CounterDelta) {
        let before = self.chunks.unstored_bytes();
        self.chunks.drop_below(self.floor());
        delta.unstored_chunk_bytes += self.chunks.unstored_bytes() as isize - before as isize;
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

    /// How many entries the queue may keep. Expired entries must not push out valid ones. So if an
    /// expired entry may be behind a valid one, the queue may grow to twice its limit until a
    /// checkpoint removes the expired entries.
    fn max_depth(&mut self, now_ms: u64, limit: u64) -> u64 {
        if self.excess(limit) == 0 || !self.expiries.may_hide_expired(now_ms) {
            return limit;
        }
        self.scan_due |= self.expiries.begin_scan(self.meta.next_seq, limit);
        limit.saturating_mul(2)
    }

    /// Removes the oldest entries until the queue is within `limit`.
    fn trim_to(&mut self, limit: u64, delta: &mut CounterDelta) {
        self.trim_below(u64::MAX, self.excess(limit), delta);
    }

    /// Removes the oldest removable entries below `end`, until at most `kept` are left there.
    pub(crate) fn give_way(&mut self, end: u64, kept: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        if self.retention_bytes.is_some() {
            self.remove_below(end.saturating_sub(kept), &mut delta);
        } else {
            let excess = self.meta.unacked.count_below(end).saturating_sub(kept);
            self.trim_below(end, excess, &mut delta);
        }
        self.prune_metadata(&mut delta);
        delta
    }

    /// Removes up to `max_count` of the oldest removable entries below `end`.
    fn trim_below(&mut self, end: u64, mut max_count: u64, delta: &mut CounterDelta) {
        while max_count > 0
            && let Some(count) = self.trim_oldest(end, max_count, delta)
        {
            max_count -= count;
        }
    }

    /// Removes the oldest unsent entries until the queue is within its size limit.
    fn trim_to_bytes(&mut self, max_bytes: u64, delta: &mut CounterDelta) {
        while let Some(end) = self.pop_extent_above(max_bytes) {
            self.trim_below(end, u64::MAX, delta);
        }
    }

    /// Sizes are tracked per *extent*, a range of sequence numbers (see `limits`). If their
    /// total exceeds `max_bytes`, this forgets the oldest extent and returns its end.
    fn pop_extent_above(&mut self, max_bytes: u64) -> Option<u64> {
        // When splitting the oldest extent, use the first unsent entry as its start. The floor can
        // be far below that entry, because sent entries stay in the queue when their extent is
        // removed.
        let unsent = self.meta.unacked.above(self.exempt_below().saturating_sub(1)).next();
        self.meta.extents.split_oldest(unsent.unwrap_or(self.meta.next_seq), max_bytes);
        self.meta.extents.pop_if_over_limit(max_bytes)
    }

    /// DEV-5: removes the oldest removable entry below `end`, and possibly the next ones, up to
    /// `max_count` in all. Returns their number, or `None` if there is no such entry.
    ///
    /// Entries below [`Self::exempt_below`] stay, because the client may know their packet IDs and
    /// continue the exchange when it reconnects. Entries whose PUBREC has arrived also stay. Any
    /// other entry with a reserved packet ID may or may not have been sent: it is removed, and
    /// recorded in `trimmed`.
    fn trim_oldest(&mut self, end: u64, max_count: u64, delta: &mut CounterDelta) -> Option<u64> {
        let pubrecs = &self.meta.pubrecs;
        let from = self.exempt_below();
        let unsent = self.meta.unacked.above(from.saturating_sub(1));
        let seq = unsent.take_while(|seq| *seq < end).find(|seq| !pubrecs.contains(seq))?;
        let is_rest_unsent = self.meta.id_ranges.iter().all(|range| range_end(range) <= seq)
            && pubrecs.last().is_none_or(|last| *last < seq);
        if is_rest_unsent {
            // The end of a burst can remove millions of entries, while other queues wait for the
            // shard's lock.
            let count = self.meta.unacked.remove_run(seq, max_count.min(end - seq));
            self.note_loss(seq..seq + count, Cause::Limit);
            delta.dropped += count;
            self.evict_below(self.floor(), delta);
            return Some(count);
        }
        let may_be_in_flight = self
            .meta
            .id_ranges
            .iter()
            .any(|range| (range.first_seq..range_end(range)).contains(&seq));
        if may_be_in_flight {
            self.trimmed.insert(seq);
            self.trimmed_by_budget = delta.exceeds_burst_budget;
            if self.trimmed.len() > MAX_TRIMMED {
                self.trimmed.pop_first();
                delta.dropped += 1;
            }
        } else {
            delta.dropped += 1;
        }
        self.lose(seq, if may_be_in_flight { Cause::LimitInFlight } else { Cause::Limit }, delta);
        Some(1)
    }

    /// Removes an entry without counting it as dropped. Returns `false` if the queue does not
    /// contain it.
    fn forget(&mut self, seq: u64, delta: &mut CounterDelta) -> bool {
        if !self.meta.unacked.remove(seq) {
            return false;
        }
        self.evict_below(self.floor(), delta);
        true
    }

    /// Removes the entries below `seq` from `hot`. The unacknowledged ones among them must already
    /// be in chunks.
    fn evict_below(&mut self, seq: u64, delta: &mut CounterDelta) {
        while self.hot_first < seq {
            let Some(entry) = self.hot.pop_front() else { break };
            let cost = memory_bytes(&entry);
            self.hot_first += 1;
            self.hot_bytes -= cost;
            delta.hot_bytes -= cost as isize;
        }
        if self.hot.is_empty() {
            self.hot_first = self.meta.next_seq;
            if self.hot.capacity() > KEPT_CAPACITY {
                // Frees the buffer after a long backlog was moved to the database.
                self.hot = VecDeque::new();
            }
        }
    }

    // === bursts in a DEVICE queue ===

    /// How much of the budget for bursts the queue uses. 0 if it is not in a burst.
    pub(crate) fn burst_bytes(&self) -> u64 {
        self.meta.extents.bytes()
    }

    /// Records that the reader has taken entries out of the queue.
    pub(crate) fn mark_progress(&mut self) {
        self.meta.has_reader = true;
        self.has_acked = true;
        self.progress = self.progress.wrapping_add(1);
    }

    /// Removes the oldest entries until the queue is within `max_bytes` or within `limit`. In the
    /// second case, the burst ends.
    pub(crate) fn trim_burst(&mut self, limit: u64, max_bytes: u64, delta: &mut CounterDelta) {
        self.meta.extents.forget_below(self.meta.sent_below);
        while let Some(end) = self.pop_extent_above(max_bytes) {
            delta.exceeds_burst_budget = true;
            self.trim_below(end, self.excess(limit), delta);
        }
        if self.excess(limit) == 0 {
            self.meta.extents = SizeExtents::default();
            // A new burst has a new timeout, so a stalled reader must not begin one.
            self.meta.has_reader &= self.has_acked || !delta.exceeds_burst_budget;
        }
    }

    /// Returns the queue to `limit`, because its reader has stalled. If expired entries would
    /// displace valid ones, a scan becomes due instead, and [`Self::expire`] ends the burst.
    pub(crate) fn end_burst(&mut self, limit: u64, now_ms: u64, delta: &mut CounterDelta) {
        self.meta.has_reader = false;
        // Entries that the client may have acknowledged before a crash must not count as dropped.
        self.end_replay();
        if self.expiries.may_hide_expired(now_ms) {
            self.trim_to(limit.saturating_add(MAX_STALLED_SCAN_ENTRIES), delta);
            self.scan_due = true;
        } else {
            self.trim_to(limit, delta);
            self.meta.extents = SizeExtents::default();
        }
    }

    // === the queue of an integration ===

    fn is_lagging_integration(&self) -> bool {
        self.retention_bytes.is_some()
            && self.meta.next_seq.saturating_sub(self.meta.sent_below)
                > MAX_INTEGRATION_LAG_IN_MEMORY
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
        let max_bytes = self.retention_bytes.filter(|bytes| *bytes != u64::MAX)?;
        let item = |pointer: &QueuePointer| &batch.items[pointer.item as usize].1;
        let position = |pointer: &QueuePointer| batch.items[pointer.item as usize].0;
        let source = |pointer: &QueuePointer| SourceId {
            incarnation: batch.incarnation,
            position: position(pointer),
            index: pointer.index,
        };
        let (first, last) = (source(pointers.first()?), source(pointers.last()?));
        let are_new = self.last_source(&first).is_none_or(|known| *known < first);
        let is_cold = self.is_lagging_integration() && self.hot.is_empty();
        if !(is_cold && are_new && is_in_log(&first, log_range)) {
            return None;
        }
        let first_seq = self.meta.next_seq;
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
        for (seq, pointer) in (first_seq..).zip(pointers) {
            let messages = item(pointer).batch();
            let default_expiry =
                ttl_ms.map(|ttl_ms| messages.received_at_ms().saturating_add(ttl_ms));
            entry.location =
                MessageLocation::Pointer { offset: position(pointer).offset, index: pointer.index };
            entry.delivery = pointer.delivery;
            entry.expires_at_ms = messages.expires_at_ms(pointer.index as usize).or(default_expiry);
            self.chunks.push(seq, &entry);
        }
        let added_bytes = self.chunks.unstored_bytes() as isize - before as isize;
        self.set_last_source(last);
        self.meta.unacked.extend(first_seq, pointers.len() as u64);
        self.meta.next_seq += pointers.len() as u64;
        self.hot_first = self.meta.next_seq;
        let sizes = pointers.iter().map(|pointer| {
            item(pointer).batch().message_bytes(pointer.index as usize) as u64 + OVERHEAD_BYTES
        });
        self.meta.extents.add(first_seq, sizes, max_bytes);
        let mut delta = self.set_retention_bytes(max_bytes);
        delta.unstored_chunk_bytes += added_bytes;
        Some(delta)
    }

    pub(crate) fn progress(&self) -> IntegrationProgress {
        let first_seq = self.floor();
        let next_seq = self.meta.next_seq;
        let position = self.meta.sent_below.clamp(first_seq, next_seq);
        let unsent_bytes = self.meta.extents.bytes_from(position, first_seq);
        IntegrationProgress { first_seq, position, next_seq, unsent_bytes, lost: self.lost }
    }

    /// Sets the size limit of an integration's queue, and removes the oldest entries if the queue
    /// exceeds it.
    pub(crate) fn set_retention_bytes(&mut self, max_bytes: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        self.retention_bytes = Some(max_bytes);
        self.enforce_retention_bytes(max_bytes, &mut delta);
        self.prune_metadata(&mut delta);
        delta
    }

    /// Removes the oldest entries, sent or not, until the queue is within its size limit.
    fn enforce_retention_bytes(&mut self, max_bytes: u64, delta: &mut CounterDelta) {
        loop {
            let floor = self.floor();
            self.meta.extents.split_oldest(floor, max_bytes);
            let Some(end) = self.meta.extents.pop_if_over_limit(max_bytes) else { return };
            self.remove_below(end, delta);
        }
    }

    /// Removes all entries below `end`. Those that were not sent are counted as dropped.
    pub(crate) fn remove_below(&mut self, end: u64, delta: &mut CounterDelta) {
        self.meta.unacked.remove_below(end.min(self.meta.sent_below));
        self.note_loss_below(end, Cause::Limit);
        let unsent = self.meta.unacked.remove_below(end);
        delta.dropped += unsent;
        self.lost += unsent;
        self.evict_below(self.floor(), delta);
        self.drop_chunks_below_floor(delta);
    }

    /// Marks everything below `position` as sent and evicts it from memory.
    pub(crate) fn set_position(&mut self, position: u64, log_range: &LogRange) -> CounterDelta {
        let mut delta = CounterDelta::default();
        self.acked += position.saturating_sub(self.meta.sent_below);
        self.meta.sent_below = position;
        self.meta.sent_below_exact = true;
        self.pack(log_range, &mut delta);
        self.evict_below(position.min(self.meta.next_seq), &mut delta);
        delta
    }

    // === reading and acknowledging ===

    /// Removes acknowledged entries.
    pub(crate) fn ack(&mut self, seqs: &[u64], sent_below: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        for &seq in seqs {
            if self.forget(seq, &mut delta) {
                self.acked += 1;
                self.meta.pubrecs.remove(&seq);
            } else if self.trimmed.remove(&seq) {
                let newest = Locator::Known(self.newest_place());
                let losses = self.losses.get_or_insert_default();
                losses.add(seq..seq + 1, Cause::LateAck, &|_| newest.clone());
            }
        }
        self.mark_sent(sent_below);
        self.mark_progress();
        self.prune_metadata(&mut delta);
        delta
    }

    /// Records the exact send position of a connection that has ended.
    pub(crate) fn close(&mut self, sent_below: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        self.meta.sent_below = self.meta.sent_below.max(sent_below);
        self.meta.sent_below_exact = true;
        self.read_below = 0;
        self.meta.has_reader = false;
        self.prune_metadata(&mut delta);
        delta
    }

    /// Records the send position of a connection that is still open.
    pub(crate) fn mark_sent(&mut self, sent_below: u64) {
        self.meta.sent_below = self.meta.sent_below.max(sent_below);
        self.meta.sent_below_exact = false;
    }

    /// Removes entries that cannot be read.
    pub(crate) fn remove_unreadable(&mut self, seqs: &[u64]) -> CounterDelta {
        let mut delta = CounterDelta::default();
        for &seq in seqs {
            delta.damaged += u64::from(self.lose(seq, Cause::Damaged, &mut delta));
            self.meta.pubrecs.remove(&seq);
        }
        self.prune_metadata(&mut delta);
        delta
    }

    /// Removes entries that were moved to another queue or dropped. `sent_below` does not change.
    pub(crate) fn remove_entries(&mut self, seqs: &[u64]) -> CounterDelta {
        let mut delta = CounterDelta::default();
        for &seq in seqs {
            self.forget(seq, &mut delta);
        }
        self.prune_metadata(&mut delta);
        delta
    }

    /// Removes the chunks, recorded message sizes, packet ID ranges and PUBREC marks below the
    /// floor.
    fn prune_metadata(&mut self, delta: &mut CounterDelta) {
        self.drop_chunks_below_floor(delta);
        let floor = self.floor();
        self.meta.extents.forget_below(floor);
        while self.meta.id_ranges.front().is_some_and(|range| range_end(range) <= floor) {
            self.meta.id_ranges.pop_front();
        }
        if self.meta.pubrecs.first().is_some_and(|seq| *seq < floor) {
            self.meta.pubrecs = self.meta.pubrecs.split_off(&floor);
        }
    }

    /// Records that the PUBREC of these entries is stored.
    pub(crate) fn mark_received(&mut self, seqs: &[u64]) {
        // A sequence number from `next_seq` on belongs to an entry that was lost in a crash. The
        // log replay adds it again with the same number.
        let QueueMeta { next_seq, unacked, pubrecs, .. } = &mut self.meta;
        let exists = |seq: &u64| *seq >= *next_seq || unacked.contains(*seq);
        pubrecs.extend(seqs.iter().copied().filter(exists));
    }

    /// Records reserved packet IDs. Recording the same range again has no effect.
    pub(crate) fn reserve(&mut self, range: PacketIdRange) {
        let is_known = self.meta.id_ranges.iter().any(|known| known.first_seq == range.first_seq);
        if range.count == 0 || is_known || range_end(&range) <= self.floor() {
            return;
        }
        // Drop the earlier ranges that no entry needs. `prune_metadata` stops at the floor, so one
        // entry that is never acknowledged would otherwise keep all ranges after it.
        let QueueMeta { next_seq, unacked, id_ranges, .. } = &mut self.meta;
        id_ranges.retain(|known| {
            let oldest = unacked.above(known.first_seq.saturating_sub(1)).next();
            known.first_seq > range.first_seq || oldest.unwrap_or(*next_seq) < range_end(known)
        });
        let index = self.meta.id_ranges.partition_point(|known| known.first_seq < range.first_seq);
        self.meta.id_ranges.insert(index, range);
        self.has_reserved = true;
        self.meta.sent_below_exact = false;
    }

    /// Entries from this sequence number on were never sent.
    fn never_sent_from(&self) -> u64 {
        let reserved_below =
            self.meta.id_ranges.back().map_or(0, range_end).min(self.meta.next_seq);
        match self.meta.sent_below_exact {
            true => self.meta.sent_below,
            false => self.meta.sent_below.max(reserved_below).max(self.maybe_sent_below),
        }
    }

    /// Called when a client connects. The entries in `trimmed` can no longer be acknowledged, so
    /// they are lost. Returns the state of the queue, and the number of these entries.
    pub(crate) fn attach(&mut self) -> (QueueState, u64) {
        let lost = std::mem::take(&mut self.trimmed).len() as u64;
        let sent_below = self.never_sent_from();
        let is_in_use = |range: &&PacketIdRange| {
            let unacked = self.meta.unacked.above(range.first_seq.saturating_sub(1)).next();
            unacked.unwrap_or(self.meta.next_seq) < range_end(range)
        };
        let state = QueueState {
            incarnation: self.meta.incarnation,
            next_seq: self.meta.next_seq,
            sent_below,
            id_ranges: self.meta.id_ranges.iter().filter(is_in_use).copied().collect(),
        };
        (state, lost)
    }

    /// Forgets the trimmed entries without counting them as dropped. Entries trimmed during a log
    /// replay were already counted before the restart.
    pub(crate) fn forget_trimmed(&mut self) {
        self.trimmed.clear();
    }

    /// The number of messages that are lost when the queue is removed.
    pub(crate) fn lost_on_removal(&self) -> u64 {
        if self.retention_bytes.is_some() {
            let IntegrationProgress { position, next_seq, .. } = self.progress();
            return next_seq - position;
        }
        self.depth() + self.trimmed.len() as u64
    }

    /// The connection has sent nothing above `sent_to`, so trimmed entries above it are lost.
    pub(crate) fn drop_unsent_trimmed(&mut self, sent_to: u64) -> CounterDelta {
        let lost = self.trimmed.split_off(&sent_to.saturating_add(1)).len() as u64;
        self.trimmed_delta(lost)
    }

    /// Counts this many trimmed entries as dropped.
    pub(crate) fn trimmed_delta(&self, dropped: u64) -> CounterDelta {
        let exceeds_burst_budget = self.trimmed_by_budget;
        CounterDelta { dropped, exceeds_burst_budget, ..CounterDelta::default() }
    }

    /// Which of these entries are still in the queue, and whether their PUBREC is stored.
    pub(crate) fn unacknowledged(&self, seqs: &[u64]) -> Vec<(u64, bool)> {
        let unacked = seqs.iter().filter(|seq| self.meta.unacked.contains(**seq));
        unacked.map(|seq| (*seq, self.meta.pubrecs.contains(seq))).collect()
    }

    /// The sequence numbers of the next page and the chunks that contain them, or `None` if the
    /// page does not start with a cold entry. A page never mixes cold and hot entries.
    pub(crate) fn cold_page(
        &self,
        after: u64,
        max_messages: usize,
    ) -> Option<(Vec<u64>, PageSources)> {
        let cold = self.meta.unacked.above(after).take_while(|seq| *seq < self.hot_first);
        let seqs: Vec<u64> = cold.take(max_messages).collect();
        let (first, last) = (*seqs.first()?, *seqs.last()?);
        let sources = self.chunks.sources(first, last);
        Some((seqs, sources))
    }

    /// The hot entries above `after`. The first one is returned even if it exceeds `max_bytes`.
    pub(crate) fn hot_page(
        &self,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Vec<QueuedMessage> {
        let mut page = Vec::new();
        let mut bytes = 0;
        for seq in self.meta.unacked.above(after.max(self.hot_first - 1)).take(max_messages) {
            let Some(entry) = self.hot.get((seq - self.hot_first) as usize) else { break };
            bytes += entry.message.view().bytes();
            if bytes > max_bytes && !page.is_empty() {
                break;
            }
            page.push(QueuedMessage {
                seq,
                message: entry.message.clone(),
                delivery: entry.delivery,
                subscription_ids: entry.subscription_ids.clone(),
                expires_at_ms: entry.expires_at_ms,
                group: entry.group,
                has_pubrec: self.meta.pubrecs.contains(&seq),
            });
        }
        page
    }

    // === expired entries in a full queue ===

    /// Whether expired entries must be removed. Resets the flag.
    pub(crate) fn take_scan_due(&mut self) -> bool {
        std::mem::take(&mut self.scan_due)
    }

    /// Removes expired entries, and then the oldest entries until the queue is within `limit`.
    /// `cold` describes the entries that are not in memory.
    pub(crate) fn expire(&mut self, cold: &[Expiry], now_ms: u64, limit: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        let mut expired = Vec::new();
        let hot = (self.hot_first..).zip(&self.hot).map(|(seq, entry)| Expiry {
            seq,
            at_ms: entry.expires_at_ms,
            qos: entry.delivery.qos,
        });
        let sent_below = self.never_sent_from();
        let mut seen = 0;
        self.expiries.restart();
        let cold = cold.iter().copied().filter(|entry| entry.seq < self.hot_first);
        for entry in cold.chain(hot).filter(|entry| self.meta.unacked.contains(entry.seq)) {
            seen += 1;
            // QOS-8: a QoS 2 exchange that has started continues, even if the message expires.
            let has_begun = entry.qos == QoS::ExactlyOnce && entry.seq < sent_below;
            if has_begun || self.meta.pubrecs.contains(&entry.seq) {
                continue;
            }
            match entry.at_ms {
                Some(at_ms) if at_ms <= now_ms => expired.push(entry.seq),
                at_ms => self.expiries.add(at_ms),
            }
        }
        if seen < self.depth() {
            // The scan has missed some entries, so their expiry times are unknown.
            self.expiries.invalidate();
        }
        for seq in expired {
            self.lose(seq, Cause::Expired, &mut delta);
            // The client may have received the message, and its acknowledgement may still arrive.
            if seq < sent_below {
                self.trimmed.insert(seq);
            } else {
                delta.expired += 1;
            }
        }
        // A reader may have connected, and begun a burst, since the scan became due.
        if self.burst_bytes() == 0 || !self.meta.has_reader {
            self.trim_to(limit, &mut delta);
            self.meta.extents = SizeExtents::default();
        }
        if self.first_seq_after_replay.is_none() {
            // Only the log replay has added entries. It also adds those that the client had
            // acknowledged before the crash, and removing them again loses nothing.
            self.forget_trimmed();
        }
        self.prune_metadata(&mut delta);
        delta
    }

    // === expired entries in an APPLICATION queue ===

    /// Records that the connection has read the entries up to `seq`.
    pub(crate) fn mark_read(&mut self, seq: u64) {
        self.read_below = self.read_below.max(seq + 1);
    }

    /// Entries from this sequence number on were never sent, and the current connection has not
    /// read them. Earlier entries must stay even if they have expired: a connection may still
    /// deliver them, or count them as dropped.
    pub(crate) fn unread_from(&self) -> u64 {
        self.never_sent_from().max(self.read_below)
    }

    /// Removes the expired entries `seqs`, unless a connection has read them in the meantime.
    pub(crate) fn remove_unread_expired(&mut self, seqs: &[u64]) -> CounterDelta {
        let mut delta = CounterDelta::default();
        let from = self.unread_from();
        for &seq in seqs {
            if seq >= from && self.lose(seq, Cause::Expired, &mut delta) {
                delta.expired += 1;
            }
        }
        self.prune_metadata(&mut delta);
        delta
    }

    // === message history ===

    /// The place of the last message that was added.
    pub(crate) fn newest_place(&self) -> Place {
        // The entries of a restored cluster backup were never in this log.
        let newest =
            self.meta.last_sources.last().filter(|last| last.incarnation != LogIncarnation::NONE);
        newest.map(|source| (source.position.offset, source.index)).unwrap_or_default()
    }

    /// The first entry from `seq` on that the reader has not finished.
    pub(crate) fn waiting_from(&self, seq: u64) -> Option<(u64, Locator)> {
        let seq =
            self.meta.unacked.above(seq.max(self.finished_below()).saturating_sub(1)).next()?;
        Some((seq, self.locate(seq)))
    }

    /// An integration keeps the entries that it has sent.
    fn finished_below(&self) -> u64 {
        self.retention_bytes.map_or(0, |_| self.meta.sent_below)
    }

    fn locate(&self, seq: u64) -> Locator {
        match seq.checked_sub(self.hot_first).and_then(|index| self.hot.get(index as usize)) {
            Some(entry) => Locator::Known((entry.source.position.offset, entry.source.index)),
            None => Locator::InChunk(seq, self.chunks.sources(seq, seq)),
        }
    }

    /// Call this before the entries are evicted.
    fn note_loss(&mut self, seqs: Range<u64>, cause: Cause) {
        // The last crash may have undone the acknowledgements of the entries below this one.
        let certain = self.maybe_sent_below.min(self.first_seq_after_replay.unwrap_or(u64::MAX));
        let certain = certain.clamp(seqs.start, seqs.end);
        let mut losses = self.losses.take().unwrap_or_default();
        for (seqs, cause) in [(seqs.start..certain, Cause::Unknown), (certain..seqs.end, cause)] {
            if !seqs.is_empty() {
                losses.add(seqs, cause, &|seq| self.locate(seq));
            }
        }
        self.losses = Some(losses);
    }

    fn note_loss_below(&mut self, end: u64, cause: Cause) {
        let runs: Vec<_> = self.meta.unacked.iter().take_while(|run| run.0 < end).collect();
        runs.into_iter().for_each(|run| self.note_loss(run.0..run.1.min(end), cause));
    }

    /// Like [`Self::forget`], for an entry that its reader has not finished.
    fn lose(&mut self, seq: u64, cause: Cause, delta: &mut CounterDelta) -> bool {
        if self.meta.unacked.contains(seq) {
            self.note_loss(seq..seq + 1, cause);
        }
        self.forget(seq, delta)
    }

    /// The losses of a queue that has been removed. See [`QueueLosses::close`].
    pub(crate) fn lose_all(
        &mut self,
        key: &QueueKey,
        replayed_at: Option<LogOffset>,
    ) -> QueueLosses {
        self.meta.unacked.remove_below(self.finished_below());
        for seq in &self.meta.pubrecs {
            self.meta.unacked.remove(*seq);
        }
        if replayed_at.is_some() {
            self.recover();
        }
        self.note_loss_below(u64::MAX, Cause::SessionEnded);
        let mut losses = self.take_losses(key);
        losses.close(replayed_at);
        losses
    }

    pub(crate) fn has_losses(&self) -> bool {
        self.losses.is_some()
    }

    pub(crate) fn take_losses(&mut self, key: &QueueKey) -> QueueLosses {
        let QueueMeta { number, incarnation, .. } = self.meta;
        let losses = self.losses.take().map(|losses| losses.into_runs()).unwrap_or_default();
        QueueLosses { key: key.clone(), number, incarnation, newest: self.newest_place(), losses }
    }

    // === checkpoints ===

    /// Begins a write to the database, which [`Self::finish_write`] ends. Adds the hot entries to
    /// chunks, and returns the chunks to store and to delete.
    pub(crate) fn begin_write(&mut self, log_range: &LogRange) -> (ChunkChanges, CounterDelta) {
        let mut delta = CounterDelta::default();
        self.pack(log_range, &mut delta);
        let before = self.chunks.unstored_bytes();
        let mut chunks = Vec::new();
        let mut put = |first, record| chunks.push((first, record));
        let deleted = self.chunks.write_unstored(&self.meta.unacked, &mut put);
        delta.unstored_chunk_bytes += self.chunks.unstored_bytes() as isize - before as isize;
        self.stored_floor = self.floor();
        self.acked = 0;
        let (list_changed, lowest_added) =
            (self.chunks.take_changed(), self.chunks.take_lowest_added());
        (ChunkChanges { chunks, list_changed, deleted, lowest_added }, delta)
    }

    /// Finishes a write to the database. The database now contains all entries below
    /// `written_below`. If the write failed, `written_below` is `None`, and the next write must
    /// repeat the deletions.
    pub(crate) fn finish_write(
        &mut self,
        written_below: Option<u64>,
        deleted: Vec<Chunk>,
        evict: Evict,
    ) -> CounterDelta {
        let mut delta = CounterDelta::default();
        let before = self.chunks.unstored_bytes();
        self.chunks.finish_write(written_below.is_some(), deleted);
        delta.unstored_chunk_bytes += self.chunks.unstored_bytes() as isize - before as isize;
        if let Some(end_seq) = written_below.filter(|_| evict != Evict::Nothing) {
            let keep_from = if evict == Evict::All { end_seq } else { self.stored_below };
            self.stored_below = self.stored_below.max(end_seq);
            self.evict_below(keep_from, &mut delta);
        }
        // Release unused capacity: no memory limit accounts for it, and there can be millions of
        // queues.
        if self.hot.capacity() > 8 * self.hot.len() {
            self.hot.shrink_to(IDLE_CAPACITY.max(2 * self.hot.len()));
        }
        delta
    }

    /// Whether the next checkpoint must visit the queue again.
    pub(crate) fn has_changes(&self) -> bool {
        self.chunks.has_changes() || !self.hot.is_empty()
    }
}

fn is_in_log(source: &SourceId, log_range: &LogRange) -> bool {
    source.incarnation == log_range.incarnation
        && source.position.partition == 0
        && log_range.offsets.contains(&source.position.offset)
}

fn same_partition(first: &SourceId, other: &SourceId) -> bool {
    first.incarnation == other.incarnation && first.position.partition == other.position.partition
}

/// A pointer to the message, or the message itself if the log no longer contains it or never did.
fn location_of(entry: &QueueEntry, log_range: &LogRange) -> MessageLocation {
    let SourceId { position, index, .. } = entry.source;
    match is_in_log(&entry.source, log_range) {
        true => MessageLocation::Pointer { offset: position.offset, index },
        false => MessageLocation::Inline(entry.message.detached().batch().body().clone()),
    }
}

/// Where the message is, if the entry comes from a link (see `links`).
fn original_of(entry: &QueueEntry, log_range: &LogRange) -> Option<(LogOffset, u32)> {
    let is_earlier = |(offset, _): &(LogOffset, u32)| *offset < entry.source.position.offset;
    entry.message.stored_at().filter(is_earlier).filter(|_| is_in_log(&entry.source, log_range))
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::PacketId;
    use sluice_storage::Incarnation;

    use super::{PacketIdRange, Queue};

    #[test]
    fn an_unacknowledged_entry_does_not_keep_later_id_ranges() {
        let mut queue = Queue::new(1, Incarnation::new(1));
        queue.meta.unacked.extend(10, 1);
        queue.meta.unacked.extend(41, 1);
        queue.meta.next_seq = 85;
        for first_seq in (1..100).step_by(10) {
            queue.reserve(PacketIdRange { first_seq, first_id: PacketId::MIN, count: 10 });
        }
        let kept: Vec<u64> = queue.meta.id_ranges.iter().map(|range| range.first_seq).collect();
        // Entries 10 and 41 need the first two ranges, and future entries (from 85) the others.
        assert_eq!(kept, [1, 41, 81, 91]);
    }

    /// INV-7: the replay may leave a queue above its limit until the scan for expired entries.
    #[test]
    fn a_scan_after_a_replay_counts_only_unsent_entries_as_dropped() {
        for (sent, unsent_dropped) in [(120, 0), (15, 5)] {
            let mut queue = Queue::new(1, Incarnation::new(1));
            queue.reserve(PacketIdRange { first_seq: 1, first_id: PacketId::MIN, count: sent });
            queue.recover();
            queue.meta.unacked.extend(1, 120);
            (queue.meta.next_seq, queue.hot_first) = (121, 121);
            let dropped = queue.expire(&[], 0, 100).dropped;
            let (_, dropped_in_flight) = queue.attach();
            assert_eq!((queue.depth(), dropped, dropped_in_flight), (100, unsent_dropped, 0));
        }
    }
}
