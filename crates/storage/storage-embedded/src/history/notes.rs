//! The history's records in the database.
//!
//! They are among the queue entries, under the queue number 0. No queue has that number, so earlier
//! releases ignore them, and backups contain them. Each value is a sequence of encoded rows.
//!
//! ```text
//! key: 0 u64 · kind u8 · block number u64 · record number u64        (big endian)
//! ```

use std::ops::Range;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use sluice_storage::{Incarnation, LogOffset, StorageError, Table, decode_leading_row};
use sluice_storage_io::{Database, Space};

use crate::queue::losses::{Cause, Place};

pub(crate) const SPACE: Space = Space::Entries;
pub(crate) const QUEUE_NUMBER: u64 = 0;
pub(crate) const ALL_BLOCKS: Range<u64> = 0..u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Header = 0,
    Block = 1,
    /// The [`Place`] of a message that the dispatcher has skipped.
    Duplicate = 2,
    Loss = 3,
    JournalPage = 4,
    SessionChange = 5,
    SubscriptionChange = 6,
    /// The *base* has the rows from before the oldest change. Its keys end in a hash.
    SessionBase = 7,
    SubscriptionBase = 8,
    /// These describe and contain the spared messages. Their keys end in a hash of the tenant.
    SparedPart = 9,
    SparedMessages = 10,
    SparedEnd = 11,
}

/// The tables that have a history, with the kinds of their changes and their base.
pub(crate) const TABLES: [(Table, Kind, Kind); 2] = [
    (Table::Sessions, Kind::SessionChange, Kind::SessionBase),
    (Table::Subscriptions, Kind::SubscriptionChange, Kind::SubscriptionBase),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The end of the last frame that the index covers.
    pub(crate) end: LogOffset,
    pub(crate) since_ms: u64,
    pub(crate) first_block: u64,
    pub(crate) next_record: u64,
    /// The rows are known for the messages from this offset on. `None` until the base is stored.
    pub(crate) rows_from: Option<LogOffset>,
}

/// Consecutive frames, and the notes that were taken while they were the newest. A note is never
/// about a later block, so both are deleted together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(crate) offset: LogOffset,
    pub(crate) bytes: u64,
    /// The highest time of a message or note.
    pub(crate) newest_ms: u64,
    /// When the oldest message was received about which the block has a routing decision.
    pub(crate) oldest_copy_ms: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Change<'a> {
    Row(#[serde(borrow)] RowNote<'a>),
    /// The unsynced rows below this offset have ended with their process.
    Restart(LogOffset),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RowNote<'a> {
    pub(crate) offset: LogOffset,
    pub(crate) time_ms: Option<u64>,
    pub(crate) is_unsynced: bool,
    pub(crate) key: &'a [u8],
    #[serde(borrow)]
    pub(crate) value: Option<&'a [u8]>,
}

/// Consecutive entries that have left a queue other than through its reader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LossNote<'a> {
    pub(crate) queue: &'a str,
    pub(crate) incarnation: Incarnation,
    pub(crate) seqs: Range<u64>,
    pub(crate) first: Place,
    pub(crate) last: Place,
    pub(crate) cause: Cause,
    pub(crate) time_ms: u64,
}

pub(crate) fn key(kind: Kind, block: u64, record: u64) -> Vec<u8> {
    [&QUEUE_NUMBER.to_be_bytes()[..], &[kind as u8], &block.to_be_bytes(), &record.to_be_bytes()]
        .concat()
}

pub(crate) fn has_kind(key: &[u8], kind: Kind) -> bool {
    key.strip_prefix(&QUEUE_NUMBER.to_be_bytes()).and_then(<[u8]>::first) == Some(&(kind as u8))
}

/// Without this record, all others are ignored and deleted.
pub(crate) fn header_key() -> Vec<u8> {
    key(Kind::Header, 0, 0)
}

/// The hash is cryptographic, because clients choose the keys of rows.
pub(crate) fn base_key(kind: Kind, row_key: &[u8]) -> Vec<u8> {
    [&QUEUE_NUMBER.to_be_bytes()[..], &[kind as u8], &Sha256::digest(row_key)[..16]].concat()
}

pub(crate) fn keys(kind: Kind, blocks: Range<u64>) -> Range<Vec<u8>> {
    key(kind, blocks.start, 0)..key(kind, blocks.end, 0)
}

pub(crate) fn all_keys() -> Range<Vec<u8>> {
    header_key()..(QUEUE_NUMBER + 1).to_be_bytes().to_vec()
}

/// Decodes the first note, and removes it from `record`.
pub(crate) fn take<'a, T: Deserialize<'a>>(record: &mut &'a [u8]) -> Result<T, StorageError> {
    let (note, rest) = decode_leading_row(record, "history")?;
    *record = rest;
    Ok(note)
}

/// Calls `take_one` until it has [taken](take) all notes of these blocks, in order.
pub(crate) fn scan(
    database: &dyn Database,
    kind: Kind,
    blocks: Range<u64>,
    take_one: &mut dyn FnMut(&mut &[u8]) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let keys = keys(kind, blocks);
    database.scan(SPACE, &keys.start, &keys.end, &mut |_, mut record| {
        while !record.is_empty() {
            take_one(&mut record)?;
        }
        Ok(true)
    })
}
