//! Removes entries, and tells the message history which ones were lost and which are waiting.

use std::ops::Range;

use sluice_storage::{IntegrationProgress, LogIncarnation, LogOffset, QueueKey};

use super::Queue;
use super::losses::{Cause, Locator, Place, QueueLosses};
use super::meta::{CounterDelta, QueueMeta, range_end};

impl Queue {
    /// Removes an entry without counting it as dropped. Returns `false` if the queue does not
    /// contain it.
    pub(super) fn forget(&mut self, seq: u64, delta: &mut CounterDelta) -> bool {
        if !self.meta.unacked.remove(seq) {
            return false;
        }
        self.entries.evict_below(self.meta.floor(), delta);
        true
    }

    /// Like [`Self::forget`], for an entry that its reader has not finished.
    pub(super) fn lose(&mut self, seq: u64, cause: Cause, delta: &mut CounterDelta) -> bool {
        if self.meta.unacked.contains(seq) {
            self.note_loss(seq..seq + 1, cause);
        }
        self.forget(seq, delta)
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

    /// Removes the chunks, recorded message sizes, packet ID ranges and PUBREC marks below the
    /// floor.
    pub(super) fn prune_metadata(&mut self, delta: &mut CounterDelta) {
        self.entries.drop_chunks_below(self.meta.floor(), delta);
        let floor = self.meta.floor();
        self.meta.extents.forget_below(floor);
        while self.meta.id_ranges.front().is_some_and(|range| range_end(range) <= floor) {
            self.meta.id_ranges.pop_front();
        }
        if self.meta.pubrecs.first().is_some_and(|seq| *seq < floor) {
            self.meta.pubrecs = self.meta.pubrecs.split_off(&floor);
        }
        self.assert_invariants();
    }

    // === the whole queue ===

    /// The number of messages that are lost when the queue is removed.
    pub(crate) fn lost_on_removal(&self) -> u64 {
        if self.retention.max_bytes().is_some() {
            let IntegrationProgress { position, next_seq, .. } = self.progress();
            return next_seq - position;
        }
        self.depth() + self.trimmed.len()
    }

    /// How the memory counters change when the queue is removed.
    pub(crate) fn removal_delta(&self) -> CounterDelta {
        self.entries.removal_delta()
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
        Some((seq, self.entries.locate(seq)))
    }

    /// An integration keeps the entries that it has sent.
    fn finished_below(&self) -> u64 {
        self.retention.max_bytes().map_or(0, |_| self.meta.sent_below)
    }

    /// Call this before the entries are evicted.
    pub(super) fn note_loss(&mut self, seqs: Range<u64>, cause: Cause) {
        let certain = self.replay.certain_from().clamp(seqs.start, seqs.end);
        let losses = self.losses.get_or_insert_default();
        for (seqs, cause) in [(seqs.start..certain, Cause::Unknown), (certain..seqs.end, cause)] {
            if !seqs.is_empty() {
                losses.add(seqs, cause, &|seq| self.entries.locate(seq));
            }
        }
    }

    pub(super) fn note_loss_below(&mut self, end: u64, cause: Cause) {
        let runs: Vec<_> = self.meta.unacked.iter().take_while(|run| run.0 < end).collect();
        runs.into_iter().for_each(|run| self.note_loss(run.0..run.1.min(end), cause));
    }

    pub(crate) fn has_losses(&self) -> bool {
        self.losses.is_some()
    }

    pub(crate) fn take_losses(&mut self, key: &QueueKey) -> QueueLosses {
        let QueueMeta { number, incarnation, .. } = self.meta;
        let losses = self.losses.take().map(|losses| losses.into_runs()).unwrap_or_default();
        QueueLosses { key: key.clone(), number, incarnation, newest: self.newest_place(), losses }
    }
}
