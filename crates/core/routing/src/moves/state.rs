//! The state of the messages that move between shared groups and members (docs/decisions/010).

use parking_lot::Mutex;
use sluice_storage::LogOffset;
use tokio::sync::RwLock;

use super::appends::MoveAppends;
use super::held_messages::HeldMessages;
use super::unacknowledged_without_queue::UnacknowledgedWithoutQueue;

/// The state that the pipeline and `redelivery` share for all groups. `stored_state`
/// encodes the parts that must survive a restart.
#[derive(Debug, Default)]
pub(crate) struct MoveState {
    pub(crate) held: Mutex<HeldMessages>,
    /// Tracks this node's log appends of moves. A *move* transfers messages from one queue to
    /// another through the log, for example from a group's backlog to the queue of a member.
    pub(crate) move_appends: MoveAppends,
    /// Read-locked from planning a move until the moved messages are in their new queues. Taking
    /// the write lock waits for all such moves.
    pub(super) planned_moves: RwLock<()>,
    /// Held while a member without a queue returns large messages. If the log has to store them
    /// again, the returns of the next member can then link to them.
    pub(super) large_returns: tokio::sync::Mutex<()>,
    pub(crate) unacknowledged_without_queue: UnacknowledgedWithoutQueue,
}

impl MoveState {
    /// `log_end` is the end of the log at startup.
    pub(crate) fn new(log_end: LogOffset) -> Self {
        Self { move_appends: MoveAppends::new(log_end), ..Self::default() }
    }
}
