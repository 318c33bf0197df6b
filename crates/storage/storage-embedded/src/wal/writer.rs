//! Writes groups of frames to the current segment, syncs them if requested, passes them to the
//! `Applier`, and reports the outcome of each frame to its callback. A *frame* is the record of one
//! append. A *group* consists of the frames that were submitted since the previous group.
//!
//! ```text
//! writing ──segment full──▶ next segment ──▶ writing
//!    │                          └─not available─▶ frames that still fit are written, others are
//!    │                                            rejected; retry after `retry_after` ──▶ writing
//!    └─write or sync failed─▶ segment abandoned; the next segment's header records where the
//!                             valid data ends ──▶ writing
//! ```
//!
//! If only the [`Reserve`] is left on the disk, the writer first waits for a checkpoint to remove
//! segments. If that does not help, it rejects new messages, but still writes other frames. Once
//! half of the reserve is used, it also rejects the copies that routing makes of messages.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{AppendCallback, AppendOutcome, Durability, LogOffset, Position};
use sluice_storage_io::{Disk, DiskFile};
use sluice_telemetry::{metrics, task};
use tokio::time::Instant;

use super::format::{self, FRAME_HEADER, FrameHeader, HEADER_BLOCK, SegmentHeader};
use super::next_segment::{self, NextSegment, PreparedSegment};
use super::reserve::{self, Reserve};
use super::segment_size;
use super::segments::Segments;
use super::staging::{Staging, WriteFailed};
use super::types::{Applier, Copies, Frame, SyncMode, WalConfig};

/// The maximum size of one write, unless a single frame is larger. A larger group is split into
/// several writes, each with its own sync.
const WRITE_BYTES_MAX: u64 = 8 << 20;
/// After a sync, frames are completed in parts of this size. Each acknowledgement is a write to a
/// socket, and the dispatcher should not wait for thousands of them.
const COMPLETED_TOGETHER: usize = 128;
/// A worker sends the acknowledgements of this many frames. For fewer, waking it is not worth it.
const FLUSHED_TOGETHER: usize = 32;
/// Space reserved at the end of a segment for the frame that ends it.
const SEAL_BYTES: u64 = FRAME_HEADER as u64;
/// How long the writer waits for disk space before it rejects messages. Fast publishers can fill a
/// small disk between two checkpoints, and should only be slowed down.
const SPACE_WAIT: Duration = Duration::from_secs(2);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Waiting delays all clients, so large messages that do not fit may cause it only this often.
const LARGE_WAIT_INTERVAL: Duration = Duration::from_mins(1);

/// After copies have not fitted, smaller ones are rejected for this long too, because they would
/// overtake the first ones, which are retried later.
const REJECTION_TIME: Duration = Duration::from_millis(100);

/// A frame that was submitted, and the callback that receives its outcome.
#[derive(Debug)]
pub(super) struct Submission {
    pub(super) frame: Frame,
    pub(super) durability: Durability,
    pub(super) data_crc: u32,
    pub(super) reply: AppendReply,
}

impl Submission {
    /// The size of the frame in the log. It does not depend on the header's `synced` field.
    fn frame_len(&self) -> u64 {
        self.header(LogOffset::ZERO).frame_len()
    }

    fn header(&self, synced: LogOffset) -> FrameHeader {
        FrameHeader {
            data_crc: self.data_crc,
            synced,
            metadata_len: self.frame.metadata.len() as u32,
            body_len: self.frame.body.len() as u32,
            kind: self.frame.kind as u8,
        }
    }
}

/// Reports the outcome of an append to its callback exactly once. If it is dropped without an
/// outcome, for example after a panic, the callback receives `outcome_on_drop`.
pub(super) struct AppendReply {
    callback: Option<Arc<dyn AppendCallback>>,
    append_id: u64,
    outcome_on_drop: AppendOutcome,
}

impl AppendReply {
    pub(super) fn new(callback: Arc<dyn AppendCallback>, append_id: u64) -> Self {
        Self { callback: Some(callback), append_id, outcome_on_drop: AppendOutcome::NotStored }
    }

    fn complete(&mut self, outcome: AppendOutcome) {
        if let Some(callback) = self.callback.take() {
            callback.on_complete(self.append_id, outcome);
        }
    }

