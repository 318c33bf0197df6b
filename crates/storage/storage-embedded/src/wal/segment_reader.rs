//! Reads the frames (records) of one log segment, during recovery or to check it for damage.

use std::cell::OnceCell;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{LogIncarnation, LogOffset, StorageError};
use sluice_storage_io::{Disk, DiskFile};

use super::format::{self, BadHeader, FRAME_HEADER, FrameHeader, HEADER_BLOCK, SegmentHeader};
use super::frame_reader::{FrameRead, FrameReader};
use super::staging::write_all;
use super::types::{FrameKind, ReplayCallback};

/// The size of one read from disk.
const READ_BYTES: usize = 4 << 20;
/// Advice for an operator whose disk is full.
pub(super) const DO_NOT_DELETE: &str =
    "do not delete files in the data folder: they contain acknowledged messages";

#[derive(Debug)]
pub(super) struct SegmentReader {
    pub(super) header: SegmentHeader,
    /// Opened on first use, because a log can have more segments than a process can open files.
    file: OnceCell<OpenFile>,
    disk: Arc<dyn Disk>,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<dyn DiskFile>,
    len: u64,
}

/// Where reading stopped, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stop {
    pub(super) at: LogOffset,
    pub(super) reason: StopReason,
    /// The offset up to which the log was durable, according to the segment's header and the frames
    /// before `at`.
    pub(super) synced: LogOffset,
}

impl Stop {
    /// The end of the frames that were read, including the *seal* (the frame that ends a segment)
    /// if there is one.
    pub(super) fn end_with_seal(&self) -> LogOffset {
        if self.reason == StopReason::Sealed { self.at + FRAME_HEADER as u64 } else { self.at }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    /// The log continues in the next segment.
    Sealed,
    /// The log was closed by a clean shutdown.
    Closed,
    /// Reading reached the caller's limit.
    Limit,
    /// The next frame is missing, incomplete or damaged.
    Broken,
}

impl SegmentReader {
    /// Reads the header of the segment that begins at the log offset `base`. If the header is
    /// invalid, returns an error message together with a reader that has a placeholder header.
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        base: LogOffset,
    ) -> Result<(SegmentReader, Option<String>), StorageError> {
        let placeholder = SegmentHeader {
            base,
            capacity: 0,
            incarnation: LogIncarnation::NONE,
            previous: LogOffset::ZERO,
            previous_end: LogOffset::ZERO,
            synced: LogOffset::ZERO,
        };
        let disk = Arc::clone(disk);
        let mut segment = SegmentReader { header: placeholder, disk, file: OnceCell::new() };
        let mut bytes = [0; HEADER_BLOCK as usize];
        let file = segment.disk.open(&format::file_name(base));
        let len = file.and_then(|file| file.read_at(&mut bytes, 0));
        let len = len.map_err(|error| segment.unreadable(&error))?;
        let problem = match SegmentHeader::from_block(&bytes[..len]) {
            Ok(header) if header.base == base => {
                segment.header = header;
                return Ok((segment, None));
            }
            Ok(SegmentHeader { base: other, .. }) => {
                format!("the base in the segment header ({other}) does not match the file name")
            }
            Err(BadHeader::Unreadable) => "the segment header is damaged".to_owned(),
            Err(BadHeader::Version(version)) => format!(
                "unsupported log format version {version} (expected {}); it may come from a newer \
                 release",
                format::FORMAT_VERSION
            ),
        };
        let problem = format!("{} at byte 0: {problem}", segment.location());
        Ok((segment, Some(problem)))
    }

    fn location(&self) -> String {
        format!("{}/{}", self.disk.location(), format::file_name(self.header.base))
    }

