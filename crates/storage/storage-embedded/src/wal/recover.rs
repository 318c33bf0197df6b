//! Recovers the log: checks and replays its segments, removes a torn tail, and creates a new
//! segment above all offsets that were ever used.
//!
//! The check comes first, and only reads. It skips unreadable frames that need no replay. Any other
//! unreadable frame counts as a torn tail (a write that a crash has interrupted), unless the
//! `synced` field of a later frame or segment header shows that it was already durable. In that
//! case, the log refuses to open, and reports the file and the offset. With `SyncMode::Always`,
//! replayed frames are made durable before the log opens, because after a process crash or a failed
//! sync they may exist only in the page cache.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use sluice_storage::{LogIncarnation, LogOffset, StorageError};
use sluice_storage_io::Disk;

use super::format::{self, SegmentHeader};
use super::next_segment::{self, PreparedSegment};
use super::reserve;
use super::segment_reader::{DO_NOT_DELETE, SegmentReader, Stop, StopReason};
use super::segments::Segments;
use super::types::{ReplayCallback, SegmentDamage, SegmentInfo, SyncMode, WalConfig};

/// The capacity of the new segment if the disk has no space for the configured one.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

pub(super) struct RecoveredLog {
    pub(super) segments: Arc<Segments>,
    /// The segment that is written next.
    pub(super) prepared: PreparedSegment,
    /// Damage in segments that were not replayed.
    pub(super) damage: Vec<SegmentDamage>,
    /// For each segment without a *seal* (the frame that ends a complete segment), the offsets
    /// between its last valid frame and the next segment. Also the skipped frames that were not
    /// known to be durable.
    pub(super) lost_tails: Vec<Range<LogOffset>>,
}

/// A log that can be replayed from a given offset.
pub(crate) struct CheckedLog {
    disk: Arc<dyn Disk>,
    replay_from: LogOffset,
    incarnation: Option<LogIncarnation>,
    /// No segment has reserved this offset or a higher one.
    next_base: LogOffset,
    valid: Vec<SegmentReader>,
    abandoned: Vec<SegmentReader>,
    /// The readable frames, beginning with the segment that contains `replay_from`.
    runs: Vec<Run>,
    damage: Vec<SegmentDamage>,
    ignored: Vec<String>,
}

/// Consecutive readable frames.
struct Run {
    /// An index into the valid segments.
    segment: usize,
    start: LogOffset,
    stop: Stop,
}

impl CheckedLog {
    pub(crate) fn check(
        disk: &Arc<dyn Disk>,
        replay_from: LogOffset,
    ) -> Result<Self, StorageError> {
        let mut found = open_segments(disk)?;
        let (unused, unused_problem) = take_unused(&mut found, replay_from)?.unzip();
        let (mut all, problems): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        let mut damage = reconstruct_headers(&mut all, problems, replay_from)?;
        let incarnation = incarnation(&all)?;
        let reserved_ends = all.iter().chain(&unused).map(|segment| segment.header.capacity_end());
        let next_base = reserved_ends.max().unwrap_or(format::FIRST_BASE);
        if replay_from > next_base || (all.is_empty() && replay_from > LogOffset::ZERO) {
            return Err(StorageError::Damaged(format!(
                "the log in {} ends before the expected offset {replay_from}: segment \
                 files are missing",
                disk.location()
            )));
        }
        let (valid, mut abandoned) = link_segments(all, replay_from, &mut damage)?;
        abandoned.extend(unused);
        let mut log = Self {
            disk: Arc::clone(disk),
            replay_from,
            incarnation,
            next_base,
            valid,
            abandoned,
            runs: Vec::new(),
            damage,
            ignored: unused_problem.into_iter().collect(),
        };
        log.check_segments()?;
        Ok(log)
    }

    /// The base of the oldest segment file, or 0 if there is none.
    pub(crate) fn first_offset(disk: &dyn Disk) -> Result<LogOffset, StorageError> {
        Ok(list(disk)?
            .iter()
            .filter_map(|name| format::base_of(name))
            .min()
            .unwrap_or(LogOffset::ZERO))
    }

    pub(crate) fn replay_from(&self) -> LogOffset {
        self.replay_from
    }

