//! The file format of the log.
//!
//! ```text
//! segment file: <base, 16 hex digits>.wal = header block (4096 bytes), then frames
//! header:  magic [u8; 8] · version u32 · crc u32 · base u64 · capacity u64
//!          · incarnation u64 · previous u64 · previous end u64 · synced u64
//! frame:   header crc u32 · data crc u32 · synced u64 · metadata length u32 · body length u32
//!          · kind u8 · 7 zero bytes · metadata · body · zero padding to a multiple of 8
//! ```
//! Numbers are little endian. A segment's *base* is the offset of its first frame. To update a
//! header, the writer adds a second one at byte 2048 of the block, which overrides the first.
//!
//! An offset identifies a byte of the whole log: position in the file = offset - base + 4096. Both
//! checksums are CRC-32C. The header checksum of a frame also covers its offset and the log's
//! *incarnation* (a random number that identifies the log), so frames that were copied from
//! elsewhere are not accepted.
//!
//! `synced` records the offset up to which the log was durable when the frame or header was
//! written. An unreadable frame counts as damaged if a later frame or segment header says that it
//! was durable. Otherwise, it is a *torn tail*: a write that a crash has interrupted.

use sluice_storage::{LogIncarnation, LogOffset};

/// Size of the header block. Frames start after it, so writing them cannot tear the header.
pub(super) const HEADER_BLOCK: u64 = 4096;
/// The base of the first segment. No frame has offset 0.
pub(super) const FIRST_BASE: LogOffset = LogOffset::new(4096);
pub(super) const FRAME_HEADER: usize = 32;
pub(super) const SEGMENT_HEADER: usize = 64;
/// Position of the second header. If writing it fails, the first one is still intact.
pub(super) const SECOND_HEADER: u64 = 2048;
/// The only supported version.
pub(super) const FORMAT_VERSION: u32 = 1;
/// A *seal*: the frame that ends a complete segment. The log continues in the next segment.
pub(super) const KIND_SEAL: u8 = 254;
/// The frame that ends the log at a clean shutdown.
pub(super) const KIND_CLOSE: u8 = 255;

const MAGIC: [u8; 8] = *b"SluicLog";
const SUFFIX: &str = ".wal";
/// Suffix of unfinished segment files, and of old ones that await reuse. Recovery removes them.
pub(super) const TEMPORARY_SUFFIX: &str = ".new";

pub(super) fn file_name(base: LogOffset) -> String {
    format!("{:016x}{SUFFIX}", base.get())
}

/// The base in the name of a segment file, or `None` for other files.
pub(super) fn base_of(name: &str) -> Option<LogOffset> {
    let digits = name.strip_suffix(SUFFIX)?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok()).flatten().map(LogOffset::new)
}

/// Frames are aligned to 8 bytes, which speeds up recovery's search for frames after a damaged one.
pub(super) fn padded(len: usize) -> usize {
    len.next_multiple_of(8)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) base: LogOffset,
    /// The size of the segment's offset range. The next segment starts at `base + capacity` or
    /// later.
    pub(super) capacity: u64,
    pub(super) incarnation: LogIncarnation,
    /// The base of the previous segment, or 0 for the first one.
    pub(super) previous: LogOffset,
    /// If this is not 0, the previous segment is valid only below this offset, and all segments
    /// between that segment and this one are invalid. If the field is 0, the previous segment (if
    /// any) ends with a seal.
    pub(super) previous_end: LogOffset,
    /// The log was durable up to this offset when the header was written.
    pub(super) synced: LogOffset,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BadHeader {
    Unreadable,
    Version(u32),
}

