//! Keeps new messages from using the last free space of the disk.
//!
//! A completely full disk would stay full. Before a segment can be removed, subscribers must
//! connect and receive its messages, and a checkpoint must record that. Both need to write.
//!
//! New copies of messages that were already accepted may use half of the reserve, and moves between
//! queues an eighth more.
//!
//! A flood can fill the disk faster than checkpoints free it. Near the reserve, heavy publishers
//! therefore wait for as long as checkpoints make progress, so that nobody has to be refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage_io::Disk;
use tokio::time::Instant;

use super::segments::Segments;
use super::types::Copies;

/// No segment is smaller, however little space is left.
const MIN_SEGMENT_BYTES: u64 = 64 << 10;

/// The capacity for a new segment. Inside the reserve, it takes only a quarter of the free space,
/// because removing a segment needs a checkpoint, which needs space too.
pub(super) fn segment_bytes(disk: &dyn Disk, reserved_bytes: u64, wanted: u64) -> u64 {
    let free = (reserved_bytes > 0).then(|| disk.free_bytes()).flatten();
    let Some(free) = free.filter(|free| *free < reserved_bytes) else { return wanted };
    wanted.min((free / 4 / MIN_SEGMENT_BYTES).max(1) * MIN_SEGMENT_BYTES)
}

/// The free space that is kept for sessions, deliveries and checkpoints.
#[derive(Debug)]
pub(crate) struct Reserve {
    segments: Arc<Segments>,
    /// 0: nothing is reserved.
    base_bytes: u64,
    /// The room that the state database needs to rewrite its files, in addition to `base_bytes`.
    compaction_bytes: AtomicU64,
    is_reached: AtomicBool,
    is_freeing: AtomicBool,
    /// Since when every check has found less than half of `base_bytes` free.
    half_used_since: Mutex<Option<Instant>>,
    /// When the last checkpoint began, if it has not come closer to freeing space.
    tried_in_vain: Mutex<Option<Instant>>,
}

impl Reserve {
    pub(super) fn new(segments: Arc<Segments>, base_bytes: u64) -> Self {
        Self {
            segments,
            base_bytes,
            compaction_bytes: AtomicU64::new(0),
            is_reached: AtomicBool::new(false),
            is_freeing: AtomicBool::new(false),
            half_used_since: Mutex::new(None),
            tried_in_vain: Mutex::new(None),
        }
    }

    pub(crate) fn set_compaction_bytes(&self, bytes: u64) {
        self.compaction_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The free space of the disk, or `u64::MAX` if it is unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.segments.disk().free_bytes().unwrap_or(u64::MAX)
    }

    /// The space for the log and the relocated messages, which now take `used_bytes`. It leaves a
    /// margin to the reserve, at which all publishers are refused. `None` if it has no limit.
    pub(crate) fn room_for_messages(&self, used_bytes: u64) -> Option<u64> {
        self.room_above(self.base_bytes + self.base_bytes / 4, used_bytes)
    }

    /// The size up to which the log, which now has `log_bytes`, slows down no publisher.
    pub(crate) fn room_for_log(&self, log_bytes: u64) -> u64 {
        let room = self.room_above(2 * self.base_bytes, log_bytes);
        room.map_or(u64::MAX, |room| room.max(self.base_bytes / 4))
    }

    fn room_above(&self, kept_bytes: u64, used_bytes: u64) -> Option<u64> {
        let free = (self.base_bytes > 0).then(|| self.segments.disk().free_bytes()).flatten()?;
        let kept_bytes = kept_bytes + self.compaction_bytes.load(Ordering::Relaxed);
        Some(
            free.saturating_add(used_bytes + self.segments.spare_bytes())
                .saturating_sub(kept_bytes),
        )
    }

    /// Whether a second copy of this much data leaves a quarter of the reserve free.
    pub(crate) fn has_room_to_rewrite(&self, bytes: u64) -> bool {
        self.has_free(bytes + self.base_bytes / 4)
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

    /// See `LocalLog::is_freeing_space`.
    pub(crate) fn is_freeing(&self) -> bool {
        self.is_freeing.load(Ordering::Relaxed)
    }

    /// Call this when the log begins a segment, and after a checkpoint while space is being freed.
    /// Returns whether a checkpoint must follow at once.
    pub(crate) fn update_freeing(&self, may_succeed: bool) -> bool {
        let near_bytes = 2 * self.base_bytes + self.compaction_bytes.load(Ordering::Relaxed);
        let is_freeing = may_succeed && !self.is_reached() && !self.has_free(near_bytes);
        self.is_freeing.store(is_freeing, Ordering::Relaxed);
        is_freeing
    }

    /// Call this after each checkpoint.
    pub(crate) fn note_checkpoint(&self, started: Instant, has_advanced: bool) {
        *self.tried_in_vain.lock() = (!has_advanced).then_some(started);
    }

    /// See `LocalLog::has_failed_to_free_space`.
    pub(crate) fn has_failed_to_free_space(&self, within: Duration) -> bool {
        self.tried_in_vain.lock().is_some_and(|started| started.elapsed() <= within)
    }

    /// See `LocalLog::lacks_room`.
    pub(crate) fn lacks_room_for_copies(&self, bytes: u64) -> Option<Duration> {
        if self.base_bytes == 0 {
            return None;
        }
        let room = self.free_bytes().checked_sub(self.base_bytes / 2);
        let mut since = self.half_used_since.lock();
        let Some(room) = room else {
            return Some(since.get_or_insert_with(Instant::now).elapsed());
        };
        *since = None;
        (room < bytes).then_some(Duration::ZERO)
    }

    /// Whether copies of this size fit, if necessary after deleting the log's spare files.
    pub(super) fn has_room_for(&self, copies: Copies, bytes: u64) -> bool {
        let kept_bytes = match copies {
            Copies::New => self.base_bytes / 2,
            Copies::Moved => self.base_bytes / 8 * 3,
        };
        self.lacks_room_for_copies(bytes).is_none() || self.has_free(bytes + kept_bytes)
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
