//! In a cluster, decides whether messages of shared groups may leave and enter a member's queue
//! (docs/decisions/010).
//!
//! A *move* transfers a message between queues, through the log. A move out of a member's queue can
//! reach the log after the member has connected to another node. Likewise, a record that adds a
//! message to the queue can reach the log after the member's session has ended. All nodes must
//! treat such late records in the same way. They cannot rely on the sessions table, which is ahead
//! of the dispatcher, especially after a restart. So the node that owns the session writes a
//! *fence* into the log: a record that invalidates any such late record that follows it. The fences
//! are part of the dispatcher's stored state.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_storage::{Epoch, Fence, Incarnation, LogOffset, Position, SourceQueue};

/// The maximum number of queues with a fence. Above it, the least recently used fence is forgotten.
const MAX_QUEUES: usize = 4096;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct FencedQueue {
    fence: Fence,
    /// The log offset of the last move out of the queue, or 0.
    last_move: LogOffset,
    /// The log offset of the last fence.
    last_fence: LogOffset,
}

/// Fences keyed by session incarnation, which is unique in a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct QueueFences(BTreeMap<Incarnation, FencedQueue>);

impl QueueFences {
    pub(crate) fn add(&mut self, incarnation: Incarnation, fence: Fence, position: Position) {
        let new = FencedQueue { fence, last_move: LogOffset::ZERO, last_fence: LogOffset::ZERO };
        let queue = self.0.entry(incarnation).or_insert(new);
        queue.fence = queue.fence.max(fence);
        queue.last_fence = position.offset;
        if self.0.len() > MAX_QUEUES
            && let Some((&oldest, _)) =
                self.0.iter().min_by_key(|(_, queue)| queue.last_fence.max(queue.last_move))
        {
            self.0.remove(&oldest);
        }
    }

    /// Returns whether a move out of the queue takes effect, and records its position if it does.
    pub(super) fn admit_move(
        &mut self,
        incarnation: Incarnation,
        epoch: Epoch,
        position: Position,
    ) -> bool {
        let Some(queue) = self.0.get_mut(&incarnation) else { return true };
        if epoch < queue.fence.epoch {
            return false;
        }
        queue.last_move = position.offset;
        true
    }

    pub(crate) fn get(&self, incarnation: Incarnation) -> Option<Fence> {
        self.0.get(&incarnation).map(|queue| queue.fence)
    }

    /// All moves that have taken effect since the queue's first fence are below this log offset.
    /// Returns 0 if the queue has no fence.
    pub(super) fn moves_end(&self, incarnation: Incarnation) -> LogOffset {
        self.0.get(&incarnation).map_or(LogOffset::ZERO, |queue| queue.last_move + 1)
    }
}

/// Checks log records against the fences of their queues.
pub(crate) trait Fencing {
    /// Whether entries may be moved out of this queue. A move out of a session's queue is ignored
    /// if a newer owner has already fenced the queue.
    fn may_move_from(&self, from: &SourceQueue, position: Position) -> bool;

    /// Whether this session no longer accepts shared-group messages.
    fn is_closed(&self, incarnation: Incarnation) -> bool;
}

impl Fencing for Mutex<QueueFences> {
    fn may_move_from(&self, from: &SourceQueue, position: Position) -> bool {
        from.epoch.is_none_or(|epoch| self.lock().admit_move(from.incarnation, epoch, position))
    }

    fn is_closed(&self, incarnation: Incarnation) -> bool {
        self.lock().get(incarnation).is_some_and(|fence| fence.is_closed)
    }
}

/// A single node writes no fences.
pub(crate) struct NoFences;

impl Fencing for NoFences {
    fn may_move_from(&self, _: &SourceQueue, _: Position) -> bool {
        true
    }

    fn is_closed(&self, _: Incarnation) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;
    use sluice_storage::{AddressedKind, AddressedRecord, QueueKey};

    use super::*;
    use crate::test_support::{FIRST, at};

    /// INV-2, INV-5.
    #[test]
    fn late_records_of_an_earlier_owner_have_no_effect() {
        let mut fences = QueueFences::default();
        let closed = Fence { epoch: Epoch::new(5), is_closed: true };
        let resumed = Fence { epoch: Epoch::new(12), is_closed: false };
        let record = AddressedRecord::fence(QueueKey::Device(ClientId::new("c")), FIRST, closed, 0);
        let AddressedKind::Fence(decoded) = record.kind() else { panic!("expected a fence") };
        fences.add(FIRST, decoded, at(10));
        assert_eq!(fences.get(FIRST), Some(closed));
        assert!(fences.admit_move(FIRST, Epoch::new(5), at(11)));
        fences.add(FIRST, resumed, at(13));
        fences.add(FIRST, closed, at(14));
        assert!(!fences.admit_move(FIRST, Epoch::new(5), at(15)));
        assert_eq!((fences.get(FIRST), fences.moves_end(FIRST).get()), (Some(resumed), 12));
        (20..20 + MAX_QUEUES as u64)
            .for_each(|other| fences.add(Incarnation::new(other), closed, at(other)));
        assert_eq!((fences.get(FIRST), fences.0.len()), (None, MAX_QUEUES));
    }
}