impl SegmentHeader {
    pub(super) fn capacity_end(&self) -> LogOffset {
        self.base + self.capacity
    }

    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER] {
        let mut out = [0; SEGMENT_HEADER];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        let fields = [
            self.base.get(),
            self.capacity,
            self.incarnation.get(),
            self.previous.get(),
            self.previous_end.get(),
            self.synced.get(),
        ];
        for (index, field) in fields.into_iter().enumerate() {
            out[16 + index * 8..24 + index * 8].copy_from_slice(&field.to_le_bytes());
        }
        let crc = segment_header_crc(&out);
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns the second header of a header block if it is valid, and otherwise the first.
    pub(super) fn from_block(block: &[u8]) -> Result<Self, BadHeader> {
        let first = Self::decode(block)?;
        let second = block.get(SECOND_HEADER as usize..).map(Self::decode);
        // A reused file may contain the second header of an older segment.
        let second = second.and_then(Result::ok).filter(|second| second.base == first.base);
        Ok(second.unwrap_or(first))
    }

    fn decode(bytes: &[u8]) -> Result<Self, BadHeader> {
        if bytes.len() < SEGMENT_HEADER || bytes[..8] != MAGIC {
            return Err(BadHeader::Unreadable);
        }
        let version = u32_at(bytes, 8);
        if version != FORMAT_VERSION {
            return Err(BadHeader::Version(version));
        }
        if u32_at(bytes, 12) != segment_header_crc(bytes) {
            return Err(BadHeader::Unreadable);
        }
        Ok(Self {
            base: LogOffset::new(u64_at(bytes, 16)),
            capacity: u64_at(bytes, 24),
            incarnation: LogIncarnation::new(u64_at(bytes, 32)),
            previous: LogOffset::new(u64_at(bytes, 40)),
            previous_end: LogOffset::new(u64_at(bytes, 48)),
            synced: LogOffset::new(u64_at(bytes, 56)),
        })
    }
}

/// Covers the segment header except for the checksum field itself.
fn segment_header_crc(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..SEGMENT_HEADER])
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) data_crc: u32,
    pub(super) synced: LogOffset,
    pub(super) metadata_len: u32,
    pub(super) body_len: u32,
    pub(super) kind: u8,
}

impl FrameHeader {
    /// The size of the frame, including padding.
    pub(super) fn frame_len(&self) -> u64 {
        let data = u64::from(self.metadata_len) + u64::from(self.body_len);
        (FRAME_HEADER as u64 + data).next_multiple_of(8)
    }

    pub(super) fn encode(
        &self,
        offset: LogOffset,
        incarnation: LogIncarnation,
    ) -> [u8; FRAME_HEADER] {
        let mut out = [0; FRAME_HEADER];
        out[4..8].copy_from_slice(&self.data_crc.to_le_bytes());
        out[8..16].copy_from_slice(&self.synced.get().to_le_bytes());
        out[16..20].copy_from_slice(&self.metadata_len.to_le_bytes());
        out[20..24].copy_from_slice(&self.body_len.to_le_bytes());
        out[24] = self.kind;
        let crc = frame_header_crc(&out, offset, incarnation);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns `None` if no frame starts here.
    pub(super) fn decode(
        bytes: &[u8],
        offset: LogOffset,
        incarnation: LogIncarnation,
    ) -> Option<Self> {
        let bytes = bytes.get(..FRAME_HEADER)?;
        // Recovery's search for frames tries every multiple of 8, so the fast checks come first.
        let kind = bytes[24];
        if kind == 0 || bytes[25..FRAME_HEADER] != [0; 7] {
            return None;
        }
        let synced = LogOffset::new(u64_at(bytes, 8));
        if synced > offset || u32_at(bytes, 0) != frame_header_crc(bytes, offset, incarnation) {
            return None;
        }
        Some(Self {
            data_crc: u32_at(bytes, 4),
            synced,
            metadata_len: u32_at(bytes, 16),
            body_len: u32_at(bytes, 20),
            kind,
        })
    }
}

fn frame_header_crc(bytes: &[u8], offset: LogOffset, incarnation: LogIncarnation) -> u32 {
    // For so few bytes, copying them is cheaper than a call of `crc32c` for each part.
    let mut input = [0; FRAME_HEADER + 16];
    input[..FRAME_HEADER].copy_from_slice(&bytes[..FRAME_HEADER]);
    input[FRAME_HEADER..][..8].copy_from_slice(&offset.get().to_le_bytes());
    input[FRAME_HEADER + 8..].copy_from_slice(&incarnation.get().to_le_bytes());
    crc32c::crc32c(&input[4..])
}

pub(super) fn data_crc(metadata: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(metadata), body)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|index| bytes[at + index]))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| bytes[at + index]))
}
