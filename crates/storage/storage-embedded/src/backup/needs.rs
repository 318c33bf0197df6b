//! Finds the messages and rows in the log that a restored broker needs.
//!
//! The answers come from the backup's snapshot of the database, because the running broker goes on
//! to acknowledge messages that still wait in the backup.

use ahash::{AHashMap, AHashSet, RandomState};
use sluice_storage::{LogOffset, QueueKey, SeqSet, StorageError, is_integration};
use sluice_storage_io::{Rows, Space};

use crate::chunks::visit_chunk;
use crate::database::long_keys;
use crate::database::records::{chunk_first_seq, chunk_queue_number, read_row};
use crate::format::read_key;
use crate::queue::losses::Place;
use crate::queue::meta::QueueMeta;
use crate::queue::records::read_queue;

/// No message takes fewer bytes in its frame.
const MIN_MESSAGE_BYTES: u64 = 13;
const PAGE_WORDS: usize = 16;

#[derive(Default)]
pub(super) struct Needs {
    /// The queues that are not empty, by their numbers.
    queues: AHashMap<u64, Waiting>,
    messages: PlaceSet,
    /// The hashes of the offsets and values of the rows that the tables have.
    rows: AHashSet<u64>,
    hasher: RandomState,
}

/// The entries that a queue has yet to deliver.
struct Waiting {
    unacked: SeqSet,
    /// An integration keeps the entries below this sequence number only for a rewind.
    from: u64,
}

impl Needs {
    /// `pinned` are the messages to which the replayed part of the log links. Blocks.
    pub(super) fn find(
        mut snapshot: Vec<(Space, Rows)>,
        pinned: &[Place],
    ) -> Result<Self, StorageError> {
        let mut needs = Self::default();
        pinned.iter().for_each(|place| needs.messages.insert(*place));
        snapshot.retain(|(space, _)| *space != Space::Relocated);
        // The entries come after all queues.
        snapshot.sort_by_key(|(space, _)| *space == Space::Entries);
        for (space, records) in snapshot {
            for record in records {
                let (key, record) = record?;
                needs.add(space, &key, &record)?;
            }
        }
        Ok(needs)
    }

    /// Whether a queue has yet to deliver this message.
    pub(super) fn has_message(&self, place: Place) -> bool {
        self.messages.contains(place)
    }

    /// Whether a table still has the row that the frame at `offset` has written.
    pub(super) fn has_row(&self, offset: LogOffset, value: &[u8]) -> bool {
        self.rows.contains(&self.hasher.hash_one((offset, value)))
    }

    fn add(&mut self, space: Space, key: &[u8], record: &[u8]) -> Result<(), StorageError> {
        match space {
            Space::Meta => {
                let Some(space) = long_keys::space_of(key) else { return Ok(()) };
                let (key, record) = long_keys::read_record(record)?;
                self.add(space, key, record)?;
            }
            Space::Queues => self.add_queue(&read_key(key)?, read_queue(record)?.0),
            Space::Entries => self.add_chunk(key, record)?,
            Space::Table(_) => _ = self.rows.insert(self.hasher.hash_one(read_row(record)?)),
            Space::Relocated => {}
        }
        Ok(())
    }

    fn add_queue(&mut self, key: &QueueKey, meta: QueueMeta) {
        if meta.unacked.first().is_some() {
            let from = if is_integration(key.name()) { meta.sent_below } else { 0 };
            self.queues.insert(meta.number, Waiting { unacked: meta.unacked, from });
        }
    }

    fn add_chunk(&mut self, key: &[u8], record: &[u8]) -> Result<(), StorageError> {
        let Some(queue) = self.queues.get(&chunk_queue_number(key)?) else { return Ok(()) };
        // The sequence number 0 is the key of the list of chunks.
        let first @ 1.. = chunk_first_seq(key)? else { return Ok(()) };
        let visited = visit_chunk(first, record, &mut |seq, entry| {
            if seq >= queue.from
                && queue.unacked.contains(seq)
                && let Some(place) = entry.stored_at()
            {
                self.messages.insert(place);
            }
            Ok(true)
        });
        // The restored broker cannot read the rest of a damaged chunk either.
        drop(visited);
        Ok(())
    }
}

/// A sparse bitmap, which needs about a hundredth of the size of the log that it covers.
#[derive(Default)]
struct PlaceSet(AHashMap<u64, [u64; PAGE_WORDS]>);

impl PlaceSet {
    fn insert(&mut self, place: Place) {
        let (page, word, bit) = Self::locate(place);
        self.0.entry(page).or_default()[word] |= bit;
    }

    fn contains(&self, place: Place) -> bool {
        let (page, word, bit) = Self::locate(place);
        self.0.get(&page).is_some_and(|page| page[word] & bit != 0)
    }

    /// The numbers of a frame's messages end before those of the next frame begin.
    fn locate((offset, index): Place) -> (u64, usize, u64) {
        let number = offset.get() / MIN_MESSAGE_BYTES + u64::from(index);
        let word = number / 64;
        (word / PAGE_WORDS as u64, word as usize % PAGE_WORDS, 1 << (number % 64))
    }
}