    fn file(&self) -> Result<&OpenFile, StorageError> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = self.disk.open(&format::file_name(self.header.base));
        let file = file.and_then(|file| file.size().map(|len| OpenFile { file, len }));
        let file = file.map_err(|error| self.unreadable(&error))?;
        Ok(self.file.get_or_init(|| file))
    }

    /// Closes the file until its next use.
    pub(super) fn close(&mut self) {
        self.file.take();
    }

    /// Writes the bytes at these log offsets again, unchanged, and syncs the segment. A sync alone
    /// is not enough: after a failed sync, the kernel can keep data in the page cache that it will
    /// never write. The range must start at a frame boundary.
    pub(super) fn make_durable(&self, offsets: Range<LogOffset>) -> Result<(), StorageError> {
        let OpenFile { file, .. } = self.file()?;
        for done in (0..offsets.end.distance_from(offsets.start)).step_by(READ_BYTES) {
            let from = offsets.start + done;
            let at = from - self.header.base + HEADER_BLOCK;
            let mut bytes = vec![0; (offsets.end - from).min(READ_BYTES as u64) as usize];
            let len = file.read_at(&mut bytes, at).map_err(|error| self.unreadable(&error))?;
            write_all(&**file, &mut [IoSlice::new(&bytes[..len])], at, &mut false)
                .map_err(|error| self.unavailable("cannot write", &error))?;
        }
        file.sync().map_err(|error| self.unavailable("cannot sync", &error))?;
        // Check the frames again: the kernel may have evicted unwritten data from the page cache
        // between the replay and the rewrite.
        let stop = self.check_range(offsets.clone())?;
        self.expect_unchanged(&offsets, stop)
    }

    /// Reads frames that have already been checked.
    pub(super) fn replay(
        &self,
        offsets: Range<LogOffset>,
        replay: ReplayCallback<'_>,
    ) -> Result<(), StorageError> {
        let stop = self.walk_range(offsets.clone(), &mut |offset, _, kind, metadata, body| {
            replay(offset, kind, metadata, body)
        })?;
        self.expect_unchanged(&offsets, stop)
    }

    fn expect_unchanged(&self, offsets: &Range<LogOffset>, stop: Stop) -> Result<(), StorageError> {
        if stop.end_with_seal() < offsets.end {
            return Err(StorageError::Unavailable(format!(
                "{}: unsynced data at offset {} was lost during recovery; start the broker again",
                self.location(),
                stop.at
            )));
        }
        Ok(())
    }

    /// Cuts the file off at the log offset `end`.
    pub(super) fn truncate(&self, end: LogOffset) -> Result<(), StorageError> {
        let OpenFile { file, .. } = self.file()?;
        file.truncate(end - self.header.base + HEADER_BLOCK)
            .map_err(|error| self.unavailable("cannot truncate", &error))
    }

    pub(super) fn is_truncated(&self) -> Result<bool, StorageError> {
        Ok(self.file()?.len < HEADER_BLOCK + self.header.capacity)
    }

    pub(super) fn damaged(&self, offset: LogOffset, problem: &str) -> StorageError {
        StorageError::Damaged(self.describe(offset, problem))
    }

    /// Names the file, the log offset, and its byte position in the file.
    pub(super) fn describe(&self, offset: LogOffset, problem: &str) -> String {
        let byte = offset.distance_from(self.header.base).saturating_add(HEADER_BLOCK);
        format!("{} at byte {byte} (offset {offset}): {problem}", self.location())
    }

    pub(super) fn missing_predecessor(&self) -> String {
        let [missing, own] = [self.header.previous, self.header.base].map(format::file_name);
        format!("{}/{missing} is missing before {own}", self.disk.location())
    }

    fn unreadable(&self, error: &io::Error) -> StorageError {
        self.unavailable("cannot read", error)
    }

    fn unavailable(&self, failure: &str, error: &io::Error) -> StorageError {
        let cause = if error.kind() == io::ErrorKind::StorageFull {
            format!("the disk is full; enlarge it or free some space, but {DO_NOT_DELETE}")
        } else {
            error.to_string()
        };
        StorageError::Unavailable(format!("{failure} {}: {cause}", self.location()))
    }

    pub(super) fn check_range(&self, offsets: Range<LogOffset>) -> Result<Stop, StorageError> {
        self.walk_range(offsets, &mut |_, _, _, _, _| Ok(()))
    }

    /// Calls `visit` for each complete frame that starts within `offsets`. The arguments are the
    /// start offset, end offset, kind, metadata and body of the frame.
    pub(super) fn walk_range(
        &self,
        offsets: Range<LogOffset>,
        visit: &mut dyn FnMut(
            LogOffset,
            LogOffset,
            FrameKind,
            Bytes,
            Bytes,
        ) -> Result<(), StorageError>,
    ) -> Result<Stop, StorageError> {
        let mut frames = self.frames()?;
        let Range { start: mut at, end: limit } = offsets;
        let mut synced = self.header.synced;
        while at < limit {
            let reason = match frames.frame(at).map_err(|error| self.unreadable(&error))? {
                FrameRead::Frame { kind, metadata, body, end, synced: frame_synced } => {
                    visit(at, end, kind, metadata, body)?;
                    synced = synced.max(frame_synced);
                    at = end;
                    continue;
                }
                FrameRead::UnknownKind(kind) => {
                    return Err(self.damaged(at, &format!("unknown frame kind {kind}")));
                }
                FrameRead::EndMarker(format::KIND_SEAL) => StopReason::Sealed,
                FrameRead::EndMarker(_) => StopReason::Closed,
                FrameRead::Invalid(_) => StopReason::Broken,
            };
            return Ok(Stop { at, reason, synced });
        }
        Ok(Stop { at, reason: StopReason::Limit, synced })
    }

    fn frames(&self) -> Result<FrameReader, StorageError> {
        let SegmentHeader { base, incarnation, .. } = self.header;
        let OpenFile { file, len } = self.file()?;
        let end = base + len.saturating_sub(HEADER_BLOCK);
        Ok(FrameReader::new(Arc::clone(file), base..end, incarnation, READ_BYTES))
    }

    /// Returns the highest `synced` value (the offset up to which the log was durable) in any frame
    /// header at or after `from`, or `None` if there is no such header.
    pub(super) fn max_synced_from(
        &self,
        from: LogOffset,
    ) -> Result<Option<LogOffset>, StorageError> {
        let mut frames = self.frames()?;
        let (mut at, mut synced) = (from.max(self.header.base), None);
        while let Some((offset, header)) = self.find_header(&mut frames, at..LogOffset::MAX)? {
            synced = synced.max(Some(header.synced));
            at = offset + header.frame_len();
        }
        Ok(synced)
    }

    /// If reading stopped at an unreadable frame, returns the next readable one below `limit`.
    pub(super) fn frame_after(
        &self,
        stop: Stop,
        limit: LogOffset,
    ) -> Result<Option<LogOffset>, StorageError> {
        if stop.reason != StopReason::Broken {
            return Ok(None);
        }
        let (mut frames, mut at) = (self.frames()?, stop.at);
        while let Some((offset, header)) = self.find_header(&mut frames, at..limit)? {
            let frame = frames.frame(offset).map_err(|error| self.unreadable(&error))?;
            if !matches!(frame, FrameRead::Invalid(_)) {
                return Ok(Some(offset));
            }
            at = offset + header.frame_len();
        }
        Ok(None)
    }

    /// Looks for a header every 8 bytes, because the frame boundaries after a damaged frame are
    /// unknown. `offsets` must start at a frame boundary: frames are aligned relative to the
    /// segment's base, which can be any number.
    fn find_header(
        &self,
        frames: &mut FrameReader,
        offsets: Range<LogOffset>,
    ) -> Result<Option<(LogOffset, FrameHeader)>, StorageError> {
        let mut at = offsets.start;
        while at < offsets.end {
            let bytes = frames.bytes(at, FRAME_HEADER);
            let mut bytes = bytes.map_err(|error| self.unreadable(&error))?;
            if bytes.len() < FRAME_HEADER {
                break;
            }
            while bytes.len() >= FRAME_HEADER && at < offsets.end {
                if let Some(header) = FrameHeader::decode(bytes, at, self.header.incarnation) {
                    return Ok(Some((at, header)));
                }
                (bytes, at) = (&bytes[8..], at + 8);
            }
        }
        Ok(None)
    }

    /// Whether the remains of a frame are at `at`, rather than unused space. Unused space can
    /// contain anything, because files are reused. It may also be absent, unless the writer has
    /// created a successor, which means that the file had room for its seal.
    pub(super) fn has_remains(
        &self,
        at: LogOffset,
        has_successor: bool,
    ) -> Result<bool, StorageError> {
        let mut frames = self.frames()?;
        let bytes = frames.bytes(at, FRAME_HEADER).map_err(|error| self.unreadable(&error))?;
        let Some(header) = bytes.first_chunk::<FRAME_HEADER>() else {
            return Ok(has_successor || self.file()?.len != at - self.header.base + HEADER_BLOCK);
        };
        let is_header =
            |bytes: &[u8]| FrameHeader::decode(bytes, at, self.header.incarnation).is_some();
        let is_header_but_for = |bit: usize| {
            let mut corrected = *header;
            corrected[bit / 8] ^= 1 << (bit % 8);
            is_header(&corrected)
        };
        Ok(is_header(header) || (0..FRAME_HEADER * 8).any(is_header_but_for))
    }

    /// Whether all frames at `offsets` have a readable header, and contain messages.
    pub(super) fn has_only_messages(
        &self,
        offsets: Range<LogOffset>,
    ) -> Result<bool, StorageError> {
        let (mut frames, mut at) = (self.frames()?, offsets.start);
        while at < offsets.end
            && let Some((_, header)) = self.find_header(&mut frames, at..at + 1)?
            && let Some(FrameKind::Publishes | FrameKind::Addressed) =
                FrameKind::from_u8(header.kind)
        {
            at += header.frame_len();
        }
        Ok(at == offsets.end)
    }
}
