//! The write-ahead log.
//!
//! Any thread can submit *frames*, the records of this log. The log writes them in a single
//! sequence, makes them durable if requested, passes them to the [`Applier`], and then reports each
//! frame's outcome exactly once to the [`AppendCallback`] that was submitted with it. The log does
//! not interpret the contents of frames.
//!
//! The log consists of files, its *segments*. A frame's *offset* is its byte position in the whole
//! log. Offsets have gaps: each segment reserves a range of them, and may not use all of it. A
//! complete segment ends with a *seal*, a frame that says that the log continues in the next one.

mod copy;
mod emptying;
mod format;
mod frame_reader;
mod group_commit;
mod lock;
mod next_segment;
mod read_errors;
mod real_disk;
mod recover;
mod reserve;
mod salvage;
mod segment_reader;
mod segment_size;
mod segments;
mod sequential_read;
mod staging;
mod types;
mod writer;
mod writer_loop;

#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{
    AppendCallback, AppendSource, Durability, LogIncarnation, LogOffset, StorageError,
};
use sluice_storage_io::Disk;

use self::group_commit::GroupCommit;
use self::reserve::Reserve;
use self::segments::Segments;
use self::sequential_read::Holes;
use self::writer::{AppendReply, Submission, Writer};
use self::writer_loop::{SharedWriterLoop, SubmissionQueue, WriterLoop};
use super::driver::{Driver, LoopHandle};

pub(crate) use copy::SegmentCopy;
pub(crate) use emptying::EMPTIED_BYTES;
pub use lock::FolderLock;
pub use real_disk::RealDisk;
pub(crate) use recover::CheckedLog;
pub(crate) use salvage::{LogLoss, LogPlan, SalvagedLog};
pub use types::{
    Applier, Decoded, Frame, FrameKind, ReplayCallback, SegmentDamage, SegmentInfo, SyncMode,
    VisitFrame, WalConfig,
};

/// The log. Clones refer to the same log, and it stops when the last one is dropped.
#[derive(Clone)]
pub struct Wal {
    inner: Arc<Inner>,
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal").field("end", &self.end()).finish_non_exhaustive()
    }
}

struct Inner {
    queue: Arc<SubmissionQueue>,
    segments: Arc<Segments>,
    reserve: Arc<Reserve>,
    problem: Arc<Mutex<Option<String>>>,
    damage: Vec<SegmentDamage>,
    lost_tails: Vec<Range<LogOffset>>,
    retry_after: Duration,
    group_commit_interval: Duration,
    /// Holds the writer until `start` moves it into the loop.
    writer: Mutex<Option<Writer>>,
    loop_state: SharedWriterLoop,
    loop_handle: Mutex<Option<LoopHandle>>,
}

impl Wal {
    /// Recovers the log, and calls `replay` for each frame, starting at offset `replay_from`.
    /// Blocks.
    ///
    /// A torn tail (a write that a crash has interrupted) is removed. With [`SyncMode::Always`],
    /// all replayed frames are durable when this function returns. Fails if the part that must be
    /// replayed is damaged, is missing, or has an unknown version. Older segments that are missing
    /// or have a damaged header are reported by [`Self::damage`].
    pub fn open(
        disk: Arc<dyn Disk>,
        config: WalConfig,
        replay_from: LogOffset,
        replay: ReplayCallback<'_>,
    ) -> Result<Wal, StorageError> {
        Self::recover(CheckedLog::check(&disk, replay_from)?, config, replay)
    }

