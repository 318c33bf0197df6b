//! Where a queue is listed in its shard (see `queues`), so that the shard never has to search its
//! lists.

use sluice_storage::LogOffset;

#[derive(Debug)]
pub(crate) struct Listing {
    /// The queue differs from the database.
    is_dirty: bool,
    /// The queue is in `QueueShard::watched`.
    is_watched: bool,
    /// The queue's removal was submitted to the log, but is not applied yet.
    is_removal_pending: bool,
    /// See `queues::pointer_index`. [`LogOffset::MAX`] if the queue is not listed there.
    indexed_at: LogOffset,
}

impl Listing {
    pub(super) fn new() -> Self {
        Self {
            is_dirty: false,
            is_watched: false,
            is_removal_pending: false,
            indexed_at: LogOffset::MAX,
        }
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Returns `true` if the queue was not dirty yet. The caller must then list it.
    pub(crate) fn mark_dirty(&mut self) -> bool {
        !std::mem::replace(&mut self.is_dirty, true)
    }

    pub(crate) fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.is_dirty)
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched
    }

    pub(crate) fn set_watched(&mut self, is_watched: bool) {
        self.is_watched = is_watched;
    }

    pub(crate) fn is_removal_pending(&self) -> bool {
        self.is_removal_pending
    }

    pub(crate) fn mark_removal_pending(&mut self) {
        self.is_removal_pending = true;
    }

    pub(crate) fn indexed_at(&self) -> LogOffset {
        self.indexed_at
    }

    pub(crate) fn set_indexed_at(&mut self, offset: LogOffset) {
        self.indexed_at = offset;
    }
}
