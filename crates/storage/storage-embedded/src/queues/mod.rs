//! All queues of this node, in shards with one lock each. Queues are opened and removed by
//! *frames*, the records of the log. The dispatcher adds entries to the queues, and checkpoints
//! write the entries to the state database. A queue's *number* is the log offset of the frame that
//! opened it.
//!
//! The `queue` module explains *hot* and *cold* entries, and *chunks*.

mod bursts;
pub(crate) mod conversion;
pub(crate) mod log;
pub(crate) mod pointer_index;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use ahash::RandomState;
use parking_lot::{Mutex, MutexGuard};
use sluice_storage::{
    Appended, AtomicLogOffset, Incarnation, IntegrationProgress, LogBatch, LogOffset, NearlyFull,
    OwnLimits, QueueAppend, QueueKey, QueuePointer, QueueSetting, QueueState, QueuedMessage,
    StorageError, TenantStorage,
};
use sluice_telemetry::{Direction, DropReason, record_dropped};

use self::bursts::Bursts;
use self::pointer_index::PointerIndex;
use crate::chunks::{Chunk, PageSources};
use crate::format::{read_id_range_frame, read_pubrec_frame, read_queue_frame};
use crate::queue::Queue;
use crate::queue::limits::{Limits, QueueLimit, reached_limit};
use crate::queue::losses::QueueLosses;
use crate::queue::meta::{CounterDelta, Expiry, LogRange, MemoryPressure, QueueMeta};
use crate::settings::EmbeddedSettings;
use crate::wal::FrameKind;

const SHARDS: usize = 64;
pub(crate) const RECOVERED_PER_CHECKPOINT: usize = 2048;
/// A checkpoint starts early when more than 1/32 of a queue's limit has been acknowledged since the
/// last one.
///
/// A crash puts the messages acknowledged since the last checkpoint back into the queue, and the
/// subscriber must read them again before it receives new ones.
const EARLY_CHECKPOINT_DIVISOR: u64 = 32;
/// For queues that are limited by size, a checkpoint starts early when more than this many messages
/// have been acknowledged (or sent by an integration) since the last one.
const EARLY_CHECKPOINT_ACKS: u64 = 300;
/// The scan of a full DEVICE queue for expired entries reads this many at a time.
const EXPIRY_SCAN_PAGE: usize = 16_384;
/// The periodic scan of APPLICATION queues for expired entries reads this many at a time. The
/// number is smaller, because that scan reads at least one page of each queue, even if nothing has
/// expired.
const APPLICATION_SCAN_PAGE: usize = 1024;
/// Fixed seeds make simulations reproducible. Hash flooding remains impractical, because an
/// attacker needs a persistent session for each colliding client ID.
const HASH_SEEDS: [u64; 4] = [0x51, 0x1c, 0xe5, 0x0a];

#[derive(Debug)]
pub(crate) struct Queues {
    shards: Vec<Mutex<QueueShard>>,
    hasher: RandomState,
    settings: EmbeddedSettings,
    limits: Limits,
    bursts: Bursts,
    tenants: Arc<TenantStorage>,
    /// Bytes of messages in memory.
    hot_bytes: AtomicI64,
    /// The bytes in chunks that no checkpoint has stored yet.
    unstored_chunk_bytes: AtomicI64,
    /// Removed queues, with their numbers. The next checkpoint deletes them from the database.
    removed: Mutex<Vec<(QueueKey, u64)>>,
    /// The entries that were lost with these queues.
    final_losses: Mutex<Vec<QueueLosses>>,
    /// Queues whose removal the log could not store, with their incarnations. The next checkpoint
    /// submits the removals again.
    failed_removals: Mutex<Vec<(QueueKey, Incarnation)>>,
    /// Full queues, with their numbers. The next checkpoint removes their expired entries.
    expiry_scans: Mutex<Vec<(QueueKey, u64)>>,
    /// The queues of integrations. Never lock a shard while holding this lock.
    integrations: Mutex<HashSet<QueueKey, RandomState>>,
    /// Messages below this log offset are being replayed: they were added once before the restart.
    /// Any drops that they caused were counted then, and must not be counted again.
    replay_end: AtomicLogOffset,
}

#[derive(Debug, Default)]
pub(crate) struct QueueShard {
    /// A queue is large, and half of the map's slots can be empty, so it is boxed.
    pub(crate) queues: HashMap<QueueKey, Box<Queue>, RandomState>,
    /// The queues that the next checkpoint must visit.
    dirty: Vec<QueueKey>,
    /// Recovery has changed these queues. Each checkpoint writes only some of them.
    recovered: Vec<QueueKey>,
    /// Periodic checks visit only these: see [`Queues::needs_watching`].
    watched: HashSet<QueueKey, RandomState>,
    pub(crate) pointers: PointerIndex,
}

impl QueueShard {
    pub(crate) fn get(&self, key: &QueueKey, number: u64) -> Option<&Queue> {
        self.queues.get(key).map(Box::as_ref).filter(|queue| queue.meta().number == number)
    }

