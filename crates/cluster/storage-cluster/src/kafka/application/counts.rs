//! Counts the messages and bytes between two positions in a log of [packs](super::pack), without
//! reading them.
//!
//! Every pack contains a [`Mark`]: a record number, and the number of messages and bytes before
//! that record. Usually, that record is the pack itself. It is an earlier one if the writer did not
//! know of another node's appends. Marks affect only the reported backlog and the number of dropped
//! messages, not delivery.
//!
//! This module performs no I/O and reads no clock.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::numbering::Numbering;

/// States how many messages and bytes, including duplicates, were appended before a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) record: u64,
    pub(super) messages: u64,
    /// Stored outside the serialized mark (for a pack, in a Kafka header), so that earlier builds
    /// of Sluice can still decode the mark. It is 0 in marks that those builds wrote.
    #[serde(skip)]
    pub(super) bytes: u64,
}

impl Mark {
    const START: Self = Self { record: 1, messages: 0, bytes: 0 };

    /// The mark of the next record, if this record has this many messages and bytes.
    pub(super) fn after(self, messages: usize, bytes: usize) -> Self {
        Self {
            record: self.record + 1,
            messages: self.messages + messages as u64,
            bytes: self.bytes + bytes as u64,
        }
    }

    /// Estimates the mark of a later record by adding one message and no bytes per record. The
    /// message count is exact for the single-message records that earlier builds wrote, and a lower
    /// bound for packs.
    fn extended_to(self, record: u64) -> Self {
        Self { record, messages: self.messages + record.saturating_sub(self.record), ..self }
    }
}

/// The fields of a record that are needed for counting.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordSummary {
    pub(super) number: u64,
    pub(super) messages: usize,
    pub(super) bytes: usize,
    pub(super) mark: Option<Mark>,
}

/// The marks that a node knows for one log.
#[derive(Debug)]
pub(super) struct MessageCounts {
    /// The first record that retention has kept.
    pub(super) low: Mark,
    /// The marks from the integration's position to the last record that it has read.
    read: BTreeMap<u64, Mark>,
    end: Mark,
    /// [`Self::count_removed`] has dealt with this many messages from the start of the log.
    counted: u64,
}

impl MessageCounts {
    pub(super) fn new() -> Self {
        Self { low: Mark::START, read: BTreeMap::new(), end: Mark::START, counted: 0 }
    }

    pub(super) fn end(&self) -> Mark {
        self.end
    }

    pub(super) fn extend_to(&mut self, end: Mark) {
        self.end = self.end.max(end);
    }

    /// Keeps a mark until [`Self::forget_below`] removes it.
    pub(super) fn insert(&mut self, mark: Mark) {
        self.read.insert(mark.record, mark);
        self.extend_to(mark);
    }

    /// Keeps the marks before and after a record that the integration has read.
    pub(super) fn register(&mut self, record: RecordSummary) {
        let own_mark = record.mark.filter(|mark| mark.record == record.number);
        let before = own_mark.unwrap_or_else(|| self.estimate(record.number));
        self.insert(before);
        self.insert(before.after(record.messages, record.bytes));
    }

    pub(super) fn forget_below(&mut self, record: u64) {
        self.insert(self.estimate(record));
        self.read = self.read.split_off(&record);
    }

    /// The last known mark that is not after this record.
    fn nearest(&self, record: u64) -> Mark {
        let read = self.read.range(..=record).next_back().map(|(_, mark)| *mark);
        let known = read.into_iter().chain([self.low, self.end]);
        known.filter(|mark| mark.record <= record).max().unwrap_or(Mark::START)
    }

    pub(super) fn get(&self, record: u64) -> Option<Mark> {
        Some(self.nearest(record)).filter(|mark| mark.record == record)
    }

    /// The mark of a record if it is known, and otherwise a lower bound.
    pub(super) fn estimate(&self, record: u64) -> Mark {
        self.nearest(record).extended_to(record)
    }

    fn before(&self, position: u64) -> u64 {
        let record = Numbering::Packed.record_of(position);
        self.estimate(record).messages + Numbering::Packed.index_of(position)
    }

