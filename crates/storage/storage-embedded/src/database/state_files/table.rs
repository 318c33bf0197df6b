//! Reads a table file of fjall block by block, without its index, and skips damaged blocks.
//!
//! The file begins with the blocks of rows, in order of their keys. The index, the filter and the
//! metadata follow. The header and the data of each block have their own checksums.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};

use lsm_tree::coding::Decode;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{InternalValue, Slice};
use xxhash_rust::xxh3::xxh3_128;

/// The first byte of a block's header.
const MAGIC_START: u8 = lsm_tree::file::MAGIC_BYTES[0];
/// LZ4 cannot shrink data by more than this factor.
const MAX_COMPRESSION_RATIO: usize = 255;

pub(super) fn decompress(stored: &[u8], len: u32) -> Option<Vec<u8>> {
    let len = len as usize;
    if len / MAX_COMPRESSION_RATIO > stored.len() {
        return None;
    }
    lz4_flex::block::decompress(stored, len).ok().filter(|data| data.len() == len)
}

pub(super) struct TableReader<R>(BufReader<R>);

struct FoundBlock {
    kind: BlockType,
    /// Unreadable bytes precede the block.
    follows_gap: bool,
    /// `None` if the block is damaged, or of a kind that has no rows.
    rows: Option<Vec<InternalValue>>,
}

/// The unreadable rows of a table file.
#[derive(Debug, Default)]
pub(crate) struct LostRows {
    /// The readable keys next to the lost ones.
    pub(crate) after: Option<Slice>,
    pub(crate) before: Option<Slice>,
    /// The lowest sequence number in the file, if its metadata is readable.
    pub(crate) oldest_seqno: Option<u64>,
}

impl<R: Read + Seek> TableReader<R> {
    pub(super) fn new(file: R) -> Self {
        Self(BufReader::new(file))
    }

    /// All readable rows, including deletions and older versions.
    pub(super) fn rows(mut self) -> impl Iterator<Item = io::Result<InternalValue>> {
        let mut rows = Vec::new().into_iter();
        std::iter::from_fn(move || {
            while rows.len() == 0 {
                match self.next_block().transpose()? {
                    Ok(block) if block.kind != BlockType::Data => return None,
                    Ok(block) => rows = block.rows.unwrap_or_default().into_iter(),
                    Err(error) => return Some(Err(error)),
                }
            }
            rows.next().map(Ok)
        })
        .fuse()
    }

    /// Returns `None` if all rows are readable.
    pub(super) fn lost_rows(mut self) -> io::Result<Option<LostRows>> {
        let (mut lost, mut last_key) = (None::<LostRows>, None);
        let mut block = self.next_block()?;
        loop {
            let is_damaged = block.as_ref().is_none_or(|block| {
                block.follows_gap || (block.kind == BlockType::Data && block.rows.is_none())
            });
            if is_damaged {
                let after = lost.map_or(last_key.clone(), |lost| lost.after);
                lost = Some(LostRows { after, ..LostRows::default() });
            }
            let Some(data) = block.take_if(|block| block.kind == BlockType::Data) else { break };
            for row in data.rows.into_iter().flatten() {
                if let Some(lost) = &mut lost {
                    lost.before.get_or_insert_with(|| row.key.user_key.clone());
                }
                last_key = Some(row.key.user_key);
            }
            block = self.next_block()?;
        }
        while block.as_ref().is_some_and(|block| block.kind != BlockType::Meta) {
            block = self.next_block()?;
        }
        let metadata = block.and_then(|block| block.rows).unwrap_or_default();
        let oldest = metadata.iter().find(|row| &*row.key.user_key == b"seqno#min");
        let oldest_seqno =
            oldest.and_then(|row| row.value.first_chunk().copied()).map(u64::from_le_bytes);
        Ok(lost.map(|lost| LostRows { oldest_seqno, ..lost }))
    }

    fn next_block(&mut self) -> io::Result<Option<FoundBlock>> {
        let mut follows_gap = false;
        let header = loop {
            let mut bytes = [0; Header::serialized_len()];
            match self.0.read_exact(&mut bytes) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                read => read?,
            }
            if let Ok(header) = Header::decode_from(&mut &bytes[..]) {
                break header;
            }
            follows_gap = true;
            self.0.seek_relative(1 - bytes.len() as i64)?;
            self.0.skip_until(MAGIC_START)?;
            self.0.seek(SeekFrom::Current(-1))?;
        };
        let mut stored = Vec::new();
        self.0.by_ref().take(header.data_length.into()).read_to_end(&mut stored)?;
        let kind = header.block_type;
        let has_rows = matches!(kind, BlockType::Data | BlockType::Meta)
            && xxh3_128(&stored) == header.checksum.into_u128();
        Ok(Some(FoundBlock { kind, follows_gap, rows: has_rows.then(|| decode(header, stored)) }))
    }
}

fn decode(header: Header, stored: Vec<u8>) -> Vec<InternalValue> {
    // Only the file's metadata says whether blocks are compressed. But a plain block is never valid
    // LZ4: its first byte, a value type, would mean a reference to earlier data.
    let data = decompress(&stored, header.uncompressed_length).unwrap_or(stored);
    let block = DataBlock::new(Block { header, data: data.into() });
    block.iter().map(|item| item.materialize(block.as_slice())).collect()
}
