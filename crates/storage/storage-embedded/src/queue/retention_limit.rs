//! The size limit of an integration's queue. It covers both sent and unsent entries.

#[derive(Debug, Default)]
pub(super) struct RetentionLimit {
    /// `None` if the queue does not belong to an integration.
    max_bytes: Option<u64>,
    /// The number of unsent entries that the integration's limits have removed.
    lost: u64,
}

impl RetentionLimit {
    pub(super) fn max_bytes(&self) -> Option<u64> {
        self.max_bytes
    }

    pub(super) fn set_max_bytes(&mut self, max_bytes: u64) {
        self.max_bytes = Some(max_bytes);
    }

    pub(super) fn lost(&self) -> u64 {
        self.lost
    }

    pub(super) fn add_lost(&mut self, count: u64) {
        self.lost += count;
    }
}