    /// `None` if there are no segments.
    pub(crate) fn incarnation(&self) -> Option<LogIncarnation> {
        self.incarnation
    }

    pub(crate) fn has_frames(&self) -> bool {
        self.runs.iter().any(|run| run.start < run.stop.at)
    }

    /// Describes the unreadable data that recovery skips or removes.
    pub(crate) fn ignored(&self) -> &[String] {
        &self.ignored
    }

    /// Checks all segments from the one that contains `replay_from`, and abandons those after the
    /// end of the log.
    fn check_segments(&mut self) -> Result<(), StorageError> {
        let from = self.replay_from;
        let first_after = self.valid.partition_point(|segment| segment.header.base <= from);
        for index in first_after.saturating_sub(1)..self.valid.len() {
            let next = self.valid.get(index + 1).map(|next| next.header);
            let limit = valid_end(&self.valid[index], next);
            let stop = self.find_runs(index, limit)?;
            let segment = &self.valid[index];
            match stop.reason {
                StopReason::Limit => {}
                StopReason::Sealed if next.is_some() => {}
                StopReason::Sealed => {
                    let name = format::file_name(segment.header.capacity_end());
                    let problem = format!("the next segment, {name}, is missing or damaged");
                    return Err(segment.damaged(stop.at, &problem));
                }
                StopReason::Closed | StopReason::Broken if next.is_some() && limit <= from => {}
                StopReason::Closed | StopReason::Broken => {
                    let needed = Stop { at: stop.at.max(from), ..stop };
                    let has_later_frames = check_torn_tail(&self.valid[index..], needed)?;
                    if stop.reason == StopReason::Broken
                        && (has_later_frames || segment.has_remains(stop.at, next.is_some())?)
                    {
                        let problem = "the log ends here, because the next frame is unreadable";
                        self.ignored.push(segment.describe(stop.at, problem));
                    }
                    self.abandoned.extend(self.valid.drain(index + 1..));
                    break;
                }
            }
        }
        Ok(())
    }

    /// Reads a segment up to `limit`, and skips unreadable frames below `replay_from`.
    fn find_runs(&mut self, index: usize, limit: LogOffset) -> Result<Stop, StorageError> {
        let (segment, from) = (&self.valid[index], self.replay_from);
        let mut start = segment.header.base;
        loop {
            let stop = segment.walk_range(start..limit, &mut |offset, end, _, _, _| {
                if end > limit || (offset < from && from < end) {
                    let problem = "a frame crosses the end of a valid range";
                    return Err(segment.damaged(offset, problem));
                }
                Ok(())
            })?;
            self.runs.push(Run { segment: index, start, stop });
            let Some(next) = segment.frame_after(stop, limit.min(from + 1))? else {
                return Ok(stop);
            };
            self.ignored.push(segment.describe(stop.at, "an old frame is unreadable"));
            start = next;
        }
    }
}

pub(super) fn recover(
    log: CheckedLog,
    config: &WalConfig,
    replay: ReplayCallback<'_>,
) -> Result<RecoveredLog, StorageError> {
    let CheckedLog { ref disk, replay_from, mut valid, mut abandoned, runs, damage, .. } = log;
    let base = log.next_base;
    let incarnation = log.incarnation.or(config.incarnation).unwrap_or_else(random_incarnation);
    for run in &runs {
        valid[run.segment].replay(run.start.max(replay_from)..run.stop.at, replay)?;
    }
    remove_temporary_files(&**disk)?;
    let synced = runs.iter().map(|run| run.stop.synced).max().unwrap_or(LogOffset::ZERO);
    if config.sync == SyncMode::Always {
        make_durable(&valid, &runs, synced)?;
    }
    let frames_end = runs.last().map(|run| run.stop.at);
    let mut header = SegmentHeader {
        base,
        capacity: reserve::segment_bytes(&**disk, config.reserved_bytes, config.segment_bytes),
        incarnation,
        previous: LogOffset::ZERO,
        previous_end: LogOffset::ZERO,
        synced: LogOffset::ZERO,
    };
    choose_predecessor(&mut header, &mut valid, &mut abandoned, frames_end);
    if config.sync == SyncMode::Always {
        header.synced = header.previous_end;
    }
    let prepared = create_segment(&**disk, header)?;
    remove_unused(&**disk, &valid, &abandoned, &header)?;
    let segments = Arc::new(Segments::new(Arc::clone(disk), incarnation, config.segment_bytes));
    for (index, segment) in valid.iter().enumerate() {
        let next = valid.get(index + 1).map_or(&header, |next| &next.header);
        segments.push_recovered(segment.header.base, valid_end(segment, Some(*next)));
    }
    let end = if header.previous_end == LogOffset::ZERO { base } else { header.previous_end };
    // `replay_from` can be above `end`, because a checkpoint may cover `Durability::Unsynced`
    // frames that were lost in a crash. The end of the log must not be below the checkpoint.
    segments.set_end(end.max(replay_from));
    let successors = valid.iter().skip(1).map(|segment| &segment.header).chain([&header]);
    let neighbours = runs.array_windows().filter(|[run, next]| run.segment == next.segment);
    let skipped = neighbours.map(|[run, next]| run.stop.at..next.start);
    let lost_tails = successors
        .filter(|next| next.previous_end != LogOffset::ZERO)
        .map(|next| next.previous_end..next.base)
        .chain(skipped.filter(|offsets| offsets.start >= synced))
        .collect();
    Ok(RecoveredLog { segments, prepared, damage, lost_tails })
}

