//! In a cluster, withholds the PUBREC of a message that the dispatcher may drop because a newer
//! connection has claimed the session on another node (docs/decisions/015).

use std::sync::{Arc, Weak};

use sluice_storage::{AppendCallback, AppendOutcome};

use super::ack_window::AckWindow;
use crate::session::conn::{Conn, EndReason};
use crate::session::context::Context;

/// The callback for batches that contain a QoS 2 PUBLISH. It runs when this node has read the batch
/// back from the log, and therefore knows every claim that precedes it.
pub(super) struct OwnershipCheck {
    /// Weak, because the context owns the log, which owns this callback.
    context: Weak<Context>,
    conn: Arc<Conn>,
    window: Arc<AckWindow>,
}

impl OwnershipCheck {
    pub(super) fn new(context: &Arc<Context>, conn: &Arc<Conn>, window: &Arc<AckWindow>) -> Self {
        Self {
            context: Arc::downgrade(context),
            conn: Arc::clone(conn),
            window: Arc::clone(window),
        }
    }

    /// The epoch of the session's newest claim that this node has read.
    fn newest_epoch(&self) -> Option<u64> {
        let context = self.context.upgrade()?;
        context.directory.as_ref()?.epoch(&self.conn.client_id)
    }
}

impl AppendCallback for OwnershipCheck {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        // Reading a claim usually ends the older connection, but not one that is still in its
        // handshake. The window sends no acknowledgements once the connection has ended.
        if self.newest_epoch() != Some(self.conn.epoch) {
            self.conn.end(EndReason::TakenOver);
        }
        self.window.on_complete(append_id, outcome);
    }

    fn waits_for_read_back(&self) -> bool {
        true
    }
}