    /// Returns the queue, and marks it for the next checkpoint.
    fn find_and_mark_dirty(
        &mut self,
        key: &QueueKey,
        incarnation: Incarnation,
    ) -> Option<&mut Queue> {
        let queue = self.queues.get_mut(key)?;
        if queue.meta().incarnation != incarnation {
            return None;
        }
        if queue.listing_mut().mark_dirty() {
            self.dirty.push(key.clone());
        }
        Some(queue)
    }

    fn find(&mut self, key: &QueueKey, incarnation: Incarnation) -> Option<&mut Queue> {
        self.queues
            .get_mut(key)
            .map(Box::as_mut)
            .filter(|queue| queue.meta().incarnation == incarnation)
    }
}

/// Where to find a *page*: the messages that one read of a queue returns.
#[derive(Debug)]
pub(crate) enum PagePlan {
    /// The messages, which were in memory, and the queue's `next_seq`.
    Hot(Vec<QueuedMessage>, u64),
    /// The entries must be read from disk.
    Cold { queue_number: u64, seqs: Vec<u64>, sources: PageSources, next_seq: u64 },
}

impl Queues {
    pub(crate) fn new(settings: EmbeddedSettings) -> Self {
        let [k0, k1, k2, k3] = HASH_SEEDS;
        let hasher = RandomState::with_seeds(k0, k1, k2, k3);
        let shard = || {
            let queues = HashMap::with_hasher(hasher.clone());
            Mutex::new(QueueShard { queues, ..QueueShard::default() })
        };
        Self {
            shards: (0..SHARDS).map(|_| shard()).collect(),
            hasher: hasher.clone(),
            tenants: Arc::default(),
            limits: Limits::new(&settings),
            bursts: Bursts::new(settings.burst_bytes.unwrap_or(settings.max_log_bytes / 2)),
            settings,
            hot_bytes: AtomicI64::new(0),
            unstored_chunk_bytes: AtomicI64::new(0),
            removed: Mutex::new(Vec::new()),
            final_losses: Mutex::new(Vec::new()),
            failed_removals: Mutex::new(Vec::new()),
            expiry_scans: Mutex::new(Vec::new()),
            integrations: Mutex::new(HashSet::with_hasher(hasher.clone())),
            replay_end: AtomicLogOffset::default(),
        }
    }

    pub(crate) fn shard(&self, key: &QueueKey) -> MutexGuard<'_, QueueShard> {
        // The map inside the shard chooses its bucket by the lower half of the same hash.
        let upper_half = self.hasher.hash_one(key) >> 32;
        self.shards[upper_half as usize % SHARDS].lock()
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = &Mutex<QueueShard>> {
        self.shards.iter()
    }

    pub(crate) fn hot_bytes(&self) -> u64 {
        u64::try_from(self.hot_bytes.load(Ordering::Relaxed)).unwrap_or(0)
    }

    fn memory_pressure(&self) -> MemoryPressure {
        match self.hot_bytes() {
            bytes if bytes > 2 * self.settings.max_queue_memory_bytes => MemoryPressure::Critical,
            bytes if bytes > self.settings.max_queue_memory_bytes => MemoryPressure::High,
            _ => MemoryPressure::Low,
        }
    }

