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
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use sluice_storage::{Batch, BatchBuilder, Position, Publisher};
use sluice_telemetry::clock;

/// The maximum number of queues with a fence. Above it, the least recently used fence is forgotten.
const MAX_QUEUES: usize = 4096;

/// If a queue has several fences, the greatest applies: the one with the highest epoch, and for
/// equal epochs, a closed one. `Ord` depends on the order of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Fence {
    /// A move out of the queue has no effect if its connection epoch is lower than this one.
    pub(super) epoch: u64,
    /// The session is about to end, so further messages for it return to their groups.
    pub(super) is_closed: bool,
}

impl Fence {
    /// In the log, a fence is a batch without messages. Its `Publisher` holds the epoch, and
    /// reuses the `incarnation` field for `is_closed`.
    pub(super) fn encode(self) -> Arc<Batch> {
        let incarnation = u64::from(self.is_closed);
        let epoch = self.epoch;
        let fields = Publisher { client_id: ClientId::new(""), incarnation, epoch };
        BatchBuilder::new(Arc::new(fields), clock::wall_ms()).finish()
    }

    pub(super) fn decode(batch: &Batch) -> Self {
        let fields = batch.publisher();
        Self { epoch: fields.epoch, is_closed: fields.incarnation != 0 }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct FencedQueue {
    fence: Fence,
    /// The log offset of the last move out of the queue, or 0.
    last_move: u64,
    /// The log offset of the last fence.
    last_fence: u64,
}

/// Fences keyed by session incarnation, which is unique in a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct QueueFences(BTreeMap<u64, FencedQueue>);

impl QueueFences {
    pub(super) fn add(&mut self, incarnation: u64, fence: Fence, position: Position) {
        let new = FencedQueue { fence, last_move: 0, last_fence: 0 };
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
    pub(super) fn admit_move(&mut self, incarnation: u64, epoch: u64, position: Position) -> bool {
        let Some(queue) = self.0.get_mut(&incarnation) else { return true };
        if epoch < queue.fence.epoch {
            return false;
        }
        queue.last_move = position.offset;
        true
    }

    pub(super) fn get(&self, incarnation: u64) -> Option<Fence> {
        self.0.get(&incarnation).map(|queue| queue.fence)
    }

    /// All moves that have taken effect since the queue's first fence are below this log offset.
    /// Returns 0 if the queue has no fence.
    pub(super) fn moves_end(&self, incarnation: u64) -> u64 {
        self.0.get(&incarnation).map_or(0, |queue| queue.last_move + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64) -> Position {
        Position { partition: 0, offset }
    }

    /// INV-2, INV-5.
    #[test]
    fn late_records_of_an_earlier_owner_have_no_effect() {
        let mut fences = QueueFences::default();
        let closed = Fence { epoch: 5, is_closed: true };
        let resumed = Fence { epoch: 12, is_closed: false };
        fences.add(1, Fence::decode(&closed.encode()), at(10));
        assert_eq!(fences.get(1), Some(closed));
        assert!(fences.admit_move(1, 5, at(11)));
        fences.add(1, resumed, at(13));
        fences.add(1, closed, at(14));
        assert!(!fences.admit_move(1, 5, at(15)));
        assert_eq!((fences.get(1), fences.moves_end(1)), (Some(resumed), 12));
        (20..20 + MAX_QUEUES as u64).for_each(|other| fences.add(other, closed, at(other)));
        assert_eq!((fences.get(1), fences.0.len()), (None, MAX_QUEUES));
    }
}
