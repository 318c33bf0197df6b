//! The encoding of records in the database that checkpoints write to. Each record starts with a
//! version, and an unknown version is an error.

use std::collections::VecDeque;

use bytes::BufMut;
use sluice_storage::{
    FieldReader, Incarnation, LogIncarnation, LogOffset, Position, SeqSet, SourceId, StorageError,
    put_varint,
};

use super::chunks::Chunk;
use super::format::{
    new_record, open_record, put_difference, put_id_range, read_difference, read_id_range,
};
use super::queue_meta::QueueMeta;
use super::version_1;

pub(super) const CHECKPOINT_KEY: &[u8] = b"checkpoint";

/// How much of the log the database covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Checkpoint {
    /// The incarnation of the log.
    pub(super) log: LogIncarnation,
    /// The database contains the changes to tables and queues from all log records below this
    /// offset. For subscriptions and retained messages, it contains those below `committed`
    /// instead.
    pub(super) applied: LogOffset,
    /// The log offset of the dispatcher's last commit. `state` is the dispatcher's state at that
    /// offset. `committed` can be above `applied`, because the log and the dispatcher keep running
    /// while a checkpoint reads the two offsets.
    pub(super) committed: LogOffset,
    pub(super) state: Vec<u8>,
    /// Set by a clean shutdown: no message was sent to a client after this checkpoint.
    pub(super) clean: bool,
}

impl Checkpoint {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = new_record(32 + self.state.len());
        out.put_u64_le(self.log.get());
        out.put_u64_le(self.applied.get());
        out.put_u64_le(self.committed.get());
        out.push(u8::from(self.clean));
        out.extend_from_slice(&self.state);
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let mut reader = open_record("checkpoint record", bytes)?;
        Ok(Self {
            log: LogIncarnation::new(reader.u64()?),
            applied: LogOffset::new(reader.u64()?),
            committed: LogOffset::new(reader.u64()?),
            clean: reader.u8()? == 1,
            state: reader.rest().to_vec(),
        })
    }
}

// === rows ===

/// Encodes the value of a table row, and the log offset at which the row was written.
pub(super) fn row_record(offset: LogOffset, value: &[u8]) -> Vec<u8> {
    let mut out = new_record(9 + value.len());
    out.put_u64_le(offset.get());
    out.extend_from_slice(value);
    out
}

/// Returns the log offset and the value of a table row.
pub(super) fn read_row(bytes: &[u8]) -> Result<(LogOffset, &[u8]), StorageError> {
    let mut reader = open_record("table row", bytes)?;
    Ok((LogOffset::new(reader.u64()?), reader.rest()))
}

// === queues ===

const QUEUE_VERSION: u8 = 3;
const LIST_VERSION: u8 = 2;
/// The earlier versions of a queue record and of a separate list. Their chunks have no `originals`.
const UNLINKED_QUEUE_VERSION: u8 = 2;
const UNLINKED_LIST_VERSION: u8 = 1;
// The values for `QueueMeta::has_reader`.
const NO_READER: u64 = u64::MAX;
const HAS_READER: u64 = u64::MAX - 1;
/// Each queue has a list of its chunks (the records that store its entries). A list of up to this
/// many chunks is part of the queue record. A longer list has its own record, which is written only
/// when the list changes.
const MAX_SHORT_LIST_CHUNKS: usize = 8;
/// Replaces the number of chunks in a queue record if the list has its own record.
const SEPARATE_LIST: u8 = u8::MAX;

