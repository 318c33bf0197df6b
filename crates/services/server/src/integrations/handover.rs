//! The messages that a worker has completed beyond its position. It hands them over to the next
//! worker on this node, so that a pause, an edit or a restart neither sends nor counts them again.

use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct Handover {
    /// All messages below this sequence number are completed, except those in `unfinished`.
    end: u64,
    unfinished: BTreeSet<u64>,
    /// The completed messages that the present worker has not reached yet.
    remaining: u64,
}

impl Handover {
    pub(super) fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Whether an earlier worker has completed this message. Call this once for each, in order.
    pub(super) fn take(&mut self, seq: u64) -> bool {
        let is_completed = seq < self.end && !self.unfinished.remove(&seq);
        self.remaining = self.remaining.saturating_sub(is_completed.into());
        is_completed
    }

    /// Call this when the worker has read up to `next_seq`. Retention may have removed some messages.
    pub(super) fn reach(&mut self, next_seq: u64) {
        if next_seq >= self.end {
            *self = Self::default();
        }
    }

    /// Adds the work of a worker that has read up to `next_seq`, and has completed `completed`
    /// messages beyond its position.
    pub(super) fn add(
        &mut self,
        next_seq: u64,
        unfinished: impl Iterator<Item = u64>,
        completed: u64,
    ) {
        self.end = self.end.max(next_seq);
        self.unfinished = self.unfinished.split_off(&next_seq);
        self.unfinished.extend(unfinished);
        self.remaining += completed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INT-1: the second worker stops before it has read as far as the first.
    #[test]
    fn a_message_that_no_worker_has_completed_stays_unfinished() {
        let mut handover = Handover::default();
        handover.add(7, [1, 3, 5].into_iter(), 3);
        assert_eq!([1, 2, 3].map(|seq| handover.take(seq)), [false, true, false]);
        handover.reach(4);
        // The second worker has completed message 3 itself.
        handover.add(4, [1].into_iter(), 2);
        assert_eq!(handover.remaining(), 4);
        assert_eq!(Vec::from_iter((1..=8).filter(|seq| !handover.take(*seq))), [1, 5, 7, 8]);
        assert_eq!(handover.remaining(), 0);
    }
}
