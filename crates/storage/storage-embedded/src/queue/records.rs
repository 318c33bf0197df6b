//! The records in the database that describe a queue and list its chunks. Each record starts with a
//! version, and an unknown version is an error.

use std::collections::VecDeque;

use bytes::BufMut;
use sluice_storage::{
    FieldReader, Incarnation, LogIncarnation, LogOffset, Position, QueueKey, SeqSet, SourceId,
    StorageError, put_varint,
};
use sluice_storage_io::{Database, Space};

use super::meta::QueueMeta;
use crate::chunks::{Chunk, version_1};
use crate::format::{key_bytes, put_difference, put_id_range, read_difference, read_id_range};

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

pub(crate) fn queue_record(meta: &QueueMeta, chunks: &VecDeque<Chunk>) -> Vec<u8> {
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
pub(crate) fn has_short_list(chunks: &VecDeque<Chunk>) -> bool {
    chunks.len() <= MAX_SHORT_LIST_CHUNKS
}

/// Decodes a queue record. The list of chunks is `None` if it has its own record.
pub(crate) fn read_queue(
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

/// The queue as the database has it, unless the record belongs to another one with this key.
pub(crate) fn stored_queue(
    database: &dyn Database,
    key: &QueueKey,
    number: u64,
) -> Result<Option<QueueMeta>, StorageError> {
    let record = database.get(Space::Queues, &key_bytes(key))?;
    let stored = record.as_deref().map(read_queue).transpose()?;
    Ok(stored.map(|(meta, _)| meta).filter(|meta| meta.number == number))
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

pub(crate) fn chunk_list_record(chunks: &VecDeque<Chunk>) -> Vec<u8> {
    let mut out = vec![LIST_VERSION];
    put_chunks(&mut out, chunks);
    out
}

pub(crate) fn read_chunk_list(bytes: &[u8]) -> Result<VecDeque<Chunk>, StorageError> {
    let is_linked = bytes.first() != Some(&UNLINKED_LIST_VERSION);
    let version = if is_linked { LIST_VERSION } else { UNLINKED_LIST_VERSION };
    let mut reader = FieldReader::open("list of queue chunks", bytes, version)?;
    read_chunks(&mut reader, usize::MAX, is_linked)
}
