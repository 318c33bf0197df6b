//! Remembers which entries were recently moved from one queue to another, for example from the
//! backlog of a shared group to the queue of a member. If several log records move the same entry,
//! only the first one counts. This happens when the outcome of an append was unknown.

use std::collections::{HashSet, VecDeque};

/// How many moves are remembered. This is enough for all moves of the largest append, which may be
/// retried if its outcome is unknown.
const MAX_ENTRIES: usize = 32_768;

#[derive(Debug, Default)]
pub(super) struct RecentMoves {
    /// For each moved entry: its `source_hash` (see [`Self::is_first`]) and its `seq`.
    moved: HashSet<(u64, u64), ahash::RandomState>,
    /// The entries of `moved`, oldest first.
    order: VecDeque<(u64, u64)>,
}

impl RecentMoves {
    /// Records a move, and returns whether it is the first move of the entry.
    ///
    /// `source_hash` is a hash of the old queue, its incarnation, and the time at which the message
    /// was received. `seq` is the entry's sequence number in that queue.
    ///
    /// The arguments differ if a member without a durable queue returns a message
    /// to its group. `source_hash` is then a hash of the group and of the log record from which the
    /// member got the message, and `seq` is the message's index in that record.
    pub(super) fn is_first(&mut self, source_hash: u64, seq: u64) -> bool {
        let is_first = self.moved.insert((source_hash, seq));
        if is_first {
            self.order.push_back((source_hash, seq));
            if self.order.len() > MAX_ENTRIES
                && let Some(oldest) = self.order.pop_front()
            {
                self.moved.remove(&oldest);
            }
        }
        is_first
    }

    pub(super) fn contains(&self, source_hash: u64, seq: u64) -> bool {
        self.moved.contains(&(source_hash, seq))
    }

    /// The last `count` moves, oldest first.
    pub(super) fn last(&self, count: usize) -> Vec<(u64, u64)> {
        self.order.range(self.order.len().saturating_sub(count)..).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-2.
    #[test]
    fn only_the_first_move_of_an_entry_counts() {
        let mut moves = RecentMoves::default();
        assert!(moves.is_first(1, 7) && !moves.is_first(1, 7));
        assert!(moves.is_first(1, 8) && moves.is_first(2, 7));
        assert_eq!(moves.last(2), [(1, 8), (2, 7)]);
        for seq in 0..2 * MAX_ENTRIES as u64 {
            moves.is_first(3, seq);
        }
        assert!(moves.order.len() <= MAX_ENTRIES);
        assert_eq!(moves.moved.len(), moves.order.len());
    }
}