/// Creates the segment that is written next. On a nearly full disk, falls back to a small segment,
/// so that the broker can start. Subscribers can then receive their messages, which frees older
/// segments.
fn create_segment(disk: &dyn Disk, header: SegmentHeader) -> Result<PreparedSegment, StorageError> {
    let is_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
    let mut created = next_segment::create(disk, header);
    if created.as_ref().is_err_and(is_full) && header.capacity > SMALL_SEGMENT_BYTES {
        let folder = disk.location();
        tracing::warn!(%folder, "the disk is nearly full; trying a small log segment");
        let small = SegmentHeader { capacity: SMALL_SEGMENT_BYTES, ..header };
        created = next_segment::create(disk, small);
    }
    created.map_err(|error| {
        if !is_full(&error) {
            return unavailable(disk, "cannot create a log segment", &error);
        }
        StorageError::Unavailable(format!(
            "cannot create a log segment in {}: the disk is full; enlarge it or free at least {} \
             MiB, but {DO_NOT_DELETE}",
            disk.location(),
            (format::HEADER_BLOCK + header.capacity).div_ceil(1 << 20)
        ))
    })
}

fn list(disk: &dyn Disk) -> Result<Vec<String>, StorageError> {
    disk.list().map_err(|error| unavailable(disk, "cannot list the log", &error))
}

/// Returns all segments in order of their base offset, and what is wrong with their headers.
pub(super) fn open_segments(
    disk: &Arc<dyn Disk>,
) -> Result<Vec<(SegmentReader, Option<String>)>, StorageError> {
    let mut bases: Vec<_> =
        list(&**disk)?.iter().filter_map(|name| format::base_of(name)).collect();
    bases.sort_unstable();
    bases.into_iter().map(|base| SegmentReader::open(disk, base)).collect()
}

/// Removes unfinished files, and those that were kept for reuse.
fn remove_temporary_files(disk: &dyn Disk) -> Result<(), StorageError> {
    for name in list(disk)? {
        if name.strip_suffix(format::TEMPORARY_SUFFIX).and_then(format::base_of).is_some() {
            disk.remove(&name).map_err(|error| {
                unavailable(disk, "cannot remove an unfinished segment", &error)
            })?;
        }
    }
    Ok(())
}

/// Takes the last segment if its header is damaged, but it was only created in advance.
fn take_unused(
    found: &mut Vec<(SegmentReader, Option<String>)>,
    replay_from: LogOffset,
) -> Result<Option<(SegmentReader, String)>, StorageError> {
    let [.., (previous, None), (last, Some(_))] = found.as_mut_slice() else { return Ok(None) };
    let base = last.header.base;
    last.header = SegmentHeader { base, ..previous.header };
    // A start truncates the previous segment, and continues in the new one at once.
    if base <= replay_from || previous.is_truncated()? || last.max_synced_from(base)?.is_some() {
        return Ok(None);
    }
    Ok(found.pop().and_then(|(segment, problem)| Some((segment, problem?))))
}

