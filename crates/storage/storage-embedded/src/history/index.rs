//! The blocks of the history, and the notes that are not stored yet.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use sluice_storage::{HistoryPolicy, LogOffset, StorageError, decode_row, encode_row};
use sluice_storage_io::Database;

use super::notes::{self, Block, Header, Kind, SPACE};
use crate::queue::losses::Place;

/// A block ends at this size, or with its minute. One step of a reader covers at most one block.
const BLOCK_BYTES: u64 = 512 << 10;
const BLOCK_MS: u64 = 60_000;
/// The history ends where it would have more duplicates than this, because they are in memory.
const MAX_DUPLICATES: usize = 200_000;
/// What the database adds to each record, including the key.
const RECORD_BYTES: u64 = 48;

#[derive(Debug, Default)]
pub(crate) struct Index {
    header: Header,
    saved_header: Option<Header>,
    blocks: VecDeque<Block>,
    bytes: u64,
    /// The blocks beyond this size are the margin.
    max_visible_bytes: Option<u64>,
    duplicates: BTreeSet<Place>,
    /// The number of the first block that has changed since it was saved.
    changed_from: Option<u64>,
    /// By block number and kind.
    unsaved: Vec<(u64, Kind, Vec<u8>)>,
    unsaved_bytes: u64,
}

/// The newest blocks that are within the size limit. Reads begin only in these.
pub(crate) struct Visible {
    pub(crate) start: LogOffset,
    pub(crate) since_ms: u64,
    pub(crate) bytes: u64,
}

impl Index {
    pub(crate) fn new(end: LogOffset, since_ms: u64) -> Self {
        Self { header: Header { end, since_ms, ..Header::default() }, ..Self::default() }
    }

    pub(crate) fn load(database: &dyn Database) -> Result<Option<Self>, StorageError> {
        let Some(record) = database.get(SPACE, &notes::header_key())? else { return Ok(None) };
        let mut index = Self { header: decode_row(&record, "history")?, ..Self::default() };
        let kept = index.header.first_block..u64::MAX;
        notes::scan(database, Kind::Block, kept.clone(), &mut |record| {
            notes::take(record).map(|block| index.blocks.push_back(block))
        })?;
        notes::scan(database, Kind::Duplicate, kept, &mut |record| {
            notes::take(record).map(|place| _ = index.duplicates.insert(place))
        })?;
        index.bytes = index.blocks.iter().map(|block| block.bytes).sum();
        Ok(Some(index))
    }

    pub(crate) fn header(&self) -> Header {
        self.header
    }

