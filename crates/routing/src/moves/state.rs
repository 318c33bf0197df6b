//! The state of shared groups, except for their members (docs/decisions/010).

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::Mutex;
use tokio::sync::RwLock;

use super::decisions::StoredDecisions;
use super::denied_topics::DeniedTopics;
use super::group_backlogs::GroupBacklogs;
use super::held_messages::HeldMessages;
use super::member_pacing::MemberPacing;
use super::queue_fences::QueueFences;
use super::recent_moves::MoveAppends;
use super::replaced_members::ReplacedMembers;
use super::unacknowledged_without_queue::UnacknowledgedWithoutQueue;

/// The state that the dispatcher and `group_redelivery` share for all groups. `stored_state`
/// encodes the parts that must survive a restart.
#[derive(Debug, Default)]
pub struct GroupState {
    pub backlogs: Arc<GroupBacklogs>,
    pub(super) held: Mutex<HeldMessages>,
    pub(super) fences: Mutex<QueueFences>,
    /// The recent routing decisions of the previous run, such as which member got a message. Kept
    /// here until the dispatcher starts.
    pub(super) stored_decisions: Mutex<StoredDecisions>,
    /// Tracks this node's log appends of moves. A *move* transfers messages from one queue to
    /// another through the log, for example from a group's backlog to the queue of a member.
    pub(super) move_appends: MoveAppends,
    /// Read-locked from planning a move until the moved messages are in their new queues. Taking
    /// the write lock waits for all such moves.
    pub(super) planned_moves: RwLock<()>,
    pub(super) replaced_members: Mutex<ReplacedMembers>,
    pub(super) member_pacing: MemberPacing,
    pub(super) denied_topics: DeniedTopics,
    pub(super) unacknowledged_without_queue: UnacknowledgedWithoutQueue,
    /// The bytes that SUBSCRIBEs in progress on this node have reserved for the topic filters of
    /// new groups. See [`GroupReservation`](super::GroupReservation).
    pub(super) reserved_filter_bytes: AtomicUsize,
}

impl GroupState {
    /// See [`Config::shared_unacknowledged_bytes`](crate::Config::shared_unacknowledged_bytes).
    pub fn limit_unacknowledged(&self, bytes: usize) {
        self.unacknowledged_without_queue.lower_limit(bytes);
    }
}
