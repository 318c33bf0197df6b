//! The list of the log's segments (files), and random access to their frames (records).

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{AtomicLogOffset, LogIncarnation, LogOffset, StorageError};
use sluice_storage_io::{Disk, DiskFile};

use super::emptying;
use super::format::{self, HEADER_BLOCK};
use super::frame_reader::{FrameRead, FrameReader};
use super::read_errors::{ReadErrors, Retry, is_eio, is_working};
use super::types::{FrameKind, SegmentInfo};

/// How many files stay open for reading.
const OPEN_FILES_MAX: usize = 16;
/// How many files of removed segments are kept for reuse. Reuse saves the time that it takes to
/// fill a new file with zeros.
const SPARES_MAX: usize = 4;
/// How many bytes `read` fetches from disk at first. Only a larger frame needs a second access.
const FIRST_READ_BYTES: usize = 4096;
/// Makes a reader fetch nothing but the frame itself.
const NO_READ_AHEAD: usize = 0;
/// Stands in for the end of the segment that is being written.
const NO_END_YET: LogOffset = LogOffset::MAX;

/// The segments of the log, oldest first. The writer and all readers share it.
#[derive(Debug)]
pub(super) struct Segments {
    disk: Arc<dyn Disk>,
    incarnation: LogIncarnation,
    /// Only files of this size can be reused.
    spare_file_bytes: AtomicU64,
    /// Names of the files that are kept for reuse. After a restart, recovery removes these files.
    spares: Mutex<Vec<String>>,
    list: Mutex<List>,
    /// The end of the last complete frame.
    end: AtomicLogOffset,
    /// Locked while segments are removed.
    removing: Mutex<()>,
    read_errors: ReadErrors,
}

#[derive(Debug, Default)]
struct List {
    segments: VecDeque<Segment>,
    /// A logical clock for `Segment::last_used`. Each access advances it.
    clock: u64,
}

#[derive(Debug)]
struct Segment {
    /// The log offset at which the segment begins.
    base: LogOffset,
    /// [`NO_END_YET`] while the segment is being written.
    end: LogOffset,
    /// `None` while the file is not open.
    file: Option<Arc<dyn DiskFile>>,
    last_used: u64,
}

