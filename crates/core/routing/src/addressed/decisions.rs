//! Decisions that must not be made twice: which member of a shared group gets a message, and
//! whether the rate limit for DEVICE queues refuses a copy. A decision that affects a durable queue
//! is stored in the log before it takes effect. Otherwise, a replay could decide differently, and
//! change the sequence numbers in the queue (INV-2).
//!
//! A [`DecisionKey`] identifies a decision: the message, and the shared group. If the limit
//! refuses a copy that belongs to no group, the decision contains the hash of the client ID in
//! place of the group.
//!
//! This module also detects duplicate *moves* and *returns*. A move transfers an entry between
//! queues, for example from a group's backlog to a member. In a return, a member without a durable
//! queue gives an unacknowledged message back to its group.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use sluice_storage::{
    DecisionKey, DecisionSubject, LogOffset, MovedFrom, Position, QueueKey, SourceQueue,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::recent_moves::RecentMoves;

/// How many moves of messages between queues are stored with a commit. A
/// duplicate follows its original closely, so the newest ones are kept.
const MAX_STORED: usize = 4096;

/// Identifies the log record and the group of a returned message in [`RecentMoves`]. The hash is
/// stored with commits, so its formula must not change.
fn return_hash(source: &DecisionKey) -> u64 {
    xxh3_64_with_seed(&source.position.offset.get().to_le_bytes(), source.subject.get())
}

/// A decision that may be in the log twice, because the outcome of the first append was unknown.
#[derive(Debug)]
struct PossibleDuplicate {
    /// The position of the last append, which was successful.
    last: Position,
    /// The dispatcher has read a record with this decision before `last`.
    earlier_was_read: bool,
}

