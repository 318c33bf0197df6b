//! Decides whether an I/O error (`EIO`) in a segment is temporary or permanent.
//!
//! A bad sector and an outage of the whole disk cause the same error. Waiting for a bad sector
//! would stall a subscriber and the removal of segments forever, but skipping frames (log records)
//! during an outage would lose messages. So the error counts as permanent only after the frame has
//! failed [`RETRIES`] times in a row while the disk could store new data.
//!
//! Only the first unreadable frame of each segment is retried. Otherwise, a subscriber would wait
//! again for every frame in a bad sector.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use sluice_storage::LogOffset;
use sluice_storage_io::Disk;
use tokio::time::Instant;

use super::format::{self, HEADER_BLOCK};

const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// These retries take at least five minutes.
const RETRIES: u32 = 30;
/// A permanent error is checked again before a frame is skipped, if the last retry is this old. In
/// the meantime, the segment may have recovered, or the whole disk may have failed.
const MAX_RETRY_AGE: Duration = Duration::from_secs(1);

/// Reads the frame at an offset again.
type Reread<'a> = &'a dyn Fn(LogOffset) -> Retry;

/// The result of reading a frame again.
pub(super) enum Retry {
    /// The I/O error is gone, or the segment has been removed.
    Recovered,
    /// The frame is unreadable, although the disk works.
    FrameFailed,
    DiskFailed,
}

/// The first unreadable frame of each segment that has one, by the segment's base offset.
#[derive(Debug, Default)]
pub(super) struct ReadErrors(Mutex<BTreeMap<LogOffset, UnreadableFrame>>);

#[derive(Debug)]
struct UnreadableFrame {
    offset: LogOffset,
    failed_retries: u32,
    tried_at: Instant,
}

impl UnreadableFrame {
    fn is_permanent(&self) -> bool {
        self.failed_retries >= RETRIES
    }

    /// Retries if the last attempt is at least `interval` old. Returns whether the frame is still
    /// unreadable.
    fn retry(&mut self, interval: Duration, reread: Reread<'_>) -> bool {
        if self.tried_at.elapsed() >= interval {
            self.failed_retries = match reread(self.offset) {
                Retry::Recovered => return false,
                Retry::FrameFailed => self.failed_retries.saturating_add(1),
                Retry::DiskFailed => 0,
            };
            self.tried_at = Instant::now();
        }
        true
    }
}

impl ReadErrors {
    /// Records an I/O error at `offset` in the segment `base`. Returns whether it is permanent.
    pub(super) fn record(&self, base: LogOffset, offset: LogOffset, reread: Reread<'_>) -> bool {
        let new_frame = || {
            let file = format::file_name(base);
            tracing::error!(
                file,
                offset = offset.get(),
                "I/O error while reading the log; will retry"
            );
            UnreadableFrame { offset, failed_retries: 0, tried_at: Instant::now() }
        };
        let mut frames = self.0.lock();
        let frame = frames.entry(base).or_insert_with(new_frame);
        if frame.is_permanent() && !frame.retry(MAX_RETRY_AGE, reread) {
            *frame = new_frame();
        }
        frame.is_permanent()
    }

    /// Runs the retries that are due, and forgets the removed segments below `first_base`.
    pub(super) fn retry(&self, first_base: LogOffset, reread: Reread<'_>) {
        self.0.lock().retain(|base, frame| {
            *base >= first_base && (frame.is_permanent() || frame.retry(RETRY_INTERVAL, reread))
        });
    }

    pub(super) fn is_retrying(&self, base: LogOffset) -> bool {
        self.0.lock().get(&base).is_some_and(|frame| !frame.is_permanent())
    }
}

/// Other errors, such as a lack of memory or file descriptors, say nothing about the stored data.
pub(super) fn is_eio(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Tests the disk by syncing a small file. A read would prove nothing, because the page cache can
/// answer it. A full disk passes the test: the unreadable segment may be the reason why it is full.
pub(super) fn is_working(disk: &dyn Disk) -> bool {
    // No segment has the base 0. If the file is left behind, recovery removes it.
    let name = format!("{}{}", format::file_name(LogOffset::ZERO), format::TEMPORARY_SUFFIX);
    let synced = disk.create(&name, HEADER_BLOCK).and_then(|file| file.sync());
    drop(disk.remove(&name));
    synced.err().is_none_or(|error| error.kind() == io::ErrorKind::StorageFull)
}