    /// Returns a callback that must be flushed.
    fn complete_unflushed(&mut self, outcome: AppendOutcome) -> Option<Arc<dyn AppendCallback>> {
        self.callback.take()?.on_complete_unflushed(self.append_id, outcome)
    }
}

impl Drop for AppendReply {
    fn drop(&mut self) {
        self.complete(self.outcome_on_drop);
    }
}

impl std::fmt::Debug for AppendReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AppendReply({}, completed: {})", self.append_id, self.callback.is_none())
    }
}

#[derive(Debug)]
struct ActiveSegment {
    header: SegmentHeader,
    file: Arc<dyn DiskFile>,
    /// The offset of the next frame.
    at: LogOffset,
    /// Set after a failed write or sync. The segment is valid only below this offset.
    valid_end: Option<LogOffset>,
    started: Instant,
}

impl ActiveSegment {
    fn new(PreparedSegment { header, file }: PreparedSegment) -> Self {
        Self { at: header.base, header, file, valid_end: None, started: Instant::now() }
    }
}

pub(super) struct Writer {
    disk: Arc<dyn Disk>,
    config: WalConfig,
    segments: Arc<Segments>,
    /// Why the log cannot write at the moment, or `None` if it can.
    problem: Arc<Mutex<Option<String>>>,
    active: ActiveSegment,
    next: NextSegment,
    /// The capacity of the next segment.
    next_bytes: u64,
    reserve: Arc<Reserve>,
    /// Zero unless the writer has a thread of its own, which it may block.
    space_wait: Duration,
    /// While new messages are rejected to protect the reserve: the time of the next check.
    full_until: Option<Instant>,
    /// The current segment began while the disk had no room for copies.
    is_last_resort: bool,
    /// For each kind of [`Copies`], see [`REJECTION_TIME`].
    rejecting_until: [Option<Instant>; 2],
    /// When a wait last ended without room for a large message.
    waited_in_vain: Option<Instant>,
    /// Everything below this offset is durable. Stays 0 if syncing is disabled.
    synced: LogOffset,
    /// After an error: the time of the next attempt.
    retry_at: Option<Instant>,
    staging: Staging,
}