/// Moves that precede a commit. They are stored because duplicates of them may follow
/// the commit in the log.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoredDecisions {
    /// Always empty, but part of the stored format.
    seen: Vec<(LogOffset, u32, DecisionSubject)>,
    /// The hash of the source queue and the sequence number of each moved entry.
    moves: Vec<(u64, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct Decisions {
    /// Decisions that were made before the restart about messages that are now routed again.
    /// Bounded by the lag of the dispatcher when the previous process ended.
    recovered: BTreeSet<DecisionKey>,
    /// Decisions that may be in the log twice. An entry is removed once the
    /// dispatcher has read past both records. Only appends with an unknown outcome add entries.
    possible_duplicates: HashMap<DecisionKey, PossibleDuplicate>,
    moves: RecentMoves,
    /// All records below this offset have been routed.
    routed_offset: LogOffset,
}

impl Decisions {
    /// Adds the decisions of an earlier run. `decided` lists them in log order, each with its
    /// position.
    pub(crate) fn recover(&mut self, decided: Vec<(Position, DecisionKey)>) {
        for (last, decision) in decided {
            if !self.recovered.insert(decision) {
                self.record_reappend(decision, last);
            }
        }
    }

    pub(crate) fn routed_offset(&self) -> LogOffset {
        self.routed_offset
    }

    pub(crate) fn to_stored(&self) -> StoredDecisions {
        StoredDecisions { seen: Vec::new(), moves: self.moves.last(MAX_STORED) }
    }

    pub(crate) fn restore(&mut self, stored: &StoredDecisions) {
        for &(queue, seq) in &stored.moves {
            // Called only for its side effect: it records the move.
            self.moves.is_first(queue, seq);
        }
    }

    /// Whether an earlier run has stored this decision in the log.
    pub(crate) fn is_decided(&self, decision: &DecisionKey) -> bool {
        !self.recovered.is_empty() && self.recovered.contains(decision)
    }

    /// Whether [`Self::is_decided`] is `false` for all decisions.
    pub(crate) fn is_empty(&self) -> bool {
        self.recovered.is_empty()
    }

    /// Records that all messages below `position` have been routed, and forgets the recovered
    /// decisions about them.
    pub(crate) fn routed_below(&mut self, position: Position) {
        self.routed_offset = position.offset;
        while self.recovered.first().is_some_and(|first| first.position < position) {
            self.recovered.pop_first();
        }
    }

    /// Records that the decision was appended again, at `last`, because the outcome of the first
    /// append was unknown.
    pub(super) fn record_reappend(&mut self, decision: DecisionKey, last: Position) {
        self.possible_duplicates
            .insert(decision, PossibleDuplicate { last, earlier_was_read: false });
    }

    /// Whether the log may repeat a decision after the current position. If so, a single node must
    /// not commit: after a restart, it recovers only the decisions about uncommitted messages, so
    /// it would not recognize the duplicate.
    pub(crate) fn expects_duplicate(&self) -> bool {
        !self.possible_duplicates.is_empty()
    }

    /// Records that an entry was moved out of its queue, and returns `false` if that was already
    /// recorded. If a queue is recreated, its sequence numbers start again; `received_at_ms` then
    /// tells old and new entries apart.
    pub(crate) fn is_first_move(&mut self, moved_from: &MovedFrom, received_at_ms: u64) -> bool {
        let SourceQueue { queue, incarnation, .. } = &*moved_from.from;
        // Queues of different kinds can have the same name. The hash is stored with commits, so
        // its formula must not change.
        let kind = match queue {
            QueueKey::Device(_) => 1,
            QueueKey::DeviceGroup(_) => 2,
            QueueKey::Application(_) => 3,
            QueueKey::ApplicationGroup(_) => 4,
        };
        let hash =
            xxh3_64_with_seed(queue.name().as_bytes(), incarnation.get().rotate_left(3) ^ kind);
        self.moves.is_first(hash ^ received_at_ms, moved_from.seq)
    }

    /// Like [`Self::is_first_move`], but for a message that a member without a durable queue
    /// [returns](MovedFrom::returned) to its group. `position` is that of the return's log record.
    pub(crate) fn is_first_return(&mut self, source: &DecisionKey, position: Position) -> bool {
        // Called only for its side effect: it updates `possible_duplicates`.
        self.is_first(source, position);
        self.moves.is_first(return_hash(source), u64::from(source.index))
    }

    /// Whether the dispatcher has recently read a record that returns this message to its group.
    pub(crate) fn was_returned(&self, source: &DecisionKey) -> bool {
        self.moves.contains(return_hash(source), u64::from(source.index))
    }

    /// Notes that the record at `position` has been read, and returns whether it is the first one
    /// with this decision.
    pub(crate) fn is_first(&mut self, decision: &DecisionKey, position: Position) -> bool {
        let Some(duplicate) = self.possible_duplicates.get_mut(decision) else { return true };
        if position < duplicate.last {
            // There may be several earlier records with this decision.
            return !std::mem::replace(&mut duplicate.earlier_was_read, true);
        }
        let is_first = !duplicate.earlier_was_read;
        self.possible_duplicates.remove(decision);
        is_first
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sluice_mqtt::ClientId;
    use sluice_storage::GroupId;

    use super::*;
    use crate::moves::returns::NOT_DELIVERED;
    use crate::test_support::{FIRST, at};

    #[test]
    fn a_recreated_queue_can_use_its_sequence_numbers_again() {
        let queue = QueueKey::DeviceGroup("g".into());
        let from = Arc::new(SourceQueue { queue, incarnation: FIRST, epoch: None });
        let (entry, mut decisions) =
            (MovedFrom { from, seq: 1, group: GroupId::new(7) }, Decisions::default());
        assert!(decisions.is_first_move(&entry, 1000));
        assert!(!decisions.is_first_move(&entry, 1000));
        assert!(decisions.is_first_move(&entry, 2000));
    }

    fn recovered(decided: Vec<(Position, DecisionKey)>) -> Decisions {
        let mut decisions = Decisions::default();
        decisions.recover(decided);
        decisions
    }

    fn decision(offset: u64) -> DecisionKey {
        DecisionKey::for_group(at(offset), 0, GroupId::new(7))
    }

    #[test]
    fn decisions_of_an_earlier_run_are_known_until_their_messages_are_routed() {
        let decided = vec![(at(20), decision(10)), (at(21), decision(11))];
        let mut decisions = recovered(decided);
        assert!(decisions.is_decided(&decision(10)) && decisions.is_decided(&decision(11)));
        assert!(!decisions.is_decided(&decision(12)));
        assert!(
            !decisions.is_decided(&DecisionKey {
                subject: DecisionSubject::group(GroupId::new(8)),
                ..decision(10)
            }),
            "another group"
        );
        decisions.routed_below(at(11));
        assert!(!decisions.is_decided(&decision(10)) && decisions.is_decided(&decision(11)));
    }

    #[test]
    fn a_message_returns_once_to_each_of_its_groups() {
        let mut decisions = Decisions::default();
        let first = decision(10);
        let other_group = DecisionKey { subject: DecisionSubject::group(GroupId::new(8)), ..first };
        for source in [first, other_group, DecisionKey { index: 1, ..first }, decision(11)] {
            let moved_from = MovedFrom::returned(source);
            assert_eq!(moved_from.returned_source(), Some(source));
            assert_ne!(moved_from.seq & NOT_DELIVERED, 0);
            assert!(!decisions.was_returned(&source));
            assert!(decisions.is_first_return(&source, at(20)));
            assert!(decisions.was_returned(&source));
            assert!(!decisions.is_first_return(&source, at(21)));
        }
    }

    #[test]
    fn a_refusal_is_not_confused_with_the_decision_of_a_group() {
        let refused = DecisionKey {
            subject: DecisionSubject::client(&ClientId::new("$share/g/t")),
            ..decision(10)
        };
        let mut decisions = recovered(vec![(at(20), refused)]);
        let subject = DecisionSubject::group(GroupId::of("$share/g/t"));
        assert!(!decisions.is_empty() && decisions.is_decided(&refused));
        assert!(
            !decisions.is_decided(&DecisionKey { subject, ..refused }),
            "a group with the same name"
        );
        assert!(!decisions.is_decided(&DecisionKey { index: 1, ..refused }), "the next message");
        decisions.routed_below(at(11));
        assert!(decisions.is_empty());
    }

    #[test]
    fn a_decision_that_was_appended_several_times_counts_once() {
        for stored in [vec![], vec![20], vec![20, 21]] {
            let mut decisions = Decisions::default();
            decisions.record_reappend(decision(10), at(30));
            let mut positions = stored.clone();
            positions.push(30);
            let firsts = positions.iter().filter(|p| decisions.is_first(&decision(10), at(**p)));
            assert_eq!(firsts.count(), 1, "{stored:?}");
        }
        let twice = vec![(at(20), decision(10)), (at(30), decision(10)), (at(31), decision(12))];
        let mut decisions = recovered(twice);
        assert!(decisions.is_first(&decision(10), at(20)));
        assert!(!decisions.is_first(&decision(10), at(30)));
        assert!(decisions.is_first(&decision(12), at(31)));
    }
}
