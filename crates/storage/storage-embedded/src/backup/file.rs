//! The format of a backup file. A plain number after a field is its size in bytes. The capitalized
//! names are the kinds of blocks, each followed by the data that it contains.
//!
//! ```text
//! file:     magic 8 · version u32 · blocks
//! block:    length u32 · kind u8 · padding 3 · crc u32 · data
//! Info:     created u64 (ms) · expected size u64 · data format, as in the file FORMAT
//! File:     path in the data folder; its contents follow as Data
//! Keyspace: name; its contents follow as Rows
//! Rows:     key length u32 · value length u32 · key · value, repeated
//! Messages: like Rows; the key names a queue of a cluster, and the value is its next message
//! Failed:   why the broker could not finish the backup
//! End:      the backup is complete
//! ```
//! Numbers are little endian. The CRC-32C of a block starts from the CRC of the previous block, so
//! it also detects a missing block.

use std::io::{self, Read, Write};

use bytes::BufMut;
use sluice_storage::{DataFormat, FieldReader, StorageError};

const MAGIC: [u8; 8] = *b"SluiceBk";
/// The version that single nodes write. Earlier builds also used it for cluster backups, which
/// contained no sessions.
pub(super) const FIRST_VERSION: u32 = 1;
/// The newest version, which only clusters write. It adds their sessions and queues.
pub(super) const FORMAT_VERSION: u32 = 2;
const FILE_HEADER_BYTES: usize = 12;
const BLOCK_HEADER_BYTES: usize = 12;
// The offsets of the fields that follow the length in a block header.
const KIND_AT: usize = 4;
const CRC_AT: usize = 8;

/// Why a backup cannot be made, read or restored.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BackupError(String);

impl BackupError {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

impl From<StorageError> for BackupError {
    fn from(error: StorageError) -> Self {
        Self(error.to_string())
    }
}

/// The numbers are stored in backups, so a new kind must be added at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BlockKind {
    Info = 1,
    File,
    Data,
    Keyspace,
    Rows,
    Failed,
    End,
    Messages,
}

impl BlockKind {
    const ALL: [BlockKind; 8] = [
        BlockKind::Info,
        BlockKind::File,
        BlockKind::Data,
        BlockKind::Keyspace,
        BlockKind::Rows,
        BlockKind::Failed,
        BlockKind::End,
        BlockKind::Messages,
    ];
}

/// When a backup was made, and by which release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    pub created_at_ms: u64,
    pub format: DataFormat,
    /// The approximate size of the backup, or 0 for a cluster, where it is not known in advance.
    pub expected_bytes: u64,
}

impl BackupInfo {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64_le(self.created_at_ms);
        out.put_u64_le(self.expected_bytes);
        out.extend_from_slice(self.format.encode().as_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let mut reader = FieldReader::new("backup", bytes);
        Ok(Self {
            created_at_ms: reader.u64()?,
            expected_bytes: reader.u64()?,
            format: DataFormat::decode(&String::from_utf8_lossy(reader.rest()), "the backup")?,
        })
    }
}

pub(super) fn put_row(block: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    block.put_u32_le(key.len() as u32);
    block.put_u32_le(value.len() as u32);
    block.extend_from_slice(key);
    block.extend_from_slice(value);
}

pub(super) fn read_row<'a>(
    reader: &mut FieldReader<'a>,
) -> Result<(&'a [u8], &'a [u8]), StorageError> {
    let (key_len, value_len) = (reader.u32()?, reader.u32()?);
    Ok((reader.take(key_len as usize)?, reader.take(value_len as usize)?))
}

pub(super) struct BlockWriter<'a> {
    out: &'a mut dyn Write,
    crc: u32,
    /// A buffer for the current block, so that a single call writes its header and its data.
    block: Vec<u8>,
}

impl<'a> BlockWriter<'a> {
    pub(super) fn new(out: &'a mut dyn Write, version: u32) -> Result<Self, BackupError> {
        out.write_all(&MAGIC)?;
        out.write_all(&version.to_le_bytes())?;
        Ok(Self { out, crc: 0, block: Vec::new() })
    }

    pub(super) fn block(&mut self, kind: BlockKind, data: &[u8]) -> Result<(), BackupError> {
        let mut header = [0; BLOCK_HEADER_BYTES];
        header[..KIND_AT].copy_from_slice(&(data.len() as u32).to_le_bytes());
        header[KIND_AT] = kind as u8;
        self.crc = block_crc(self.crc, &header, data);
        header[CRC_AT..].copy_from_slice(&self.crc.to_le_bytes());
        self.block.clear();
        self.block.extend_from_slice(&header);
        self.block.extend_from_slice(data);
        Ok(self.out.write_all(&self.block)?)
    }
}

fn u32_at(header: &[u8; BLOCK_HEADER_BYTES], offset: usize) -> u32 {
    u32::from_le_bytes([header[offset], header[offset + 1], header[offset + 2], header[offset + 3]])
}

fn block_crc(previous: u32, header: &[u8; BLOCK_HEADER_BYTES], data: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(previous, &header[..CRC_AT]), data)
}

#[derive(Debug)]
pub(super) struct BlockReader<R> {
    source: R,
    pub(super) version: u32,
    crc: u32,
    bytes_read: u64,
    data: Vec<u8>,
}

impl<R: Read> BlockReader<R> {
    pub(super) fn open(mut source: R) -> Result<Self, BackupError> {
        let mut header = Vec::new();
        source.by_ref().take(FILE_HEADER_BYTES as u64).read_to_end(&mut header)?;
        let Some(version) = header.strip_prefix(&MAGIC).and_then(|rest| rest.try_into().ok())
        else {
            return Err(BackupError::new("this is not a Sluice backup"));
        };
        let version = u32::from_le_bytes(version);
        if !(FIRST_VERSION..=FORMAT_VERSION).contains(&version) {
            return Err(BackupError::new(format!(
                "unsupported version {version} of the backup format (expected {FIRST_VERSION} to \
                 {FORMAT_VERSION}): restore the backup with the release that made it, or a newer \
                 one"
            )));
        }
        Ok(Self { source, version, crc: 0, bytes_read: FILE_HEADER_BYTES as u64, data: Vec::new() })
    }

    pub(super) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    pub(super) fn next(&mut self) -> Result<(BlockKind, &[u8]), BackupError> {
        let mut header = [0; BLOCK_HEADER_BYTES];
        self.read_exact(BLOCK_HEADER_BYTES)?;
        header.copy_from_slice(&self.data);
        let length = u32_at(&header, 0);
        let crc = u32_at(&header, CRC_AT);
        let start = self.bytes_read;
        self.read_exact(length as usize)?;
        self.crc = block_crc(self.crc, &header, &self.data);
        let kind = BlockKind::ALL.into_iter().find(|kind| *kind as u8 == header[KIND_AT]);
        let Some(kind) = kind.filter(|_| self.crc == crc) else {
            return Err(BackupError::new(format!("the backup is damaged at byte {start}")));
        };
        Ok((kind, &self.data))
    }

    /// Reads `length` bytes into `data`. Memory is allocated only as the data arrives, because a
    /// damaged length can be any number.
    fn read_exact(&mut self, length: usize) -> Result<(), BackupError> {
        self.data.clear();
        let read = self.source.by_ref().take(length as u64).read_to_end(&mut self.data)?;
        self.bytes_read += read as u64;
        if read < length {
            return Err(BackupError::new(format!(
                "the backup is incomplete: it ends after {} bytes",
                self.bytes_read
            )));
        }
        Ok(())
    }
}
