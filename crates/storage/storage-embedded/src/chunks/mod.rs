//! The entries of one queue in packed form. A chunk typically holds hundreds of entries, and is
//! stored as one record in the database. Most entries are a pointer into the log and take a few
//! bytes, so a long queue needs little memory, and storing or trimming it is cheap.
//!
//! The last chunk of a queue may be *open*: it receives further entries, and a checkpoint rewrites
//! it if it has grown. All others are *closed*. A chunk is deleted when all its entries are
//! acknowledged.

pub(crate) mod cold_read;
pub(crate) mod entry;
pub(crate) mod version_1;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{FieldReader, GroupId, LogOffset, SeqSet, StorageError, put_varint};

use self::entry::{ChunkEntry, MessageLocation};
use crate::format::{put_difference, read_difference};

/// A chunk is closed when it has `max(FULL_ENTRIES, number of chunks in the queue)` entries.
/// [`MIN_CLOSED_ENTRIES`] is raised in the same way. Chunks thus grow with the queue, so that even
/// a very long queue has few of them.
const FULL_ENTRIES: usize = 512;
/// A checkpoint closes the open chunk if it has this many entries. Otherwise, the next checkpoint
/// would write all of them again.
const MIN_CLOSED_ENTRIES: usize = 64;
/// A chunk of this size is closed, too: entries that contain their message can be large.
const FULL_BYTES: usize = 64 << 10;

const CHUNK_VERSION: u8 = 2;

// Each entry starts with a byte that holds its QoS and the following flags.
const QOS_MASK: u8 = 0b11;
const RETAIN: u8 = 1 << 2;
/// The expiry time follows.
const EXPIRES: u8 = 1 << 3;
/// Subscription identifiers follow. Without this flag, they are those of the previous entry.
const IDS: u8 = 1 << 4;
/// The ID of a shared group follows.
const GROUP: u8 = 1 << 5;
/// The message follows. Without this flag, a pointer into the log follows.
const INLINE: u8 = 1 << 6;
/// The pointer is followed by the place of the original message.
const ORIGINAL: u8 = 1 << 7;
/// This value in the QoS bits marks a gap: the number of skipped sequence numbers follows.
const GAP: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    /// The sequence number of the first entry. It is also the chunk's key.
    pub(crate) first: u64,
    /// No entry of the chunk has its `location` below this log offset.
    pub(crate) min_offset: LogOffset,
    /// The lowest and the highest offset of an entry's `original`. These come in any order.
    pub(crate) originals: Option<(LogOffset, LogOffset)>,
}

impl Chunk {
    pub(crate) fn new(first: u64, min_offset: LogOffset) -> Self {
        Self { first, min_offset, originals: None }
    }

    pub(crate) fn add_original(&mut self, offset: LogOffset) {
        let (lowest, highest) = self.originals.unwrap_or((offset, offset));
        self.originals = Some((lowest.min(offset), highest.max(offset)));
    }
}

/// A closed chunk that is not in the database yet.
#[derive(Debug)]
struct ClosedChunk {
    first: u64,
    bytes: Bytes,
    /// The database may contain an earlier version.
    maybe_stored: bool,
    /// A checkpoint is writing this chunk to the database.
    being_written: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Chunks {
    /// All chunks, stored or not, in order.
    list: VecDeque<Chunk>,
    /// All entries below this sequence number are in a chunk.
    end: u64,
    closed: VecDeque<ClosedChunk>,
    closed_bytes: usize,
    /// The last chunk of the list, if it is open.
    open: Option<Box<OpenChunk>>,
    /// Chunks to delete from the database.
    deleted: Vec<Chunk>,
    /// The list differs from the stored one.
    list_changed: bool,
    /// The lowest offset that the entries since [`Self::take_lowest_added`] point to.
    lowest_added: Option<LogOffset>,
}

/// The locations of the chunks that are needed to read one page of a queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct PageSources {
    /// The key and the record of each chunk that must be read from memory.
    pub(crate) in_memory: Vec<(u64, Bytes)>,
    /// The keys of the first and the last chunk that must be read from the database.
    pub(crate) stored: Option<(u64, u64)>,
}