    /// The number of messages from the position `from` to the position `to`.
    pub(super) fn between(&self, from: u64, to: u64) -> u64 {
        self.before(to).saturating_sub(self.before(from))
    }

    /// Like [`Self::between`], for messages that retention has removed. Counts each only once.
    pub(super) fn count_removed(&mut self, from: u64, to: u64) -> u64 {
        let end = self.before(to);
        let removed = end.saturating_sub(self.before(from).max(self.counted));
        if removed > 0 {
            self.counted = end;
        }
        removed
    }

    /// The size of the messages from `position` to the end of the log. Assumes that the messages in
    /// the pack at `position` all have the same size.
    pub(super) fn bytes_from(&self, position: u64) -> u64 {
        let record = Numbering::Packed.record_of(position);
        let (before, after) = (self.estimate(record), self.estimate(record + 1));
        if self.end.bytes < before.bytes {
            // An earlier build has appended in between, which restarted the count.
            return self.end.bytes;
        }
        let pack_bytes = after.bytes.saturating_sub(before.bytes);
        let pack_messages = after.messages.saturating_sub(before.messages).max(1);
        let sent_bytes = pack_bytes * Numbering::Packed.index_of(position) / pack_messages;
        self.end.bytes.saturating_sub(before.bytes + sent_bytes)
    }

    /// Calculates the mark of a record from consecutive records around it. Also returns whether the
    /// result is exact, which needs a mark for one of these records.
    pub(super) fn calculate(&self, record: u64, neighbors: &[RecordSummary]) -> (Mark, bool) {
        let Some(first) = neighbors.first() else { return (self.estimate(record), false) };
        let sum_below = |end: u64| {
            let earlier = neighbors.iter().filter(|record| record.number < end);
            earlier.fold(Mark::START, |sum, record| sum.after(record.messages, record.bytes))
        };
        let marks = neighbors.iter().filter_map(|record| record.mark);
        let newest = marks.fold(self.nearest(record), Mark::max);
        let base = newest.extended_to(newest.record.max(first.number));
        let (below_record, below_base) = (sum_below(record), sum_below(base.record));
        let messages = (base.messages + below_record.messages).saturating_sub(below_base.messages);
        let bytes = (base.bytes + below_record.bytes).saturating_sub(below_base.bytes);
        (Mark { record, messages, bytes }, base == newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_counted_after_an_earlier_build_has_reset_the_total() {
        let mut counts = MessageCounts::new();
        counts.insert(Mark { record: 5, messages: 40, bytes: 9000 });
        counts.extend_to(Mark { record: 9, messages: 80, bytes: 700 });
        assert_eq!(counts.bytes_from(super::super::numbering::pack_start(5)), 700);
    }

    #[test]
    fn removed_messages_are_counted_once() {
        let start = super::super::numbering::pack_start;
        let mut counts = MessageCounts::new();
        for record in 1..=5 {
            counts.insert(Mark { record, messages: 10 * (record - 1), bytes: 0 });
        }
        assert_eq!(counts.count_removed(start(1) + 4, start(3)), 16);
        assert_eq!(counts.count_removed(start(2), start(3)), 0);
        assert_eq!(counts.count_removed(start(2), start(5)), 20);
    }

    /// Each record has ten messages. The writers of records 5 and 6 did not know the log's end.
    #[test]
    fn a_mark_is_calculated_from_an_earlier_or_a_later_one() {
        let mark = |record| Mark { record, messages: 10 * (record - 1), bytes: 500 * (record - 1) };
        let records = [(4, 4), (5, 1), (6, 2), (7, 7)].map(|(number, known)| RecordSummary {
            number,
            messages: 10,
            bytes: 500,
            mark: Some(mark(known)),
        });
        let counts = MessageCounts::new();
        assert_eq!(counts.calculate(7, &records[..3]), (mark(7), true));
        assert_eq!(counts.calculate(5, &records[1..]), (mark(5), true));
        let lower_bound = Mark { record: 7, messages: 33, bytes: 1500 };
        assert_eq!(counts.calculate(7, &records[1..3]), (lower_bound, false));
    }
}
