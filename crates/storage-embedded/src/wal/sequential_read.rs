//! Reads many frames (log records) in order and in large blocks, for a consumer that is behind.

use sluice_storage::{LogOffset, StorageError};

use super::VisitFrame;
use super::frame_reader::FrameReader;
use super::segments::Segments;

/// The size of one read from disk.
const READ_BYTES: u64 = 1 << 20;

impl Segments {
    /// Reads the frames in `from..to` until `visit` returns `false`. Returns the offset at which to
    /// continue.
    pub(super) fn scan(
        &self,
        from: LogOffset,
        to: LogOffset,
        visit: VisitFrame<'_>,
    ) -> Result<LogOffset, StorageError> {
        let mut at = from;
        let mut reader = None;
        while at < to {
            let inside = |reader: &FrameReader| (reader.base..reader.end).contains(&at);
            let current = match reader.take().filter(inside) {
                Some(current) => Some(current),
                None => self.reader_from(at, (to - at).min(READ_BYTES) as usize)?,
            };
            let Some(mut current) = current else { return Ok(to) };
            at = at.max(current.base);
            if at >= to {
                return Ok(to);
            }
            match self.frame(&mut current, at)? {
                None => at = current.end,
                Some((kind, metadata, body, end)) => {
                    if !visit(at, kind, &metadata, body)? {
                        return Ok(at);
                    }
                    at = end;
                }
            }
            reader = Some(current);
        }
        Ok(to.max(at))
    }

    /// A reader for the segment that contains `offset`, or for the next one.
    fn reader_from(
        &self,
        offset: LogOffset,
        read_bytes: usize,
    ) -> Result<Option<FrameReader>, StorageError> {
        let infos = self.infos();
        let info = infos.iter().find(|info| offset.max(info.base) < info.end);
        info.map(|info| self.reader(offset.max(info.base), read_bytes)).transpose()
    }
}
