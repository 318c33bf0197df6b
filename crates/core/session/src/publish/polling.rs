//! Keeps the log thread from reading sockets while messages must be matched before they are accepted:
//! once a reload has enabled the throughput quota, or while a queue is closed.

use std::sync::{Arc, Weak};

use sluice_limits::quota::Quota;
use sluice_storage::{AppendSource, TenantStorage};

pub(super) struct UnlessQuota {
    pub(super) source: Weak<dyn AppendSource>,
    pub(super) quota: Arc<Quota>,
    pub(super) storage: Arc<TenantStorage>,
}

impl AppendSource for UnlessQuota {
    fn poll(self: Arc<Self>) -> bool {
        if self.quota.enabled().is_some() || self.storage.is_refusing() {
            self.polling_stopped();
            return false;
        }
        self.source.upgrade().is_some_and(AppendSource::poll)
    }

    fn polling_stopped(&self) {
        if let Some(source) = self.source.upgrade() {
            source.polling_stopped();
        }
    }
}
