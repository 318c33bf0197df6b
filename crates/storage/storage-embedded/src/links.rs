//! Stores a message once, however many shared groups get it.
//!
//! An addressed frame normally contains its messages. A *link* is an addressed frame that contains
//! only their place in an earlier frame, the *original*. Queue entries that come from a link record
//! that place too, so that readers and `retention` never need the link itself.
//!
//! Until a synced checkpoint has stored those entries, a *pin* keeps the original messages.
//! `retention` treats a pin like a queue entry. It looks at the queues first, and then at the pins.
//!
//! Once `retention` has decided which messages of a segment to keep, the others may be gone. A new
//! link into that part of the log therefore needs proof that its messages were needed all along:
//! they are pinned, or still in the queue from which they are moved. Without it, the frame contains
//! its messages, and becomes their new original.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendCallback, AppendOutcome, AtomicLogOffset, Batch,
    FieldReader, LogOffset, StorageError, StoredAt,
};

use super::chunks::cold_read::MessageReader;
use super::format::read_addressed_frame;
use super::queue::losses::Place;
use super::queues::Queues;

/// The first byte of a link's body. A batch begins with its version instead.
const LINK: u8 = 0x80;
/// For a smaller batch, a link would save little space, and cost a second read.
const MIN_LINKED_BYTES: usize = 512;

/// The body of a link: `LINK · offset u64 · received ms u64 · index u32 …`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    /// The offset of the original frame.
    pub(super) offset: LogOffset,
    /// The history indexes the frame by this time, without reading the original.
    pub(super) received_at_ms: u64,
    /// The index of each message in the original frame.
    pub(super) indices: Arc<[u32]>,
}

