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
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use sluice_storage::{DecisionKey, MovedFrom, Position, QueueKey, SourceQueue};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::recent_moves::RecentMoves;

/// How many decisions, and how many moves of messages between queues, are stored with a commit. A
/// duplicate follows its original closely, so the newest ones are kept.
const MAX_STORED: usize = 4096;

/// A log record with copies must name a destination queue. Records of refused copies use this
/// placeholder, which cannot be a real queue, because no group has an empty name.
pub(super) fn refusals_key() -> QueueKey {
    QueueKey::DeviceGroup(Arc::from(""))
}

pub(super) fn is_refusals_key(queue: &QueueKey) -> bool {
    matches!(queue, QueueKey::DeviceGroup(name) if name.is_empty())
}

/// Identifies a client in a [`DecisionKey`]. Groups are hashed with seed 0, so seed 1 keeps a
/// client apart from a group with the same name.
pub(super) fn client_hash(client_id: &ClientId) -> u64 {
    xxh3_64_with_seed(client_id.as_str().as_bytes(), 1)
}

/// Identifies the log record and the group of a returned message in [`RecentMoves`]. The hash is
/// stored with commits, so its formula must not change.
fn return_hash(source: &DecisionKey) -> u64 {
    xxh3_64_with_seed(&source.position.offset.to_le_bytes(), source.group)
}

/// A decision that may be in the log twice, because the outcome of the first append was unknown.
#[derive(Debug)]
struct PossibleDuplicate {
    /// The position of the last append, which was successful.
    last: Position,
    /// The dispatcher has read a record with this decision before `last`.
    earlier_was_read: bool,
}

