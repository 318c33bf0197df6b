//! Which sessions and shared groups this node serves.

use std::sync::Arc;

use sluice_delivery::{HandleId, SessionHandle, SessionHandles};
use sluice_storage::{Batch, DecisionKey, GroupId, QueueKey};

/// Tells the stages of routing which work belongs to this node. In a cluster, every node reads
/// every message, and the answers depend on the log position that the dispatcher has reached.
pub(crate) trait Ownership: Send + Sync {
    /// Whether another node delivers messages to this session.
    fn is_remote(&self, handle: &SessionHandle) -> bool;

    /// Whether the session's client is connected to another node.
    fn is_connected_remotely(&self, session_handles: &SessionHandles, id: HandleId) -> bool;

    /// Whether this node coordinates a group.
    fn coordinates(&self, group: GroupId) -> bool;

    /// Returns `true` if another node picks the member for this message.
    fn leave_to_coordinator(&self, decision: &DecisionKey, batch: &Arc<Batch>) -> bool;

    /// Whether this node counts the messages without subscribers.
    fn counts_unmatched(&self) -> bool;
}

/// A single node serves all sessions and groups.
pub(crate) struct SingleNode;

impl Ownership for SingleNode {
    fn is_remote(&self, _: &SessionHandle) -> bool {
        false
    }

    fn is_connected_remotely(&self, _: &SessionHandles, _: HandleId) -> bool {
        false
    }

    fn coordinates(&self, _: GroupId) -> bool {
        true
    }

    fn leave_to_coordinator(&self, _: &DecisionKey, _: &Arc<Batch>) -> bool {
        false
    }

    fn counts_unmatched(&self) -> bool {
        true
    }
}

/// The session that reads this queue. A backlog has none.
pub(crate) fn handle_of(
    session_handles: &SessionHandles,
    queue: &QueueKey,
) -> Option<Arc<SessionHandle>> {
    session_handles.by_client(queue.client()?.as_str())
}
