//! Keeps new messages from using the last free space of the disk.
//!
//! A completely full disk would stay full. Before a segment can be removed, subscribers must
//! connect and receive its messages, and a checkpoint must record that. Both need to write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::segments::Segments;

/// The free space that is kept for sessions, deliveries and checkpoints.
#[derive(Debug)]
pub(crate) struct Reserve {
    segments: Arc<Segments>,
    /// 0: nothing is reserved.
    base_bytes: u64,
    /// The room that the state database needs to rewrite its files, in addition to `base_bytes`.
    compaction_bytes: AtomicU64,
    is_reached: AtomicBool,
}

impl Reserve {
    pub(super) fn new(segments: Arc<Segments>, base_bytes: u64) -> Self {
        let (compaction_bytes, is_reached) = Default::default();
        Self { segments, base_bytes, compaction_bytes, is_reached }
    }

    pub(crate) fn set_compaction_bytes(&self, bytes: u64) {
        self.compaction_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The free space of the disk, or `u64::MAX` if it is unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.segments.disk().free_bytes().unwrap_or(u64::MAX)
    }

    /// Whether the last [`Self::check`] has found no room for new messages.
    pub(crate) fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::Relaxed)
    }

    /// Returns whether the log can grow by `bytes` without using the reserve.
    pub(super) fn check(&self, bytes: u64) -> bool {
        let compaction_bytes = self.compaction_bytes.load(Ordering::Relaxed);
        let has_room = self.has_free(bytes + self.base_bytes + compaction_bytes);
        self.is_reached.store(!has_room, Ordering::Relaxed);
        has_room
    }

    /// Whether messages may be copied out of an old segment. The copies may use half of the
    /// reserve, because the segment is removed afterwards.
    ///
    /// They leave the room for a compaction alone, unless session records have already used it up.
    /// Those records would fill the disk, because they cannot be removed before older segments.
    pub(crate) fn allows_relocation(&self) -> bool {
        self.has_free(self.base_bytes / 2 + self.compaction_bytes.load(Ordering::Relaxed))
            || !self.has_free(self.base_bytes)
    }

    /// How many bytes can be copied now, so that a quarter of the reserve stays free. For a while,
    /// each copy is both in the journal and in a table file.
    pub(crate) fn relocation_room(&self) -> u64 {
        let free = self.segments.disk().free_bytes().filter(|_| self.base_bytes > 0);
        free.map_or(u64::MAX, |free| free.saturating_sub(self.base_bytes / 4) / 2)
    }

    /// Whether the disk has this much free space, if necessary after deleting the log's spare
    /// files.
    pub(crate) fn has_free(&self, bytes: u64) -> bool {
        let is_free = || self.segments.disk().free_bytes().is_none_or(|free| free >= bytes);
        if self.base_bytes == 0 || is_free() {
            return true;
        }
        self.segments.delete_spares();
        is_free()
    }
}
