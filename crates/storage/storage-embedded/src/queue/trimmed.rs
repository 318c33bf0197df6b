//! Entries that a full queue has removed, by its limit or because they had expired, while they may
//! have been in flight. They are counted as dropped only if the client never acknowledges them.

use std::collections::BTreeSet;

use super::meta::{CounterDelta, QueueMeta};

/// The most entries that can be in flight, one per packet ID.
const MAX_IN_FLIGHT: usize = 65_535;

#[derive(Debug, Default)]
pub(super) struct Trimmed {
    seqs: BTreeSet<u64>,
    /// The budget for bursts, not the limit, has removed the newest entry.
    by_budget: bool,
}

impl Trimmed {
    /// An entry that is still in the queue would be counted twice. Checks only both ends.
    pub(super) fn assert_invariants(&self, meta: &QueueMeta) {
        debug_assert!(self.seqs.first().is_none_or(|seq| !meta.unacked.contains(*seq)));
        debug_assert!(self.seqs.last().is_none_or(|seq| !meta.unacked.contains(*seq)));
    }

    pub(super) fn len(&self) -> u64 {
        self.seqs.len() as u64
    }

    /// If more entries wait than can be in flight, the oldest one is counted as dropped.
    pub(super) fn add_over_limit(&mut self, seq: u64, delta: &mut CounterDelta) {
        self.seqs.insert(seq);
        self.by_budget = delta.exceeds_burst_budget;
        if self.seqs.len() > MAX_IN_FLIGHT {
            self.seqs.pop_first();
            delta.dropped += 1;
        }
    }

    pub(super) fn add_expired(&mut self, seq: u64) {
        self.seqs.insert(seq);
    }

    /// Returns whether the entry was trimmed.
    pub(super) fn acknowledge(&mut self, seq: u64) -> bool {
        self.seqs.remove(&seq)
    }

    /// Forgets all entries, without counting them.
    pub(super) fn forget(&mut self) {
        self.seqs.clear();
    }

    pub(super) fn drop_all(&mut self) -> CounterDelta {
        let lost = std::mem::take(&mut self.seqs);
        self.count(&lost)
    }

    pub(super) fn drop_above(&mut self, seq: u64) -> CounterDelta {
        let lost = self.seqs.split_off(&seq.saturating_add(1));
        self.count(&lost)
    }

    fn count(&self, lost: &BTreeSet<u64>) -> CounterDelta {
        let (dropped, exceeds_burst_budget) = (lost.len() as u64, self.by_budget);
        CounterDelta { dropped, exceeds_burst_budget, ..CounterDelta::default() }
    }
}
