//! Recognizes the messages that the dispatcher routes again after a restart.

use sluice_storage::{LogOffset, Position, QueueEntry};

/// The part of the log that existed when this process started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replay {
    end: LogOffset,
}

impl Replay {
    pub(crate) fn below(end: LogOffset) -> Self {
        Self { end }
    }

    /// Whether the record was in the log when this process started. Such a message may have been
    /// delivered before the restart, so it is not counted as dropped if it has no recipient now.
    pub(crate) fn contains(self, position: Position) -> bool {
        position.offset < self.end
    }

    /// Whether these entries were in the log when this process started. See [`Self::contains`].
    pub(crate) fn contains_entries(self, entries: &[QueueEntry]) -> bool {
        entries.first().is_some_and(|entry| self.contains(entry.source.position))
    }
}
