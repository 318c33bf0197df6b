//! Where the bytes of each payload are. This type does no I/O.
//!
//! ```text
//! unsaved ──saver──▶ uncached ──shelf──▶ in the cache
//!                     │    ▲                  │
//!            no memory│    │scanner           │Redis forgets, or needs the memory
//!                     ▼    │                  │
//!                     missing ◀───────────────┘
//! ```
//!
//! The first two are in memory. All but the first are in the payload log. Most payloads are freed
//! while they are still unsaved, and cost no write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use sluice_cluster_services::RecordNumber;
use sluice_storage::{LogOffset, MessageRef};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::payload_log::Landmarks;
use crate::payloads::PayloadId;

/// A payload that is still in use after this time is saved.
const SAVE_AFTER: Duration = Duration::from_secs(1);
/// The limits for one write to the payload log or the cache.
const BATCH_BYTES: usize = 2 << 20;
pub(super) const BATCH_KEYS: usize = 4096;
/// While the cache is away, further keys are left to the next comparison.
const MAX_STALE_KEYS: usize = 65_536;

pub(super) type Messages = Vec<(PayloadId, MessageRef)>;

/// Payloads in memory, each with the time at which it was added.
#[derive(Default)]
struct Pool {
    messages: BTreeMap<PayloadId, (MessageRef, Instant)>,
    bytes: usize,
}

impl Pool {
    fn insert(&mut self, id: PayloadId, message: MessageRef, now: Instant) {
        self.bytes += message.batch().memory();
        if let Some((replaced, _)) = self.messages.insert(id, (message, now)) {
            self.bytes -= replaced.batch().memory();
        }
    }

    fn remove(&mut self, id: PayloadId) -> Option<MessageRef> {
        let (message, _) = self.messages.remove(&id)?;
        self.bytes -= message.batch().memory();
        Some(message)
    }

    fn oldest(&self, max_bytes: usize, is_due: impl Fn(Instant) -> bool) -> Messages {
        let mut bytes = 0;
        let batch = self.messages.iter().take(BATCH_KEYS).take_while(|(_, (message, added))| {
            let has_room = bytes <= max_bytes;
            bytes += message.batch().memory();
            has_room && is_due(*added)
        });
        batch.map(|(id, (message, _))| (*id, message.clone())).collect()
    }
}

#[derive(Default)]
pub(super) struct Store {
    /// The limit for each pool.
    max_bytes: usize,
    unsaved: Pool,
    uncached: Pool,
    missing: BTreeSet<PayloadId>,
    /// Some owner may have written the unsaved payloads up to this one.
    maybe_saved: Option<PayloadId>,
    /// Freed payloads to delete from the payload log, and then from the cache.
    stale_records: Vec<PayloadId>,
    stale_keys: Vec<PayloadId>,
    /// Loads that wait for the scanner.
    wanted: BTreeMap<PayloadId, Vec<oneshot::Sender<MessageRef>>>,
    /// The freed payloads that are not deleted from the payload log yet.
    undeleted: usize,
    landmarks: Landmarks,
    is_closing: bool,
}