/// Decisions and moves that precede a commit. They are stored because duplicates of them may follow
/// the commit in the log.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredDecisions {
    /// The log offset and the index of each message, and its group.
    seen: Vec<(u64, u32, u64)>,
    /// The hash of the source queue and the sequence number of each moved entry.
    moves: Vec<(u64, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct Decisions {
    /// Decisions that were made before the restart about messages that are now routed again.
    /// Bounded by the lag of the dispatcher when the previous process ended.
    recovered: BTreeSet<DecisionKey>,
    /// Whether this node is part of a cluster. If two nodes make a decision about the same message,
    /// all nodes use the first one in the log.
    pub(super) clustered: bool,
    /// In a cluster: decisions that were read from the log. Bounded by the lag of the slowest node.
    seen: BTreeSet<DecisionKey>,
    /// In a cluster: copies that this node has refused, with their topics, until it reads the
    /// refusal from the log. Bounded by the lag of the dispatcher.
    pub(super) refused: HashMap<DecisionKey, Box<str>>,
    /// On a single node: decisions that may be in the log twice. An entry is removed once the
    /// dispatcher has read past both records. Only appends with an unknown outcome add entries.
    possible_duplicates: HashMap<DecisionKey, PossibleDuplicate>,
    moves: RecentMoves,
    /// All records below this offset have been routed.
    pub(super) routed_offset: u64,
}

impl Decisions {
    /// `decided` are the decisions of an earlier run in log order, each with its position.
    pub(super) fn recovered(decided: Vec<(Position, DecisionKey)>, clustered: bool) -> Self {
        let mut decisions = Self { clustered, ..Self::default() };
        for (last, decision) in decided {
            if !decisions.recovered.insert(decision) {
                decisions.record_reappend(decision, last);
            }
        }
        decisions
    }

    pub(super) fn to_stored(&self) -> StoredDecisions {
        let newest = self.seen.iter().rev().take(MAX_STORED);
        let seen = newest.map(|seen| (seen.position.offset, seen.index, seen.group)).collect();
        StoredDecisions { seen, moves: self.moves.last(MAX_STORED) }
    }

    pub(super) fn restore(&mut self, stored: StoredDecisions) {
        for (offset, index, group) in stored.seen {
            let position = Position { partition: 0, offset };
            self.seen.insert(DecisionKey { position, index, group });
        }
        for (queue, seq) in stored.moves {
            // Called only for its side effect: it records the move.
            self.moves.is_first(queue, seq);
        }
    }

    /// Whether an earlier run has stored this decision in the log or, in a cluster, the dispatcher
    /// has read it there.
    pub(super) fn is_decided(&self, decision: &DecisionKey) -> bool {
        (!self.recovered.is_empty() && self.recovered.contains(decision))
            || (!self.seen.is_empty() && self.seen.contains(decision))
    }

    /// Whether [`Self::is_decided`] is `false` for all decisions.
    pub(super) fn is_empty(&self) -> bool {
        self.recovered.is_empty() && self.seen.is_empty()
    }

    /// Records that all messages below `position` have been routed, and forgets the recovered
    /// decisions about them.
    pub(super) fn routed_below(&mut self, position: Position) {
        self.routed_offset = position.offset;
        while self.recovered.first().is_some_and(|first| first.position < position) {
            self.recovered.pop_first();
        }
    }

    /// Discards the decisions about messages below this log offset. No duplicate can follow,
    /// because this node has read every decision that any node has made about these messages.
    pub(super) fn prune_seen_below(&mut self, offset: Option<u64>) {
        let Some(offset) = offset else { return };
        while self.seen.first().is_some_and(|first| first.position.offset < offset) {
            self.seen.pop_first();
        }
    }

    /// Records that the decision was appended again, at `last`, because the outcome of the first
    /// append was unknown. Does nothing in a cluster, where `seen` detects all duplicates.
    pub(super) fn record_reappend(&mut self, decision: DecisionKey, last: Position) {
        if !self.clustered {
            self.possible_duplicates
                .insert(decision, PossibleDuplicate { last, earlier_was_read: false });
        }
    }

    /// Whether the log may repeat a decision after the current position. If so, a single node must
    /// not commit: after a restart, it recovers only the decisions about uncommitted messages, so
    /// it would not recognize the duplicate.
    pub(super) fn expects_duplicate(&self) -> bool {
        !self.possible_duplicates.is_empty()
    }

    /// Records that an entry was moved out of its queue, and returns `false` if that was already
    /// recorded. If Redis loses a queue, its sequence numbers start again; `received_at_ms` then
    /// tells old and new entries apart.
    pub(super) fn is_first_move(&mut self, moved_from: &MovedFrom, received_at_ms: u64) -> bool {
        let SourceQueue { queue, incarnation, .. } = &*moved_from.from;
        // Queues of different kinds can have the same name. The hash is stored with commits, so
        // its formula must not change.
        let kind = match queue {
            QueueKey::Device(_) => 1,
            QueueKey::DeviceGroup(_) => 2,
            QueueKey::Application(_) => 3,
            QueueKey::ApplicationGroup(_) => 4,
        };
        let hash = xxh3_64_with_seed(queue.name().as_bytes(), incarnation.rotate_left(3) ^ kind);
        self.moves.is_first(hash ^ received_at_ms, moved_from.seq)
    }

    /// Like [`Self::is_first_move`], but for a message that a member without a durable queue
    /// [returns](MovedFrom::returned) to its group. `position` is that of the return's log record.
    pub(super) fn is_first_return(&mut self, source: &DecisionKey, position: Position) -> bool {
        // Called only for its side effect: it updates `possible_duplicates`.
        self.is_first(source, position);
        self.moves.is_first(return_hash(source), u64::from(source.index))
    }

    /// Whether the dispatcher has recently read a record that returns this message to its group.
    pub(super) fn was_returned(&self, source: &DecisionKey) -> bool {
        self.moves.contains(return_hash(source), u64::from(source.index))
    }

    /// Notes that the record at `position` has been read, and returns whether it is the first one
    /// with this decision.
    pub(super) fn is_first(&mut self, decision: &DecisionKey, position: Position) -> bool {
        if self.clustered {
            return self.seen.insert(*decision);
        }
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
    use super::*;

    #[test]
    fn a_recreated_queue_can_use_its_sequence_numbers_again() {
        let queue = QueueKey::DeviceGroup("g".into());
        let from = Arc::new(SourceQueue { queue, incarnation: 1, epoch: None });
        let (entry, mut decisions) = (MovedFrom { from, seq: 1, group: 7 }, Decisions::default());
        assert!(decisions.is_first_move(&entry, 1000));
        assert!(!decisions.is_first_move(&entry, 1000));
        assert!(decisions.is_first_move(&entry, 2000));
    }

    fn at(offset: u64) -> Position {
        Position { partition: 0, offset }
    }

    fn decision(offset: u64) -> DecisionKey {
        DecisionKey { position: at(offset), index: 0, group: 7 }
    }

    #[test]
    fn decisions_of_an_earlier_run_are_known_until_their_messages_are_routed() {
        let decided = vec![(at(20), decision(10)), (at(21), decision(11))];
        let mut decisions = Decisions::recovered(decided, false);
        assert!(decisions.is_decided(&decision(10)) && decisions.is_decided(&decision(11)));
        assert!(!decisions.is_decided(&decision(12)));
        assert!(!decisions.is_decided(&DecisionKey { group: 8, ..decision(10) }), "another group");
        decisions.routed_below(at(11));
        assert!(!decisions.is_decided(&decision(10)) && decisions.is_decided(&decision(11)));
    }

    #[test]
    fn a_message_returns_once_to_each_of_its_groups() {
        let mut decisions = Decisions::default();
        let first = decision(10);
        let other_group = DecisionKey { group: 8, ..first };
        for source in [first, other_group, DecisionKey { index: 1, ..first }, decision(11)] {
            let moved_from = MovedFrom::returned(source);
            assert_eq!(moved_from.returned_source(), Some(source));
            assert_ne!(moved_from.seq & crate::addressed_copies::NOT_DELIVERED, 0);
            assert!(!decisions.was_returned(&source));
            assert!(decisions.is_first_return(&source, at(20)));
            assert!(decisions.was_returned(&source));
            assert!(!decisions.is_first_return(&source, at(21)));
        }
    }

    #[test]
    fn a_refusal_is_not_confused_with_the_decision_of_a_group() {
        let refused =
            DecisionKey { group: client_hash(&ClientId::new("$share/g/t")), ..decision(10) };
        let mut decisions = Decisions::recovered(vec![(at(20), refused)], false);
        let group = xxhash_rust::xxh3::xxh3_64(b"$share/g/t");
        assert!(!decisions.is_empty() && decisions.is_decided(&refused));
        assert!(
            !decisions.is_decided(&DecisionKey { group, ..refused }),
            "a group with the same name"
        );
        assert!(!decisions.is_decided(&DecisionKey { index: 1, ..refused }), "the next message");
        assert!(is_refusals_key(&refusals_key()));
        assert!(!is_refusals_key(&QueueKey::DeviceGroup(Arc::from("g"))));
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
        let mut decisions = Decisions::recovered(twice, false);
        assert!(decisions.is_first(&decision(10), at(20)));
        assert!(!decisions.is_first(&decision(10), at(30)));
        assert!(decisions.is_first(&decision(12), at(31)));
    }
}
