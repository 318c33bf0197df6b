//! Recovers the log: checks and replays its segments, removes a torn tail, and creates a new
//! segment above all offsets that were ever used.
//!
//! An unreadable frame counts as a torn tail (a write that a crash has interrupted), unless the
//! `synced` field of a later frame or segment header shows that it was already durable. In that
//! case, the log refuses to open, and reports the file and the offset. With `SyncMode::Always`,
//! replayed frames are made durable before the log opens, because after a process crash or a failed
//! sync they may exist only in the page cache.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use sluice_storage::StorageError;
use sluice_storage_io::Disk;

use super::ReplayCallback;
use super::format::{self, SegmentHeader};
use super::next_segment::{self, PreparedSegment};
use super::segment_reader::{DO_NOT_DELETE, SegmentReader, Stop, StopReason};
use super::segments::Segments;
use super::types::{SegmentDamage, SegmentInfo, SyncMode, WalConfig};

/// The capacity of the new segment if the disk has no space for the configured one.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

pub(super) struct RecoveredLog {
    pub(super) segments: Arc<Segments>,
    /// The segment that is written next.
    pub(super) prepared: PreparedSegment,
    /// Damage in segments that were not replayed.
    pub(super) damage: Vec<SegmentDamage>,
    /// For each segment without a *seal* (the frame that ends a complete segment), the offsets
    /// between its last valid frame and the next segment.
    pub(super) lost_tails: Vec<Range<u64>>,
}

pub(super) fn recover(
    disk: &Arc<dyn Disk>,
    config: &WalConfig,
    replay_from: u64,
    replay: ReplayCallback<'_>,
) -> Result<RecoveredLog, StorageError> {
    let (all, mut damage) = find_segments(disk, replay_from)?;
    let incarnation = incarnation(&all, config)?;
    let reserved_end = all.iter().map(|segment| segment.header.capacity_end()).max();
    let base = reserved_end.unwrap_or(format::FIRST_BASE);
    if replay_from > base || (all.is_empty() && replay_from > 0) {
        return Err(StorageError::Damaged(format!(
            "the log in {} ends before the expected offset {replay_from}: segment \
             files are missing",
            disk.location()
        )));
    }
    let (mut valid, mut abandoned) = link_segments(&**disk, all, replay_from, &mut damage)?;
    let stops = replay_segments(&mut valid, &mut abandoned, replay_from, replay)?;
    if config.sync == SyncMode::Always {
        make_durable(&valid[valid.len() - stops.len()..], &stops)?;
    }
    let frames_end = stops.last().map(|stop| stop.at);
    let mut header = SegmentHeader {
        base,
        capacity: config.segment_bytes,
        incarnation,
        previous: 0,
        previous_end: 0,
        synced: 0,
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
    let end = if header.previous_end == 0 { base } else { header.previous_end };
    // `replay_from` can be above `end`, because a checkpoint may cover `Durability::Unsynced`
    // frames that were lost in a crash. The end of the log must not be below the checkpoint.
    segments.set_end(end.max(replay_from));
    let successors = valid.iter().skip(1).map(|segment| &segment.header).chain([&header]);
    let lost_tails = successors
        .filter(|next| next.previous_end != 0)
        .map(|next| next.previous_end..next.base)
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

/// Returns all segments in order of their base offset, and the damage in their headers. Removes
/// unfinished files, and those that were kept for reuse.
fn find_segments(
    disk: &Arc<dyn Disk>,
    replay_from: u64,
) -> Result<(Vec<SegmentReader>, Vec<SegmentDamage>), StorageError> {
    let names = disk.list().map_err(|error| unavailable(&**disk, "cannot list the log", &error))?;
    let mut found = Vec::new();
    for name in names {
        if name.strip_suffix(format::TEMPORARY_SUFFIX).and_then(format::base_of).is_some() {
            disk.remove(&name).map_err(|error| {
                unavailable(&**disk, "cannot remove an unfinished segment", &error)
            })?;
        } else if let Some(base) = format::base_of(&name) {
            found.push(SegmentReader::open(disk, base)?);
        }
    }
    found.sort_by_key(|(segment, _)| segment.header.base);
    let (mut all, problems): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let damage = reconstruct_headers(&mut all, problems, replay_from)?;
    Ok((all, damage))
}

/// Reconstructs unreadable headers of old segments in memory. Their frames can be read without a
/// header, because each has its own checksum. A segment that must be replayed needs its own header.
/// `problems` says what is wrong with each header, if anything.
fn reconstruct_headers(
    all: &mut [SegmentReader],
    problems: Vec<Option<String>>,
    replay_from: u64,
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
        let previous = index.checked_sub(1).map_or(0, |before| all[before].header.base);
        let capacity = next.base - base;
        let incarnation = next.incarnation;
        all[index].header =
            SegmentHeader { base, capacity, incarnation, previous, previous_end: 0, synced: 0 };
        damage.push(SegmentDamage { offsets: base..next.base, problem });
    }
    Ok(damage)
}

/// The incarnation that all segments share, or a new one if there are no segments.
fn incarnation(all: &[SegmentReader], config: &WalConfig) -> Result<u64, StorageError> {
    let Some(first) = all.first() else {
        return Ok(config.incarnation.unwrap_or_else(random_incarnation));
    };
    let incarnation = first.header.incarnation;
    match all.iter().find(|segment| segment.header.incarnation != incarnation) {
        Some(other) => Err(other.damaged(other.header.base, "the segment belongs to another log")),
        None => Ok(incarnation),
    }
}

/// Returns a random number other than 0. The standard library seeds each hasher randomly.
fn random_incarnation() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    std::hash::RandomState::new().build_hasher().finish().max(1)
}