impl Chunks {
    /// The chunks of a queue that was loaded from the database.
    pub(crate) fn stored(list: VecDeque<Chunk>, end: u64) -> Self {
        Self { list, end, ..Self::default() }
    }

    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    pub(crate) fn list(&self) -> &VecDeque<Chunk> {
        &self.list
    }

    /// The size of the closed chunks that are not stored yet, plus the bytes added to the open
    /// chunk since it was last stored.
    pub(crate) fn unstored_bytes(&self) -> usize {
        self.closed_bytes + self.open.as_ref().map_or(0, |open| open.body.len() - open.stored_bytes)
    }

    // === adding ===

    /// Adds an entry. `seq` must be higher than that of all other entries.
    pub(crate) fn push(&mut self, seq: u64, entry: &ChunkEntry) {
        let open = self.open.get_or_insert_with(|| {
            let min_offset = match &entry.location {
                MessageLocation::Pointer { offset, .. } => *offset,
                MessageLocation::Inline(_) => {
                    self.list.back().map_or(LogOffset::ZERO, |last| last.min_offset)
                }
            };
            self.list.push_back(Chunk::new(seq, min_offset));
            self.list_changed = true;
            Box::new(OpenChunk::new(seq))
        });
        open.push(seq, entry);
        if let Some((offset, _)) = entry.stored_at() {
            self.lowest_added = Some(self.lowest_added.map_or(offset, |lowest| lowest.min(offset)));
        }
        if let (Some((offset, _)), Some(chunk)) = (entry.original, self.list.back_mut()) {
            chunk.add_original(offset);
            self.list_changed = true;
        }
        self.end = seq + 1;
        if open.count >= FULL_ENTRIES.max(self.list.len()) || open.body.len() >= FULL_BYTES {
            self.close();
        }
    }

    /// Records that all entries below `end` are either in a chunk or acknowledged.
    pub(crate) fn extend_to(&mut self, end: u64) {
        self.end = self.end.max(end);
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        if open.stored_bytes < open.body.len() {
            let OpenChunk { first, body, maybe_stored, being_written_bytes, .. } = *open;
            let being_written = being_written_bytes == body.len();
            self.closed_bytes += body.len();
            self.closed.push_back(ClosedChunk {
                first,
                bytes: body.into(),
                maybe_stored,
                being_written,
            });
        }
    }

    // === removing ===

    /// Removes chunks whose entries are all below `floor`.
    pub(crate) fn drop_below(&mut self, floor: u64) {
        while let Some(first) = self.list.front() {
            let end = self.list.get(1).map_or(self.end, |next| next.first);
            if end > floor {
                break;
            }
            let chunk = *first;
            self.list.pop_front();
            self.remove(chunk);
        }
    }

    /// Removes chunks whose entries are all acknowledged.
    fn drop_acknowledged(&mut self, unacked: &SeqSet) {
        let chunk_ends = self.list.iter().skip(1).map(|next| next.first).chain([self.end]);
        let is_acknowledged = |(chunk, end): (&Chunk, u64)| {
            unacked.above(chunk.first.saturating_sub(1)).next().is_none_or(|seq| seq >= end)
        };
        let acknowledged: Vec<bool> =
            self.list.iter().zip(chunk_ends).map(is_acknowledged).collect();
        if !acknowledged.contains(&true) {
            return;
        }
        let list = std::mem::take(&mut self.list);
        for (chunk, acknowledged) in list.into_iter().zip(acknowledged) {
            match acknowledged {
                true => self.remove(chunk),
                false => self.list.push_back(chunk),
            }
        }
    }