/// Reconstructs unreadable headers of old segments in memory. Their frames can be read without a
/// header, because each has its own checksum. A segment that must be replayed needs its own header.
/// `problems` says what is wrong with each header, if anything.
fn reconstruct_headers(
    all: &mut [SegmentReader],
    problems: Vec<Option<String>>,
    replay_from: LogOffset,
) -> Result<Vec<SegmentDamage>, StorageError> {
    let mut damage = Vec::new();
    // In reverse order, because each header is derived from that of the next segment.
    for (index, problem) in problems.into_iter().enumerate().rev() {
        let Some(problem) = problem else { continue };
        let next = all.get(index + 1).map(|next| next.header);
        let Some(next) = next.filter(|next| next.base <= replay_from) else {
            return Err(StorageError::Damaged(problem));
        };
        let base = all[index].header.base;
        let previous =
            index.checked_sub(1).map_or(LogOffset::ZERO, |before| all[before].header.base);
        let capacity = next.base - base;
        let incarnation = next.incarnation;
        all[index].header = SegmentHeader {
            base,
            capacity,
            incarnation,
            previous,
            previous_end: LogOffset::ZERO,
            synced: LogOffset::ZERO,
        };
        damage.push(SegmentDamage { offsets: base..next.base, problem });
    }
    Ok(damage)
}

/// The incarnation that all segments share.
fn incarnation(all: &[SegmentReader]) -> Result<Option<LogIncarnation>, StorageError> {
    let Some(first) = all.first() else { return Ok(None) };
    let incarnation = first.header.incarnation;
    match all.iter().find(|segment| segment.header.incarnation != incarnation) {
        Some(other) => Err(other.damaged(other.header.base, "the segment belongs to another log")),
        None => Ok(Some(incarnation)),
    }
}

/// Returns a random number other than 0. The standard library seeds each hasher randomly.
pub(super) fn random_incarnation() -> LogIncarnation {
    use std::hash::{BuildHasher, Hasher};
    LogIncarnation::new(std::hash::RandomState::new().build_hasher().finish().max(1))
}

/// Follows the `previous` links in the headers to separate the valid segments from those that an
/// earlier recovery has abandoned but not removed. Returns both lists, the valid segments first.
fn link_segments(
    all: Vec<SegmentReader>,
    replay_from: LogOffset,
    damage: &mut Vec<SegmentDamage>,
) -> Result<(Vec<SegmentReader>, Vec<SegmentReader>), StorageError> {
    let mut valid: Vec<SegmentReader> = Vec::new();
    let mut abandoned = Vec::new();
    for segment in all {
        let header = segment.header;
        if !follows_seal(&header) {
            while valid.last().is_some_and(|last| last.header.base > header.previous) {
                abandoned.extend(valid.pop());
            }
        }
        let linked =
            valid.last().map_or(LogOffset::ZERO, |last| last.header.base) == header.previous;
        if !linked {
            let problem = segment.missing_predecessor();
            if replay_from < predecessor_end(&header) {
                return Err(StorageError::Damaged(problem));
            }
            if let Some(last) = valid.last() {
                let offsets = last.header.capacity_end()..header.base;
                damage.push(SegmentDamage { offsets, problem });
            }
        }
        valid.push(segment);
    }
    Ok((valid, abandoned))
}

/// Whether the segment continues the log after the seal of its predecessor. Otherwise, it is the
/// first segment, or the log continued in it after a restart or a write error.
pub(super) fn follows_seal(header: &SegmentHeader) -> bool {
    header.previous != LogOffset::ZERO && header.previous_end == LogOffset::ZERO
}

/// The offset below which the frames of all earlier segments lie.
pub(super) fn predecessor_end(header: &SegmentHeader) -> LogOffset {
    if header.previous_end == LogOffset::ZERO { header.base } else { header.previous_end }
}

/// Rewrites and syncs the frames from `synced` on, which are not known to be durable.
fn make_durable(
    valid: &[SegmentReader],
    runs: &[Run],
    synced: LogOffset,
) -> Result<(), StorageError> {
    for run in runs {
        // The seal must survive too. Recovery keeps the next segment even if it is empty, and that
        // segment's header does not say where this segment ends.
        valid[run.segment].make_durable(synced.max(run.start)..run.stop.end_with_seal())?;
    }
    Ok(())
}

