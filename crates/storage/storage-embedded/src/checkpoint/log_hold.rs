//! Prevents the deletion of log segments until a backup has copied them.

use std::sync::atomic::{AtomicBool, Ordering};

use sluice_storage::{AtomicLogOffset, LogOffset};

/// A backup is cancelled if the log grows by more bytes than this before all segments are copied.
const GROWTH_MAX: u64 = 8 << 30;

/// The part of the log that a running backup has not copied yet, and that must not be deleted.
#[derive(Debug)]
pub(crate) struct LogHold {
    log_end_at_start: LogOffset,
    needed_from: AtomicLogOffset,
    is_cancelled: AtomicBool,
}

impl LogHold {
    pub(crate) fn new(log_start: LogOffset, log_end: LogOffset) -> Self {
        let needed_from = AtomicLogOffset::new(log_start);
        let is_cancelled = AtomicBool::new(false);
        Self { log_end_at_start: log_end, needed_from, is_cancelled }
    }

    /// The offset from which the backup still needs the log, or `LogOffset::MAX` if it needs no
    /// more segments.
    pub(crate) fn needed_from(&self) -> LogOffset {
        self.needed_from.load(Ordering::Acquire)
    }

    pub(crate) fn release_below(&self, offset: LogOffset) {
        if !self.is_cancelled.load(Ordering::Acquire) {
            self.needed_from.fetch_max(offset, Ordering::AcqRel);
        }
    }

    /// Cancels the backup if the log has grown too much, or if writes to storage fail: the segments
    /// that the backup holds may have filled the disk.
    pub(crate) fn cancel_on_disk_pressure(&self, log_end: LogOffset, can_write: bool) {
        let is_copying = self.needed_from() != LogOffset::MAX;
        if !can_write || (is_copying && log_end - self.log_end_at_start > GROWTH_MAX) {
            self.is_cancelled.store(true, Ordering::Release);
            self.needed_from.store(LogOffset::MAX, Ordering::Release);
        }
    }

    /// Fails if the backup was cancelled.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.is_cancelled.load(Ordering::Acquire) {
            return Err("the broker cancelled the backup because the log grew by 8 GiB \
                        while it was running, or because the disk is full or failing");
        }
        Ok(())
    }
}
