//! Tracks sessions whose last change could not be stored. A cluster must retry all these writes:
//! otherwise, other nodes would consider a disconnected client to be still connected, and would
//! publish its Will if this node failed. A single node retries only writes that delete a session.
//! Without that retry, a restart would restore the session, although its queue has been deleted.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_storage::{AppendCallback, AppendOutcome};
use sluice_telemetry::Throttle;
use tokio::sync::Notify;

static FAILED_WRITE_LOG: Throttle = Throttle::per_minute();

/// A row that could not be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnstoredRow {
    pub(crate) epoch: u64,
    /// Whether the row deletes the session.
    pub(crate) is_end: bool,
}

/// The writes to retry, at most one per session.
#[derive(Debug, Default)]
pub(crate) struct UnstoredSessions {
    rows: Mutex<BTreeMap<ClientId, UnstoredRow>>,
    added: Notify,
}

impl UnstoredSessions {
    /// Waits for a row to retry, and removes it. Cancel safe: yes.
    pub(crate) async fn next(&self) -> (ClientId, UnstoredRow) {
        loop {
            let added = self.added.notified();
            if let Some(first) = self.rows.lock().pop_first() {
                return first;
            }
            added.await;
        }
    }
}

/// Adds a session's row to [`UnstoredSessions`] if writing it fails.
pub(crate) struct SessionRowCallback {
    pub(crate) unstored: Arc<UnstoredSessions>,
    pub(crate) client_id: ClientId,
    pub(crate) row: UnstoredRow,
}

impl AppendCallback for SessionRowCallback {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        if let AppendOutcome::Stored(_) = outcome {
            return;
        }
        if let Some(suppressed) = FAILED_WRITE_LOG.ready() {
            let client = &self.client_id;
            tracing::warn!(%client, ?outcome, suppressed, "cannot store a session; will retry");
        }
        self.unstored.rows.lock().insert(self.client_id.clone(), self.row);
        self.unstored.added.notify_one();
    }

    fn may_run_in_parallel(&self) -> bool {
        true
    }
}
