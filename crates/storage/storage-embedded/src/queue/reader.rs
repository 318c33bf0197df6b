//! The recent activity of the connection, group or integration that reads a queue.

#[derive(Debug, Default)]
pub(crate) struct Reader {
    /// The current connection may have read the entries below this sequence number.
    read_below: u64,
    /// The number of entries that a client has acknowledged, or an integration has sent, since the
    /// last checkpoint. After a crash, they would be sent again.
    acked: u64,
    /// The reader has acknowledged an entry since the burst began or was last checked.
    has_acked: bool,
    /// Changes whenever the reader takes entries.
    progress: u16,
}

impl Reader {
    pub(super) fn read_below(&self) -> u64 {
        self.read_below
    }

    pub(super) fn mark_read(&mut self, seq: u64) {
        self.read_below = self.read_below.max(seq + 1);
    }

    pub(super) fn disconnect(&mut self) {
        self.read_below = 0;
    }

    pub(crate) fn acked(&self) -> u64 {
        self.acked
    }

    pub(super) fn add_acked(&mut self, count: u64) {
        self.acked += count;
    }

    pub(super) fn reset_acked(&mut self) {
        self.acked = 0;
    }

    pub(crate) fn progress(&self) -> u16 {
        self.progress
    }

    pub(super) fn note_progress(&mut self) {
        self.has_acked = true;
        self.progress = self.progress.wrapping_add(1);
    }

    pub(super) fn has_acked(&self) -> bool {
        self.has_acked
    }

    pub(super) fn take_has_acked(&mut self) -> bool {
        std::mem::take(&mut self.has_acked)
    }
}