    pub(crate) fn start(&self) -> LogOffset {
        self.blocks.front().map_or(self.header.end, |block| block.offset)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn visible(&self) -> Visible {
        let (mut since_ms, mut bytes) = (self.header.since_ms, self.bytes);
        for block in &self.blocks {
            if self.max_visible_bytes.is_none_or(|max| bytes <= max) {
                return Visible { start: block.offset, since_ms, bytes };
            }
            since_ms = since_ms.max(block.newest_ms.saturating_add(1));
            bytes -= block.bytes;
        }
        Visible { start: self.header.end, since_ms, bytes }
    }

    pub(crate) fn unsaved_bytes(&self) -> u64 {
        self.unsaved_bytes
    }

    /// The blocks from the one that contains `offset` on, with their numbers and offsets.
    pub(crate) fn blocks_from(
        &self,
        offset: LogOffset,
    ) -> impl Iterator<Item = (u64, Range<LogOffset>, &Block)> {
        let first = self.blocks.partition_point(|block| block.offset <= offset).saturating_sub(1);
        (first..self.blocks.len()).map(|at| {
            let end = self.blocks.get(at + 1).map_or(self.header.end, |next| next.offset);
            (self.header.first_block + at as u64, self.blocks[at].offset..end, &self.blocks[at])
        })
    }

    pub(crate) fn duplicates_in(&self, offsets: &Range<LogOffset>) -> BTreeSet<Place> {
        let following = self.duplicates.range((offsets.start, 0)..);
        following.take_while(|(offset, _)| *offset < offsets.end).copied().collect()
    }

    // === changes ===

    /// Returns the newest block, after adding to it. `time_ms` is 0 if there is no time.
    fn grow(&mut self, bytes: u64, time_ms: u64) -> (u64, &mut Block) {
        let has_ended = |last: &Block| {
            last.bytes >= BLOCK_BYTES || time_ms / BLOCK_MS > last.newest_ms / BLOCK_MS
        };
        if self.blocks.back().is_none_or(has_ended) {
            let offset = self.header.end;
            self.blocks.push_back(Block {
                offset,
                bytes: 0,
                newest_ms: 0,
                oldest_copy_ms: u64::MAX,
            });
        }
        let at = self.blocks.len() - 1;
        let (number, block) = (self.header.first_block + at as u64, &mut self.blocks[at]);
        self.changed_from.get_or_insert(number);
        self.bytes += bytes;
        block.bytes += bytes;
        block.newest_ms = block.newest_ms.max(time_ms);
        (number, block)
    }

    pub(crate) fn add_frame(&mut self, offsets: Range<LogOffset>, time_ms: u64, is_decision: bool) {
        let (_, block) = self.grow(offsets.end - offsets.start, time_ms);
        if is_decision {
            block.oldest_copy_ms = block.oldest_copy_ms.min(time_ms);
        }
        self.header.end = offsets.end;
    }

    /// The log has no frames between the last one and `end`.
    pub(crate) fn extend_to(&mut self, end: LogOffset) {
        self.header.end = self.header.end.max(end);
    }

    pub(crate) fn add_note(&mut self, kind: Kind, note: &[u8], time_ms: u64) {
        let (block, _) = self.grow(note.len() as u64, time_ms);
        self.unsaved_bytes += note.len() as u64;
        let mut of_block = self.unsaved.iter_mut().rev().take_while(|record| record.0 == block);
        match of_block.find(|record| record.1 == kind) {
            Some((.., record)) => record.extend_from_slice(note),
            None => {
                self.unsaved.push((block, kind, note.to_vec()));
                self.grow(RECORD_BYTES, time_ms);
            }
        }
    }

    pub(crate) fn add_duplicate(&mut self, place: Place) {
        if place.0 >= self.start() && self.duplicates.insert(place) {
            self.add_note(Kind::Duplicate, &encode_row(&place), 0);
        }
    }

    pub(crate) fn set_rows_from(&mut self, offset: LogOffset) {
        self.header.rows_from = Some(offset);
    }

    pub(crate) fn set_max_visible_bytes(&mut self, bytes: u64) {
        self.max_visible_bytes = Some(bytes);
    }

    /// Whether the index exceeds this size, or will soon have too many duplicates. If so, its oldest
    /// block has ended.
    pub(crate) fn is_nearly_over(&self, max_bytes: u64) -> bool {
        self.bytes > max_bytes.max(BLOCK_BYTES) || self.duplicates.len() > MAX_DUPLICATES / 2
    }

    /// Has no effect unless this is the number of the oldest block.
    pub(crate) fn remove_block(&mut self, number: u64) {
        if self.header.first_block == number
            && let Some(Block { bytes, newest_ms, .. }) = self.blocks.pop_front()
        {
            self.bytes -= bytes;
            self.header.first_block += 1;
            self.header.since_ms = self.header.since_ms.max(newest_ms.saturating_add(1));
            let start = self.start();
            self.duplicates = self.duplicates.split_off(&(start, 0));
        }
    }

    pub(crate) fn apply_limits(&mut self, policy: &HistoryPolicy, now_ms: u64) {
        self.set_max_visible_bytes(policy.max_bytes);
        let stored = policy.with_margin();
        self.trim(LogOffset::ZERO, stored.oldest_ms(now_ms), stored.max_bytes);
    }

    /// Removes the oldest blocks until the others are within these limits.
    pub(crate) fn trim(&mut self, min_offset: LogOffset, oldest_ms: u64, max_bytes: u64) {
        while let Some(&Block { offset, newest_ms, .. }) = self.blocks.front()
            && (offset < min_offset
                || newest_ms < oldest_ms
                || self.bytes > max_bytes
                || self.duplicates.len() > MAX_DUPLICATES)
        {
            self.remove_block(self.header.first_block);
        }
    }

    /// Returns the keys and values that have changed. They must be stored atomically.
    pub(crate) fn take_unsaved(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut records = Vec::new();
        for (block, kind, record) in std::mem::take(&mut self.unsaved) {
            records.push((notes::key(kind, block, self.header.next_record), record));
            self.header.next_record += 1;
        }
        self.unsaved_bytes = 0;
        let first = self.header.first_block;
        let changed_from = self.changed_from.take().unwrap_or(u64::MAX).max(first);
        for number in changed_from..first + self.blocks.len() as u64 {
            let block = encode_row(&self.blocks[(number - first) as usize]);
            records.push((notes::key(Kind::Block, number, 0), block.into()));
        }
        if self.saved_header.replace(self.header) != Some(self.header) {
            records.push((notes::header_key(), encode_row(&self.header).into()));
        }
        records
    }
}
