//! Reads queue entries that are no longer in memory. Entries are stored in chunks (see `chunks`),
//! and point to their messages. A message is in a frame of the log or, if its segment was removed,
//! in the database (see `database::relocated`). All functions block.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{Batch, LogOffset, MessageRef, QueuedMessage, StorageError, StoredAt};
use sluice_storage_io::{Database, Space};

use super::entry::{ChunkEntry, MessageLocation};
use super::{PageSources, visit_chunk};
use crate::database::records::{chunk_first_seq, chunk_key};
use crate::database::relocated::read_relocated;
use crate::wal::{FrameKind, Wal};

/// An outbox copies payloads up to this size into its buffer. It holds a reference to larger ones,
/// which keeps their whole batch in memory until they are written to the socket.
const SMALL_MESSAGE_BYTES: usize = 1024;

/// If a log frame has at least this size, sessions that read it concurrently share one copy.
const SHARED_FRAME_BYTES: usize = 64 << 10;

/// The large frames that sessions are sending, by offset. The weak references point to a frame's
/// bytes rather than its `Batch`, because connections hold only the bytes.
#[derive(Debug, Default)]
pub(crate) struct SharedFrames(Mutex<HashMap<LogOffset, WeakFrame>>);

/// The body and the `indices` of a [`StoredFrame`].
type WeakFrame = (Weak<Bytes>, Option<Arc<[u32]>>);

/// Bytes that a `Weak` reference can track.
struct TrackedBytes(Arc<Bytes>);

impl AsRef<[u8]> for TrackedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl SharedFrames {
    fn get(&self, offset: LogOffset) -> Option<StoredFrame> {
        let (body, indices) = self.0.lock().get(&offset)?.clone();
        StoredFrame::from_shared(body.upgrade()?, indices)
    }

    /// Makes a large frame available to other sessions.
    fn share(&self, offset: LogOffset, frame: StoredFrame) -> StoredFrame {
        if frame.batch.body().len() < SHARED_FRAME_BYTES {
            return frame;
        }
        // Another session may have read it in the meantime.
        if let Some(known) = self.get(offset) {
            return known;
        }
        let body = Arc::new(frame.batch.body().clone());
        let mut frames = self.0.lock();
        frames.retain(|_, (body, _)| body.strong_count() > 0);
        frames.insert(offset, (Arc::downgrade(&body), frame.indices.clone()));
        drop(frames);
        StoredFrame::from_shared(body, frame.indices.clone()).unwrap_or(frame)
    }
}

#[derive(Debug)]
pub(crate) struct PageRequest<'a> {
    pub(crate) queue_number: u64,
    /// In ascending order, and not empty.
    pub(crate) seqs: &'a [u64],
    pub(crate) sources: PageSources,
    pub(crate) max_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct PageRead {
    /// In order of their sequence numbers.
    pub(crate) found: Vec<QueuedMessage>,
    /// Requested entries below this sequence number that are not in `found` could not be read.
    pub(crate) end: u64,
    /// Describes each piece of data that could not be read, and where it is.
    pub(crate) damage: Vec<String>,
}

/// Reads messages by their position in the log.
pub(crate) struct MessageReader<'a> {
    wal: &'a Wal,
    database: &'a dyn Database,
    /// Neighbouring entries usually point into the same frame, so the last one is cached.
    pub(crate) last: LastFrame,
    shared_frames: Option<&'a SharedFrames>,
}

pub(crate) type LastFrame = Option<(LogOffset, Result<StoredFrame, StorageError>)>;

#[derive(Clone, Debug)]
pub(crate) struct StoredFrame {
    batch: Arc<Batch>,
    /// The indices in the original frame of the batch's messages, if only some of them were copied
    /// into the database. `None`: the batch is complete.
    indices: Option<Arc<[u32]>>,
}

impl StoredFrame {
    /// Tells the batch where it is stored.
    fn at(self, offset: LogOffset) -> Self {
        let at = StoredAt { offset, indices: self.indices.clone() };
        Self { batch: self.batch.with_stored_at(at), ..self }
    }

    fn from_shared(body: Arc<Bytes>, indices: Option<Arc<[u32]>>) -> Option<Self> {
        let batch = Batch::parse(Bytes::from_owner(TrackedBytes(body))).ok()?;
        Some(Self { batch: Arc::new(batch), indices })
    }
}

impl<'a> MessageReader<'a> {
    pub(crate) fn new(wal: &'a Wal, database: &'a dyn Database) -> Self {
        Self { wal, database, last: None, shared_frames: None }
    }

