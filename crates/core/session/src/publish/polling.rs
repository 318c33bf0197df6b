//! Keeps the log thread from reading sockets once a reload has enabled the throughput quota.

use std::sync::{Arc, Weak};

use sluice_limits::quota::Quota;
use sluice_storage::AppendSource;

pub(super) struct UnlessQuota {
    pub(super) source: Weak<dyn AppendSource>,
    pub(super) quota: Arc<Quota>,
}

impl AppendSource for UnlessQuota {
    fn poll(self: Arc<Self>) -> bool {
        if self.quota.enabled().is_some() {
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
