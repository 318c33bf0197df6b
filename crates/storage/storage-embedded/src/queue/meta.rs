//! The stored state of a queue, and the types that describe changes to it. The parent module
//! explains *hot* entries and *chunks*.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use sluice_mqtt::QoS;
use sluice_storage::{Incarnation, LogIncarnation, LogOffset, PacketIdRange, SeqSet, SourceId};

use super::limits::SizeExtents;
use crate::chunks::Chunk;

/// The stored state of a queue without its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueMeta {
    /// Identifies the queue: the offset of the log record that opened it. The database keys of all
    /// its chunks start with this number.
    pub(crate) number: u64,
    /// Distinguishes the session from earlier ones of the same client.
    pub(crate) incarnation: Incarnation,
    /// The sequence number that the next entry gets. The first entry has the number 1.
    pub(crate) next_seq: u64,
    /// Entries below this sequence number were sent, as last reported by the connection or
    /// integration that reads the queue.
    pub(crate) sent_below: u64,
    /// Set if it is certain that no entry at or above `sent_below` was sent, for example because
    /// the connection reported `sent_below` when it closed. Otherwise, any entry with a reserved
    /// packet ID may have been sent, too.
    pub(crate) sent_below_exact: bool,
    /// The position of the last message that was added to the queue, per log partition (the
    /// embedded log has only one). `append` skips messages up to that position as duplicates.
    pub(crate) last_sources: Vec<SourceId>,
    /// The reserved packet IDs.
    pub(crate) id_ranges: VecDeque<PacketIdRange>,
    /// The sequence numbers of all entries that are in the queue, sent or not.
    pub(crate) unacked: SeqSet,
    /// QoS 2 entries whose PUBREC is stored. After a crash, an entry that is listed here can be
    /// missing until the log replay adds it again.
    pub(crate) pubrecs: BTreeSet<u64>,
    /// The size of the messages, per range of sequence numbers. A DEVICE queue records only the
    /// messages of a burst (see `queues::bursts`).
    pub(crate) extents: SizeExtents,
    /// The queue may begin a burst: its client has neither disconnected nor stalled. This is stored
    /// so that the log replay keeps the same messages as the run before the crash.
    pub(crate) has_reader: bool,
    /// The stored queue is not converted yet (see `chunks::version_1`).
    pub(crate) is_version_1: bool,
}

impl QueueMeta {
    /// The first unacknowledged entry, or `next_seq` if there is none.
    pub(super) fn floor(&self) -> u64 {
        self.unacked.first().unwrap_or(self.next_seq)
    }
}

pub(super) fn range_end(range: &PacketIdRange) -> u64 {
    range.first_seq.saturating_add(u64::from(range.count))
}

/// How an operation changes counters and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CounterDelta {
    /// Change in the memory used by messages.
    pub(crate) hot_bytes: isize,
    /// Change in the size of chunks that are not stored yet.
    pub(crate) unstored_chunk_bytes: isize,
    /// Entries to count as `QueueLimitExceeded`. For an integration, this includes the entries that
    /// its age limit has removed.
    pub(crate) dropped: u64,
    /// The entries were dropped because the budget for bursts is used up.
    pub(crate) exceeds_burst_budget: bool,
    /// Expired entries that a checkpoint has removed.
    pub(crate) expired: u64,
    /// Entries that could not be read.
    pub(crate) damaged: u64,
}

/// The expiry time of one entry, as collected by a scan for expired entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    pub(crate) seq: u64,
    pub(crate) at_ms: Option<u64>,
    pub(crate) qos: QoS,
}

/// The part of the log that entries can point to.
#[derive(Clone, Debug)]
pub(crate) struct LogRange {
    pub(crate) incarnation: LogIncarnation,
    pub(crate) offsets: Range<LogOffset>,
}

impl LogRange {
    pub(super) fn contains(&self, source: &SourceId) -> bool {
        source.incarnation == self.incarnation
            && source.position.partition == 0
            && self.offsets.contains(&source.position.offset)
    }
}

/// Whether messages must be evicted from memory early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryPressure {
    Low,
    /// Queues with more than `HOT_BYTES_UNDER_PRESSURE` in memory evict their messages.
    High,
    /// All queues evict their messages.
    Critical,
}

/// Which messages to evict from memory after a checkpoint has stored them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evict {
    Nothing,
    /// Messages that the previous `CheckpointKind::Regular` checkpoint has already stored.
    Older,
    All,
}

/// What a checkpoint writes and deletes for one queue.
#[derive(Debug, Default)]
pub(crate) struct ChunkChanges {
    /// The first sequence number and the database record of each chunk to write.
    pub(crate) chunks: Vec<(u64, Vec<u8>)>,
    /// The queue's list of chunks has changed, so it must be written again.
    pub(crate) list_changed: bool,
    pub(crate) deleted: Vec<Chunk>,
    /// The lowest offset that the new entries point to.
    pub(crate) lowest_added: Option<LogOffset>,
}