impl Link {
    /// Returns `None` for a batch that is not worth a link, or has no durable original.
    fn to(batch: &Batch) -> Option<Self> {
        let at = batch.stored_at()?;
        // A frame with only QoS 0 messages is not synced, so it may be lost while the link is not.
        let is_suitable = batch.body().len() >= MIN_LINKED_BYTES
            && batch.views().any(|view| view.qos.is_acknowledged());
        is_suitable.then(|| Self {
            offset: at.offset,
            received_at_ms: batch.received_at_ms(),
            indices: (0..batch.len()).map(|index| at.place(index).1).collect(),
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(17 + 4 * self.indices.len());
        out.push(LINK);
        out.put_u64_le(self.offset.get());
        out.put_u64_le(self.received_at_ms);
        self.indices.iter().for_each(|index| out.put_u32_le(*index));
        out.into()
    }

    pub(super) fn is_link(body: &[u8]) -> bool {
        body.first() == Some(&LINK)
    }

    /// Decodes the body of a frame with messages. Returns `None` if it is a batch.
    pub(super) fn decode(body: &[u8]) -> Result<Option<Self>, StorageError> {
        if !Self::is_link(body) {
            return Ok(None);
        }
        let mut reader = FieldReader::open("link", body, LINK)?;
        let (offset, received_at_ms) = (LogOffset::new(reader.u64()?), reader.u64()?);
        let count = reader.len().div_ceil(4);
        let indices = (0..count).map(|_| reader.u32()).collect::<Result<_, _>>()?;
        Ok(Some(Self { offset, received_at_ms, indices }))
    }

    /// Reads the original messages, and returns the record that was appended. Blocks.
    pub(super) fn follow(
        &self,
        metadata: &[u8],
        reader: &mut MessageReader<'_>,
    ) -> Result<AddressedRecord, StorageError> {
        let (to, incarnation, copies) = read_addressed_frame(metadata)?;
        let missing =
            || StorageError::Damaged(format!("a linked message at {} does not exist", self.offset));
        let read = |index: &u32| reader.at(self.offset, *index)?.ok_or_else(missing);
        let messages = self.indices.iter().map(read).collect::<Result<Vec<_>, _>>()?;
        let batch = Batch::of_messages(&messages).filter(|batch| batch.len() == copies.len());
        Ok(AddressedRecord::new(to, incarnation, batch.ok_or_else(missing)?, copies))
    }

    fn places(&self) -> impl Iterator<Item = Place> {
        self.indices.iter().map(|index| (self.offset, *index))
    }
}

#[derive(Debug, Default)]
pub(super) struct Links {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// By the offset of the original frame. Each pin has a link that is being written, or that the
    /// last synced checkpoint does not cover.
    pins: BTreeMap<LogOffset, Pin>,
    /// Messages below this offset may have been deleted.
    closed_below: LogOffset,
    /// The new originals of messages that had to be written again. All are in the log, at or above
    /// `closed_below`.
    rewritten: BTreeMap<Place, Place>,
}

#[derive(Debug, Default)]
struct Pin {
    indices: BTreeSet<u32>,
    /// The number of links that are being written.
    unfinished: usize,
    /// The offset of the last link.
    last: LogOffset,
}

impl State {
    fn pin(&mut self, link: &Link) -> &mut Pin {
        let pin = self.pins.entry(link.offset).or_default();
        pin.indices.extend(link.indices.iter());
        pin
    }

    /// A link to the frame in which all these messages were written again.
    fn redirect(&self, link: &Link) -> Option<Link> {
        let offset = self.rewritten.get(&link.places().next()?)?.0;
        let index =
            |place| self.rewritten.get(&place).filter(|new| new.0 == offset).map(|new| new.1);
        let indices = link.places().map(index).collect::<Option<_>>()?;
        Some(Link { offset, indices, received_at_ms: link.received_at_ms })
    }
}

impl Links {
    /// Decides how to store a record. Returns the record for the dispatcher, the body of its frame,
    /// and the callback for the append. `applied` is the end of the applied frames.
    pub(super) fn prepare(
        self: &Arc<Self>,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        queues: &Queues,
        applied: &Arc<AtomicLogOffset>,
    ) -> (AddressedRecord, Bytes, Arc<dyn AppendCallback>) {
        let full_body = record.batch().body().clone();
        let Some(link) = Link::to(record.batch()) else {
            return (record, full_body, callback);
        };
        let pinned = self.try_pin(&link, record.copies(), queues);
        let (links, applied, is_link) = (Arc::clone(self), Arc::clone(applied), pinned.is_some());
        let link = pinned.unwrap_or(link);
        let body = if is_link { link.encode() } else { full_body };
        let mut batch = Arc::clone(record.batch());
        if batch.stored_at().is_some_and(|at| at.offset != link.offset) {
            let indices = Some(Arc::clone(&link.indices));
            batch = batch.with_stored_at(StoredAt { offset: link.offset, indices });
        }
        let callback = Arc::new(Completion { links, link, is_link, applied, callback });
        (record.with_batch(batch), body, callback)
    }

    fn try_pin(&self, link: &Link, copies: &[AddressedCopy], queues: &Queues) -> Option<Link> {
        // The lock covers both the proof and the pin, so that `retention` sees one or the other.
        let mut state = self.state.lock();
        let is_needed = |(index, copy): (&u32, &AddressedCopy)| {
            state.pins.get(&link.offset).is_some_and(|pin| pin.indices.contains(index))
                || is_still_queued(copy, queues)
        };
        let exists =
            link.offset >= state.closed_below || link.indices.iter().zip(copies).all(is_needed);
        let link = if exists { link.clone() } else { state.redirect(link)? };
        state.pin(&link).unfinished += 1;
        Some(link)
    }

    /// Pins the originals of a link that recovery has found at `offset`.
    pub(super) fn recover(&self, offset: LogOffset, link: &Link) {
        self.state.lock().pin(link).last = offset;
    }

    /// Call this before looking for the needed messages below `offset`, to delete the others.
    pub(super) fn close_below(&self, offset: LogOffset) {
        let mut state = self.state.lock();
        if offset > state.closed_below {
            state.closed_below = offset;
            state.rewritten.retain(|_, new| new.0 >= offset);
        }
    }

    /// Removes the pins of the links below `offset`, which a synced checkpoint covers.
    pub(super) fn release_below(&self, offset: LogOffset) {
        self.state.lock().pins.retain(|_, pin| pin.unfinished > 0 || pin.last >= offset);
    }

    /// The pinned messages in this part of the log.
    pub(super) fn pinned(&self, range: &Range<LogOffset>) -> Vec<Place> {
        let state = self.state.lock();
        let pins = state.pins.range(range.start..).take_while(|(offset, _)| **offset < range.end);
        pins.flat_map(|(offset, pin)| pin.indices.iter().map(|index| (*offset, *index))).collect()
    }

    pub(super) fn lowest_pinned(&self) -> Option<LogOffset> {
        self.state.lock().pins.keys().next().copied()
    }
}

/// Whether the copy is moved from a queue entry that still exists.
pub(super) fn is_still_queued(copy: &AddressedCopy, queues: &Queues) -> bool {
    copy.source_entry().is_some_and(|entry| {
        queues.shard(&entry.from.queue).queues.get(&entry.from.queue).is_some_and(|queue| {
            queue.meta().incarnation == entry.from.incarnation
                && queue.meta().unacked.contains(entry.seq)
        })
    })
}

/// Notes where a record has been written, and passes the outcome on.
struct Completion {
    links: Arc<Links>,
    link: Link,
    /// `false` if the frame contains the messages, because their original may be gone.
    is_link: bool,
    applied: Arc<AtomicLogOffset>,
    callback: Arc<dyn AppendCallback>,
}

impl AppendCallback for Completion {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        let mut state = self.links.state.lock();
        if self.is_link
            && let Some(pin) = state.pins.get_mut(&self.link.offset)
        {
            pin.unfinished -= 1;
            pin.last = pin.last.max(match outcome {
                AppendOutcome::Stored(position) => position.offset,
                // Recovery may find the frame, until the log has continued in another segment.
                AppendOutcome::InDoubt => self.applied.load(Ordering::Acquire),
                AppendOutcome::NotStored => LogOffset::ZERO,
            });
        } else if let AppendOutcome::Stored(position) = outcome
            && position.offset >= state.closed_below
        {
            let new_places = (0..).map(|index| (position.offset, index));
            state.rewritten.extend(self.link.places().zip(new_places));
        }
        drop(state);
        self.callback.on_complete(append_id, outcome);
    }
}
