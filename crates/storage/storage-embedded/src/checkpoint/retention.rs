//! Removes old segments of the log.
//!
//! A segment is removed when a synced checkpoint covers it and no queue points into it. If the log
//! exceeds its size limit, the messages that queues still need from the oldest segment are first
//! *relocated*: copied into the database (see `database::relocated`). A *sweep* later deletes the
//! copies that are no longer needed. Messages that have not been dispatched yet are never removed
//! (IN-8), nor are segments that a running backup or the message history needs.
//!
//! Deleting a copy makes the database rewrite the others, which needs as much room again. Without that
//! room, a sweep only removes the database's files that contain no needed copy.
//!
//! Each checkpoint does only a small part of this work, so that it does not slow down writes to the
//! log.

use std::ops::Range;
use std::sync::{Arc, Weak};

use sluice_storage::{LogOffset, MessageRef, QueueKey, StorageError};
use sluice_storage_io::{Database, Space, WriteBatch};
use tokio::time::Instant;

use super::log_hold::LogHold;
use super::pointers::Pointers;
use super::trigger::CheckpointTrigger;
use super::unused_segments::empty_unused_segments;
use crate::chunks::cold_read::MessageReader;
use crate::damage::Damage;
use crate::database::BATCH_BYTES;
use crate::database::relocated::{
    read_relocated, relocated_key, relocated_offset, relocated_record,
};
use crate::history::recorder::Recorder;
use crate::links::Links;
use crate::queues::Queues;
use crate::settings::EmbeddedSettings;
use crate::wal::{SegmentInfo, Wal};

/// The number of bytes that one checkpoint may relocate from a segment. It may relocate more if the
/// log is far above its limit.
const COPY_BYTES: u64 = 2 << 20;
/// If the log is far above its limit, a checkpoint may relocate a sixteenth of the excess, so that
/// the log does not grow faster than it shrinks.
const EXCESS_DIVISOR: u64 = 16;
/// A sweep starts when the total size of the relocated messages has doubled since the last one, and
/// has grown by at least this many bytes, or by `max_garbage_bytes` on a small disk. While the disk
/// is full, one sweep follows another.
const MIN_SWEEP_GROWTH_BYTES: u64 = 64 << 20;
/// How many bytes of relocated messages one checkpoint sweeps.
const SWEEP_STEP_BYTES: usize = 4 << 20;
/// The same while room is short, where a sweep must be quicker than relocation.
const URGENT_SWEEP_STEP_BYTES: usize = 64 << 20;
/// A shorter run of unneeded messages rarely covers a whole file of the database.
const MIN_DELETED_RUN_BYTES: u64 = 256 << 10;

/// The progress of segment removal, carried from one checkpoint to the next.
#[derive(Debug, Default)]
pub(crate) struct RetentionProgress {
    /// A synced checkpoint covers the log below this offset, and its stored commit shows that the
    /// dispatcher has routed all messages there.
    pub(super) checkpointed_below: LogOffset,
    /// The last checkpoint has freed space, or has come closer to that.
    pub(super) has_advanced: bool,
    copying: Option<SegmentCopy>,
    sweep: RelocatedSweep,
    /// When `unused_segments` may search again.
    next_search: Option<Instant>,
    /// While a backup is running, this protects the segments that it needs.
    pub(crate) hold: Weak<LogHold>,
}

/// The segment whose messages are being copied.
#[derive(Debug)]
struct SegmentCopy {
    /// The log offset at which the segment ends.
    end: LogOffset,
    /// The messages that remain to be copied, as log offset and index in the batch, in descending
    /// order.
    remaining: Vec<(LogOffset, u32)>,
}

/// With more queues, a checkpoint does not always look for the oldest relocated message in use.
const SEARCHED_PER_CHECKPOINT: usize = 50_000;

