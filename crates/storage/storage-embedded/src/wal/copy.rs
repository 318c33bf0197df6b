//! Copies a segment for a backup, and lets the caller replace the bodies of its frames.
//!
//! Everything keeps its offset. Bytes that belong to no readable frame become zeros, because
//! nobody can tell what they contain: a reused file still has the messages of an earlier segment.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{LogIncarnation, LogOffset};
use sluice_storage_io::DiskFile;

use super::format::{self, FRAME_HEADER, FrameHeader, HEADER_BLOCK};
use super::frame_reader::{FrameRead, FrameReader};
use super::types::FrameKind;

/// The size of one read from disk.
const READ_BYTES: usize = 1 << 20;

/// Gets the offset, the kind and the body of a frame. May return another body of the same size.
pub(crate) type EditFrame<'a, E> =
    &'a mut dyn FnMut(LogOffset, FrameKind, &Bytes) -> Result<Option<Bytes>, E>;

pub(crate) struct SegmentCopy {
    file: Arc<dyn DiskFile>,
    frames: FrameReader,
    incarnation: LogIncarnation,
    /// The size of the header block, until it is copied.
    header_bytes: Option<usize>,
    at: LogOffset,
    /// An end marker was copied, so no frame follows.
    has_ended: bool,
}

impl SegmentCopy {
    /// Copies the first `bytes` of the file.
    pub(super) fn new(
        file: Arc<dyn DiskFile>,
        base: LogOffset,
        bytes: u64,
        incarnation: LogIncarnation,
    ) -> Self {
        let offsets = base..base + bytes.saturating_sub(HEADER_BLOCK);
        let frames = FrameReader::new(Arc::clone(&file), offsets, incarnation, READ_BYTES);
        let header_bytes = Some(bytes.min(HEADER_BLOCK) as usize);
        Self { file, frames, incarnation, header_bytes, at: base, has_ended: false }
    }

    /// Returns the next part of the copy, which is empty at its end. Blocks.
    pub(crate) fn next_part<E: From<io::Error>>(
        &mut self,
        edit: EditFrame<'_, E>,
    ) -> Result<Vec<u8>, E> {
        let mut out = vec![0; self.header_bytes.take().unwrap_or(0)];
        if !out.is_empty() && self.file.read_at(&mut out, 0)? < out.len() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        while out.len() < READ_BYTES && self.at < self.frames.end {
            let start = out.len();
            let bytes = self.push_frame(&mut out, edit)?.min(self.frames.end - self.at);
            out.resize(start + bytes as usize, 0);
            self.at += bytes;
        }
        Ok(out)
    }

    /// Appends what is readable at the current offset, and returns the distance to the next offset
    /// at which a frame can start.
    fn push_frame<E: From<io::Error>>(
        &mut self,
        out: &mut Vec<u8>,
        edit: EditFrame<'_, E>,
    ) -> Result<u64, E> {
        if self.has_ended {
            return Ok(READ_BYTES as u64);
        }
        let (at, incarnation) = (self.at, self.incarnation);
        let Some(mut header) =
            FrameHeader::decode(self.frames.bytes(at, FRAME_HEADER)?, at, incarnation)
        else {
            return Ok(format::padded(1) as u64);
        };
        let data = match self.frames.frame(at)? {
            FrameRead::Frame { kind, metadata, body, .. } => match edit(at, kind, &body)? {
                Some(edited) => {
                    assert_eq!(edited.len(), body.len(), "a frame must keep its size");
                    header.data_crc = format::data_crc(&metadata, &edited);
                    [metadata, edited]
                }
                None => [metadata, body],
            },
            FrameRead::EndMarker(_) => {
                self.has_ended = true;
                Default::default()
            }
            // Recovery and repairs learn from the header what the damage has destroyed.
            FrameRead::UnknownKind(_) | FrameRead::Invalid(_) => Default::default(),
        };
        out.extend_from_slice(&header.encode(at, incarnation));
        data.iter().for_each(|bytes| out.extend_from_slice(bytes));
        Ok(header.frame_len())
    }
}
