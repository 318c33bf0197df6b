//! Derives the sequence numbers of messages from their location in a Kafka topic.
//!
//! A *record number* is the record's Kafka offset plus 1. It is also the sequence number of a
//! message that has a record of its own. A [pack](super::pack) instead has a fixed range of
//! sequence numbers, and uses as many as it has messages. Nodes that append concurrently therefore
//! need not agree on anything.
//!
//! A reader's *position* is the lowest sequence number that it has yet to read.

use sluice_storage::QueueKey;

/// The sequence numbers of packs start here. The lower ones are for the single messages that
/// earlier builds wrote to the logs of integrations.
const FIRST_PACKED_SEQ: u64 = 1_000_000_000_000;
/// Message IDs and stored positions depend on this value.
const SEQS_PER_PACK: u64 = 2500;
/// One sequence number is left for the position after the last message.
pub(super) const MAX_PACK_MESSAGES: usize = SEQS_PER_PACK as usize - 1;

/// The sequence number of the first message in the pack with this record number.
pub(super) fn pack_start(record: u64) -> u64 {
    FIRST_PACKED_SEQ + record * SEQS_PER_PACK
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Numbering {
    /// For clients and groups, which need consecutive sequence numbers for their packet IDs.
    Consecutive,
    /// For integrations.
    Packed,
}

impl Numbering {
    pub(super) fn of(queue: &QueueKey) -> Self {
        if queue.is_integration() { Self::Packed } else { Self::Consecutive }
    }

    fn is_packed(self, seq: u64) -> bool {
        self == Self::Packed && seq >= FIRST_PACKED_SEQ
    }

    /// The number of the record that `seq` belongs to.
    pub(super) fn record_of(self, seq: u64) -> u64 {
        if self.is_packed(seq) { (seq - FIRST_PACKED_SEQ) / SEQS_PER_PACK } else { seq }
    }

    /// How many messages of the same record precede `seq`.
    pub(super) fn index_of(self, seq: u64) -> u64 {
        seq - self.start_of(self.record_of(seq), seq)
    }

    /// The position at which `record` starts, for a reader that is now at `position`. If the reader
    /// has not reached a pack yet, `record` may be a single message, which `pack_start(record)`
    /// would skip. In that case, this returns the record number.
    pub(super) fn start_of(self, record: u64, position: u64) -> u64 {
        if self.is_packed(position) { pack_start(record) } else { record }
    }

    /// A position after all messages of a log whose next record gets this number. It is 1 for a
    /// new log.
    pub(super) fn end(self, record: u64) -> u64 {
        if self == Self::Packed && record > 1 { pack_start(record) } else { record }
    }
}
