//! Reads many frames (log records) in order and in large blocks, for a consumer that is behind.

use sluice_storage::{LogOffset, StorageError};

use super::frame_reader::FrameReader;
use super::recover::follows_seal;
use super::segment_reader::SegmentReader;
use super::segments::Segments;
use super::types::VisitFrame;

/// The size of one read from disk.
const READ_BYTES: u64 = 1 << 20;

/// What a scan does at frames that a power failure has torn before they were durable. Recovery
/// leaves such holes below the checkpoint, if later frames have survived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Holes {
    Fail,
    Skip,
}

impl Segments {
    /// Reads the frames in `from..to` until `visit` returns `false`. Returns the offset at which to
    /// continue.
    pub(super) fn scan(
        &self,
        from: LogOffset,
        to: LogOffset,
        holes: Holes,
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
            match self.frame(&mut current, at) {
                Err(error @ StorageError::Damaged(_)) if holes == Holes::Skip => {
                    at = self.end_of_hole(&current, at)?.ok_or(error)?;
                }
                Err(error) => return Err(error),
                Ok(None) => at = current.end,
                Ok(Some((kind, metadata, body, end))) => {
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

    /// Returns `None` if the unreadable frame at `at` is damage: no restart has ended its segment,
    /// or a later frame shows that it was durable.
    fn end_of_hole(
        &self,
        reader: &FrameReader,
        at: LogOffset,
    ) -> Result<Option<LogOffset>, StorageError> {
        let next = self.infos().into_iter().find(|info| info.base > reader.base);
        let Some(next) = next else { return Ok(None) };
        let open = |base| SegmentReader::open(self.disk(), base).ok();
        let (Some((segment, None)), Some((next, None))) = (open(reader.base), open(next.base))
        else {
            return Ok(None);
        };
        if follows_seal(&next.header) || segment.max_synced_from(at)? > Some(at) {
            return Ok(None);
        }
        let following = segment.frame_after(segment.check_range(at..at.next())?, reader.end)?;
        Ok(Some(following.unwrap_or(reader.end)))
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