    /// Whether messages must be evicted from memory early.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.memory_pressure() != MemoryPressure::Low
    }

    /// Whether so many chunks are waiting that the next checkpoint must start early.
    pub(crate) fn has_too_many_unstored_chunks(&self) -> bool {
        u64::try_from(self.unstored_chunk_bytes.load(Ordering::Relaxed)).unwrap_or(0)
            > self.settings.max_queue_memory_bytes
    }

    /// Applies `delta` to the memory counters and to the metrics of dropped messages.
    pub(crate) fn apply_delta(&self, key: &QueueKey, delta: CounterDelta) {
        if delta.hot_bytes != 0 {
            self.hot_bytes.fetch_add(delta.hot_bytes as i64, Ordering::Relaxed);
        }
        if delta.unstored_chunk_bytes != 0 {
            self.unstored_chunk_bytes
                .fetch_add(delta.unstored_chunk_bytes as i64, Ordering::Relaxed);
        }
        if delta.dropped != 0
            && !self.limits.own.note_overflow(key.name(), self.limits.device.size())
        {
            reached_limit(key, delta.exceeds_burst_budget).warn(key.name());
        }
        for (reason, lost) in [
            (DropReason::QueueLimitExceeded, delta.dropped),
            (DropReason::MessageExpired, delta.expired),
            (DropReason::StorageDamaged, delta.damaged),
        ] {
            if lost != 0 {
                record_dropped(reason, Direction::Outbound, key.name(), "", lost);
            }
        }
    }

    // === recovery ===

    /// Adds a queue that was loaded from the database.
    pub(crate) fn insert_stored(&self, key: QueueKey, meta: QueueMeta, chunks: VecDeque<Chunk>) {
        let queue = self.register_if_integration(&key, Queue::from_stored(meta, chunks));
        if !key.is_application() && queue.burst_bytes() > 0 {
            let is_recovered = true;
            self.bursts.begin(&key, queue.meta().number, is_recovered);
            self.bursts.set_bytes(queue.meta().number, queue.burst_bytes());
        }
        let mut queue = Box::new(queue);
        let is_watched = self.needs_watching(&key, &queue);
        queue.listing_mut().set_watched(is_watched);
        let mut shard = self.shard(&key);
        shard.watched.extend(is_watched.then(|| key.clone()));
        shard.queues.insert(key, queue);
    }

    /// Calls [`Queue::recover`] on every queue. Recovery must have applied all queue frames.
    pub(crate) fn recover_after_crash(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let QueueShard { queues, recovered, .. } = &mut *shard;
            let changed =
                queues.iter_mut().filter_map(|(key, queue)| queue.recover().then_some(key));
            recovered.extend(changed.cloned());
        }
    }

    /// Lists the queues that were loaded in their shards' [`PointerIndex`].
    pub(crate) fn index_pointers(&self) {
        for shard in &self.shards {
            let QueueShard { queues, pointers, .. } = &mut *shard.lock();
            for (key, queue) in queues {
                let lowest = queue.chunks().lowest_offset();
                pointers.lower(key, queue, lowest.unwrap_or(LogOffset::MAX));
            }
        }
    }

    /// The dispatcher will process the log up to `end` again.
    pub(crate) fn set_replay_end(&self, end: LogOffset) {
        self.replay_end.store(end, Ordering::Relaxed);
    }

    // === frames ===

    /// Applies a queue frame. Applying it again has no effect.
    pub(crate) fn apply(
        &self,
        offset: LogOffset,
        kind: FrameKind,
        metadata: &[u8],
    ) -> Result<(), StorageError> {
        match kind {
            FrameKind::QueueOpen => {
                let (key, incarnation) = read_queue_frame(metadata)?;
                self.apply_open(offset, key, incarnation);
            }
            FrameKind::QueueRemove => {
                let (key, incarnation) = read_queue_frame(metadata)?;
                self.apply_remove(offset, &key, incarnation);
            }
            FrameKind::Pubrec => {
                let (key, incarnation, seqs) = read_pubrec_frame(metadata)?;
                self.apply_change(offset, &key, incarnation, |queue| queue.mark_received(&seqs));
            }
            FrameKind::PacketIdRange => {
                let (key, incarnation, range) = read_id_range_frame(metadata)?;
                self.apply_change(offset, &key, incarnation, |queue| queue.reserve(range));
            }
            FrameKind::Publishes | FrameKind::Addressed | FrameKind::Rows => {}
        }
        Ok(())
    }

    fn apply_open(&self, offset: LogOffset, key: QueueKey, incarnation: Incarnation) {
        let mut shard = self.shard(&key);
        if let Some(known) = shard.queues.get(&key) {
            // A queue whose number is at or above the offset was opened by this frame or a later
            // one. Two requests for the same incarnation open the queue only once.
            if known.meta().number >= offset.get() || known.meta().incarnation == incarnation {
                return;
            }
        }
        let mut fresh = self.register_if_integration(&key, Queue::new(offset.get(), incarnation));
        // No connection attaches to a backlog. Its members count as present until they stall.
        if key.group_filter().is_some() {
            fresh.add_reader();
        }
        if let Some(mut old) = shard.queues.insert(key.clone(), Box::new(fresh)) {
            self.discard(offset, &key, &mut old);
            if old.listing().is_dirty() {
                shard.dirty.retain(|dirty| *dirty != key);
            }
        }
        shard.find_and_mark_dirty(&key, incarnation);
    }

    fn apply_remove(&self, offset: LogOffset, key: &QueueKey, incarnation: Incarnation) {
        let mut shard = self.shard(key);
        let Entry::Occupied(known) = shard.queues.entry(key.clone()) else { return };
        let meta = known.get().meta();
        if meta.number > offset.get() || meta.incarnation != incarnation {
            return;
        }
        let mut old = known.remove();
        if key.is_integration() {
            self.integrations.lock().remove(key);
        }
        self.discard(offset, key, &mut old);
        if old.listing().is_dirty() {
            shard.dirty.retain(|dirty| dirty != key);
        }
    }

    /// Applies a frame's change, unless the queue was opened after that frame. Recovery finds such
    /// an older frame if the queue was removed and then opened again with the same incarnation.
    fn apply_change(
        &self,
        offset: LogOffset,
        key: &QueueKey,
        incarnation: Incarnation,
        change: impl FnOnce(&mut Queue),
    ) {
        self.modify(key, incarnation, |queue| {
            if queue.meta().number < offset.get() {
                change(queue);
            }
        });
    }

    /// Schedules the deletion of a removed queue, and counts the messages that are lost with its
    /// session (DEV-8).
    fn discard(&self, offset: LogOffset, key: &QueueKey, old: &mut Queue) {
        let lost = old.lost_on_removal();
        record_dropped(DropReason::SessionEnded, Direction::Outbound, key.name(), "", lost);
        self.apply_delta(key, old.removal_delta());
        self.bursts.set_bytes(old.meta().number, 0);
        let is_recovery = self.replay_end.load(Ordering::Relaxed) == LogOffset::ZERO;
        self.final_losses.lock().push(old.lose_all(key, is_recovery.then_some(offset)));
        self.removed.lock().push((key.clone(), old.meta().number));
    }

    /// Changes the queue, if it exists with this incarnation, and marks it for the next checkpoint.
    fn modify(&self, key: &QueueKey, incarnation: Incarnation, change: impl FnOnce(&mut Queue)) {
        if let Some(queue) = self.shard(key).find_and_mark_dirty(key, incarnation) {
            change(queue);
        }
    }

    // === called by `EmbeddedQueues` ===

    /// Prepares the queue for a new connection, and returns its state. Returns `None` if the queue
    /// does not exist or is being removed.
    pub(crate) fn attach(&self, key: &QueueKey, incarnation: Incarnation) -> Option<QueueState> {
        let mut shard = self.shard(key);
        let queue =
            shard.find(key, incarnation).filter(|queue| !queue.listing().is_removal_pending())?;
        let (state, delta) = queue.attach();
        if self.bursts.are_enabled() && matches!(key, QueueKey::Device(_)) {
            queue.add_reader();
            shard.find_and_mark_dirty(key, incarnation);
        }
        drop(shard);
        self.apply_delta(key, delta);
        Some(state)
    }

    pub(crate) fn append(
        &self,
        append: QueueAppend,
        log_range: &LogRange,
        now_ms: u64,
    ) -> Appended {
        let QueueAppend { queue: key, incarnation, mut entries } = append;
        let (limit, ttl_ms) = self.limits.of(&key);
        for entry in entries.iter_mut().filter(|entry| entry.expires_at_ms.is_none()) {
            let received_at_ms = entry.message.batch().received_at_ms();
            entry.expires_at_ms = ttl_ms.map(|ttl_ms| received_at_ms.saturating_add(ttl_ms));
        }
        let pressure = self.memory_pressure();
        let mut shard = self.shard(&key);
        let Some(queue) = shard.find_and_mark_dirty(&key, incarnation) else {
            return Appended::NoQueue;
        };
        let is_replay = entries.first().is_some_and(|entry| {
            entry.source.position.offset < self.replay_end.load(Ordering::Relaxed)
        });
        if !is_replay {
            queue.end_replay();
        }
        let burst_limit = self.burst_limit(&key, queue, entries.len() as u64, is_replay);
        let limit = burst_limit.unwrap_or(limit);
        let removed = |queue: &Queue| queue.meta().next_seq - queue.depth();
        let removed_before = (self.limits.own.is_used() && !is_replay).then(|| removed(queue));
        let (appended, mut delta) = queue.append(entries, limit, pressure, log_range, now_ms);
        if removed_before.is_some_and(|before| removed(queue) > before) {
            // Entries with reserved packet IDs count as dropped only when the client returns.
            self.limits.own.note_overflow(key.name(), self.limits.device.size());
        }
        if burst_limit.is_some() {
            self.bursts.set_bytes(queue.meta().number, queue.burst_bytes());
        }
        if is_replay {
            // These drops were counted before the restart.
            delta.dropped = 0;
            queue.forget_trimmed();
        }
        let scan_due = queue.take_scan_due();
        let queue_number = queue.meta().number;
        if !queue.listing().is_watched() && self.needs_watching(&key, queue) {
            queue.listing_mut().set_watched(true);
            shard.watched.insert(key.clone());
        }
        drop(shard);
        self.apply_delta(&key, delta);
        if scan_due {
            self.expiry_scans.lock().push((key, queue_number));
        }
        appended
    }

    /// A faster [`Self::append`] for the queue of a lagging integration: adds only pointers into
    /// the log. If it returns `None`, it has added nothing, and the caller must use
    /// [`Self::append`].
    pub(crate) fn append_pointers(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        batch: &LogBatch,
        pointers: &[QueuePointer],
        log_range: &LogRange,
    ) -> Option<()> {
        let (first, _) = batch.items.first()?;
        if first.offset < self.replay_end.load(Ordering::Relaxed) {
            return None;
        }
        let (_, ttl_ms) = self.limits.of(key);
        let mut shard = self.shard(key);
        let queue = shard.find_and_mark_dirty(key, incarnation)?;
        let delta = queue.append_pointers(batch, pointers, ttl_ms, log_range)?;
        drop(shard);
        self.apply_delta(key, delta);
        Some(())
    }

    /// Locates the page of messages above `after`. `sent_to` is the highest sequence number that
    /// the connection may have sent. If the queue limit has removed entries above `sent_to`, the
    /// client will never receive them, so this counts them as dropped. A caller that only inspects
    /// the queue passes `u64::MAX`.
    pub(crate) fn locate_page(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        sent_to: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Result<PagePlan, StorageError> {
        let mut shard = self.shard(key);
        let queue = shard.find(key, incarnation).ok_or(StorageError::Fenced)?;
        let next_seq = queue.meta().next_seq;
        let delta = queue.drop_unsent_trimmed(sent_to);
        let plan = match queue.cold_page(after, max_messages) {
            None => PagePlan::Hot(queue.hot_page(after, max_messages, max_bytes), next_seq),
            Some((seqs, sources)) => {
                PagePlan::Cold { queue_number: queue.meta().number, seqs, sources, next_seq }
            }
        };
        let last = match &plan {
            PagePlan::Hot(messages, _) => messages.last().map(|last| last.seq),
            PagePlan::Cold { seqs, .. } => seqs.last().copied(),
        };
        let is_inspection = sent_to == u64::MAX;
        if !is_inspection && let Some(last) = last {
            queue.mark_read(last);
        }
        drop(shard);
        self.apply_delta(key, delta);
        Ok(plan)
    }

    /// Which of these entries are still unacknowledged, and whether their PUBREC is stored.
    /// Returns `None` if the queue no longer exists.
    pub(crate) fn unacknowledged(
        &self,
        key: &QueueKey,
        queue_number: u64,
        seqs: &[u64],
    ) -> Option<Vec<(u64, bool)>> {
        let shard = self.shard(key);
        let queue = shard.queues.get(key).filter(|queue| queue.meta().number == queue_number)?;
        Some(queue.unacknowledged(seqs))
    }

    /// Like [`Self::unacknowledged`], for a page that was read from disk. Also counts the entries
    /// above `sent_to` that were trimmed during the read, because the next read starts after them.
    pub(crate) fn finish_page(
        &self,
        key: &QueueKey,
        queue_number: u64,
        seqs: &[u64],
        sent_to: u64,
    ) -> Option<Vec<(u64, bool)>> {
        let mut unacked = None;
        self.update(key, queue_number, |queue| {
            unacked = Some(queue.unacknowledged(seqs));
            (queue.drop_unsent_trimmed(sent_to), false)
        });
        unacked
    }

    /// Acknowledges entries. Returns whether the next checkpoint must start early
    /// ([`EARLY_CHECKPOINT_DIVISOR`]).
    pub(crate) fn ack(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        sent_below: u64,
    ) -> bool {
        // With a session's own limit, one client could cause a checkpoint for each message.
        let acked_max = match key.is_application() {
            false => self.limits.device.size() / EARLY_CHECKPOINT_DIVISOR,
            true => EARLY_CHECKPOINT_ACKS,
        };
        let mut delta = CounterDelta::default();
        let mut is_due = false;
        self.modify(key, incarnation, |queue| {
            let before = queue.reader().acked();
            delta = queue.ack(seqs, sent_below);
            is_due = before <= acked_max && queue.reader().acked() > acked_max;
        });
        self.apply_delta(key, delta);
        is_due
    }

    pub(crate) fn close(&self, key: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let mut delta = CounterDelta::default();
        self.modify(key, incarnation, |queue| delta = queue.close(sent_below));
        self.apply_delta(key, delta);
    }

    pub(crate) fn mark_sent(&self, key: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.modify(key, incarnation, |queue| queue.mark_sent(sent_below));
    }

    pub(crate) fn raise_limit(&self, setting: QueueSetting, value: u64) -> bool {
        match setting {
            QueueSetting::DeviceMessages => self.limits.device.raise(value),
            // Only a cluster has this limit.
            QueueSetting::DeviceBytes => true,
            QueueSetting::BurstBytes => self.bursts.raise_budget(value),
            QueueSetting::ApplicationBytes => self.limits.application.raise(value),
            QueueSetting::ApplicationGroupBytes => self.limits.application_group.raise(value),
        }
    }

    pub(crate) fn message_limit(&self, key: &QueueKey) -> Option<u64> {
        match self.limits.of(key).0 {
            QueueLimit::Messages(messages) | QueueLimit::Burst { messages, .. } => Some(messages),
            QueueLimit::Bytes(_) => None,
        }
    }

    pub(crate) fn tenants(&self) -> &Arc<TenantStorage> {
        &self.tenants
    }

    pub(crate) fn own_limits(&self) -> &OwnLimits {
        &self.limits.own
    }

    // === bursts ===

    /// The limit for appending `count` entries, if the queue is in a burst or now begins one.
    fn burst_limit(
        &self,
        key: &QueueKey,
        queue: &mut Queue,
        count: u64,
        is_replay: bool,
    ) -> Option<QueueLimit> {
        let messages = self.message_limit(key)?;
        let number = queue.meta().number;
        if queue.burst_bytes() == 0 {
            let overflows = queue.depth() + count > messages;
            if !(overflows && queue.meta().has_reader && self.bursts.are_enabled()) {
                return None;
            }
            // Earlier acknowledgements do not count for this burst.
            queue.take_has_acked();
            self.bursts.begin(key, number, is_replay);
        }
        Some(QueueLimit::Burst { messages, bytes: self.bursts.allowance(number) })
    }

    /// Ends the bursts of stalled readers, and shrinks the others to their share of the budget.
    pub(crate) fn check_bursts(&self, now_ms: u64) {
        for (key, number) in self.bursts.queues() {
            let Some(limit) = self.message_limit(&key) else { continue };
            let mut scan_due = false;
            self.update(&key, number, |queue| {
                let mut delta = CounterDelta::default();
                let before = queue.burst_bytes();
                queue.trim_burst(limit, self.bursts.allowance(number), &mut delta);
                let has_acked = queue.take_has_acked();
                if queue.burst_bytes() > 0 && self.bursts.check_stalled(number, has_acked) {
                    queue.end_burst(limit, now_ms, &mut delta);
                }
                self.bursts.set_bytes(number, queue.burst_bytes());
                scan_due = queue.take_scan_due();
                (delta, queue.burst_bytes() != before)
            });
            if scan_due {
                self.expiry_scans.lock().push((key, number));
            }
        }
    }

    // === queues of integrations ===

    /// If the queue belongs to an integration, marks it as such and adds it to `integrations`.
    fn register_if_integration(&self, key: &QueueKey, queue: Queue) -> Queue {
        if !key.is_integration() {
            return queue;
        }
        self.integrations.lock().insert(key.clone());
        queue.for_integration()
    }

    pub(crate) fn integration_keys(&self) -> Vec<QueueKey> {
        self.integrations.lock().iter().cloned().collect()
    }

    /// The size of the largest integration queue, including the messages that it keeps after they
    /// have been sent.
    pub(crate) fn largest_integration_queue_bytes(&self) -> u64 {
        let keys = self.integration_keys();
        let bytes = |key| Some(self.shard(key).queues.get(key)?.meta().extents.bytes());
        keys.iter().filter_map(bytes).max().unwrap_or(0)
    }

    pub(crate) fn progress(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<IntegrationProgress, StorageError> {
        let mut shard = self.shard(key);
        shard.find(key, incarnation).map(|queue| queue.progress()).ok_or(StorageError::Fenced)
    }

    pub(crate) fn set_retention_bytes(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        max_bytes: u64,
    ) {
        let mut delta = CounterDelta::default();
        self.modify(key, incarnation, |queue| delta = queue.set_retention_bytes(max_bytes));
        self.apply_delta(key, delta);
    }

    pub(crate) fn remove_below(&self, key: &QueueKey, incarnation: Incarnation, end: u64) {
        let mut delta = CounterDelta::default();
        self.modify(key, incarnation, |queue| queue.remove_below(end, &mut delta));
        self.apply_delta(key, delta);
    }

    /// Marks all messages below the sequence number `position` as sent. Returns whether the next
    /// checkpoint must start early, as in [`Self::ack`].
    pub(crate) fn set_position(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        position: u64,
        log_range: &LogRange,
    ) -> bool {
        let mut delta = CounterDelta::default();
        let mut is_due = false;
        self.modify(key, incarnation, |queue| {
            let before = queue.reader().acked();
            delta = queue.set_position(position, log_range);
            is_due =
                before <= EARLY_CHECKPOINT_ACKS && queue.reader().acked() > EARLY_CHECKPOINT_ACKS;
        });
        self.apply_delta(key, delta);
        is_due
    }

    // === removal and depth, for all kinds of queues ===

    /// Removes entries that cannot be read.
    pub(crate) fn remove_unreadable(&self, key: &QueueKey, queue_number: u64, seqs: &[u64]) {
        self.update(key, queue_number, |queue| (queue.remove_unreadable(seqs), true));
    }

    pub(crate) fn remove_entries(&self, key: &QueueKey, incarnation: Incarnation, seqs: &[u64]) {
        let mut delta = CounterDelta::default();
        self.modify(key, incarnation, |queue| {
            delta = queue.remove_entries(seqs);
            // Entries leave a backlog when they move to a member.
            if key.group_filter().is_some() && !seqs.is_empty() {
                queue.mark_progress();
            }
        });
        self.apply_delta(key, delta);
    }

    /// Called when a removal is submitted to the log. From now on, [`Self::attach`] returns `None`.
    /// A later request to open the queue must therefore go through the log, and is applied after
    /// the removal.
    pub(crate) fn mark_removal_pending(&self, key: &QueueKey, incarnation: Incarnation) {
        if let Some(queue) = self.shard(key).find(key, incarnation) {
            queue.listing_mut().mark_removal_pending();
        }
    }

    pub(crate) fn removal_failed(&self, key: QueueKey, incarnation: Incarnation) {
        self.failed_removals.lock().push((key, incarnation));
    }

    /// Takes the failed removals that are still pending.
    pub(crate) fn take_failed_removals(&self) -> Vec<(QueueKey, Incarnation)> {
        let mut failed = std::mem::take(&mut *self.failed_removals.lock());
        failed.retain(|(key, incarnation)| {
            self.shard(key)
                .find(key, *incarnation)
                .is_some_and(|queue| queue.listing().is_removal_pending())
        });
        failed
    }

    /// All queues, with their incarnations.
    pub(crate) fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        let mut queues = Vec::new();
        for shard in &self.shards {
            for (key, queue) in &shard.lock().queues {
                queues.push((key.clone(), queue.meta().incarnation));
            }
        }
        queues
    }

    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().queues.len()).sum()
    }

    /// Whether a queue is half full, or has messages of APPLICATION clients. Integrations report
    /// their own backlog, and have their own age limit.
    fn needs_watching(&self, key: &QueueKey, queue: &Queue) -> bool {
        let least = if key.is_application() { 0 } else { self.limits.device.size() / 2 };
        queue.depth() > least && !key.is_integration()
    }

    fn each_watched(&self, mut visit: impl FnMut(&QueueKey, &Queue)) {
        for shard in &self.shards {
            let QueueShard { queues, watched, .. } = &mut *shard.lock();
            watched.retain(|key| {
                let Some(queue) = queues.get_mut(key) else { return false };
                let is_watched = self.needs_watching(key, queue);
                queue.listing_mut().set_watched(is_watched);
                if is_watched {
                    visit(key, queue);
                }
                is_watched
            });
        }
    }

    pub(crate) fn nearly_full(&self) -> NearlyFull {
        let (mut found, has_room) = (NearlyFull::default(), self.bursts.have_room());
        self.each_watched(|key, queue| {
            let usage = match self.limits.of(key).0 {
                // No setting raises a session's own limit, so it is reported elsewhere.
                QueueLimit::Messages(_) | QueueLimit::Burst { .. } => {
                    (queue.depth(), self.limits.device.size())
                }
                QueueLimit::Bytes(bytes) => (queue.meta().extents.bytes(), bytes),
            };
            match has_room && queue.meta().has_reader && !key.is_application() {
                true => found.offer_burst(key.name(), usage, queue.reader().progress().into()),
                false => found.offer(key.name(), &[usage]),
            }
        });
        found
    }

    pub(crate) fn depth(&self, key: &QueueKey) -> u64 {
        self.shard(key).queues.get(key).map_or(0, |queue| queue.depth())
    }

    // === expired entries in full queues ===

    pub(crate) fn has_pending_expiry_scans(&self) -> bool {
        !self.expiry_scans.lock().is_empty()
    }

    pub(crate) fn take_pending_expiry_scans(&self) -> Vec<(QueueKey, u64)> {
        let mut expiry_scans = std::mem::take(&mut *self.expiry_scans.lock());
        expiry_scans.sort_unstable_by_key(|(_, queue_number)| *queue_number);
        expiry_scans.dedup_by_key(|(_, queue_number)| *queue_number);
        expiry_scans
    }

    /// The next cold entries and the chunks that contain them, or `None` if there are no more.
    pub(crate) fn cold_after(
        &self,
        key: &QueueKey,
        queue_number: u64,
        after: u64,
    ) -> Option<(Vec<u64>, PageSources)> {
        let shard = self.shard(key);
        let queue = shard.queues.get(key).filter(|queue| queue.meta().number == queue_number)?;
        queue.cold_page(after, EXPIRY_SCAN_PAGE)
    }

    /// Ends the scan of a full queue: calls [`Queue::expire`] with the expiry times of its cold
    /// entries.
    pub(crate) fn expire(&self, key: &QueueKey, queue_number: u64, cold: &[Expiry], now_ms: u64) {
        let (QueueLimit::Messages(limit), _) = self.limits.of(key) else { return };
        self.update(key, queue_number, |queue| (queue.expire(cold, now_ms, limit), true));
    }

    /// The time up to which a scan removes entries. It cannot tell a message's own expiry from the
    /// queue's time to live, so it waits for the later one.
    pub(crate) fn expiry_ms(&self, key: &QueueKey) -> u64 {
        let (_, ttl_ms) = self.limits.of(key);
        sluice_telemetry::running_time::expiry_ms(ttl_ms.unwrap_or(0))
    }

    // === expired entries in APPLICATION queues ===

    /// The non-empty queues of APPLICATION clients and groups, with their numbers. Omits the queues
    /// of integrations, which have their own age limit.
    pub(crate) fn application_backlogs(&self) -> Vec<(QueueKey, u64)> {
        let mut backlogs = Vec::new();
        self.each_watched(|key, queue| {
            backlogs.extend(key.is_application().then(|| (key.clone(), queue.meta().number)));
        });
        // The order of the set is random, and a simulation must be repeatable.
        backlogs.sort_unstable_by_key(|(_, number)| *number);
        backlogs
    }

    /// Like [`Self::cold_after`], but skips the entries that a connection has read or sent.
    pub(crate) fn unread_after(
        &self,
        key: &QueueKey,
        queue_number: u64,
        after: u64,
    ) -> Option<(Vec<u64>, PageSources)> {
        let shard = self.shard(key);
        let queue = shard.queues.get(key).filter(|queue| queue.meta().number == queue_number)?;
        queue.cold_page(after.max(queue.unread_from().saturating_sub(1)), APPLICATION_SCAN_PAGE)
    }

    pub(crate) fn remove_unread_expired(&self, key: &QueueKey, queue_number: u64, seqs: &[u64]) {
        self.update(key, queue_number, |queue| (queue.remove_unread_expired(seqs), true));
    }

    // === checkpoints ===

    pub(crate) fn take_removed(&self) -> Vec<(QueueKey, u64)> {
        std::mem::take(&mut *self.removed.lock())
    }

    pub(crate) fn take_final_losses(&self) -> Vec<QueueLosses> {
        std::mem::take(&mut *self.final_losses.lock())
    }

    pub(crate) fn put_back_removed(&self, removed: Vec<(QueueKey, u64)>) {
        self.removed.lock().extend(removed);
    }

    /// Marks some of the queues that recovery has changed for the next checkpoint. Returns whether
    /// those were the last.
    pub(crate) fn mark_recovered(&self) -> bool {
        let mut is_done = true;
        for shard in &self.shards {
            let QueueShard { queues, dirty, recovered, .. } = &mut *shard.lock();
            let kept = recovered.len().saturating_sub(RECOVERED_PER_CHECKPOINT / SHARDS);
            for key in recovered.drain(kept..) {
                if queues.get_mut(&key).is_some_and(|it| it.listing_mut().mark_dirty()) {
                    dirty.push(key);
                }
            }
            recovered.shrink_to(2 * kept);
            is_done &= kept == 0;
        }
        is_done
    }

    /// Takes the keys of the queues that the next checkpoint must visit, either to store their
    /// changes or to evict their messages from memory.
    pub(crate) fn take_dirty(&self) -> Vec<QueueKey> {
        let mut keys = Vec::new();
        for shard in &self.shards {
            keys.append(&mut shard.lock().dirty);
        }
        keys
    }

    /// Changes the queue with this number, if it still exists. `change` returns its effect on the
    /// counters, and whether the next checkpoint must visit the queue.
    pub(crate) fn update(
        &self,
        key: &QueueKey,
        queue_number: u64,
        change: impl FnOnce(&mut Queue) -> (CounterDelta, bool),
    ) {
        let mut shard = self.shard(key);
        let Some(queue) = shard.queues.get_mut(key).filter(|q| q.meta().number == queue_number)
        else {
            return;
        };
        let (delta, is_dirty) = change(queue);
        let incarnation = queue.meta().incarnation;
        if is_dirty {
            shard.find_and_mark_dirty(key, incarnation);
        }
        drop(shard);
        self.apply_delta(key, delta);
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{Delivery, QoS};
    use sluice_storage::{LogIncarnation, MessageRef, Position, QueueEntry, SourceId};
    use sluice_storage_testing::contract::{batch_of, device_queue};

    use super::*;
    use crate::format::queue_frame;

    /// DEV-8: recovery can start below the frame that opened the queue. Older frames with the same
    /// queue key have no effect.
    #[test]
    fn older_frames_have_no_effect() {
        let queues = Queues::new(EmbeddedSettings::default());
        let (key, first, second) = (device_queue("c"), Incarnation::new(1), Incarnation::new(2));
        let frames = [
            (10, FrameKind::QueueOpen, first),
            (15, FrameKind::QueueRemove, first),
            (20, FrameKind::QueueOpen, second),
        ];
        let replay = || {
            for (offset, kind, incarnation) in frames {
                let metadata = queue_frame(&key, incarnation);
                queues.apply(LogOffset::new(offset), kind, &metadata).expect("applies");
            }
        };
        replay();
        let position = Position { partition: 0, offset: LogOffset::new(30) };
        let entry = QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position, index: 0 },
            message: MessageRef::new(batch_of("p", &["one"], None), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let append = QueueAppend { queue: key.clone(), incarnation: second, entries: vec![entry] };
        let log_range = LogRange {
            incarnation: LogIncarnation::new(1),
            offsets: LogOffset::new(0)..LogOffset::new(100),
        };
        assert_eq!(
            queues.append(append, &log_range, 0),
            Appended::Added { first_seq: 1, skipped: 0 }
        );
        replay();
        assert_eq!(queues.depth(&key), 1);
        assert!(queues.attach(&key, second).is_some());
    }
}