/// Follows the `previous` links in the headers to separate the valid segments from those that an
/// earlier recovery has abandoned but not removed. Returns both lists, the valid segments first.
fn link_segments(
    disk: &dyn Disk,
    all: Vec<SegmentReader>,
    replay_from: u64,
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
        let linked = valid.last().map_or(0, |last| last.header.base) == header.previous;
        let needed_from = if header.previous_end == 0 { header.base } else { header.previous_end };
        if !linked {
            let problem = format!(
                "{}: segment {} is missing before {}",
                disk.location(),
                format::file_name(header.previous),
                format::file_name(header.base)
            );
            if replay_from < needed_from {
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
fn follows_seal(header: &SegmentHeader) -> bool {
    header.previous != 0 && header.previous_end == 0
}

/// Replays all segments from the one that contains `replay_from`, and moves invalid ones to
/// `abandoned`. Returns where the frames of each replayed segment end.
fn replay_segments(
    valid: &mut Vec<SegmentReader>,
    abandoned: &mut Vec<SegmentReader>,
    replay_from: u64,
    replay: ReplayCallback<'_>,
) -> Result<Vec<Stop>, StorageError> {
    let first_after = valid.partition_point(|segment| segment.header.base <= replay_from);
    let mut stops = Vec::new();
    for index in first_after.saturating_sub(1)..valid.len() {
        let segment = &valid[index];
        let next = valid.get(index + 1).map(|next| next.header);
        let limit = valid_end(segment, next);
        let stop = segment.walk(limit, &mut |offset, end, kind, metadata, body| {
            if end > limit || (offset < replay_from && replay_from < end) {
                let problem = "a frame crosses the end of a valid range";
                return Err(segment.damaged(offset, problem));
            }
            if offset >= replay_from { replay(offset, kind, metadata, body) } else { Ok(()) }
        })?;
        stops.push(stop);
        match stop.reason {
            StopReason::Limit => {}
            StopReason::Sealed if next.is_some() => {}
            StopReason::Sealed => {
                let problem = "the next segment is missing";
                return Err(segment.damaged(stop.at, problem));
            }
            StopReason::Closed | StopReason::Broken => {
                check_torn_tail(&valid[index..], stop)?;
                abandoned.extend(valid.drain(index + 1..));
                break;
            }
        }
    }
    Ok(stops)
}

/// Rewrites and syncs the replayed frames that are not known to be durable. `stops` has one entry
/// per segment.
fn make_durable(replayed: &[SegmentReader], stops: &[Stop]) -> Result<(), StorageError> {
    let synced = stops.iter().map(|stop| stop.synced).max().unwrap_or(0);
    for (segment, stop) in replayed.iter().zip(stops) {
        // The seal must survive too. Recovery keeps the next segment even if it is empty, and that
        // segment's header does not say where this segment ends.
        segment.make_durable(synced.max(segment.header.base)..stop.end_with_seal())?;
    }
    Ok(())
}

/// The offset below which the frames of a segment are valid. `next` is the header of its successor.
fn valid_end(segment: &SegmentReader, next: Option<SegmentHeader>) -> u64 {
    match next {
        Some(next) if next.previous_end != 0 => next.previous_end,
        Some(_) | None => segment.header.capacity_end(),
    }
}

/// Reads a segment of a running log as a replay would, and fails if it is damaged.
pub(super) fn check_segment(
    disk: &Arc<dyn Disk>,
    segment: &SegmentInfo,
    next: Option<&SegmentInfo>,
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
    let stop = reader.walk(limit, &mut |_, _, _, _, _| Ok(()))?;
    match stop.reason {
        StopReason::Limit | StopReason::Sealed => Ok(()),
        StopReason::Closed | StopReason::Broken => {
            Err(reader.damaged(stop.at, "a frame is damaged"))
        }
    }
}

/// Returns an error if the `synced` field of a later frame or segment header shows that the frame
/// at `stop` was durable. `rest` starts with the segment that contains `stop`.
fn check_torn_tail(rest: &[SegmentReader], stop: Stop) -> Result<(), StorageError> {
    let mut synced = 0;
    for (index, segment) in rest.iter().enumerate() {
        let from = if index == 0 { stop.at } else { segment.header.base };
        synced = synced.max(segment.max_synced_from(from)?);
        if index > 0 {
            synced = synced.max(segment.header.synced);
        }
    }
    if synced > stop.at {
        let problem = format!("a frame is damaged: the log was durable up to {synced}");
        return Err(rest[0].damaged(stop.at, &problem));
    }
    Ok(())
}

/// Links the new segment to the last valid one. If that one is empty, the new segment takes its
/// place, so that restarts without traffic do not add files. An empty segment is kept if it follows
/// a seal, because its header does not say where its predecessor ends.
fn choose_predecessor(
    header: &mut SegmentHeader,
    valid: &mut Vec<SegmentReader>,
    abandoned: &mut Vec<SegmentReader>,
    frames_end: Option<u64>,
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