/// The offset below which the frames of a segment are valid. `next` is the header of its successor.
fn valid_end(segment: &SegmentReader, next: Option<SegmentHeader>) -> LogOffset {
    match next {
        Some(next) if next.previous_end != LogOffset::ZERO => next.previous_end,
        Some(_) | None => segment.header.capacity_end(),
    }
}

/// Reads a segment of a running log as a replay would, and fails if it is damaged.
pub(super) fn check_segment(
    disk: &Arc<dyn Disk>,
    segment: &SegmentInfo,
    next: Option<&SegmentInfo>,
    replay_from: LogOffset,
) -> Result<(), StorageError> {
    let open = |segment: &SegmentInfo| match SegmentReader::open(disk, segment.base)? {
        (reader, None) => Ok(reader),
        (_, Some(problem)) => Err(StorageError::Damaged(problem)),
    };
    let reader = open(segment)?;
    let limit = match next {
        Some(next) => valid_end(&reader, Some(open(next)?.header)),
        None => segment.end,
    };
    let stop = reader.check_range(segment.base.max(replay_from)..limit)?;
    match stop.reason {
        StopReason::Limit | StopReason::Sealed => Ok(()),
        StopReason::Closed | StopReason::Broken => {
            Err(reader.damaged(stop.at, "a frame is damaged"))
        }
    }
}

/// Returns an error if the `synced` field of a later frame or segment header shows that the frame
/// at `stop` was durable. `rest` starts with the segment that contains `stop`. Returns whether
/// there are frame headers at or after `stop`.
fn check_torn_tail(rest: &[SegmentReader], stop: Stop) -> Result<bool, StorageError> {
    let (mut synced, mut has_frames) = (LogOffset::ZERO, false);
    for (index, segment) in rest.iter().enumerate() {
        let from = if index == 0 { stop.at } else { segment.header.base };
        let found = segment.max_synced_from(from)?;
        has_frames |= found.is_some();
        synced = synced.max(found.unwrap_or(LogOffset::ZERO));
        if index > 0 {
            synced = synced.max(segment.header.synced);
        }
    }
    if synced > stop.at {
        let problem = format!("a frame is damaged: the log was durable up to {synced}");
        return Err(rest[0].damaged(stop.at, &problem));
    }
    Ok(has_frames)
}

/// Links the new segment to the last valid one. If that one is empty, the new segment takes its
/// place, so that restarts without traffic do not add files. An empty segment is kept if it follows
/// a seal, because its header does not say where its predecessor ends.
fn choose_predecessor(
    header: &mut SegmentHeader,
    valid: &mut Vec<SegmentReader>,
    abandoned: &mut Vec<SegmentReader>,
    frames_end: Option<LogOffset>,
) {
    let (Some(last), Some(frames_end)) = (valid.last(), frames_end) else {
        return;
    };
    let last = last.header;
    let empty = frames_end == last.base;
    if empty && !follows_seal(&last) {
        (header.previous, header.previous_end) = (last.previous, last.previous_end);
        abandoned.extend(valid.pop());
    } else {
        (header.previous, header.previous_end) = (last.base, frames_end);
    }
}

/// Removes invalid segments and truncates the last valid one. This must happen after the new
/// segment's header is durable, because that header marks the removed data as invalid.
fn remove_unused(
    disk: &dyn Disk,
    valid: &[SegmentReader],
    abandoned: &[SegmentReader],
    header: &SegmentHeader,
) -> Result<(), StorageError> {
    for segment in abandoned {
        disk.remove(&format::file_name(segment.header.base))
            .map_err(|error| unavailable(disk, "cannot remove an abandoned segment", &error))?;
    }
    if let Some(last) = valid.last().filter(|last| last.header.base == header.previous) {
        last.truncate(header.previous_end)?;
    }
    disk.sync_dir().map_err(|error| unavailable(disk, "cannot sync the folder", &error))
}

fn unavailable(disk: &dyn Disk, failure: &str, error: &io::Error) -> StorageError {
    StorageError::Unavailable(format!("{failure} in {}: {error}", disk.location()))
}
