//! Parses one file of fjall's journal.
//!
//! ```text
//! batch: 1 · item count u32 · sequence number u64 · items · 3 · XXH3 of the items u64 · "FJL" 3
//! item:  2 · value type u8 · compression u8 · keyspace u64 · key length u16 · value length u32
//!        · stored length u32 · key · value
//! ```
//! The checksum does not cover the sequence number.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;

use bytes::Buf;
use xxhash_rust::xxh3::Xxh3Default;

use super::table::decompress;

const TAG_START: u8 = 1;
const TAG_ITEM: u8 = 2;
const TAG_END: u8 = 3;
const TRAILER: [u8; 4] = *b"FJL\x03";
const START_BYTES: usize = 1 + 4 + 8;
const END_BYTES: usize = 1 + 8 + TRAILER.len();
const ITEM_HEADER_BYTES: usize = 1 + 1 + 1 + 8 + 2 + 4 + 4;
const READ_BYTES: usize = 64 << 10;

/// A key and its new value, or `None` if the key was deleted.
pub(super) type Change = (Vec<u8>, Option<Vec<u8>>);

/// Passes the position and the sequence number of each valid batch to `found`. Returns whether
/// anything but unwritten space follows the last one.
pub(super) fn find_batches(
    file: impl Read + Seek,
    found: &mut dyn FnMut(Range<u64>, u64),
) -> io::Result<bool> {
    let mut file = BufReader::with_capacity(READ_BYTES, file);
    let (mut at, mut has_remains) = (0, false);
    while let Some(&first) = file.fill_buf()?.first() {
        has_remains |= first != 0;
        match check_batch(&mut file) {
            Ok(Some(batch)) => {
                has_remains = !batch.is_valid;
                if batch.is_valid {
                    found(at..at + batch.len, batch.seqno);
                }
                // Do not search a damaged batch whose end is known: a client's message in it could
                // look like a batch.
                at += batch.len;
                continue;
            }
            Ok(None) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(error),
        }
        let consumed = file.stream_position()? - at;
        file.seek_relative(1 - consumed.cast_signed())?;
        at += file.skip_until(TAG_START)? as u64;
        if !file.fill_buf()?.is_empty() {
            // Unlike `seek`, this keeps the buffer.
            file.seek_relative(-1)?;
        }
    }
    Ok(has_remains)
}

struct CheckedBatch {
    len: u64,
    seqno: u64,
    is_valid: bool,
}

/// Returns `None` if the bytes do not have the structure of a batch.
fn check_batch(file: &mut impl Read) -> io::Result<Option<CheckedBatch>> {
    let mut start = &read::<START_BYTES>(file)?[..];
    if start.get_u8() != TAG_START {
        return Ok(None);
    }
    let (items, seqno) = (start.get_u32_le(), start.get_u64_le());
    let mut len = (START_BYTES + END_BYTES) as u64;
    let mut hash = Xxh3Default::new();
    for _ in 0..items {
        let bytes = read(file)?;
        let Some(item) = ItemHeader::decode(&bytes) else { return Ok(None) };
        hash.update(&bytes);
        let mut data = file.take(item.key_len + item.stored_len);
        len += ITEM_HEADER_BYTES as u64 + io::copy(&mut data, &mut hash)?;
    }
    let mut end = &read::<END_BYTES>(file)?[..];
    let (tag, checksum) = (end.get_u8(), end.get_u64_le());
    // fjall reserves the highest bit of a sequence number.
    let is_valid = checksum == hash.digest() && seqno >> 63 == 0;
    Ok((tag == TAG_END && end == TRAILER).then_some(CheckedBatch { len, seqno, is_valid }))
}

/// Reads the changes to one keyspace from a batch that [`find_batches`] has found.
pub(super) fn read_changes(
    mut file: impl Read + Seek,
    bytes: &Range<u64>,
    keyspace: u64,
) -> io::Result<Vec<Change>> {
    file.seek(SeekFrom::Start(bytes.start + START_BYTES as u64))?;
    let items_len = bytes.end - bytes.start - (START_BYTES + END_BYTES) as u64;
    let mut items = BufReader::new(file.take(items_len));
    let mut changes = Vec::new();
    while !items.fill_buf()?.is_empty() {
        let item = ItemHeader::decode(&read(&mut items)?).ok_or(io::ErrorKind::InvalidData)?;
        let (mut key, mut value) = (Vec::new(), Vec::new());
        items.by_ref().take(item.key_len).read_to_end(&mut key)?;
        items.by_ref().take(item.stored_len).read_to_end(&mut value)?;
        if item.keyspace == keyspace {
            if item.is_compressed {
                value = decompress(&value, item.value_len).ok_or(io::ErrorKind::InvalidData)?;
            }
            changes.push((key, (!item.is_deletion).then_some(value)));
        }
    }
    Ok(changes)
}

struct ItemHeader {
    is_deletion: bool,
    is_compressed: bool,
    keyspace: u64,
    key_len: u64,
    value_len: u32,
    stored_len: u64,
}

impl ItemHeader {
    /// Accepts only insertions and deletions, because Sluice writes no other items.
    fn decode(bytes: &[u8; ITEM_HEADER_BYTES]) -> Option<Self> {
        let [TAG_ITEM, value_type @ (0 | 1), compression @ (0 | 1), rest @ ..] = *bytes else {
            return None;
        };
        let mut rest = &rest[..];
        let header = Self {
            is_deletion: value_type == 1,
            is_compressed: compression == 1,
            keyspace: rest.get_u64_le(),
            key_len: rest.get_u16_le().into(),
            value_len: rest.get_u32_le(),
            stored_len: rest.get_u32_le().into(),
        };
        (header.key_len > 0).then_some(header)
    }
}

fn read<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes)?;
    Ok(bytes)
}