pub(super) fn queue_record(meta: &QueueMeta, chunks: &VecDeque<Chunk>) -> Vec<u8> {
    let mut out = Vec::with_capacity(128);
    out.push(QUEUE_VERSION);
    out.put_u64_le(meta.number);
    out.put_u64_le(meta.incarnation.get());
    out.put_u64_le(meta.next_seq);
    out.put_u64_le(meta.sent_below);
    out.push(u8::from(meta.sent_below_exact));
    out.put_u64_le(if meta.has_reader { HAS_READER } else { NO_READER });
    // The log location (`SourceId`) of the last message that was added from each log partition.
    // The queue uses it to skip duplicates during a replay.
    out.put_u32_le(meta.last_sources.len() as u32);
    for last in &meta.last_sources {
        out.put_u64_le(last.incarnation.get());
        out.put_u32_le(last.position.partition);
        out.put_u64_le(last.position.offset.get());
        out.put_u32_le(last.index);
    }
    out.put_u32_le(meta.id_ranges.len() as u32);
    meta.id_ranges.iter().for_each(|range| put_id_range(&mut out, range));
    out.put_u32_le(meta.unacked.iter().count() as u32);
    for (start, end) in meta.unacked.iter() {
        out.put_u64_le(start);
        out.put_u64_le(end);
    }
    out.put_u32_le(meta.pubrecs.len() as u32);
    meta.pubrecs.iter().for_each(|seq| out.put_u64_le(*seq));
    // `supported_from`: see `read_short_list`.
    out.put_u64_le(0);
    match has_short_list(chunks) {
        true => {
            out.push(chunks.len() as u8);
            put_chunks(&mut out, chunks);
        }
        false => out.push(SEPARATE_LIST),
    }
    // Each extent is a range of consecutive messages: the sequence number after its last message,
    // and the total size of its messages. The queue uses extents to enforce its size limit.
    for (end, bytes) in meta.extents.iter() {
        out.put_u64_le(end);
        out.put_u64_le(bytes);
    }
    out
}

/// Whether the queue record contains the list of chunks.
pub(super) fn has_short_list(chunks: &VecDeque<Chunk>) -> bool {
    chunks.len() <= MAX_SHORT_LIST_CHUNKS
}

/// Decodes a queue record. The list of chunks is `None` if it has its own record.
pub(super) fn read_queue(
    bytes: &[u8],
) -> Result<(QueueMeta, Option<VecDeque<Chunk>>), StorageError> {
    let version = match bytes.first() {
        Some(&earlier @ (version_1::VERSION | UNLINKED_QUEUE_VERSION)) => earlier,
        _ => QUEUE_VERSION,
    };
    let is_version_1 = version == version_1::VERSION;
    let mut reader = FieldReader::open("queue record", bytes, version)?;
    let mut meta = QueueMeta {
        number: reader.u64()?,
        incarnation: Incarnation::new(reader.u64()?),
        next_seq: reader.u64()?,
        sent_below: reader.u64()?,
        sent_below_exact: reader.u8()? == 1,
        is_version_1,
        ..QueueMeta::default()
    };
    // In version 1, this is the lowest log offset that an entry points to.
    meta.has_reader = reader.u64()? == HAS_READER;
    for _ in 0..reader.u32()? {
        let incarnation = LogIncarnation::new(reader.u64()?);
        let position = Position { partition: reader.u32()?, offset: LogOffset::new(reader.u64()?) };
        meta.last_sources.push(SourceId { incarnation, position, index: reader.u32()? });
    }
    for _ in 0..reader.u32()? {
        meta.id_ranges.push_back(read_id_range(&mut reader)?);
    }
    let mut unacked = SeqSet::default();
    let mut previous_end = 0;
    for _ in 0..reader.u32()? {
        let (start, end) = (reader.u64()?, reader.u64()?);
        if start < previous_end || end <= start || end > meta.next_seq {
            return Err(reader.damaged("the sequence numbers are not in order"));
        }
        unacked.extend(start, end - start);
        previous_end = end;
    }
    meta.unacked = unacked;
    for _ in 0..reader.u32()? {
        meta.pubrecs.insert(reader.u64()?);
    }
    let chunks = match is_version_1 {
        // The conversion creates the list before anything reads the queue.
        true => Some(VecDeque::new()),
        false => read_short_list(&mut reader, &meta, version == QUEUE_VERSION)?,
    };
    while !reader.is_empty() {
        meta.extents.push(reader.u64()?, reader.u64()?);
    }
    Ok((meta, chunks))
}

