//! What a queue knows about the last crash, and about the log replay that follows it.

use super::meta::{QueueMeta, range_end};

#[derive(Debug, Default)]
pub(super) struct Replay {
    /// Entries below this sequence number may have been sent before the last crash.
    maybe_sent_below: u64,
    /// The first entry that was added after the log replay, if there is one yet.
    end_seq: Option<u64>,
    /// Packet IDs were reserved since the queue was loaded.
    has_reserved: bool,
}

impl Replay {
    pub(super) fn note_reservation(&mut self) {
        self.has_reserved = true;
    }

    /// See `Queue::recover`.
    pub(super) fn recover(&mut self, meta: &mut QueueMeta) -> bool {
        // A reservation in the log shows that the client was connected after the last checkpoint.
        meta.has_reader |= self.has_reserved;
        self.maybe_sent_below = meta.id_ranges.back().map_or(0, range_end);
        std::mem::replace(&mut meta.sent_below_exact, false)
    }

    /// Only the first call has an effect.
    pub(super) fn end(&mut self, next_seq: u64) {
        debug_assert!(self.end_seq.is_none_or(|end_seq| end_seq <= next_seq));
        self.end_seq = self.end_seq.or(Some(next_seq));
    }

    pub(super) fn end_seq(&self) -> Option<u64> {
        self.end_seq
    }

    pub(super) fn maybe_sent_below(&self) -> u64 {
        self.maybe_sent_below
    }

    /// The last crash may have undone the acknowledgements of the entries below this one.
    pub(super) fn certain_from(&self) -> u64 {
        self.maybe_sent_below.min(self.end_seq.unwrap_or(u64::MAX))
    }

    /// The queue's limit neither counts nor removes the entries below this sequence number. They
    /// were sent, or the client may have acknowledged them before the last crash. Such entries must
    /// not push out messages that the client has never received.
    pub(super) fn exempt_below(&self, sent_below: u64) -> u64 {
        match self.end_seq {
            Some(end_seq) => sent_below.max(self.maybe_sent_below.min(end_seq)),
            // The replay also restores entries that the limit had removed before the crash. So that
            // the limit can remove them again, only entries that were certainly sent are exempt.
            None => sent_below,
        }
    }
}