    /// Like [`Self::open`], for a log that has already been checked.
    pub(crate) fn recover(
        log: CheckedLog,
        config: WalConfig,
        replay: ReplayCallback<'_>,
    ) -> Result<Wal, StorageError> {
        let segment_bytes = segment_size::first(config.segment_bytes);
        let at_start = WalConfig { segment_bytes, ..config.clone() };
        let recovered = recover::recover(log, &at_start, replay)?;
        let disk = Arc::clone(recovered.segments.disk());
        let problem = Arc::new(Mutex::new(None));
        let segments = recovered.segments;
        let retry_after = config.retry_after;
        let group_commit_interval = match config.sync {
            SyncMode::Always => config.group_commit,
            SyncMode::Never => Duration::ZERO,
        };
        let writer = Writer::new(
            disk,
            config,
            Arc::clone(&segments),
            Arc::clone(&problem),
            recovered.prepared,
        );
        let inner = Inner {
            queue: Arc::default(),
            reserve: writer.reserve(),
            segments,
            problem,
            damage: recovered.damage,
            lost_tails: recovered.lost_tails,
            retry_after,
            group_commit_interval,
            writer: Mutex::new(Some(writer)),
            loop_state: SharedWriterLoop::default(),
            loop_handle: Mutex::new(None),
        };
        Ok(Wal { inner: Arc::new(inner) })
    }

    /// Starts writing, beginning with the frames that were already submitted. If the applier holds
    /// a clone of this `Wal`, dropping all other clones does not stop the log: call [`Self::stop`].
    ///
    /// # Panics
    ///
    /// Panics if the log was already started.
    pub fn start(&self, applier: Box<dyn Applier>, driver: Driver) -> Result<(), StorageError> {
        let inner = &self.inner;
        let writer = inner.writer.lock().take();
        let mut writer = writer.expect("a log is started once");
        if driver == Driver::Thread {
            writer.create_segments_in_background();
        }
        let queue = Arc::clone(&inner.queue);
        // Waiting for more frames blocks the thread, which a task must not do.
        let group_commit = GroupCommit::new(if driver == Driver::Thread {
            inner.group_commit_interval
        } else {
            Duration::ZERO
        });
        let writer_loop =
            WriterLoop::new(writer, applier, Arc::clone(&queue), inner.retry_after, group_commit);
        *inner.loop_state.lock() = Some(writer_loop);
        let state = Arc::clone(&inner.loop_state);
        let problem = Arc::clone(&inner.problem);
        let handle = driver.spawn("log", writer_loop::run(state, queue, problem))?;
        *inner.loop_handle.lock() = Some(handle);
        Ok(())
    }

    /// Submits a frame without blocking. The checksum is computed on the caller's thread. After
    /// `stop`, the callback immediately receives `NotStored`.
    pub fn submit(
        &self,
        frame: Frame,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let data_crc = format::data_crc(&frame.metadata, &frame.body);
        let reply = AppendReply::new(callback, append_id);
        self.inner.queue.push(Submission { frame, durability, data_crc, reply });
    }

    /// Sets a source of appends, such as the sockets of a listener. Under steady load, the log
    /// polls it just before each write (docs/decisions/031). Only the first call has an effect.
    pub fn set_source(&self, source: Weak<dyn AppendSource>) {
        self.inner.queue.source.get_or_init(|| source);
    }

    /// Reads the frame at `offset`, and returns its kind, metadata and body. Blocks.
    pub fn read(&self, offset: LogOffset) -> Result<(FrameKind, Bytes, Bytes), StorageError> {
        self.inner.segments.read(offset)
    }

    /// Retries frames for which [`Self::read`] got an I/O error. If the error persists, `read`
    /// reports it as damage. Call this regularly. Blocks.
    pub fn retry_failed_reads(&self) {
        self.inner.segments.retry_failed_reads();
    }

    /// Whether the segment that starts at `base` has an I/O error that may still be temporary.
    pub fn is_retrying_read(&self, base: LogOffset) -> bool {
        self.inner.segments.is_retrying_read(base)
    }

    /// Reads the frames in `from..to` in order until `visit` returns `false`. Returns the offset at
    /// which to continue. Blocks.
    pub fn scan(
        &self,
        from: LogOffset,
        to: LogOffset,
        visit: VisitFrame<'_>,
    ) -> Result<LogOffset, StorageError> {
        self.inner.segments.scan(from, to, Holes::Fail, visit)
    }

