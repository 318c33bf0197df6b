//! One queue as a state machine without locks, clocks or I/O.
//!
//! An entry is *hot* while its message is in memory. It is *cold* when only a *chunk* (a packed
//! block of entries, see `chunks`) contains it, usually as a pointer into the log. `meta.unacked`
//! contains the sequence numbers of both kinds; the lowest one is the queue's *floor*. Checkpoints
//! write chunks to the database. An entry that is acknowledged before the next checkpoint is never
//! written, unless it is already in a chunk that other entries still need.
//!
//! `meta.sent_below` is the *send position*: the entries below it have been sent.
//!
//! After a restart, the dispatcher routes the log again from its last commit. This module calls
//! that the *log replay*.
//!
//! A [`Queue`] consists of `meta`, which is stored (see `records`), and of parts that own the state
//! in memory. An operation usually changes several of them, and is in one of these modules:
//!
//! | module | job |
//! |---|---|
//! | `append` | adds entries |
//! | `delivery` | serves a connection |
//! | `integration` | serves an integration |
//! | `trim`, `expire` | choose the entries that a limit or an expiry removes |
//! | `remove` | removes entries, and notes their loss |
//! | `measure` | tells how much the queue stores |

mod append;
mod delivery;
mod entries;
mod expire;
mod expiry_order;
pub(crate) mod hot;
mod integration;
pub(crate) mod limits;
mod listing;
pub(crate) mod losses;
pub(crate) mod measure;
pub(crate) mod meta;
mod reader;
pub(crate) mod records;
mod remove;
mod replay;
mod retention_limit;
pub(crate) mod sizes;
mod trim;
mod trimmed;

use std::collections::VecDeque;

use sluice_storage::Incarnation;

use self::entries::Entries;
use self::expiry_order::ExpiryOrder;
use self::listing::Listing;
use self::losses::Losses;
use self::meta::{ChunkChanges, CounterDelta, Evict, LogRange, QueueMeta};
use self::reader::Reader;
use self::replay::Replay;
use self::retention_limit::RetentionLimit;
use self::sizes::QueueBytes;
use self::trimmed::Trimmed;
use crate::chunks::{Chunk, Chunks};

#[derive(Debug)]
pub(crate) struct Queue {
    meta: QueueMeta,
    entries: Entries,
    trimmed: Trimmed,
    replay: Replay,
    reader: Reader,
    expiries: ExpiryOrder,
    retention: RetentionLimit,
    listing: Listing,
    losses: Option<Box<Losses>>,
    /// `None` until [`Self::track_size`].
    bytes: Option<Box<QueueBytes>>,
}

impl Queue {
    pub(crate) fn new(number: u64, incarnation: Incarnation) -> Self {
        let meta = QueueMeta { number, incarnation, next_seq: 1, ..QueueMeta::default() };
        Self { expiries: ExpiryOrder::new(), ..Self::from_stored(meta, VecDeque::new()) }
    }

    /// A queue that was loaded from the database. All its entries are cold.
    pub(crate) fn from_stored(meta: QueueMeta, chunks: VecDeque<Chunk>) -> Self {
        let queue = Self {
            entries: Entries::stored(chunks, meta.floor(), meta.next_seq),
            meta,
            trimmed: Trimmed::default(),
            replay: Replay::default(),
            reader: Reader::default(),
            expiries: ExpiryOrder::unknown(),
            retention: RetentionLimit::default(),
            listing: Listing::new(),
            losses: None,
            bytes: None,
        };
        queue.assert_invariants();
        queue
    }

    /// Called when the stored entries were converted from version 1 into these chunks.
    pub(crate) fn finish_conversion(&mut self, chunks: VecDeque<Chunk>) {
        self.entries.replace_chunks(chunks);
        self.meta.is_version_1 = false;
        self.assert_invariants();
    }

    /// Called after a crash. It is unknown which of the reserved packet IDs were used, so all of
    /// them count as used. Returns `true` if this clears `sent_below_exact`, in which case the
    /// queue must be written again.
    pub(crate) fn recover(&mut self) -> bool {
        self.replay.recover(&mut self.meta)
    }

    /// Checks in debug builds that the parts agree. This holds between operations.
    ///
    /// The send position, the packet IDs and the PUBRECs may be beyond `meta.next_seq`: after a
    /// crash, they can refer to entries that the log replay has yet to add again.
    fn assert_invariants(&self) {
        debug_assert!(self.meta.floor() + self.depth() <= self.meta.next_seq);
        self.entries.assert_invariants(&self.meta);
        self.trimmed.assert_invariants(&self.meta);
    }

    pub(crate) fn meta(&self) -> &QueueMeta {
        &self.meta
    }

    pub(crate) fn chunks(&self) -> &Chunks {
        self.entries.chunks()
    }

    pub(crate) fn reader(&self) -> &Reader {
        &self.reader
    }

    pub(crate) fn listing(&self) -> &Listing {
        &self.listing
    }

    pub(crate) fn listing_mut(&mut self) -> &mut Listing {
        &mut self.listing
    }

    pub(crate) fn depth(&self) -> u64 {
        self.meta.unacked.len()
    }

    /// Whether entries above the floor have been removed.
    pub(crate) fn has_gaps(&self) -> bool {
        self.meta.floor() + self.depth() < self.meta.next_seq
    }

    #[cfg(test)]
    pub(crate) fn hot_capacity(&self) -> usize {
        self.entries.hot().capacity()
    }

    // === checkpoints ===

    /// Begins a write to the database, which [`Self::finish_write`] ends. Adds the hot entries to
    /// chunks, and returns the chunks to store and to delete.
    pub(crate) fn begin_write(&mut self, log_range: &LogRange) -> (ChunkChanges, CounterDelta) {
        let changes = self.entries.begin_write(&self.meta, log_range);
        self.reader.reset_acked();
        self.assert_invariants();
        changes
    }

    /// Finishes a write to the database. The database now contains all entries below
    /// `written_below`. If the write failed, `written_below` is `None`, and the next write must
    /// repeat the deletions.
    pub(crate) fn finish_write(
        &mut self,
        written_below: Option<u64>,
        deleted: Vec<Chunk>,
        evict: Evict,
    ) -> CounterDelta {
        let delta = self.entries.finish_write(written_below, deleted, evict);
        self.assert_invariants();
        delta
    }

    /// Whether the next checkpoint must visit the queue again.
    pub(crate) fn has_changes(&self) -> bool {
        self.entries.has_changes()
    }

    /// The floor at the start of the latest write to the database.
    pub(crate) fn stored_floor(&self) -> u64 {
        self.entries.stored_floor()
    }
}