impl Store {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, ..Self::default() }
    }

    pub(super) fn add(&mut self, added: Messages) {
        let now = Instant::now();
        added.into_iter().for_each(|(id, message)| self.unsaved.insert(id, message, now));
    }

    /// Also for garbage: a payload that no entry refers to.
    pub(super) fn free(&mut self, id: PayloadId) {
        if self.unsaved.remove(id).is_none() || Some(id) <= self.maybe_saved {
            self.uncached.remove(id);
            self.missing.remove(&id);
            self.wanted.remove(&id);
            self.stale_records.push(id);
            self.undeleted += 1;
        }
    }

    pub(super) fn in_memory(&self, id: PayloadId) -> Option<MessageRef> {
        let found = self.unsaved.messages.get(&id).or_else(|| self.uncached.messages.get(&id));
        found.map(|(message, _)| message.clone())
    }

    /// The previous owner may have saved all payloads so far.
    pub(super) fn end_replay(&mut self) {
        self.maybe_saved = self.maybe_saved.max(self.unsaved.messages.keys().next_back().copied());
    }

    /// Saves everything at once from now on.
    pub(super) fn close(&mut self) {
        self.is_closing = true;
    }

    pub(super) fn unsaved_bytes(&self) -> u64 {
        self.unsaved.bytes as u64
    }

    // === the payload log ===

    pub(super) fn is_full(&self) -> bool {
        self.unsaved.bytes > self.max_bytes
    }

    pub(super) fn is_saved_up_to(&self, position: LogOffset) -> bool {
        self.unsaved.messages.keys().next().is_none_or(|oldest| oldest.position() > position)
    }

    pub(super) fn has_unsaved(&self) -> bool {
        !self.unsaved.messages.is_empty()
    }

    pub(super) fn has_stale_records(&self) -> bool {
        !self.stale_records.is_empty()
    }

    pub(super) fn must_hurry(&self) -> bool {
        self.is_closing || self.unsaved.bytes > self.max_bytes / 2
    }

    pub(super) fn next_to_save(&mut self, now: Instant) -> Messages {
        let is_due = |added| self.must_hurry() || added + SAVE_AFTER <= now;
        let due = self.unsaved.oldest(BATCH_BYTES, is_due);
        self.maybe_saved = self.maybe_saved.max(due.last().map(|(id, _)| *id));
        due
    }

    pub(super) fn saved(&mut self, id: PayloadId) {
        if let Some(message) = self.unsaved.remove(id) {
            // Connected clients need the newest payloads.
            while !self.has_room_for_uncached()
                && let Some(&oldest) = self.uncached.messages.keys().next()
            {
                self.uncached.remove(oldest);
                self.missing.insert(oldest);
            }
            self.uncached.insert(id, message, Instant::now());
        }
    }

    pub(super) fn take_stale_records(&mut self) -> Vec<PayloadId> {
        std::mem::take(&mut self.stale_records)
    }

    pub(super) fn deleted(&mut self, ids: &[PayloadId]) {
        self.undeleted -= ids.len();
        if self.stale_keys.len() < MAX_STALE_KEYS {
            self.stale_keys.extend(ids);
        }
    }

    // === the cache ===

    fn has_room_for_uncached(&self) -> bool {
        self.uncached.bytes < self.max_bytes
    }

    /// A refill leaves room for new payloads.
    pub(super) fn has_room_for_refill(&self) -> bool {
        self.uncached.bytes <= self.max_bytes / 2
    }

    pub(super) fn has_uncached(&self) -> bool {
        !self.uncached.messages.is_empty()
    }

    pub(super) fn next_to_cache(&self, max_bytes: usize) -> Messages {
        self.uncached.oldest(max_bytes.min(BATCH_BYTES), |_| true)
    }

    /// For a payload that is in use.
    pub(super) fn is_cached(&self, id: PayloadId) -> bool {
        !self.missing.contains(&id) && self.in_memory(id).is_none()
    }

    pub(super) fn cached(&mut self, id: PayloadId) {
        self.missing.remove(&id);
        self.uncached.remove(id);
    }

    pub(super) fn has_stale_keys(&self) -> bool {
        !self.stale_keys.is_empty()
    }

    pub(super) fn take_stale_keys(&mut self) -> Vec<PayloadId> {
        std::mem::take(&mut self.stale_keys)
    }

    /// How many keys an intact shelf can have, given the number of payloads in use.
    pub(super) fn expected_keys(&self, used: usize) -> RangeInclusive<usize> {
        let absent =
            self.unsaved.messages.len() + self.uncached.messages.len() + self.missing.len();
        used - absent..=used + self.undeleted + self.stale_keys.len()
    }

    /// The cache lacks this payload, which is in use.
    pub(super) fn mark_missing(&mut self, id: PayloadId) {
        if self.in_memory(id).is_none() {
            self.missing.insert(id);
        }
    }

    // === the scanner ===

    pub(super) fn missing(&self) -> &BTreeSet<PayloadId> {
        &self.missing
    }

    /// Asks for a payload that is in use. The channel closes if the payload is freed.
    pub(super) fn want(&mut self, id: PayloadId) -> oneshot::Receiver<MessageRef> {
        let (sender, receiver) = oneshot::channel();
        match self.in_memory(id) {
            Some(message) => drop(sender.send(message)),
            None => self.wanted.entry(id).or_default().push(sender),
        }
        receiver
    }

    pub(super) fn cancel_searches(&mut self) {
        self.wanted.clear();
    }

    pub(super) fn add_landmark(&mut self, id: PayloadId, number: RecordNumber) {
        self.landmarks.add(id, number);
    }

    /// The first wanted payload after `last`, or else the first of all, and where to look for it.
    pub(super) fn next_search(&self, last: Option<PayloadId>) -> Option<(PayloadId, RecordNumber)> {
        let mut ids = self.wanted.keys().filter(|id| Some(**id) > last).chain(self.wanted.keys());
        let id = *ids.next()?;
        Some((id, self.landmarks.before(id)?))
    }

    /// Where to look for the oldest payload that is wanted or missing.
    pub(super) fn refill_start(&self) -> Option<RecordNumber> {
        let oldest = self.wanted.keys().next().into_iter().chain(self.missing.first()).min()?;
        self.landmarks.before(*oldest)
    }

    /// Makes the next scan read the whole log.
    pub(super) fn forget_landmarks(&mut self) {
        self.landmarks = Landmarks::default();
    }

    pub(super) fn is_wanted(&self, id: PayloadId) -> bool {
        self.wanted.contains_key(&id)
    }

    pub(super) fn has_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }

    pub(super) fn needs(&self, id: PayloadId) -> bool {
        self.wanted.contains_key(&id) || self.missing.contains(&id)
    }

    pub(super) fn found(&mut self, id: PayloadId, message: MessageRef) {
        for waiter in self.wanted.remove(&id).unwrap_or_default() {
            drop(waiter.send(message.clone()));
        }
        if self.has_room_for_uncached() && self.missing.remove(&id) {
            self.uncached.insert(id, message, Instant::now());
        }
    }
}