    fn remove(&mut self, chunk: Chunk) {
        self.list_changed = true;
        let closed = self.closed.binary_search_by_key(&chunk.first, |closed| closed.first);
        let maybe_stored = if let Some(open) = self.open.take_if(|open| open.first == chunk.first) {
            open.maybe_stored
        } else if let Some(closed) = closed.ok().and_then(|index| self.closed.remove(index)) {
            self.closed_bytes -= closed.bytes.len();
            closed.maybe_stored
        } else {
            true
        };
        if maybe_stored {
            self.deleted.push(chunk);
        }
    }

    // === reading ===

    /// Locates the chunks that contain the entries from `first` to `last`.
    pub(crate) fn sources(&self, first: u64, last: u64) -> PageSources {
        let mut sources = PageSources::default();
        let from = self.list.partition_point(|chunk| chunk.first <= first).saturating_sub(1);
        for chunk in self.list.range(from..).take_while(|chunk| chunk.first <= last) {
            match self.body(chunk.first) {
                Some(bytes) => sources.in_memory.push((chunk.first, bytes)),
                None => {
                    let start = sources.stored.map_or(chunk.first, |stored| stored.0);
                    sources.stored = Some((start, chunk.first));
                }
            }
        }
        sources
    }

    fn body(&self, first: u64) -> Option<Bytes> {
        if let Some(open) = self.open.as_ref().filter(|open| open.first == first) {
            return Some(Bytes::copy_from_slice(&open.body));
        }
        let index = self.closed.binary_search_by_key(&first, |closed| closed.first).ok()?;
        Some(self.closed[index].bytes.clone())
    }

    /// The keys of the first and the last chunk that may point into the log range `from..to`. This
    /// includes removed chunks that are still in the database, because they would reappear after
    /// a crash.
    pub(crate) fn pointing_into(&self, from: LogOffset, to: LogOffset) -> Option<(u64, u64)> {
        let deleted = self.deleted.iter().filter(|chunk| chunk.min_offset < to);
        // Pointers never decrease within a queue, so the next higher `min_offset` in the list is an
        // upper bound for a chunk's pointers. A chunk that begins with an inline message repeats
        // the `min_offset` of the previous chunk. Therefore, all chunks that share the highest
        // `min_offset` below `from` may reach into the range.
        let last_below =
            self.list.partition_point(|chunk| chunk.min_offset < from).saturating_sub(1);
        let min_offset =
            self.list.get(last_below).map_or(LogOffset::ZERO, |chunk| chunk.min_offset);
        let start = self.list.partition_point(|chunk| chunk.min_offset < min_offset);
        let end = self.list.partition_point(|chunk| chunk.min_offset < to);
        let linked = self.deleted.iter().chain(&self.list).filter(|chunk| {
            chunk.originals.is_some_and(|(lowest, highest)| lowest < to && highest >= from)
        });
        let chunks = deleted.chain(self.list.range(start.min(end)..end)).chain(linked);
        chunks.map(|chunk| chunk.first).fold(None, |keys, key| match keys {
            None => Some((key, key)),
            Some((first, last)) => Some((key.min(first), key.max(last))),
        })
    }

    /// A lower bound for the offsets that entries point to, including the entries of removed chunks
    /// that are still in the database.
    pub(crate) fn lowest_offset(&self) -> Option<LogOffset> {
        let lowest = |chunk: &Chunk| {
            chunk.originals.map_or(chunk.min_offset, |(lowest, _)| lowest.min(chunk.min_offset))
        };
        self.deleted.iter().chain(&self.list).map(lowest).min()
    }

    /// A lower bound for the `original` offsets that are at least `from`.
    pub(crate) fn next_original(&self, from: LogOffset) -> Option<LogOffset> {
        let ranges = self.deleted.iter().chain(&self.list).filter_map(|chunk| chunk.originals);
        ranges.filter(|(_, highest)| *highest >= from).map(|(lowest, _)| lowest.max(from)).min()
    }