impl Segments {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        incarnation: LogIncarnation,
        segment_bytes: u64,
    ) -> Self {
        Self {
            disk,
            incarnation,
            spare_file_bytes: AtomicU64::new(HEADER_BLOCK + segment_bytes),
            spares: Mutex::default(),
            list: Mutex::default(),
            end: AtomicLogOffset::default(),
            removing: Mutex::default(),
            read_errors: ReadErrors::default(),
        }
    }

    pub(super) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(super) fn incarnation(&self) -> LogIncarnation {
        self.incarnation
    }

    /// Adds a segment that recovery has found.
    pub(super) fn push_recovered(&self, base: LogOffset, end: LogOffset) {
        let segment = Segment { base, end, file: None, last_used: 0 };
        self.list.lock().segments.push_back(segment);
    }

    /// Adds the segment that is written next. The previous one ends at the current end of the log.
    pub(super) fn push_active(&self, base: LogOffset, file: Arc<dyn DiskFile>) {
        let mut list = self.list.lock();
        let end = self.end();
        if let Some(previous) = list.segments.back_mut().filter(|last| last.end == NO_END_YET) {
            previous.end = end.max(previous.base);
        }
        let file = Some(file);
        list.segments.push_back(Segment { base, end: NO_END_YET, file, last_used: 0 });
        list.close_unused();
    }

    pub(super) fn end(&self) -> LogOffset {
        self.end.load(Ordering::Acquire)
    }

    pub(super) fn set_end(&self, end: LogOffset) {
        self.end.store(end, Ordering::Release);
    }

    pub(super) fn first(&self) -> LogOffset {
        self.list.lock().segments.front().map_or(LogOffset::ZERO, |segment| segment.base)
    }

    pub(super) fn infos(&self) -> Vec<SegmentInfo> {
        let list = self.list.lock();
        let end = self.end();
        let info = |segment: &Segment| SegmentInfo {
            base: segment.base,
            end: if segment.end == NO_END_YET { end.max(segment.base) } else { segment.end },
        };
        list.segments.iter().map(info).collect()
    }

    /// Removes segments whose successor starts at or below `offset`, so that a replay from `offset`
    /// still finds its first segment.
    pub(super) fn remove_before(&self, offset: LogOffset) -> Result<(), StorageError> {
        let _removing = self.removing.lock();
        let mut spares = Vec::new();
        if let Err(error) = self.retire_before(offset, &mut spares) {
            // The folder was not synced, so a crash could restore the old names of these files.
            // Delete them instead of reusing them.
            for spare in spares {
                // If this fails too, recovery removes the file.
                drop(self.disk.remove(&spare));
            }
            return Err(error);
        }
        self.spares.lock().extend(spares);
        Ok(())
    }

    /// See [`emptying::empty`].
    pub(super) fn empty(&self, base: LogOffset, next: LogOffset) -> Result<(), StorageError> {
        let _removing = self.removing.lock();
        let emptied = emptying::empty(&*self.disk, base, next);
        if emptied.map_err(|error| self.failed("cannot empty", base, &error))?
            && let Some(segment) = self.list.lock().segments.iter_mut().find(|it| it.base == base)
        {
            (segment.end, segment.file) = (base, None);
        }
        Ok(())
    }

    /// Deletes or renames the segment files for [`Self::remove_before`], and syncs the folder. Adds
    /// the new names of the renamed files to `spares`, even if a later step fails.
    fn retire_before(
        &self,
        offset: LogOffset,
        spares: &mut Vec<String>,
    ) -> Result<(), StorageError> {
        let mut removed = 0;
        loop {
            let base = match self.list.lock().segments.make_contiguous() {
                [oldest, next, ..] if next.base <= offset => oldest.base,
                _ => break,
            };
            match self.retire(base, spares.len()) {
                Ok(spare) => spares.extend(spare),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(self.failed("cannot remove", base, &error)),
            }
            self.list.lock().segments.pop_front();
            removed += 1;
        }
        if removed > 0 {
            self.disk.sync_dir().map_err(|error| {
                let location = self.disk.location();
                StorageError::Unavailable(format!("cannot sync folder {location}: {error}"))
            })?;
        }
        Ok(())
    }

    /// Removes a segment's file, or renames it for reuse. A concurrent reader cannot mistake a
    /// reused file for the old segment, because a frame's checksum includes its offset in the log.
    ///
    /// Returns the new name if the file is kept. `pending_spares` counts the files that were kept,
    /// but are not yet in `self.spares`.
    fn retire(&self, base: LogOffset, pending_spares: usize) -> io::Result<Option<String>> {
        let name = format::file_name(base);
        let keep_file = self.spares.lock().len() + pending_spares < SPARES_MAX
            && self.disk.open(&name)?.size()? == self.spare_file_bytes.load(Ordering::Relaxed);
        if !keep_file {
            return self.disk.remove(&name).map(|()| None);
        }
        let spare = format!("{name}{}", format::TEMPORARY_SUFFIX);
        self.disk.rename(&name, &spare)?;
        Ok(Some(spare))
    }

    /// Returns the name of a file for a segment of this capacity. From now on, only files of that
    /// size are kept.
    pub(super) fn take_spare(&self, capacity: u64) -> Option<String> {
        let file_bytes = HEADER_BLOCK + capacity;
        if self.spare_file_bytes.load(Ordering::Relaxed) != file_bytes {
            // A removal that is in progress may still add files of the previous size.
            let _removing = self.removing.lock();
            self.spare_file_bytes.store(file_bytes, Ordering::Relaxed);
            self.delete_spares();
        }
        self.spares.lock().pop()
    }

    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.lock().len() as u64 * self.spare_file_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn delete_spares(&self) {
        let spares = std::mem::take(&mut *self.spares.lock());
        for spare in spares {
            // If this fails, recovery removes the file.
            drop(self.disk.remove(&spare));
        }
    }

    pub(super) fn read(
        &self,
        offset: LogOffset,
    ) -> Result<(FrameKind, Bytes, Bytes), StorageError> {
        let mut reader = self.reader(offset, FIRST_READ_BYTES)?;
        let frame = match reader.frame(offset) {
            Ok(frame) => frame,
            // The error may be in the bytes after the frame.
            Err(_) => self.read_without_read_ahead(offset)?,
        };
        match self.contents(reader.base, offset, frame)? {
            Some((kind, metadata, body, _)) => Ok((kind, metadata, body)),
            None => Err(self.damaged(reader.base, offset, "the segment ends here")),
        }
    }

    /// Reports a permanent I/O error as damage.
    fn read_without_read_ahead(&self, offset: LogOffset) -> Result<FrameRead, StorageError> {
        let mut reader = self.reader(offset, NO_READ_AHEAD)?;
        let base = reader.base;
        reader.frame(offset).map_err(|error| {
            if is_eio(&error) && self.read_errors.record(base, offset, &|at| self.reread(at)) {
                return self.damaged(base, offset, &error.to_string());
            }
            self.read_error(base, &error)
        })
    }

    fn reread(&self, offset: LogOffset) -> Retry {
        let read = self.reader(offset, NO_READ_AHEAD).map(|mut reader| reader.frame(offset));
        if !matches!(read, Ok(Err(error)) if is_eio(&error)) {
            return Retry::Recovered;
        }
        if is_working(&*self.disk) { Retry::FrameFailed } else { Retry::DiskFailed }
    }

    pub(super) fn retry_failed_reads(&self) {
        self.read_errors.retry(self.first(), &|at| self.reread(at));
    }

    pub(super) fn is_retrying_read(&self, base: LogOffset) -> bool {
        self.read_errors.is_retrying(base)
    }

    /// Returns a reader for the segment that contains `offset`.
    pub(super) fn reader(
        &self,
        offset: LogOffset,
        read_bytes: usize,
    ) -> Result<FrameReader, StorageError> {
        let (offsets, file) = self.file_at(offset)?;
        Ok(FrameReader::new(file, offsets, self.incarnation, read_bytes))
    }

    /// Reads the frame at offset `at`. Returns its kind, metadata, body and end offset, or `None`
    /// at the end of the segment.
    pub(super) fn frame(
        &self,
        reader: &mut FrameReader,
        at: LogOffset,
    ) -> Result<Option<(FrameKind, Bytes, Bytes, LogOffset)>, StorageError> {
        let frame = reader.frame(at).map_err(|error| self.read_error(reader.base, &error))?;
        self.contents(reader.base, at, frame)
    }

    fn contents(
        &self,
        base: LogOffset,
        at: LogOffset,
        frame: FrameRead,
    ) -> Result<Option<(FrameKind, Bytes, Bytes, LogOffset)>, StorageError> {
        match frame {
            FrameRead::Frame { kind, metadata, body, end, .. } => {
                Ok(Some((kind, metadata, body, end)))
            }
            FrameRead::EndMarker(_) => Ok(None),
            FrameRead::UnknownKind(kind) => {
                Err(self.damaged(base, at, &format!("unknown frame kind {kind}")))
            }
            FrameRead::Invalid(problem) => Err(self.damaged(base, at, problem)),
        }
    }

    fn damaged(&self, base: LogOffset, offset: LogOffset, problem: &str) -> StorageError {
        let location = self.disk.location();
        let name = format::file_name(base);
        let byte = offset - base + HEADER_BLOCK;
        let text = format!("{location}/{name} at byte {byte} (offset {offset}): {problem}");
        StorageError::Damaged(text)
    }

    /// Returns the readable offsets and the file of the segment that contains `offset`.
    fn file_at(
        &self,
        offset: LogOffset,
    ) -> Result<(Range<LogOffset>, Arc<dyn DiskFile>), StorageError> {
        let mut list = self.list.lock();
        let index = list.segments.partition_point(|segment| segment.base <= offset);
        let log_end = self.end();
        let found = index.checked_sub(1).map(|index| &list.segments[index]);
        let found = found.filter(|segment| offset < segment.end.min(log_end));
        let Some(&Segment { base, end, .. }) = found else {
            let text = format!("no segment of {} contains offset {offset}", self.disk.location());
            return Err(StorageError::Damaged(text));
        };
        list.clock += 1;
        let now = list.clock;
        let segment = &mut list.segments[index - 1];
        segment.last_used = now;
        if let Some(file) = &segment.file {
            return Ok((base..end.min(log_end), Arc::clone(file)));
        }
        let opened = self.disk.open(&format::file_name(base));
        let file = opened.map_err(|error| self.read_error(base, &error))?;
        segment.file = Some(Arc::clone(&file));
        list.close_unused();
        Ok((base..end.min(log_end), file))
    }

    /// Opens a segment for copying. Returns the file name, the file, and how many bytes to copy.
    pub(super) fn open_file(
        &self,
        segment: &SegmentInfo,
        is_last: bool,
    ) -> Result<(String, Arc<dyn DiskFile>, u64), StorageError> {
        let name = format::file_name(segment.base);
        let opened = self.disk.open(&name).and_then(|file| {
            let written = HEADER_BLOCK + (segment.end - segment.base);
            let bytes = if is_last { written } else { file.size()? };
            Ok((file, bytes))
        });
        let (file, bytes) = opened.map_err(|error| self.read_error(segment.base, &error))?;
        Ok((name, file, bytes))
    }

    fn read_error(&self, base: LogOffset, error: &io::Error) -> StorageError {
        if error.kind() == io::ErrorKind::NotFound {
            let location = self.disk.location();
            let name = format::file_name(base);
            return StorageError::Damaged(format!("{location}/{name} is missing"));
        }
        self.failed("cannot read", base, error)
    }

    fn failed(&self, failure: &str, base: LogOffset, error: &io::Error) -> StorageError {
        let location = self.disk.location();
        let name = format::file_name(base);
        StorageError::Unavailable(format!("{failure} {location}/{name}: {error}"))
    }
}

impl List {
    /// Closes the least recently used files until at most `OPEN_FILES_MAX` are open. The last
    /// segment stays open, because it is being written.
    fn close_unused(&mut self) {
        let finished = self.segments.len().saturating_sub(1);
        while self.segments.iter().filter(|segment| segment.file.is_some()).count() > OPEN_FILES_MAX
        {
            let open = self.segments.iter_mut().take(finished).filter(|old| old.file.is_some());
            match open.min_by_key(|segment| segment.last_used) {
                Some(segment) => segment.file = None,
                None => break,
            }
        }
    }
}