#[derive(Debug, Default)]
struct RelocatedSweep {
    /// Bytes relocated since the last sweep began. At startup, all relocated messages count.
    added_bytes: u64,
    /// Bytes that the last sweep kept, because queues still pointed to them.
    kept_bytes: u64,
    /// The offset at which the current sweep continues, or `None` between sweeps.
    resume_at: Option<LogOffset>,
    /// All relocated messages below this log offset have been deleted.
    deleted_below: LogOffset,
    /// This queue pointed to that offset, so no other needs to be visited while it still does.
    oldest_queue: Option<QueueKey>,
    /// The queues that the next search for that queue may visit. It waits until that is enough.
    search_budget: usize,
    /// Room is short, and the next sweep can free much.
    is_requested: bool,
    /// The current sweep was requested.
    is_urgent: bool,
    /// The disk has room for the rewrite that the current sweep's deletions will cause.
    may_rewrite: bool,
    /// The start and the size of the unneeded messages directly before `resume_at`.
    unneeded: Option<(LogOffset, u64)>,
    /// Messages have been deleted one by one since the last compaction.
    has_deletions: bool,
}

impl RetentionProgress {
    pub(super) fn new(checkpointed_below: LogOffset, relocated_bytes: u64) -> Self {
        let sweep = RelocatedSweep { added_bytes: relocated_bytes, ..RelocatedSweep::default() };
        Self {
            checkpointed_below,
            has_advanced: false,
            copying: None,
            sweep,
            next_search: None,
            hold: Weak::new(),
        }
    }

    /// Makes the next checkpoint copy the current segment from the beginning. After an error,
    /// messages that were already removed from `SegmentCopy::remaining` may not have been stored,
    /// and earlier copies that were not synced may be lost.
    pub(super) fn restart_copy(&mut self) {
        self.copying = None;
    }

    /// An upper bound for the size of the relocated messages. Unknown during a sweep.
    pub(super) fn relocated_bytes(&self) -> Option<u64> {
        self.sweep.resume_at.is_none().then_some(self.sweep.kept_bytes + self.sweep.added_bytes)
    }

    pub(super) fn request_sweep(&mut self) {
        self.sweep.is_requested = true;
    }

    pub(super) fn has_deletions(&self) -> bool {
        self.sweep.has_deletions
    }

    /// Call this when the relocated messages have been compacted.
    pub(super) fn note_compaction(&mut self) {
        self.sweep.has_deletions = false;
    }

    /// No segment that ends above this offset can be removed.
    fn removable_below(&self) -> LogOffset {
        let needed_from = self.hold.upgrade().map_or(LogOffset::MAX, |hold| hold.needed_from());
        self.checkpointed_below.min(needed_from)
    }
}

fn max_copy_bytes(excess: u64) -> u64 {
    COPY_BYTES.max(excess / EXCESS_DIVISOR)
}

fn total_bytes(segments: &[SegmentInfo]) -> u64 {
    segments.iter().map(|segment| segment.end - segment.base).sum()
}

/// The parts of the engine that the removal of segments uses.
pub(super) struct Retention<'a> {
    pub(super) pointers: Pointers<'a>,
    pub(super) wal: &'a Wal,
    pub(super) database: &'a dyn Database,
    pub(super) queues: &'a Queues,
    pub(super) links: &'a Links,
    pub(super) damage: &'a Damage,
    pub(super) recorder: &'a Recorder,
    pub(super) settings: &'a EmbeddedSettings,
    pub(super) checkpoint_trigger: &'a CheckpointTrigger,
}