    /// Like [`Self::scan`], for offsets below the checkpoint. Skips the unsynced frames that an
    /// earlier power failure has torn.
    pub(crate) fn scan_past(
        &self,
        offsets: Range<LogOffset>,
        visit: VisitFrame<'_>,
    ) -> Result<LogOffset, StorageError> {
        self.inner.segments.scan(offsets.start, offsets.end, Holes::Skip, visit)
    }

    /// The end of the log. It never decreases while the log is open. After a crash, it can be lower
    /// than before (see [`Self::lost_tails`]), but not lower than the `replay_from` that was passed
    /// to [`Self::open`].
    pub fn end(&self) -> LogOffset {
        self.inner.segments.end()
    }

    /// The start of the oldest segment.
    pub fn first(&self) -> LogOffset {
        self.inner.segments.first()
    }

    /// A random number that identifies this log until it is deleted.
    pub fn incarnation(&self) -> LogIncarnation {
        self.inner.segments.incarnation()
    }

    /// All segments, oldest first. The last one is being written. If recovery did not need to read
    /// a segment, its `end` may be the end of the offset range reserved for it, which can lie
    /// beyond its last frame.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        self.inner.segments.infos()
    }

    /// Opens a segment for copying. Also returns the name of its file. If the segment `is_last`,
    /// it is still being written, so the copy has only the frames below `segment.end`. Blocks.
    pub(crate) fn copy_segment(
        &self,
        segment: &SegmentInfo,
        is_last: bool,
    ) -> Result<(String, SegmentCopy), StorageError> {
        let (name, file, bytes) = self.inner.segments.open_file(segment, is_last)?;
        Ok((name, SegmentCopy::new(file, segment.base, bytes, self.incarnation())))
    }

    /// Fails if a segment has damage that would keep [`Self::open`] from replaying it from
    /// `replay_from`. `next` is the following segment, or `None` for the last one. Blocks.
    pub fn check_segment(
        &self,
        segment: &SegmentInfo,
        next: Option<&SegmentInfo>,
        replay_from: LogOffset,
    ) -> Result<(), StorageError> {
        recover::check_segment(self.inner.segments.disk(), segment, next, replay_from)
    }

    /// Removes each segment whose successor starts at or below `offset`. The next `open` must not
    /// replay from a lower offset. Blocks.
    pub fn remove_before(&self, offset: LogOffset) -> Result<(), StorageError> {
        self.inner.segments.remove_before(offset)
    }

    /// Discards the frames of a segment, unless it has ended in a restart or an error. `next` is
    /// its successor, and the next `open` must not replay from below that. Blocks.
    pub(crate) fn empty(
        &self,
        segment: &SegmentInfo,
        next: &SegmentInfo,
    ) -> Result<(), StorageError> {
        self.inner.segments.empty(segment.base, next.base)
    }

    pub(crate) fn reserve(&self) -> &Reserve {
        &self.inner.reserve
    }

    /// Why the log cannot write, or `None` if it can.
    pub fn problem(&self) -> Option<String> {
        self.inner.problem.lock().clone()
    }

    /// Damage in segments that did not have to be replayed.
    pub fn damage(&self) -> &[SegmentDamage] {
        &self.inner.damage
    }

    /// The gaps that recovery found after segments without a seal. A power failure or a failed sync
    /// may have destroyed unsynced frames in these ranges. These offsets are never used again.
    pub fn lost_tails(&self) -> &[Range<LogOffset>] {
        &self.inner.lost_tails
    }

    /// Writes all submitted frames, reports their outcomes and ends the writer's loop. If the log
    /// was never started, the frames are rejected instead. Must not be called from a callback or
    /// the applier.
    pub fn stop(&self) {
        self.inner.stop();
    }
}

impl Inner {
    fn stop(&self) {
        self.queue.close();
        if let Some(handle) = &*self.loop_handle.lock() {
            handle.join();
        }
        // If the loop is a task, it may not have finished. Do its remaining work here.
        let unfinished = self.loop_state.lock().take();
        if let Some(writer_loop) = unfinished {
            writer_loop.finish();
        }
        // The writer is still here if the log was never started.
        if let Some(mut writer) = self.writer.lock().take() {
            writer.close();
        }
        self.queue.clear();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
    }
}
