//! Creates segment files. The next one is created in the background while the current one is
//! written.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::thread::JoinHandle;

use sluice_storage_io::{Disk, DiskFile};

use super::format::{HEADER_BLOCK, SECOND_HEADER, SegmentHeader, TEMPORARY_SUFFIX, file_name};
use super::segments::Segments;

/// An empty segment whose header and name are durable.
#[derive(Debug)]
pub(super) struct PreparedSegment {
    pub(super) header: SegmentHeader,
    pub(super) file: Arc<dyn DiskFile>,
}

/// Creates a segment file. It gets its final name only after its header is durable.
pub(super) fn create(disk: &dyn Disk, header: SegmentHeader) -> io::Result<PreparedSegment> {
    let name = file_name(header.base);
    let temporary = format!("{name}{TEMPORARY_SUFFIX}");
    let file = disk.create(&temporary, HEADER_BLOCK + header.capacity);
    let prepared = file.and_then(|file| initialize(disk, &temporary, file, header));
    if prepared.is_err() {
        // If this fails, recovery removes the file.
        drop(disk.remove(&temporary));
    }
    prepared
}

/// Turns a spare file, which is left over from a removed segment, into a new segment. The old
/// frames need not be erased: a frame is valid only at the log offset for which it was written.
fn reuse_spare(disk: &dyn Disk, spare: &str, header: SegmentHeader) -> io::Result<PreparedSegment> {
    let prepared = disk.open(spare).and_then(|file| initialize(disk, spare, file, header));
    if prepared.is_err() {
        drop(disk.remove(spare));
    }
    prepared
}

/// Writes the header, and then gives the file its final name.
fn initialize(
    disk: &dyn Disk,
    temporary_name: &str,
    file: Arc<dyn DiskFile>,
    header: SegmentHeader,
) -> io::Result<PreparedSegment> {
    write_header(&*file, &header, 0)?;
    disk.rename(temporary_name, &file_name(header.base))?;
    disk.sync_dir()?;
    Ok(PreparedSegment { header, file })
}

fn create_or_reuse(segments: &Segments, header: SegmentHeader) -> io::Result<PreparedSegment> {
    let disk = &**segments.disk();
    match segments.take_spare(header.capacity) {
        Some(spare) => reuse_spare(disk, &spare, header).or_else(|_| create(disk, header)),
        None => create(disk, header),
    }
}

/// Writes and syncs the segment's second header, which supersedes the first one.
pub(super) fn replace_header(file: &dyn DiskFile, header: &SegmentHeader) -> io::Result<()> {
    write_header(file, header, SECOND_HEADER)
}

fn write_header(file: &dyn DiskFile, header: &SegmentHeader, position: u64) -> io::Result<()> {
    let bytes = header.encode();
    let mut written = 0;
    while written < bytes.len() {
        match file.write_at(&[IoSlice::new(&bytes[written..])], position + written as u64) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => written += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    file.sync()
}

/// Creates at most one segment in advance.
#[derive(Debug)]
pub(super) struct NextSegment {
    segments: Arc<Segments>,
    /// Whether a background thread creates segments in advance. Simulations create them when
    /// needed.
    in_background: bool,
    state: NextSegmentState,
}

#[derive(Debug)]
enum NextSegmentState {
    Nothing,
    Creating(JoinHandle<io::Result<PreparedSegment>>),
    Ready(PreparedSegment),
}

impl NextSegment {
    pub(super) fn new(segments: Arc<Segments>) -> Self {
        Self { segments, in_background: false, state: NextSegmentState::Nothing }
    }

    pub(super) fn create_segments_in_background(&mut self) {
        self.in_background = true;
    }

    /// Starts creating the next segment, unless `in_background` is false. If this fails, `take`
    /// tries again and returns any error.
    pub(super) fn request(&mut self, header: SegmentHeader) {
        if !self.in_background {
            return;
        }
        let segments = Arc::clone(&self.segments);
        let builder = std::thread::Builder::new().name("sluice-log-next".into());
        let work = move || create_or_reuse(&segments, header);
        if let Ok(handle) = builder.spawn(work) {
            self.state = NextSegmentState::Creating(handle);
        }
    }

    /// Returns the requested segment. If it is not available, creates it now.
    pub(super) fn take(&mut self, header: SegmentHeader) -> io::Result<PreparedSegment> {
        let prepared = match std::mem::replace(&mut self.state, NextSegmentState::Nothing) {
            NextSegmentState::Nothing => None,
            NextSegmentState::Creating(handle) => handle.join().ok().and_then(Result::ok),
            NextSegmentState::Ready(prepared) => Some(prepared),
        };
        match prepared {
            Some(prepared) if prepared.header.base == header.base => Ok(prepared),
            Some(_) | None => create_or_reuse(&self.segments, header),
        }
    }

    /// Puts back an unused segment, so that the next `take` gets it.
    pub(super) fn put_back(&mut self, prepared: PreparedSegment) {
        self.state = NextSegmentState::Ready(prepared);
    }

    /// Waits until the background thread has ended.
    pub(super) fn finish(&mut self) {
        if let NextSegmentState::Creating(handle) =
            std::mem::replace(&mut self.state, NextSegmentState::Nothing)
        {
            drop(handle.join());
        }
    }
}
