//! What old nodes have decided about copies: the recipient of a group's message, a refusal by a
//! rate limit, or a move between queues. Only the first record of each decision counts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use sluice_storage::{
    AddressedRecord, DecisionKey, DecisionSubject, Incarnation, LogOffset, MessageRef, MovedFrom,
    QueueKey, SourceId, SourceQueue,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::format_1::commit::{Fence, Routed};

/// Flags in the sequence number of a copy that went back to its group without having been queued.
/// The other bits are the position and the index of the copy.
const NEVER_QUEUED: u64 = 0b11 << 62;

pub(super) struct Decisions {
    decided: HashSet<(LogOffset, u32, DecisionSubject)>,
    moves: HashSet<(u64, u64)>,
    /// The sequence number and the fingerprint of the entries that were moved out of each queue.
    removed: HashMap<(QueueKey, Incarnation), BTreeMap<u64, u64>>,
    /// The copies that a member has refused: see [`NEVER_QUEUED`].
    returned: HashSet<u64>,
    fences: HashMap<Incarnation, Fence>,
    backlogs: BTreeMap<Arc<str>, (QueueKey, Incarnation)>,
}

/// If Redis has lost a queue, the same sequence number can belong to another message.
fn fingerprint(message: &MessageRef) -> u64 {
    let view = message.view();
    xxh3_64_with_seed(view.payload, xxh3_64(view.topic.as_bytes()))
}

impl Decisions {
    pub(super) fn new(Routed { backlogs, recent, .. }: Routed<'_>) -> Self {
        let backlog = |(filter, incarnation, is_topic): (&str, _, _)| {
            let kind = if is_topic { QueueKey::ApplicationGroup } else { QueueKey::DeviceGroup };
            (filter.into(), (kind(filter.into()), incarnation))
        };
        Self {
            decided: recent.decisions.into_iter().collect(),
            moves: recent.moves.into_iter().collect(),
            removed: HashMap::new(),
            returned: HashSet::new(),
            fences: recent.fences.into_iter().map(|(session, fence, _)| (session, fence)).collect(),
            backlogs: backlogs.into_iter().map(backlog).collect(),
        }
    }

    /// Applies a record without copies, which deletes a backlog or fences a session.
    pub(super) fn apply_empty(&mut self, record: &AddressedRecord) {
        if let Some(filter) = record.to().group_filter() {
            if self.backlogs.get(filter).is_some_and(|(_, known)| *known == record.incarnation()) {
                self.backlogs.remove(filter);
            }
            return;
        }
        let header = record.batch().publisher();
        let new = Fence { epoch: header.epoch, is_closed: header.incarnation != Incarnation::NONE };
        let fence = self.fences.entry(record.incarnation()).or_default();
        *fence = new.max(*fence);
    }

    /// The first copy for a group creates its backlog. Refusals go to a group without a name.
    pub(super) fn add_backlog(&mut self, position: LogOffset, queue: &QueueKey) {
        if let Some(filter) = queue.group_filter().filter(|filter| !filter.is_empty()) {
            let backlog = (queue.clone(), Incarnation::at(position.next()));
            self.backlogs.entry(Arc::clone(filter)).or_insert(backlog);
        }
    }

    /// Returns whether the decision counts.
    pub(super) fn decide(&mut self, decision: &DecisionKey) -> bool {
        self.decided.insert((decision.position.offset, decision.index, decision.subject))
    }

    /// Returns whether the move counts.
    pub(super) fn apply_move(&mut self, moved: &MovedFrom, message: &MessageRef) -> bool {
        let SourceQueue { queue, incarnation, epoch } = &*moved.from;
        let kind = match queue {
            QueueKey::Device(_) => 1,
            QueueKey::DeviceGroup(_) => 2,
            QueueKey::Application(_) => 3,
            QueueKey::ApplicationGroup(_) => 4,
        };
        let seed = incarnation.get().rotate_left(3) ^ kind;
        let hash = xxh3_64_with_seed(queue.name().as_bytes(), seed);
        if epoch.is_some_and(|epoch| epoch < self.fence(*incarnation).epoch)
            || !self.moves.insert((hash ^ message.batch().received_at_ms(), moved.seq))
        {
            return false;
        }
        if moved.seq & NEVER_QUEUED == 0 {
            let removed = self.removed.entry((queue.clone(), *incarnation)).or_default();
            removed.insert(moved.seq, fingerprint(message));
        } else {
            self.returned.insert(moved.seq | NEVER_QUEUED);
        }
        true
    }

    pub(super) fn fence(&self, session: Incarnation) -> Fence {
        self.fences.get(&session).copied().unwrap_or_default()
    }

    pub(super) fn is_decided(&self, source: SourceId, subject: DecisionSubject) -> bool {
        self.decided.contains(&(source.position.offset, source.index, subject))
    }

    pub(super) fn is_returned(&self, copy: SourceId) -> bool {
        let place = copy.position.offset.get() << 16 | u64::from(copy.index);
        self.returned.contains(&(place | NEVER_QUEUED))
    }

    pub(super) fn is_removed(
        &self,
        queue: &(QueueKey, Incarnation),
        seq: u64,
        message: &MessageRef,
    ) -> bool {
        let removed = self.removed.get(queue).and_then(|removed| removed.get(&seq));
        removed.is_some_and(|removed| *removed == fingerprint(message))
    }

    pub(super) fn removed(&self, queue: &(QueueKey, Incarnation)) -> Vec<u64> {
        self.removed.get(queue).into_iter().flat_map(BTreeMap::keys).copied().collect()
    }

    pub(super) fn backlogs(&self) -> &BTreeMap<Arc<str>, (QueueKey, Incarnation)> {
        &self.backlogs
    }
}
