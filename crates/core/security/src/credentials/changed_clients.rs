//! Tells the sessions whose permissions may have changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Has at most one entry for each client ID.
#[derive(Debug, Default)]
pub struct ChangedClients {
    ids: Mutex<BTreeSet<Arc<str>>>,
    added: Notify,
}

impl ChangedClients {
    pub(crate) fn add(&self, client_id: &Arc<str>) {
        self.ids.lock().insert(Arc::clone(client_id));
        self.added.notify_one();
    }

    /// Waits until grants may have changed, and returns their client IDs, to only one caller.
    /// Cancel safe: yes.
    pub async fn take(&self) -> Vec<Arc<str>> {
        self.added.notified().await;
        let ids = std::mem::take(&mut *self.ids.lock());
        Vec::from_iter(ids)
    }
}
