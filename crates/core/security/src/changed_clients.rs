//! Tells the sessions whose permissions may have changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Has at most one entry for each client ID.
#[derive(Debug, Default)]
pub(super) struct ChangedClients {
    ids: Mutex<BTreeSet<Arc<str>>>,
    added: Notify,
}

impl ChangedClients {
    pub(super) fn add(&self, client_id: &Arc<str>) {
        self.ids.lock().insert(Arc::clone(client_id));
        self.added.notify_one();
    }

    /// Cancel safe: yes.
    pub(super) async fn take(&self) -> BTreeSet<Arc<str>> {
        self.added.notified().await;
        std::mem::take(&mut *self.ids.lock())
    }
}