    /// Returns `None` if the message no longer exists, because no queue needed it when its segment
    /// was removed.
    pub(crate) fn at(
        &mut self,
        offset: LogOffset,
        index: u32,
    ) -> Result<Option<MessageRef>, StorageError> {
        let frame = match &self.last {
            Some((cached_offset, frame)) if *cached_offset == offset => frame.clone(),
            Some(_) | None => {
                let frame = self.shared_frame(offset).map(|frame| frame.at(offset));
                self.last = Some((offset, frame.clone()));
                frame
            }
        }?;
        let in_batch = match &frame.indices {
            Some(indices) => match indices.binary_search(&index) {
                Ok(in_batch) => in_batch,
                Err(_) => return Ok(None),
            },
            None => index as usize,
        };
        if in_batch >= frame.batch.len() {
            let text = format!(
                "a queue entry points to message {index} at {offset}, which does not exist"
            );
            return Err(StorageError::Damaged(text));
        }
        Ok(Some(MessageRef::new(frame.batch, in_batch)))
    }

    fn shared_frame(&self, offset: LogOffset) -> Result<StoredFrame, StorageError> {
        let Some(shared_frames) = self.shared_frames else { return self.read_frame(offset) };
        if let Some(known) = shared_frames.get(offset) {
            return Ok(known);
        }
        Ok(shared_frames.share(offset, self.read_frame(offset)?))
    }

    fn read_frame(&self, offset: LogOffset) -> Result<StoredFrame, StorageError> {
        let log_error = match self.read_log(offset) {
            Ok(frame) => return Ok(frame),
            Err(error) => error,
        };
        // The segment may have been removed, even while we were reading. The messages that queues
        // still need were copied into the database first.
        let (indices, batch) = read_relocated(self.database, offset)?.ok_or(log_error)?;
        Ok(StoredFrame { batch: Arc::new(batch), indices: Some(indices) })
    }

    fn read_log(&self, offset: LogOffset) -> Result<StoredFrame, StorageError> {
        let (kind, _, body) = self.wal.read(offset)?;
        if !matches!(kind, FrameKind::Publishes | FrameKind::Addressed) {
            let text = format!("a queue entry points to a {kind:?} frame at {offset}");
            return Err(StorageError::Damaged(text));
        }
        Ok(StoredFrame { batch: Arc::new(Batch::parse(body)?), indices: None })
    }
}

/// Reads as many of the requested entries as fit into `max_bytes`. The first may exceed it.
pub(crate) fn read_cold(
    wal: &Wal,
    database: &dyn Database,
    shared_frames: &SharedFrames,
    page: &PageRequest<'_>,
) -> Result<PageRead, StorageError> {
    let mut messages =
        MessageReader { shared_frames: Some(shared_frames), ..MessageReader::new(wal, database) };
    let mut found: Vec<QueuedMessage> = Vec::with_capacity(page.seqs.len());
    // The index in `found` of the first message from the current batch.
    let mut batch_start = 0;
    let mut bytes = 0;
    let mut end = page.seqs.last().map_or(0, |last| last + 1);
    let mut damage = Vec::new();
    for (seq, entry) in entries(database, page, &mut damage)? {
        let message = read_message(&mut messages, &entry);
        let ChunkEntry { delivery, subscription_ids, expires_at_ms, group, .. } = entry;
        let message = match message {
            Ok(Some(message)) => message,
            Ok(None) => continue,
            Err(StorageError::Damaged(description)) => {
                damage.push(description);
                continue;
            }
            Err(error) => return Err(error),
        };
        bytes += size(&message);
        if bytes > page.max_bytes && !found.is_empty() {
            end = seq;
            break;
        }
        if found.last().is_some_and(|last| !Arc::ptr_eq(last.message.batch(), message.batch())) {
            detach_if_small(&mut found[batch_start..]);
            batch_start = found.len();
        }
        // The caller looks up whether the PUBREC has arrived.
        let has_pubrec = false;
        found.push(QueuedMessage {
            seq,
            message,
            delivery,
            subscription_ids,
            expires_at_ms,
            group,
            has_pubrec,
        });
    }
    detach_if_small(&mut found[batch_start..]);
    damage.dedup();
    Ok(PageRead { found, end, damage })
}

fn size(message: &MessageRef) -> usize {
    message.batch().message_bytes(message.index())
}