impl Retention<'_> {
    /// Removes the oldest segments that are no longer needed. `checkpoint_synced` is true if this
    /// checkpoint has just written all queues to the database and synced it.
    pub(super) fn remove_segments(
        &self,
        retention: &mut RetentionProgress,
        checkpoint_synced: bool,
    ) -> Result<(), StorageError> {
        let mut database_synced = checkpoint_synced;
        let (added_before, first_before) = (retention.sweep.added_bytes, self.wal.first());
        let max_log_bytes =
            if self.wal.reserve().is_reached() { 0 } else { self.settings.max_log_bytes };
        // Raise the limit by the size of the largest integration queue. Such a queue often contains
        // most of the messages in the log, so relocating them would free no space.
        let max_bytes = max_log_bytes.saturating_add(self.queues.largest_integration_queue_bytes());
        let room = self.wal.reserve().room_for_log(total_bytes(&self.wal.segments()));
        let (history_start, history_bytes) = self.recorder.needed();
        let max_bytes = max_bytes.min(room).max(history_bytes);
        let removable_below = retention.removable_below().min(history_start);
        loop {
            self.pointers.update_pointer_index()?;
            let segments = self.wal.segments();
            let excess = total_bytes(&segments).saturating_sub(max_bytes);
            if excess == 0 && !checkpoint_synced {
                break;
            }
            // The oldest segment can be removed only if the next one starts at or below
            // `removable_below`.
            let next = segments.get(1).filter(|next| next.base <= removable_below);
            let Some(end) = next.map(|next| next.base) else { break };
            // Use the segment's own end. A power failure can leave a gap before the next segment,
            // and queues may still point to the frames that were lost there.
            let range = segments[0].base..segments[0].end;
            if !self.prepare_removal(range, excess, retention, &mut database_synced)? {
                break;
            }
            // Sync first, or a crash could restore entries that point into the removed segment.
            if !database_synced {
                self.database.sync()?;
                database_synced = true;
            }
            self.wal.remove_before(end)?;
            retention.copying = None;
            let was_removed = self.wal.first() != segments[0].base;
            // Small segments are copied in one step each. Limit their total, too.
            let copied = retention.sweep.added_bytes - added_before;
            if !was_removed || copied >= max_copy_bytes(excess) {
                break;
            }
        }
        let has_relocated = retention.sweep.added_bytes > added_before;
        if checkpoint_synced && self.wal.reserve().is_reached() && !has_relocated {
            empty_unused_segments(&self.pointers, removable_below, &mut retention.next_search)?;
        }
        if checkpoint_synced {
            self.delete_oldest_relocated(&mut retention.sweep)?;
        }
        self.sweep_relocated(&mut retention.sweep)?;
        let is_sweeping = retention.sweep.is_urgent || retention.sweep.is_requested;
        if is_sweeping {
            self.checkpoint_trigger.request_soon();
        }
        retention.has_advanced = has_relocated || self.wal.first() > first_before || is_sweeping;
        Ok(())
    }

    /// Returns whether the segment can be removed: no queue needs it, or all needed messages are
    /// copied. `excess` is the number of bytes by which the log exceeds its limit. Copies messages
    /// only if `excess` is not 0, or if an earlier call has begun to copy this segment. Clears
    /// `database_synced` if it copies anything.
    fn prepare_removal(
        &self,
        range: Range<LogOffset>,
        excess: u64,
        retention: &mut RetentionProgress,
        database_synced: &mut bool,
    ) -> Result<bool, StorageError> {
        if retention.copying.as_ref().is_none_or(|copying| copying.end != range.end) {
            self.links.close_below(range.end);
            if !self.pointers.may_point_into(&range) {
                return Ok(true);
            }
            if excess == 0 || !self.wal.reserve().allows_relocation() {
                return Ok(false);
            }
            let mut remaining = self.pointers.needed_messages(&range)?;
            remaining.reverse();
            retention.copying = Some(SegmentCopy { end: range.end, remaining });
        }
        let Some(copying) = &mut retention.copying else { return Ok(true) };
        let max_bytes = max_copy_bytes(excess).min(self.wal.reserve().relocation_room());
        if max_bytes == 0 {
            return Ok(copying.remaining.is_empty() || !self.pointers.may_point_into(&range));
        }
        let copied = self.relocate(range.start, &mut copying.remaining, max_bytes)?;
        retention.sweep.added_bytes += copied;
        if copied > 0 {
            *database_synced = false;
        }
        Ok(copying.remaining.is_empty())
    }

    /// Takes messages from the end of `remaining`, and copies them into the database until about
    /// `max_bytes` bytes are copied. Returns the number of bytes. Stops early while the segment
    /// `base` has an I/O error that may be temporary.
    fn relocate(
        &self,
        base: LogOffset,
        remaining: &mut Vec<(LogOffset, u32)>,
        max_bytes: u64,
    ) -> Result<u64, StorageError> {
        let mut messages = MessageReader::new(self.wal, self.database);
        let mut copied = 0;
        let mut changes = WriteBatch::default();
        while let Some((offset, first_index)) = remaining.last().copied()
            && copied < max_bytes
            && !self.wal.is_retrying_read(base)
        {
            // Do not fail the checkpoint: the health check would fail too, and the node might be
            // restarted before the retries have ended.
            if messages.at(offset, first_index).is_err() && self.wal.is_retrying_read(base) {
                break;
            }
            let mut frame = Vec::new();
            while let Some((_, index)) = remaining.pop_if(|pointer| pointer.0 == offset) {
                match messages.at(offset, index) {
                    Ok(message) => frame.extend(message.map(|message| (index, message))),
                    // Each queue counts the message as dropped when it tries to read it.
                    Err(StorageError::Damaged(description)) => self.damage.report(&description),
                    Err(error) => return Err(error),
                }
            }
            if frame.is_empty() {
                continue;
            }
            let record = relocated_record(&frame);
            copied += record.len() as u64;
            changes.put(Space::Relocated, relocated_key(offset), record);
            if changes.bytes() >= BATCH_BYTES {
                self.database.commit(std::mem::take(&mut changes))?;
            }
        }
        if !changes.is_empty() {
            self.database.commit(changes)?;
        }
        Ok(copied)
    }

    // === relocated messages ===

    /// Deletes relocated messages below the lowest pointer of any queue. The current state of all
    /// queues must have been synced.
    fn delete_oldest_relocated(&self, sweep: &mut RelocatedSweep) -> Result<(), StorageError> {
        if sweep.added_bytes == 0 && sweep.kept_bytes == 0 {
            return Ok(());
        }
        let lowest_of = |key| self.queues.shard(key).queues.get(key)?.chunks().lowest_offset();
        let mut lowest = self.wal.first();
        let known = sweep.oldest_queue.as_ref().and_then(lowest_of);
        if known.map_or(lowest, |known| known.min(lowest)) <= sweep.deleted_below {
            return Ok(());
        }
        sweep.search_budget += SEARCHED_PER_CHECKPOINT;
        if sweep.search_budget < self.queues.len() {
            return Ok(());
        }
        sweep.search_budget = 0;
        for shard in self.queues.shards() {
            for (key, queue) in &shard.lock().queues {
                if let Some(pointer) = queue.chunks().lowest_offset().filter(|it| *it < lowest) {
                    (lowest, sweep.oldest_queue) = (pointer, Some(key.clone()));
                }
            }
        }
        lowest = self.links.lowest_pinned().map_or(lowest, |pinned| pinned.min(lowest));
        if lowest > sweep.deleted_below {
            self.delete_files(LogOffset::ZERO..lowest)?;
            sweep.deleted_below = lowest;
        }
        Ok(())
    }

    /// Removes the database's files that lie within this range, in which no synced queue may have a
    /// message.
    fn delete_files(&self, range: Range<LogOffset>) -> Result<(), StorageError> {
        let (from, to) = (relocated_key(range.start), relocated_key(range.end));
        self.database.delete_range(Space::Relocated, &from, &to)
    }

    /// Continues the sweep, or begins one if it is due.
    fn sweep_relocated(&self, sweep: &mut RelocatedSweep) -> Result<(), StorageError> {
        let reserve = self.wal.reserve();
        let is_small = self.settings.is_disk_small();
        let may_rewrite = |bytes| !is_small || reserve.has_room_to_rewrite(bytes);
        let min_growth = self.settings.max_garbage_bytes.unwrap_or(MIN_SWEEP_GROWTH_BYTES);
        let due = sweep.added_bytes >= min_growth.max(sweep.kept_bytes)
            || sweep.is_requested
            || reserve.is_reached();
        // `delete_files` may have left messages behind, which matters only on a small disk.
        let first = if is_small { LogOffset::ZERO } else { sweep.deleted_below };
        let Some(from) = sweep.resume_at.or_else(|| due.then_some(first)) else {
            return Ok(());
        };
        if sweep.resume_at.is_none() {
            sweep.may_rewrite = may_rewrite(sweep.kept_bytes + sweep.added_bytes);
            sweep.is_urgent = std::mem::take(&mut sweep.is_requested);
            (sweep.added_bytes, sweep.kept_bytes, sweep.unneeded) = (0, 0, None);
        }
        self.sweep_from(from, sweep)?;
        if sweep.resume_at.is_none() {
            sweep.is_urgent = false;
            // So little may be left that it can now be rewritten.
            sweep.is_requested |=
                !sweep.may_rewrite && may_rewrite(sweep.kept_bytes + sweep.added_bytes);
        }
        Ok(())
    }

    /// Deletes the relocated messages that no queue points to, in one step of a sweep.
    fn sweep_from(&self, from: LogOffset, sweep: &mut RelocatedSweep) -> Result<(), StorageError> {
        // After an error, the next step skips messages, so it must not continue this run.
        let mut run = sweep.unneeded.take();
        let mut found = Vec::new();
        let mut read_bytes = 0;
        let max_bytes = if sweep.is_urgent { URGENT_SWEEP_STEP_BYTES } else { SWEEP_STEP_BYTES };
        self.database.scan(Space::Relocated, &relocated_key(from), &[], &mut |key, record| {
            found.push((relocated_offset(key)?, record.len() as u64));
            read_bytes += record.len();
            Ok(read_bytes < max_bytes)
        })?;
        sweep.resume_at =
            found.last().filter(|_| read_bytes >= max_bytes).map(|(last, _)| last.next());
        let Some((last, _)) = found.last() else { return Ok(()) };
        let range = from..last.next();
        let pointers = self.pointers.needed_messages(&range)?;
        let (mut changes, mut runs) = (WriteBatch::default(), Vec::new());
        for (offset, bytes) in found {
            let start = pointers.partition_point(|pointer| pointer.0 < offset);
            let end = pointers.partition_point(|pointer| pointer.0 <= offset);
            let needed = &pointers[start..end];
            if needed.is_empty() {
                changes.delete(Space::Relocated, relocated_key(offset));
                run.get_or_insert((offset, 0)).1 += bytes;
            } else {
                runs.extend(run.take().map(|(first, size)| (first..offset, size)));
                sweep.kept_bytes +=
                    self.compact_record(offset, needed, &mut changes)?.unwrap_or(bytes);
            }
        }
        runs.extend(run.map(|(first, size)| (first..range.end, size)));
        runs.retain(|(_, size)| *size >= MIN_DELETED_RUN_BYTES);
        if !runs.is_empty() && (sweep.is_urgent || !sweep.may_rewrite) {
            // Sync first, or a crash could restore entries that point into these files.
            self.database.sync()?;
            runs.into_iter().try_for_each(|(range, _)| self.delete_files(range))?;
        }
        if sweep.may_rewrite && !changes.is_empty() {
            sweep.has_deletions = true;
            self.database.commit(changes)?;
        }
        sweep.unneeded = run;
        Ok(())
    }

    /// If fewer than half of the relocated messages at `offset` are needed, rewrites their record
    /// with only those, and returns its new size.
    fn compact_record(
        &self,
        offset: LogOffset,
        needed: &[(LogOffset, u32)],
        changes: &mut WriteBatch,
    ) -> Result<Option<u64>, StorageError> {
        let Some((indices, batch)) = read_relocated(self.database, offset)? else {
            return Ok(None);
        };
        if needed.len() * 2 >= indices.len() {
            return Ok(None);
        }
        let batch = Arc::new(batch);
        let messages = needed.iter().filter_map(|(_, index)| {
            let position = indices.binary_search(index).ok()?;
            Some((*index, MessageRef::new(Arc::clone(&batch), position)))
        });
        let record = relocated_record(&messages.collect::<Vec<_>>());
        let bytes = record.len() as u64;
        changes.put(Space::Relocated, relocated_key(offset), record);
        Ok(Some(bytes))
    }
}