/// Reads the list of chunks in a queue record. Returns `None` if the list has its own record.
fn read_short_list(
    reader: &mut FieldReader<'_>,
    meta: &QueueMeta,
    is_linked: bool,
) -> Result<Option<VecDeque<Chunk>>, StorageError> {
    // The list omits the entries below this sequence number. Every release writes 0.
    let supported_from = reader.u64()?;
    if meta.unacked.first().is_some_and(|first| first < supported_from) {
        return Err(reader.damaged("the format of its entries is not supported"));
    }
    match reader.u8()? {
        SEPARATE_LIST => Ok(None),
        count => read_chunks(reader, usize::from(count), is_linked).map(Some),
    }
}

/// Encodes a list of chunks. Each field is stored as its difference from the same field of the
/// previous chunk.
fn put_chunks(out: &mut Vec<u8>, chunks: &VecDeque<Chunk>) {
    let mut last = Chunk::new(0, LogOffset::ZERO);
    for chunk in chunks {
        put_varint(out, chunk.first - last.first);
        put_difference(out, chunk.min_offset.get(), last.min_offset.get());
        // No frame has offset 0.
        let (lowest, highest) = chunk.originals.unwrap_or_default();
        put_varint(out, lowest.get());
        put_varint(out, highest - lowest);
        last = *chunk;
    }
}

/// Reads up to `max_count` chunks, or fewer if the record ends first.
fn read_chunks(
    reader: &mut FieldReader<'_>,
    max_count: usize,
    is_linked: bool,
) -> Result<VecDeque<Chunk>, StorageError> {
    let mut chunks = VecDeque::new();
    let mut last = Chunk::new(0, LogOffset::ZERO);
    while chunks.len() < max_count && !reader.is_empty() {
        last.first = last.first.saturating_add(reader.varint()?);
        last.min_offset = LogOffset::new(read_difference(reader, last.min_offset.get())?);
        if is_linked {
            let lowest = reader.varint()?;
            let highest = lowest.saturating_add(reader.varint()?);
            last.originals =
                (lowest > 0).then(|| (LogOffset::new(lowest), LogOffset::new(highest)));
        }
        chunks.push_back(last);
    }
    Ok(chunks)
}

/// The key of a separate list of chunks. It uses the sequence number 0, which no entry has.
pub(super) fn chunk_list_key(number: u64) -> Vec<u8> {
    chunk_key(number, 0)
}

pub(super) fn chunk_list_record(chunks: &VecDeque<Chunk>) -> Vec<u8> {
    let mut out = vec![LIST_VERSION];
    put_chunks(&mut out, chunks);
    out
}

pub(super) fn read_chunk_list(bytes: &[u8]) -> Result<VecDeque<Chunk>, StorageError> {
    let is_linked = bytes.first() != Some(&UNLINKED_LIST_VERSION);
    let version = if is_linked { LIST_VERSION } else { UNLINKED_LIST_VERSION };
    let mut reader = FieldReader::open("list of queue chunks", bytes, version)?;
    read_chunks(&mut reader, usize::MAX, is_linked)
}

// === chunk keys ===

/// The key of the chunk that starts at `seq` in the queue with this `number`. It is big endian, so
/// that the chunks of a queue sort by sequence number.
pub(super) fn chunk_key(number: u64, seq: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(16);
    key.put_u64(number);
    key.put_u64(seq);
    key
}

pub(super) fn chunk_queue_number(key: &[u8]) -> Result<u64, StorageError> {
    let number = key.first_chunk().copied().map(u64::from_be_bytes);
    number.ok_or_else(|| StorageError::Damaged("queue entry: the key is too short".into()))
}

pub(super) fn chunk_first_seq(key: &[u8]) -> Result<u64, StorageError> {
    let seq = key.get(8..16).and_then(|seq| seq.try_into().ok()).map(u64::from_be_bytes);
    seq.ok_or_else(|| StorageError::Damaged("queue entry: the key is too short".into()))
}
