//! Collects the frames (log records) of one write. Headers, metadata and small bodies are copied
//! into one buffer. Large bodies are not copied.

use std::io::{self, IoSlice};
use std::ops::Range;

use bytes::Bytes;
use sluice_storage::{LogIncarnation, LogOffset};
use sluice_storage_io::DiskFile;

use super::format::{FRAME_HEADER, FrameHeader, padded};
use super::types::Frame;

/// Bodies above this size are not copied. For smaller ones, an extra `iovec` costs about as much as
/// the copy.
const COPY_MAX: usize = 4096;
/// The kernel's limit on the number of slices per write system call (`IOV_MAX`).
const PARTS_MAX: usize = 1024;
/// The maximum number of bytes per write system call. The kernel locks the file during a call, so a
/// long call would delay other access to it.
const CALL_BYTES_MAX: usize = 4 << 20;
/// The buffer keeps at most this capacity between writes.
const KEEP_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Staging {
    buffer: Vec<u8>,
    parts: Vec<StagedPart>,
    bytes: u64,
}

#[derive(Debug)]
enum StagedPart {
    Buffered(Range<usize>),
    Body(Bytes),
}

#[derive(Debug)]
pub(super) struct WriteFailed {
    /// Whether some bytes reached the file before the error.
    pub(super) partly_written: bool,
    pub(super) error: io::Error,
}

impl Staging {
    pub(super) fn clear(&mut self) {
        self.buffer.clear();
        self.buffer.shrink_to(KEEP_BYTES);
        self.parts.clear();
        self.bytes = 0;
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a frame that will be written at `offset`.
    pub(super) fn push(
        &mut self,
        header: &FrameHeader,
        frame: &Frame,
        offset: LogOffset,
        incarnation: LogIncarnation,
    ) {
        self.copy_to_buffer(&header.encode(offset, incarnation));
        self.copy_to_buffer(&frame.metadata);
        if frame.body.len() <= COPY_MAX {
            self.copy_to_buffer(&frame.body);
        } else {
            self.parts.push(StagedPart::Body(frame.body.clone()));
        }
        let data_len = FRAME_HEADER + frame.metadata.len() + frame.body.len();
        self.push_zeros(padded(data_len) - data_len);
        self.bytes += header.frame_len();
    }

    /// Adds the frame that ends a segment or the log. It has neither metadata nor a body.
    pub(super) fn push_end_marker(
        &mut self,
        header: &FrameHeader,
        offset: LogOffset,
        incarnation: LogIncarnation,
    ) {
        self.copy_to_buffer(&header.encode(offset, incarnation));
        self.bytes += header.frame_len();
    }

    /// Adds zeros to the write, without changing [`Self::bytes`].
    pub(super) fn push_zeros(&mut self, count: usize) {
        let from = self.buffer.len();
        self.buffer.resize(from + count, 0);
        self.stage_buffer_from(from);
    }

    fn copy_to_buffer(&mut self, bytes: &[u8]) {
        let from = self.buffer.len();
        self.buffer.extend_from_slice(bytes);
        self.stage_buffer_from(from);
    }

    fn stage_buffer_from(&mut self, from: usize) {
        let to = self.buffer.len();
        if from == to {
            return;
        }
        match self.parts.last_mut() {
            Some(StagedPart::Buffered(range)) => range.end = to,
            Some(StagedPart::Body(_)) | None => self.parts.push(StagedPart::Buffered(from..to)),
        }
    }

    /// Writes all frames to `file`, starting at byte `at`.
    pub(super) fn write(&self, file: &dyn DiskFile, at: u64) -> Result<(), WriteFailed> {
        let mut written = 0;
        let mut partly_written = false;
        let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(self.parts.len().min(PARTS_MAX));
        let mut parts = self.parts.iter();
        let mut rest_of_part: &[u8] = &[];
        loop {
            slices.clear();
            let mut bytes = 0;
            while slices.len() < PARTS_MAX && bytes < CALL_BYTES_MAX {
                if rest_of_part.is_empty() {
                    rest_of_part = match parts.next() {
                        Some(StagedPart::Buffered(range)) => &self.buffer[range.clone()],
                        Some(StagedPart::Body(body)) => body,
                        None => break,
                    };
                }
                let (now, later) =
                    rest_of_part.split_at(rest_of_part.len().min(CALL_BYTES_MAX - bytes));
                slices.push(IoSlice::new(now));
                bytes += now.len();
                rest_of_part = later;
            }
            if slices.is_empty() {
                return Ok(());
            }
            write_all(file, &mut slices, at + written, &mut partly_written)
                .map_err(|error| WriteFailed { partly_written, error })?;
            written += bytes as u64;
        }
    }
}

pub(super) fn write_all(
    file: &dyn DiskFile,
    mut slices: &mut [IoSlice<'_>],
    mut at: u64,
    partly_written: &mut bool,
) -> io::Result<()> {
    while !slices.is_empty() {
        match file.write_at(slices, at) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => {
                *partly_written = true;
                at += count as u64;
                IoSlice::advance_slices(&mut slices, count);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
