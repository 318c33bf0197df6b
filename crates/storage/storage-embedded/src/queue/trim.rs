//! Removes the oldest entries of a queue that exceeds a limit (DEV-5).

use super::Queue;
use super::limits::SizeExtents;
use super::losses::Cause;
use super::meta::{CounterDelta, range_end};

/// When a reader stalls in a burst, at most this many entries stay until a scan has removed the
/// expired ones. This limits the memory that the scan needs.
const MAX_STALLED_SCAN_ENTRIES: u64 = 250_000;

impl Queue {
    /// See `Replay::exempt_below`.
    fn exempt_below(&self) -> u64 {
        self.replay.exempt_below(self.meta.sent_below)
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
        let end = self.replay.end_seq().unwrap_or(self.meta.next_seq);
        let pubrecs = self.meta.pubrecs.range(self.exempt_below()..).copied();
        pubrecs.take_while(move |seq| *seq < end).filter(|seq| self.meta.unacked.contains(*seq))
    }

    /// How many entries the queue may keep. Expired entries must not push out valid ones. So if an
    /// expired entry may be behind a valid one, the queue may grow to twice its limit until a
    /// checkpoint removes the expired entries.
    pub(super) fn max_depth(&mut self, now_ms: u64, limit: u64) -> u64 {
        if self.excess(limit) == 0 || !self.expiries.may_hide_expired(now_ms) {
            return limit;
        }
        self.expiries.note_overflow(self.meta.next_seq, limit);
        limit.saturating_mul(2)
    }

    /// Removes the oldest entries until the queue is within `limit`.
    pub(super) fn trim_to(&mut self, limit: u64, delta: &mut CounterDelta) {
        self.trim_below(u64::MAX, self.excess(limit), delta);
    }

    /// Removes the removable entries below `end`.
    pub(super) fn give_way(&mut self, end: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        if self.retention.max_bytes().is_some() {
            self.remove_below(end, &mut delta);
        } else {
            self.trim_below(end, u64::MAX, &mut delta);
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
    pub(super) fn trim_to_bytes(&mut self, max_bytes: u64, delta: &mut CounterDelta) {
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
            self.entries.evict_below(self.meta.floor(), delta);
            return Some(count);
        }
        let may_be_in_flight = self
            .meta
            .id_ranges
            .iter()
            .any(|range| (range.first_seq..range_end(range)).contains(&seq));
        if may_be_in_flight {
            self.trimmed.add_over_limit(seq, delta);
        } else {
            delta.dropped += 1;
        }
        self.lose(seq, if may_be_in_flight { Cause::LimitInFlight } else { Cause::Limit }, delta);
        Some(1)
    }

    // === bursts in a DEVICE queue ===

    /// How much of the budget for bursts the queue uses. 0 if it is not in a burst.
    pub(crate) fn burst_bytes(&self) -> u64 {
        self.meta.extents.bytes()
    }

    /// Allows bursts, until the reader disconnects or stalls.
    pub(crate) fn add_reader(&mut self) {
        self.meta.has_reader = true;
    }

    /// Records that the reader has taken entries out of the queue.
    pub(crate) fn mark_progress(&mut self) {
        self.meta.has_reader = true;
        self.reader.note_progress();
    }

    /// Whether the reader has acknowledged an entry since the last call.
    pub(crate) fn take_has_acked(&mut self) -> bool {
        self.reader.take_has_acked()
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
            self.meta.has_reader &= self.reader.has_acked() || !delta.exceeds_burst_budget;
        }
        self.assert_invariants();
    }

    /// Returns the queue to `limit`, because its reader has stalled. If expired entries would
    /// displace valid ones, a scan becomes due instead, and [`Self::expire`] ends the burst.
    pub(crate) fn end_burst(&mut self, limit: u64, now_ms: u64, delta: &mut CounterDelta) {
        self.meta.has_reader = false;
        // Entries that the client may have acknowledged before a crash must not count as dropped.
        self.end_replay();
        if self.expiries.may_hide_expired(now_ms) {
            self.trim_to(limit.saturating_add(MAX_STALLED_SCAN_ENTRIES), delta);
            self.expiries.request_scan();
        } else {
            self.trim_to(limit, delta);
            self.meta.extents = SizeExtents::default();
        }
        self.assert_invariants();
    }
}
