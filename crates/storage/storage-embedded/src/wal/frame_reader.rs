//! Reads the frames (records) of one segment (file) of the log through a buffer.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{LogIncarnation, LogOffset};
use sluice_storage_io::DiskFile;

use super::format::{self, FRAME_HEADER, FrameHeader, HEADER_BLOCK};
use super::types::FrameKind;

pub(super) struct FrameReader {
    file: Arc<dyn DiskFile>,
    /// The log offset of the segment's first frame.
    pub(super) base: LogOffset,
    /// The end of the readable range.
    pub(super) end: LogOffset,
    incarnation: LogIncarnation,
    /// The size of one read from disk. Larger frames are read in one larger read.
    read_bytes: usize,
    /// The offset of the first byte in the buffer.
    buffer_start: LogOffset,
    buffer: Vec<u8>,
}

/// The result of reading at an offset.
pub(super) enum FrameRead {
    Frame {
        kind: FrameKind,
        metadata: Bytes,
        body: Bytes,
        end: LogOffset,
        /// The log was durable up to this offset when the frame was written.
        synced: LogOffset,
    },
    /// The frame that ends a segment (`KIND_SEAL`) or the log (`KIND_CLOSE`).
    EndMarker(u8),
    UnknownKind(u8),
    /// There is no complete, valid frame. Contains the reason.
    Invalid(&'static str),
}

impl FrameReader {
    pub(super) fn new(
        file: Arc<dyn DiskFile>,
        offsets: Range<LogOffset>,
        incarnation: LogIncarnation,
        read_bytes: usize,
    ) -> Self {
        let Range { start: base, end } = offsets;
        Self { file, base, end, incarnation, read_bytes, buffer_start: base, buffer: Vec::new() }
    }

    pub(super) fn frame(&mut self, at: LogOffset) -> io::Result<FrameRead> {
        let incarnation = self.incarnation;
        let header = FrameHeader::decode(self.bytes(at, FRAME_HEADER)?, at, incarnation);
        let Some(header) = header else {
            return Ok(FrameRead::Invalid("no frame starts here"));
        };
        if matches!(header.kind, format::KIND_SEAL | format::KIND_CLOSE) {
            return Ok(FrameRead::EndMarker(header.kind));
        }
        let Some(kind) = FrameKind::from_u8(header.kind) else {
            return Ok(FrameRead::UnknownKind(header.kind));
        };
        let metadata_len = header.metadata_len as usize;
        let data_range = FRAME_HEADER..FRAME_HEADER + metadata_len + header.body_len as usize;
        let Some(data) = self.bytes(at, data_range.end)?.get(data_range.clone()) else {
            return Ok(FrameRead::Invalid("the file ends inside a frame"));
        };
        if crc32c::crc32c(data) != header.data_crc {
            return Ok(FrameRead::Invalid("frame checksum mismatch"));
        }
        let data = if self.buffer_start == at && self.buffer.len() == data_range.end {
            Bytes::from(std::mem::take(&mut self.buffer)).slice(data_range)
        } else {
            // Copy, so that the messages do not keep the whole buffer alive.
            Bytes::copy_from_slice(&self.bytes(at, data_range.end)?[data_range])
        };
        let metadata = data.slice(..metadata_len);
        let body = data.slice(metadata_len..);
        Ok(FrameRead::Frame {
            kind,
            metadata,
            body,
            end: at + header.frame_len(),
            synced: header.synced,
        })
    }

    /// Returns at least `len` bytes from `at` on, or fewer if the readable range ends before that.
    pub(super) fn bytes(&mut self, at: LogOffset, len: usize) -> io::Result<&[u8]> {
        let buffered_to = self.buffer_start + self.buffer.len() as u64;
        if at < self.buffer_start || at + len as u64 > buffered_to {
            // A damaged length must not cause an allocation larger than the segment.
            let left = self.end.distance_from(at);
            self.buffer.resize((len.max(self.read_bytes) as u64).min(left) as usize, 0);
            self.buffer_start = at;
            let read = self.file.read_at(&mut self.buffer, at - self.base + HEADER_BLOCK)?;
            self.buffer.truncate(read);
        }
        let from = (at - self.buffer_start).min(self.buffer.len() as u64);
        Ok(&self.buffer[from as usize..])
    }
}
