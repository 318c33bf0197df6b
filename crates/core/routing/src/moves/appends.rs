//! Appends moves to the log, and tracks whether a duplicate of one may still follow.

use std::sync::atomic::{AtomicUsize, Ordering};

use sluice_storage::{AtomicLogOffset, LocalLog, LogOffset};

use crate::addressed::append::{AddressedAppend, AppendedRecords, append_all};

/// Tracks the appends with which this node moves messages. On a single node, a commit includes
/// the recent moves only if a duplicate move may still follow in the log.
#[derive(Debug, Default)]
pub(crate) struct MoveAppends {
    in_progress: AtomicUsize,
    /// All finished appends are below this log offset.
    end: AtomicLogOffset,
}

impl MoveAppends {
    pub(crate) fn new(log_end: LogOffset) -> Self {
        Self { end: AtomicLogOffset::new(log_end), ..Self::default() }
    }

    /// Appends the moves to the log.
    ///
    /// Cancel safe: no. The moves may still reach the log at any offset, so a cancelled append
    /// counts as in progress forever. A single node cancels it only at shutdown.
    pub(crate) async fn append<'a>(
        &self,
        log: &dyn LocalLog,
        moves: &'a [AddressedAppend],
    ) -> AppendedRecords<'a> {
        self.in_progress.fetch_add(1, Ordering::AcqRel);
        let appended = append_all(log, moves, None).await;
        self.end.fetch_max(appended.last.offset + 1, Ordering::AcqRel);
        self.in_progress.fetch_sub(1, Ordering::AcqRel);
        appended
    }

    /// Whether a record at or above this offset may repeat an earlier move.
    pub(crate) fn may_repeat_from(&self, offset: LogOffset) -> bool {
        self.in_progress.load(Ordering::Acquire) > 0 || offset < self.end.load(Ordering::Acquire)
    }
}