impl Writer {
    /// Creates a writer that appends to the segment `prepared`, which must be empty.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        config: WalConfig,
        segments: Arc<Segments>,
        problem: Arc<Mutex<Option<String>>>,
        prepared: PreparedSegment,
    ) -> Self {
        let synced =
            if config.sync == SyncMode::Always { prepared.header.base } else { LogOffset::ZERO };
        segments.push_active(prepared.header.base, Arc::clone(&prepared.file));
        let active = ActiveSegment::new(prepared);
        let next = NextSegment::new(Arc::clone(&segments));
        let staging = Staging::default();
        let retry_at = None;
        let reserve = Arc::new(Reserve::new(Arc::clone(&segments), config.reserved_bytes));
        Self {
            next_bytes: segment_size::first(config.segment_bytes),
            is_last_resort: !reserve.has_room_for(Copies::New, 0),
            rejecting_until: [None; 2],
            reserve,
            space_wait: Duration::ZERO,
            full_until: None,
            waited_in_vain: None,
            disk,
            config,
            segments,
            problem,
            active,
            next,
            synced,
            retry_at,
            staging,
        }
    }

    pub(super) fn reserve(&self) -> Arc<Reserve> {
        Arc::clone(&self.reserve)
    }

    /// From now on, a background thread creates the next segment in advance, and the writer may
    /// block while it waits for disk space.
    pub(super) fn create_segments_in_background(&mut self) {
        self.space_wait = SPACE_WAIT;
        self.next.create_segments_in_background();
        self.next.request(self.next_header());
    }

    /// Writes and applies all frames of `group`, reports their outcomes, and clears it.
    pub(super) fn write_group(&mut self, group: &mut Vec<Submission>, applier: &mut dyn Applier) {
        self.recheck_space();
        let mut from = 0;
        while from < group.len() {
            if self.check_space(&group[from], applier)
                && self.accepts(&group[from], self.active.at)
                && self.ensure_capacity(&group[from])
            {
                let to = from + self.stage_frames(&group[from..]);
                self.write_frames(&mut group[from..to], applier);
                from = to;
            } else {
                group[from].reply.complete(AppendOutcome::NotStored);
                from += 1;
            }
        }
        group.clear();
    }

    // === writing ===

    /// Stages at least one frame, and as many as one write can contain. Returns the count.
    fn stage_frames(&mut self, submissions: &[Submission]) -> usize {
        self.staging.clear();
        let incarnation = self.segments.incarnation();
        let mut at = self.active.at;
        for (index, submission) in submissions.iter().enumerate() {
            let header = submission.header(self.synced);
            let len = header.frame_len();
            let fits_segment = at + len + SEAL_BYTES <= self.active.header.capacity_end();
            let fits_write = self.staging.bytes() + len <= WRITE_BYTES_MAX;
            if index > 0 && !(fits_segment && fits_write && self.accepts(submission, at)) {
                return index;
            }
            self.staging.push(&header, &submission.frame, at, incarnation);
            at += len;
        }
        submissions.len()
    }

    /// Stores the staged frames. A frame is one append, such as a batch of messages or some table
    /// rows.
    fn write_frames(&mut self, frames: &mut [Submission], applier: &mut dyn Applier) {
        let mut start = self.active.at;
        if let Err(outcome) = self.write_and_sync(frames) {
            frames.iter_mut().for_each(|submission| submission.reply.complete(outcome));
            return;
        }
        for frames in frames.chunks_mut(COMPLETED_TOGETHER) {
            let end = start + frames.iter().map(Submission::frame_len).sum::<u64>();
            // Apply table rows and the like to the state in memory. Messages are not routed here.
            for (offset, submission) in with_offsets(start, frames) {
                applier.apply(offset, &submission.frame);
            }
            applier.frames_applied(end);
            let mut offset = start;
            for frames in frames.chunks_mut(FLUSHED_TOGETHER) {
                self.report_stored(offset, frames);
                offset += frames.iter().map(Submission::frame_len).sum::<u64>();
            }
            // Only now can the dispatcher read the messages.
            applier.appends_completed(end);
            start = end;
        }
    }

    /// Reports the outcomes. For a batch of messages, this sends the publisher its PUBACKs.
    fn report_stored(&self, start: LogOffset, frames: &mut [Submission]) {
        let workers = self.config.workers.as_ref().filter(|_| frames.len() == FLUSHED_TOGETHER);
        let mut unflushed = Vec::with_capacity(workers.map_or(0, |_| FLUSHED_TOGETHER));
        for (offset, Submission { reply, .. }) in with_offsets(start, frames) {
            let outcome = AppendOutcome::Stored(Position { partition: 0, offset });
            // If one callback panics, the others still get their outcomes. The panic hook has
            // already reported the panic.
            drop(catch_unwind(AssertUnwindSafe(|| match workers {
                Some(_) => unflushed.extend(reply.complete_unflushed(outcome)),
                None => reply.complete(outcome),
            })));
        }
        if let Some(workers) = workers.filter(|_| !unflushed.is_empty()) {
            task::spawn_on(workers, "acknowledgements", async move {
                for callback in unflushed {
                    drop(catch_unwind(AssertUnwindSafe(|| callback.flush())));
                }
            });
        }
    }

    /// Writes the staged frames, and syncs them if any of them is durable. On failure, returns the
    /// outcome that applies to all of them.
    fn write_and_sync(&mut self, frames: &mut [Submission]) -> Result<(), AppendOutcome> {
        for submission in frames.iter_mut() {
            submission.reply.outcome_on_drop = AppendOutcome::InDoubt;
        }
        let started = Instant::now();
        let (start, end) = (self.active.at, self.active.at + self.staging.bytes());
        if let Err(WriteFailed { error, partly_written }) = self.write_staged() {
            self.sync_earlier_frames();
            self.abandon_segment("write", &error);
            return Err(if partly_written {
                AppendOutcome::InDoubt
            } else {
                AppendOutcome::NotStored
            });
        }
        let durable = frames.iter().any(|frame| frame.durability == Durability::Durable);
        if durable
            && self.config.sync == SyncMode::Always
            && let Err(error) = self.sync_to(end)
        {
            self.abandon_segment("sync", &error);
            return Err(AppendOutcome::InDoubt);
        }
        metrics::LOG_SYNC.observe(started.elapsed());
        metrics::LOG_APPENDED_BYTES.add(end - start);
        // `step` refers to "Steps of a PUBLISH" in the crate documentation.
        tracing::trace!(
            step = 6,
            position = start.get(),
            end = end.get(),
            frames = frames.len(),
            durable,
            "written"
        );
        self.active.at = end;
        self.segments.set_end(end);
        Ok(())
    }

    /// If the write ends in a new block, fills the rest of that block with zeros. Otherwise, the
    /// kernel would first read the block from the disk, unless it is still in the page cache.
    fn write_staged(&mut self) -> Result<(), WriteFailed> {
        let ActiveSegment { header, file, .. } = &self.active;
        let at = self.active.at - header.base + HEADER_BLOCK;
        let end = at + self.staging.bytes();
        let block_bytes = file.block_bytes();
        if end > at.next_multiple_of(block_bytes) {
            let block_end = end.next_multiple_of(block_bytes).min(HEADER_BLOCK + header.capacity);
            self.staging.push_zeros((block_end - end) as usize);
        }
        self.staging.write(&**file, at)
    }

    fn sync_to(&mut self, end: LogOffset) -> io::Result<()> {
        self.active.file.sync()?;
        self.synced = end;
        Ok(())
    }

    // === disk space ===

    /// `at` is the end of the frames before this one.
    fn accepts(&mut self, submission: &Submission, at: LogOffset) -> bool {
        let frame = &submission.frame;
        fits_format(frame)
            && !(self.full_until.is_some() && frame.has_new_messages())
            && frame.copies().is_none_or(|it| self.accepts_copies(it, submission.frame_len(), at))
    }

    /// Segments are allocated in advance, so copies may use them even if other files have filled
    /// the disk. But they leave a part of the last ones to sessions, deliveries and deletions.
    fn accepts_copies(&mut self, copies: Copies, bytes: u64, at: LogOffset) -> bool {
        if self.rejecting_until[copies as usize].is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let SegmentHeader { base, capacity, .. } = self.active.header;
        let end = at + bytes + SEAL_BYTES;
        let is_allocated = match (self.is_last_resort, copies) {
            (false, _) => end <= base + capacity || bytes <= self.next_bytes / 2,
            (true, Copies::New) => end <= base + capacity / 2,
            (true, Copies::Moved) => end <= base + capacity / 4 * 3,
        };
        let fits = is_allocated || self.reserve.has_room_for(copies, bytes);
        self.rejecting_until[copies as usize] = (!fits).then(|| Instant::now() + REJECTION_TIME);
        fits
    }

    /// Starts to reject messages if they would begin a segment while only the reserve is free.
    /// Returns `false` if there is no room for messages of this size, whether or not others fit.
    fn check_space(&mut self, submission: &Submission, applier: &mut dyn Applier) -> bool {
        let bytes = submission.frame_len() + SEAL_BYTES;
        let ActiveSegment { at, header, .. } = self.active;
        let begins_segment = at == header.base || at + bytes > header.capacity_end();
        if !begins_segment || self.full_until.is_some() {
            return true;
        }
        if self.reserve.update_freeing(true) {
            applier.needs_space();
        }
        let is_large = bytes > self.next_bytes && submission.frame.has_new_messages();
        let fits = !is_large || self.has_room_for_large(bytes, applier);
        if !self.wait_for_room(self.next_bytes, self.space_wait, applier) {
            self.full_until = Some(Instant::now() + self.config.retry_after);
            let cause = "the disk is full, apart from a reserve for deliveries; enlarge it, or \
                         remove the sessions with the longest queues";
            self.report_problem("no room for messages", &io::Error::other(cause));
        }
        fits
    }

    /// Whether a frame that is larger than a segment leaves room for the messages of other clients.
    fn has_room_for_large(&mut self, bytes: u64, applier: &mut dyn Applier) -> bool {
        let may_wait = self.waited_in_vain.is_none_or(|at| at.elapsed() >= LARGE_WAIT_INTERVAL);
        let wait = if may_wait { self.space_wait } else { Duration::ZERO };
        let has_room = self.wait_for_room(bytes + 2 * self.next_bytes, wait, applier);
        if may_wait && !has_room {
            self.waited_in_vain = Some(Instant::now());
            let folder = self.disk.location();
            tracing::warn!(%folder, bytes, "the disk is nearly full; rejecting large messages");
        }
        has_room
    }

    fn wait_for_room(&self, bytes: u64, wait: Duration, applier: &mut dyn Applier) -> bool {
        let deadline = Instant::now() + wait;
        while !self.reserve.check(bytes) {
            applier.needs_space();
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(SPACE_CHECK_INTERVAL);
        }
        true
    }

    /// Accepts messages again if space has become free.
    fn recheck_space(&mut self) {
        if self.full_until.is_some_and(|until| Instant::now() >= until) {
            // Ask for more than `check_space`, so that the state does not flip with every file.
            let is_full = !self.reserve.check(2 * self.next_bytes);
            self.full_until = is_full.then(|| Instant::now() + self.config.retry_after);
            if !self.needs_retry() {
                self.report_resumed();
            }
        }
    }

    // === switching segments ===

    /// Returns whether the frame can be written. Switches to the next segment if necessary.
    fn ensure_capacity(&mut self, submission: &Submission) -> bool {
        let needed_bytes = submission.frame_len() + SEAL_BYTES;
        let free_bytes = self.active.header.capacity_end() - self.active.at;
        if self.active.valid_end.is_none() && needed_bytes <= free_bytes {
            return true;
        }
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return false;
        }
        self.try_next_segment(needed_bytes)
    }

    fn try_next_segment(&mut self, needed_bytes: u64) -> bool {
        match self.start_next_segment(needed_bytes) {
            Ok(()) => {
                self.report_resumed();
                true
            }
            Err(error) => {
                self.report_failure("cannot use a new segment", &error);
                false
            }
        }
    }

    fn next_header(&self) -> SegmentHeader {
        SegmentHeader {
            base: self.active.header.capacity_end(),
            capacity: reserve::segment_bytes(
                &*self.disk,
                self.config.reserved_bytes,
                self.next_bytes,
            ),
            incarnation: self.active.header.incarnation,
            previous: self.active.header.base,
            previous_end: LogOffset::ZERO,
            synced: LogOffset::ZERO,
        }
    }

    /// Switches to the next segment, with a capacity of at least `needed_bytes`.
    fn start_next_segment(&mut self, needed_bytes: u64) -> io::Result<()> {
        let mut prepared = self.next.take(self.next_header())?;
        if self.active.valid_end.is_none()
            && let Err(error) = self.write_end_marker(format::KIND_SEAL)
        {
            self.abandon_segment("seal", &error);
        }
        match self.update_header(&mut prepared, needed_bytes) {
            Ok(()) => {}
            // The next attempt can use the segment.
            Err((error, SegmentState::Unchanged)) => {
                self.next.put_back(prepared);
                return Err(error);
            }
            // The segment may be damaged. The next attempt creates another one.
            Err((error, SegmentState::Unknown)) => return Err(error),
        }
        self.segments.push_active(prepared.header.base, Arc::clone(&prepared.file));
        self.next_bytes = if self.needs_retry() {
            segment_size::first(self.config.segment_bytes)
        } else {
            let lasted = self.active.started.elapsed();
            segment_size::next(self.next_bytes, lasted, self.config.segment_bytes)
        };
        self.active = ActiveSegment::new(prepared);
        self.is_last_resort = !self.reserve.has_room_for(Copies::New, 0);
        if self.config.sync == SyncMode::Always {
            self.synced = self.active.at;
        }
        self.next.request(self.next_header());
        Ok(())
    }

    /// Updates the header of `prepared` in two cases: to enlarge the segment if the next frame does
    /// not fit, and to record where the valid data ends if the current segment was abandoned. A
    /// successful update also proves that the disk works again.
    fn update_header(
        &self,
        prepared: &mut PreparedSegment,
        needed_bytes: u64,
    ) -> Result<(), (io::Error, SegmentState)> {
        let previous_end = self.active.valid_end.unwrap_or(LogOffset::ZERO);
        if previous_end == LogOffset::ZERO && needed_bytes <= prepared.header.capacity {
            return Ok(());
        }
        let capacity = prepared.header.capacity.max(needed_bytes);
        prepared
            .file
            .grow(HEADER_BLOCK + capacity)
            .map_err(|error| (error, SegmentState::Unchanged))?;
        let header =
            SegmentHeader { capacity, previous_end, synced: self.synced, ..prepared.header };
        next_segment::replace_header(&*prepared.file, &header)
            .map_err(|error| (error, SegmentState::Unknown))?;
        prepared.header = header;
        Ok(())
    }

    /// Writes the frame that ends the segment (`KIND_SEAL`) or the log (`KIND_CLOSE`), and syncs it
    /// unless syncing is disabled.
    fn write_end_marker(&mut self, kind: u8) -> io::Result<()> {
        let marker =
            FrameHeader { data_crc: 0, synced: self.synced, metadata_len: 0, body_len: 0, kind };
        self.staging.clear();
        self.staging.push_end_marker(&marker, self.active.at, self.segments.incarnation());
        self.write_staged().map_err(|failed| failed.error)?;
        if self.config.sync == SyncMode::Always {
            self.sync_to(self.active.at)?;
        }
        Ok(())
    }

    // === errors ===

    /// After a failed write, syncs the earlier frames, because the `Durability::Unsynced` ones may
    /// not be on disk yet. If this sync fails too, they are lost.
    fn sync_earlier_frames(&mut self) {
        if self.config.sync == SyncMode::Always
            && self.synced < self.active.at
            && self.active.file.sync().is_ok()
        {
            self.synced = self.active.at;
        }
    }

    /// Stops using the current segment after a failed write or sync. Syncing it again would not
    /// help: after an error, the kernel may drop the data and report success next time.
    fn abandon_segment(&mut self, operation: &str, error: &io::Error) {
        self.active.valid_end = Some(match self.config.sync {
            SyncMode::Always => self.synced,
            SyncMode::Never => self.active.at,
        });
        self.report_failure(&format!("{operation} failed"), error);
        // The first attempt with a new segment happens immediately.
        self.retry_at = None;
    }

    fn report_failure(&mut self, failure: &str, error: &io::Error) {
        self.retry_at = Some(Instant::now() + self.config.retry_after);
        self.report_problem(failure, error);
    }

    fn report_problem(&self, failure: &str, error: &io::Error) {
        let full = error.kind() == io::ErrorKind::StorageFull;
        let cause = if full { "the disk is full".to_owned() } else { error.to_string() };
        let text = format!("write-ahead log in {}: {failure}: {cause}", self.disk.location());
        let mut problem = self.problem.lock();
        if problem.as_ref() != Some(&text) {
            tracing::error!(
                error = text,
                "rejecting new messages until the log can be written again"
            );
            *problem = Some(text);
        }
    }

    fn report_resumed(&mut self) {
        self.retry_at = None;
        if self.full_until.is_none() && self.problem.lock().take().is_some() {
            tracing::info!(folder = %self.disk.location(), "writes to the log have resumed");
        }
    }

    /// Whether [`Self::retry`] must be called later, even without new frames.
    pub(super) fn needs_retry(&self) -> bool {
        self.has_failed() || self.full_until.is_some()
    }

    fn has_failed(&self) -> bool {
        self.retry_at.is_some() || self.active.valid_end.is_some()
    }

    /// After an error, checks whether a new segment can be used, and if so clears the problem.
    pub(super) fn retry(&mut self) {
        self.recheck_space();
        if !self.has_failed() || self.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        if self.active.valid_end.is_some() {
            self.try_next_segment(0);
            return;
        }
        match self.next.take(self.next_header()) {
            Ok(prepared) => {
                self.next.put_back(prepared);
                self.report_resumed();
            }
            Err(error) => self.report_failure("cannot use a new segment", &error),
        }
    }

    /// Marks the end of the log. The marker's `synced` field shows that the last synced frames were
    /// durable, so recovery reports damage in them instead of discarding them as a torn tail.
    pub(super) fn close(&mut self) {
        if self.active.valid_end.is_none()
            && let Err(error) = self.write_end_marker(format::KIND_CLOSE)
        {
            self.report_failure("cannot close the log", &error);
        }
        self.next.finish();
    }
}

/// The state of a segment after a failed update of its header.
enum SegmentState {
    Unchanged,
    Unknown,
}

/// Pairs consecutive frames with their offsets in the log. The first one is at `start`.
fn with_offsets(
    start: LogOffset,
    frames: &mut [Submission],
) -> impl Iterator<Item = (LogOffset, &mut Submission)> {
    frames.iter_mut().scan(start, |next, submission| {
        let offset = *next;
        *next += submission.frame_len();
        Some((offset, submission))
    })
}

/// Whether the frame's lengths fit into the 32-bit fields of the header.
fn fits_format(frame: &Frame) -> bool {
    u32::try_from(frame.metadata.len().max(frame.body.len())).is_ok()
}