    // === checkpoints ===

    pub(crate) fn take_lowest_added(&mut self) -> Option<LogOffset> {
        self.lowest_added.take()
    }

    /// Passes the key and the record of each new or changed chunk to `put`. Returns the chunks that
    /// must be deleted from the database.
    pub(crate) fn write_unstored(
        &mut self,
        unacked: &SeqSet,
        put: &mut dyn FnMut(u64, Vec<u8>),
    ) -> Vec<Chunk> {
        self.drop_acknowledged(unacked);
        if self
            .open
            .as_ref()
            .is_some_and(|open| open.count >= MIN_CLOSED_ENTRIES.max(self.list.len()))
        {
            self.close();
        }
        for closed in &mut self.closed {
            closed.maybe_stored = true;
            closed.being_written = true;
            put(closed.first, closed.bytes.to_vec());
        }
        if let Some(open) = self.open.as_mut().filter(|open| open.stored_bytes < open.body.len()) {
            open.maybe_stored = true;
            open.being_written_bytes = open.body.len();
            put(open.first, open.body.clone());
        }
        std::mem::take(&mut self.deleted)
    }

    /// Whether the list of chunks must be written. Resets the flag.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.list_changed)
    }

    /// Finishes a write to the database. `stored` is `false` if the write failed; `deleted` are
    /// the chunks that it should have deleted.
    pub(crate) fn finish_write(&mut self, stored: bool, deleted: Vec<Chunk>) {
        if stored {
            self.closed.retain(|closed| !closed.being_written);
            self.closed_bytes = self.closed.iter().map(|closed| closed.bytes.len()).sum();
        } else {
            self.deleted.extend(deleted);
            self.list_changed = true;
            self.closed.iter_mut().for_each(|closed| closed.being_written = false);
        }
        if let Some(open) = &mut self.open {
            if stored {
                open.stored_bytes = open.stored_bytes.max(open.being_written_bytes);
            }
            open.being_written_bytes = 0;
        }
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.unstored_bytes() > 0 || self.list_changed || !self.deleted.is_empty()
    }
}

/// A chunk that receives entries. Each entry is encoded as a delta from the previous one.
#[derive(Debug)]
struct OpenChunk {
    first: u64,
    body: Vec<u8>,
    count: usize,
    next_seq: u64,
    previous: DeltaBase,
    /// The database may contain a version of this chunk.
    maybe_stored: bool,
    /// How many bytes of the body are in the database, and how many a checkpoint is writing.
    stored_bytes: usize,
    being_written_bytes: usize,
}

/// The values of the previous entry, against which the next one is encoded.
#[derive(Debug)]
struct DeltaBase {
    offset: LogOffset,
    expires_at_ms: u64,
    ids: Arc<[u32]>,
}

impl DeltaBase {
    fn new() -> Self {
        Self { offset: LogOffset::ZERO, expires_at_ms: 0, ids: Arc::from([]) }
    }
}

impl OpenChunk {
    fn new(first: u64) -> Self {
        Self {
            first,
            body: vec![CHUNK_VERSION],
            count: 0,
            next_seq: first,
            previous: DeltaBase::new(),
            maybe_stored: false,
            stored_bytes: 0,
            being_written_bytes: 0,
        }
    }

