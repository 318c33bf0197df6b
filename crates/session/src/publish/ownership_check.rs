//! In a cluster, withholds the acknowledgement of a QoS 2 PUBLISH or a PUBREL that the dispatcher
//! may ignore because a newer connection has claimed the session (docs/decisions/015).

use std::sync::{Arc, Weak};

use sluice_storage::{AppendCallback, AppendOutcome, Epoch};

use super::ack_window::AckWindow;
use crate::client::conn::{Conn, EndReason};
use crate::directory::Directory;

/// The callback for batches that contain a QoS 2 PUBLISH or a PUBREL. If the outcome is `Stored`,
/// this node has read the batch back from the log, and therefore knows every claim that precedes
/// it. Other outcomes can arrive earlier, but they never lead to a successful acknowledgement.
pub(super) struct OwnershipCheck {
    /// Weak, because the log owns this callback, and may outlive the sessions.
    directory: Weak<Directory>,
    conn: Arc<Conn>,
    window: Arc<AckWindow>,
}

impl OwnershipCheck {
    pub(super) fn new(
        directory: &Arc<Directory>,
        conn: &Arc<Conn>,
        window: &Arc<AckWindow>,
    ) -> Self {
        Self {
            directory: Arc::downgrade(directory),
            conn: Arc::clone(conn),
            window: Arc::clone(window),
        }
    }

    /// The epoch of the session's newest claim that this node has read.
    fn newest_epoch(&self) -> Option<Epoch> {
        self.directory.upgrade()?.epoch(&self.conn.client_id)
    }
}

impl AppendCallback for OwnershipCheck {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        // Reading a claim of another node ends the older connection. Two other records also change
        // the newest epoch, and leave the connection open: a claim of this node that timed out and
        // took effect later, and the row that ends the session. End the connection here in these
        // cases. The `AckWindow` sends no acknowledgements once the connection has ended.
        if self.newest_epoch() != Some(self.conn.epoch) {
            self.conn.end(EndReason::TakenOver);
        }
        self.window.on_complete(append_id, outcome);
    }

    fn waits_for_read_back(&self) -> bool {
        true
    }

    fn on_awaiting_read_back(&self, append_id: u64) {
        self.window.stop_timeout(append_id);
    }
}
