//! Tracks sessions whose last change could not be stored. A cluster must retry all these writes:
//! otherwise, other nodes would consider a disconnected client to be still connected, and would
//! publish its Will if this node failed. A single node retries only writes that delete a session.
//! Without that retry, a restart would restore the session, although its queue has been deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_storage::{AppendCallback, AppendOutcome, Epoch};
use sluice_telemetry::Throttle;
use tokio::sync::Notify;

/// The delay between retries of failed session writes.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(5);

static FAILED_WRITE_LOG: Throttle = Throttle::per_minute();

/// A row that could not be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnstoredRow {
    pub(super) epoch: Epoch,
    /// Whether the row deletes the session.
    pub(super) is_end: bool,
}

/// The writes to retry, at most one per session.
#[derive(Debug, Default)]
pub(super) struct UnstoredSessions {
    rows: Mutex<BTreeMap<ClientId, UnstoredRow>>,
    added: Notify,
}

impl UnstoredSessions {
    /// Returns the callback for a write that has to be retried if it fails.
    pub(super) fn callback(
        self: &Arc<Self>,
        client_id: &ClientId,
        row: UnstoredRow,
    ) -> Arc<dyn AppendCallback> {
        Arc::new(SessionRowCallback {
            unstored: Arc::clone(self),
            client_id: client_id.clone(),
            row,
        })
    }

    /// Calls `retry` for each failed write, until the task is aborted.
    pub(super) async fn retry_each<F: Future<Output = ()>>(
        &self,
        retry: impl Fn(ClientId, UnstoredRow) -> F,
    ) {
        loop {
            let (client_id, row) = self.next().await;
            retry(client_id, row).await;
            // Avoid a busy loop while storage is unavailable and every attempt fails.
            tokio::time::sleep(WRITE_RETRY_DELAY).await;
        }
    }

    /// Waits for a row to retry, and removes it. Cancel safe: yes.
    async fn next(&self) -> (ClientId, UnstoredRow) {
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
struct SessionRowCallback {
    unstored: Arc<UnstoredSessions>,
    client_id: ClientId,
    row: UnstoredRow,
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
}