    fn push(&mut self, seq: u64, entry: &ChunkEntry) {
        let out = &mut self.body;
        let previous = &mut self.previous;
        if seq > self.next_seq {
            out.push(GAP);
            put_varint(out, seq - self.next_seq);
        }
        self.next_seq = seq + 1;
        self.count += 1;
        let ids = &entry.subscription_ids;
        let same_ids = Arc::ptr_eq(ids, &previous.ids) || ids.iter().eq(previous.ids.iter());
        let mut flags = entry.delivery.qos.bits();
        flags |= if entry.delivery.retain { RETAIN } else { 0 };
        flags |= if entry.expires_at_ms.is_some() { EXPIRES } else { 0 };
        flags |= if same_ids { 0 } else { IDS };
        flags |= if entry.group.is_some() { GROUP } else { 0 };
        flags |= if matches!(entry.location, MessageLocation::Inline(_)) { INLINE } else { 0 };
        flags |= if entry.original.is_some() { ORIGINAL } else { 0 };
        out.push(flags);
        if let Some(expires_at_ms) = entry.expires_at_ms {
            put_difference(out, expires_at_ms, previous.expires_at_ms);
            previous.expires_at_ms = expires_at_ms;
        }
        if !same_ids {
            put_varint(out, ids.len() as u64);
            ids.iter().for_each(|id| put_varint(out, u64::from(*id)));
            previous.ids = Arc::clone(ids);
        }
        if let Some(group) = entry.group {
            put_varint(out, group.get());
        }
        match &entry.location {
            MessageLocation::Pointer { offset, index } => {
                put_difference(out, offset.get(), previous.offset.get());
                put_varint(out, u64::from(*index));
                previous.offset = *offset;
            }
            MessageLocation::Inline(message) => {
                put_varint(out, message.len() as u64);
                out.extend_from_slice(message);
            }
        }
        if let Some((offset, index)) = entry.original {
            put_difference(out, offset.get(), previous.offset.get());
            put_varint(out, u64::from(index));
        }
    }
}

/// Visits the entries of a chunk in order until `visit` returns `false`. In that case, this
/// function also returns `false`. `first` is the chunk's key.
pub(crate) fn visit_chunk(
    first: u64,
    record: &[u8],
    visit: &mut dyn FnMut(u64, ChunkEntry) -> Result<bool, StorageError>,
) -> Result<bool, StorageError> {
    if record.first() == Some(&version_1::VERSION) {
        return visit(first, version_1::read_entry(record)?);
    }
    let mut reader = FieldReader::open("queue chunk", record, CHUNK_VERSION)?;
    let mut seq = first;
    let mut previous = DeltaBase::new();
    while !reader.is_empty() {
        let flags = reader.u8()?;
        let Some(qos) = QoS::from_bits(flags & QOS_MASK) else {
            // The QoS bits are `GAP`.
            seq = seq.saturating_add(reader.varint()?);
            continue;
        };
        let mut expires_at_ms = None;
        if flags & EXPIRES != 0 {
            previous.expires_at_ms = read_difference(&mut reader, previous.expires_at_ms)?;
            expires_at_ms = Some(previous.expires_at_ms);
        }
        if flags & IDS != 0 {
            let ids = (0..reader.varint()?).map(|_| Ok(reader.varint()? as u32));
            previous.ids = ids.collect::<Result<_, StorageError>>()?;
        }
        let group = if flags & GROUP != 0 { Some(GroupId::new(reader.varint()?)) } else { None };
        let location = if flags & INLINE == 0 {
            previous.offset = LogOffset::new(read_difference(&mut reader, previous.offset.get())?);
            MessageLocation::Pointer { offset: previous.offset, index: reader.varint()? as u32 }
        } else {
            let len = reader.varint()? as usize;
            MessageLocation::Inline(Bytes::copy_from_slice(reader.take(len)?))
        };
        let mut original = None;
        if flags & ORIGINAL != 0 {
            let offset = LogOffset::new(read_difference(&mut reader, previous.offset.get())?);
            original = Some((offset, reader.varint()? as u32));
        }
        let delivery = Delivery { qos, retain: flags & RETAIN != 0 };
        let subscription_ids = Arc::clone(&previous.ids);
        let entry =
            ChunkEntry { location, original, delivery, subscription_ids, expires_at_ms, group };
        if !visit(seq, entry)? {
            return Ok(false);
        }
        seq += 1;
    }
    Ok(true)
}