/// Copies messages out of their common batch if they would keep a much larger batch in memory (see
/// [`Batch::is_much_larger_than`]). For a message larger than [`SMALL_MESSAGE_BYTES`], this
/// compares the batch with that message alone, because a slow client's outbox may hold only that
/// one. For smaller messages, it compares the batch with the total size of `messages`.
fn detach_if_small(messages: &mut [QueuedMessage]) {
    let Some(first) = messages.first() else { return };
    if first.message.batch().len() == 1 {
        return;
    }
    let total_bytes: usize = messages.iter().map(|queued| size(&queued.message)).sum();
    for queued in messages {
        let own_bytes = size(&queued.message);
        let bytes = if own_bytes <= SMALL_MESSAGE_BYTES { total_bytes } else { own_bytes };
        if queued.message.batch().is_much_larger_than(bytes) {
            queued.message = queued.message.detached();
        }
    }
}

/// Returns `None` if the message no longer exists.
pub(crate) fn read_message(
    messages: &mut MessageReader<'_>,
    entry: &ChunkEntry,
) -> Result<Option<MessageRef>, StorageError> {
    match &entry.location {
        MessageLocation::Pointer { offset, index } => {
            let (offset, index) = entry.original.unwrap_or((*offset, *index));
            messages.at(offset, index)
        }
        MessageLocation::Inline(body) => {
            Ok(Some(MessageRef::new(Arc::new(Batch::parse(body.clone())?), 0)))
        }
    }
}

/// Visits the entries of a queue's stored chunks until `visit` returns `false`. If a chunk cannot
/// be decoded, this skips the rest of it, and adds the reason to `damage`.
pub(crate) fn visit_stored_chunks(
    database: &dyn Database,
    queue_number: u64,
    (first_key, last_key): (u64, u64),
    damage: &mut Vec<String>,
    visit: &mut dyn FnMut(u64, ChunkEntry) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    let (from, to) = (chunk_key(queue_number, first_key), chunk_key(queue_number, last_key + 1));
    database.scan(Space::Entries, &from, &to, &mut |key, record| {
        let first = chunk_first_seq(key)?;
        match visit_chunk(first, record, &mut *visit) {
            Err(StorageError::Damaged(description)) => {
                damage.push(format!("queue {queue_number}, from message {first}: {description}"));
                Ok(true)
            }
            result => result,
        }
    })
}

/// Reads the requested entries without their messages. If a stored chunk cannot be decoded, this
/// skips the rest of it, and adds the reason to `damage`.
pub(crate) fn entries(
    database: &dyn Database,
    page: &PageRequest<'_>,
    damage: &mut Vec<String>,
) -> Result<Vec<(u64, ChunkEntry)>, StorageError> {
    let (Some(first), Some(last)) = (page.seqs.first(), page.seqs.last()) else {
        return Ok(Vec::new());
    };
    let mut found: Vec<(u64, ChunkEntry)> = Vec::with_capacity(page.seqs.len());
    let mut visit = |seq: u64, entry| {
        if seq >= *first && page.seqs.binary_search(&seq).is_ok() {
            found.push((seq, entry));
        }
        Ok(seq < *last)
    };
    if let Some(keys) = page.sources.stored {
        visit_stored_chunks(database, page.queue_number, keys, damage, &mut visit)?;
    }
    for (key, record) in &page.sources.in_memory {
        visit_chunk(*key, record, &mut visit)?;
    }
    // An entry can be in the database and in memory at the same time.
    found.sort_by_key(|(seq, _)| *seq);
    found.dedup_by_key(|(seq, _)| *seq);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{Delivery, QoS};
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    #[test]
    fn only_small_messages_that_are_a_large_part_of_their_batch_share_it() {
        for (payload_bytes, count, is_shared) in
            [(100, 10, true), (100, 2, false), (2000, 10, false)]
        {
            let batch = batch_of("publisher", &["x".repeat(payload_bytes).as_str(); 20], None);
            let queued = |index| QueuedMessage {
                seq: index as u64,
                message: MessageRef::new(Arc::clone(&batch), index),
                delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
                subscription_ids: Arc::from([]),
                expires_at_ms: None,
                group: None,
                has_pubrec: false,
            };
            let mut messages: Vec<_> = (0..count).map(queued).collect();
            detach_if_small(&mut messages);
            let shared = messages.iter().filter(|entry| Arc::ptr_eq(entry.message.batch(), &batch));
            assert_eq!(shared.count(), if is_shared { count } else { 0 });
        }
    }
}
