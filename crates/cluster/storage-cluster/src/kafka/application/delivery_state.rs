//! Tracks which messages of an application log the client has received and acknowledged.
//! Messages are identified by [sequence numbers](super::numbering), derived from Kafka offsets.
//!
//! After a failover, another node may have appended some messages again. Each record has a source:
//! the position of its message in the queue log. Sources normally increase, so a record whose
//! source is not above all earlier ones is skipped as a duplicate. This depends only on the
//! contents of the application log, so all readers skip the same records.
//!
//! Here, each message of a [pack](super::pack) counts as a record. The sequence numbers of packs
//! have gaps, so this module cannot count their messages. Use [`super::counts`] for that.
//!
//! This module performs no I/O and reads no clock.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use sluice_cluster_queues::application::FORWARDED;
use sluice_mqtt::PacketId;
use sluice_storage::{Incarnation, PacketIdRange, QueueState, SeqSet, SourceId, StorageError};

use super::counts::Mark;
use crate::kafka::format::{damaged, decode_state, encode_state};

/// [`DeliveryState::window`] is not compacted while it has fewer records than this.
const MIN_RECORDS_TO_COMPACT: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeliveryState {
    /// Nothing below this sequence number has to be delivered any more.
    acked_below: u64,
    /// The source of the last record below `acked_below` that was not a duplicate.
    last_source: Option<SourceId>,
    /// The sequence number after the last record that was read. At least `acked_below`.
    read_below: u64,
    /// The records from `acked_below` to `read_below`, in order. Duplicates and offsets without a
    /// record have no entry, because there can be millions of them in a row. The records in
    /// `compacted` have no entry either.
    window: VecDeque<ReadRecord>,
    /// The acknowledged records that [`Self::compact_window`] has removed from `window`.
    compacted: SeqSet,
    /// The smallest length of `window` since it was last compacted.
    min_window_len: usize,
    /// Acknowledged sequence numbers from `acked_below` on. There can be millions, because
    /// `acked_below` cannot pass a message that the client leaves unacknowledged.
    acked: SeqSet,
    /// Unacknowledged sequence numbers whose PUBREC has arrived.
    pubrecs: BTreeSet<u64>,
    /// The packet IDs that are reserved for messages from `acked_below` on.
    id_ranges: VecDeque<PacketIdRange>,
    /// The send position: the connection has sent the messages below this sequence number. For an
    /// integration, this is the position that [`Self::move_to`] last set.
    sent_below: u64,
    /// The send position is final: the connection reported it when it ended, so no later message
    /// was sent.
    is_send_position_final: bool,
    /// For an integration, the message and byte counts as of the last save: first up to its
    /// position, then up to the end of the log. [`Self::encode`] writes them after the
    /// [`StoredState`].
    pub(super) marks: Option<[Mark; 2]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReadRecord {
    seq: u64,
    source: SourceId,
}

/// The part of a [`DeliveryState`] that is saved.
#[derive(Serialize, Deserialize)]
struct StoredState {
    acked_below: u64,
    last_source: Option<SourceId>,
    /// Ranges: first sequence number, and one past the last.
    acked: Vec<(u64, u64)>,
    pubrecs: Vec<u64>,
    /// The `first_seq`, `first_id` and `count` of each [`PacketIdRange`].
    id_ranges: Vec<(u64, u16, u16)>,
    sent_below: u64,
    is_send_position_final: bool,
}

/// One past the last sequence number of the range.
fn end_of(range: &PacketIdRange) -> u64 {
    range.first_seq.saturating_add(u64::from(range.count))
}

impl DeliveryState {
    pub(super) fn new() -> Self {
        Self { acked_below: 1, read_below: 1, ..Self::default() }
    }

    pub(super) fn read_below(&self) -> u64 {
        self.read_below
    }

    pub(super) fn acked_below(&self) -> u64 {
        self.acked_below
    }

    pub(super) fn last_source(&self) -> Option<SourceId> {
        self.last_source
    }

    pub(super) fn has_later_acks(&self) -> bool {
        self.acked.count_in(self.acked_below..u64::MAX) > 0
    }

    pub(super) fn is_send_position_final(&self) -> bool {
        self.is_send_position_final
    }

    /// Marks the send position as provisional. Returns whether it was final.
    pub(super) fn take_send_position_final(&mut self) -> bool {
        std::mem::take(&mut self.is_send_position_final)
    }

    pub(super) fn is_acked(&self, seq: u64) -> bool {
        seq < self.acked_below || self.acked.contains(seq)
    }

    /// The number of records below `end` that are not acknowledged. Duplicates are included until
    /// they have been read.
    pub(super) fn depth(&self, end: u64) -> u64 {
        let records = self.window.len() as u64 + self.compacted.len();
        let skipped = self.read_below - self.acked_below - records;
        end.saturating_sub(self.acked_below).saturating_sub(self.acked.len() + skipped)
    }

    /// Registers a record that was read. Returns `None` if it must not be delivered. Otherwise,
    /// returns whether its PUBREC has arrived.
    pub(super) fn register_record(&mut self, seq: u64, source: SourceId) -> Option<bool> {
        if seq < self.acked_below {
            return None;
        }
        if seq >= self.read_below {
            // If offsets were skipped, they have no records.
            self.read_below = seq + 1;
            let last = self.window.back().map(|record| record.source).or(self.last_source);
            if is_new_record(source, last) {
                self.window.push_back(ReadRecord { seq, source });
            }
        }
        let is_in_window = self.window.binary_search_by_key(&seq, |record| record.seq).is_ok();
        let must_deliver = is_in_window && !self.acked.contains(seq);
        let has_pubrec = self.pubrecs.contains(&seq);
        self.advance();
        // Waiting until the window has doubled keeps the average cost per record low.
        if self.window.len() >= MIN_RECORDS_TO_COMPACT.max(2 * self.min_window_len) {
            self.compact_window();
        }
        must_deliver.then_some(has_pubrec)
    }

    /// Shrinks each run of consecutive acknowledged records in `window` to its last record, whose
    /// source is needed to recognize the duplicates that follow it. Unacknowledged records stay.
    fn compact_window(&mut self) {
        for record in std::mem::take(&mut self.window) {
            if let Some(previous) = self.window.back().copied()
                && self.acked.next_missing(previous.seq) > record.seq
                && self.compacted.next_missing(previous.seq + 1) == record.seq
            {
                self.window.pop_back();
                self.compacted.insert(previous.seq);
            }
            self.window.push_back(record);
        }
        self.min_window_len = self.window.len();
    }

    /// Skips everything below `seq`. Returns the number of records that were not acknowledged,
    /// except for known duplicates.
    pub(super) fn discard_below(&mut self, seq: u64) -> u64 {
        let mut discarded = 0;
        while let Some(record) = self.window.pop_front_if(|record| record.seq < seq) {
            discarded += u64::from(!self.acked.contains(record.seq));
            self.last_source = Some(record.source);
        }
        discarded += self.skip_unread(seq);
        self.acked_below = self.acked_below.max(seq);
        self.prune_below_acked();
        discarded
    }

    /// Skips the unread records below `seq`. Returns how many of them were not acknowledged.
    fn skip_unread(&mut self, seq: u64) -> u64 {
        let from = self.read_below;
        self.read_below = from.max(seq);
        self.read_below - from - self.acked.count_in(from..seq)
    }

    /// Marks the records in `seqs` as removed by retention, so that they are counted only once.
    /// Returns how many of them were not acknowledged, except for known duplicates. Earlier records
    /// stay, because the client may still acknowledge them.
    pub(super) fn mark_removed(&mut self, seqs: Range<u64>) -> u64 {
        let mut removed = self.skip_unread(seqs.end);
        let first = self.window.partition_point(|record| record.seq < seqs.start);
        for record in self.window.range(first..).take_while(|record| record.seq < seqs.end) {
            removed += u64::from(!self.acked.contains(record.seq));
            self.acked.insert(record.seq);
            self.pubrecs.remove(&record.seq);
        }
        self.advance();
        removed
    }

    /// Sets the position of an integration: everything below `seq` was sent. The position may move
    /// back, so that messages are sent again. It must not move back to a duplicate, because the
    /// sources of earlier records are no longer known.
    pub(super) fn move_to(&mut self, seq: u64) {
        // Setting the previous position (`sent_below`) again is not a rewind, even if `acked_below`
        // has since moved past duplicates.
        if seq < self.acked_below && seq != self.sent_below {
            *self = Self { acked_below: seq, read_below: seq, ..Self::new() };
        }
        self.discard_below(seq);
        self.sent_below = seq;
    }

    /// Acknowledges messages, and records that the connection has sent those below `sent_below`.
    pub(super) fn ack(&mut self, seqs: &[u64], sent_below: u64) {
        self.sent_below = self.sent_below.max(sent_below);
        self.is_send_position_final = false;
        self.remove_entries(seqs);
    }

    /// Records the final send position of a connection that has ended.
    pub(super) fn close(&mut self, sent_below: u64) {
        self.sent_below = self.sent_below.max(sent_below);
        self.is_send_position_final = true;
        self.advance();
    }

    /// Removes messages without changing what counts as sent.
    pub(super) fn remove_entries(&mut self, seqs: &[u64]) {
        for seq in seqs {
            self.acked.insert(*seq);
            self.pubrecs.remove(seq);
        }
        self.advance();
    }

    /// Records that PUBREC has arrived for these messages.
    pub(super) fn mark_received(&mut self, seqs: &[u64]) {
        for seq in seqs {
            if !self.is_acked(*seq) {
                self.pubrecs.insert(*seq);
            }
        }
    }

    pub(super) fn reserve_ids(&mut self, range: PacketIdRange) {
        let is_known = self.id_ranges.iter().any(|known| known.first_seq == range.first_seq);
        if range.count > 0 && !is_known && end_of(&range) > self.acked_below {
            // Remove earlier ranges that are fully acknowledged. Otherwise, they would accumulate
            // while one unacknowledged message holds back `acked_below`.
            self.id_ranges.retain(|known| {
                let unacked = self.acked.next_missing(known.first_seq.max(self.acked_below));
                known.first_seq > range.first_seq || unacked < end_of(known)
            });
            self.id_ranges.push_back(range);
            self.is_send_position_final = false;
        }
    }

    /// Moves `acked_below` past acknowledged records and duplicates.
    fn advance(&mut self) {
        while let Some(record) = self.window.pop_front_if(|first| self.acked.contains(first.seq)) {
            self.last_source = Some(record.source);
        }
        self.acked_below = self.window.front().map_or(self.read_below, |record| record.seq);
        self.prune_below_acked();
    }

    /// Removes the acknowledgements, packet ID ranges and PUBRECs below `acked_below`.
    fn prune_below_acked(&mut self) {
        let acked_below = self.acked_below;
        self.acked.remove_below(acked_below);
        self.compacted.remove_below(acked_below);
        self.min_window_len = self.min_window_len.min(self.window.len());
        while self.id_ranges.pop_front_if(|range| end_of(range) <= acked_below).is_some() {}
        self.pubrecs = self.pubrecs.split_off(&acked_below);
    }

    pub(super) fn queue_state(&self, incarnation: Incarnation, end: u64) -> QueueState {
        let sent_below = if self.is_send_position_final {
            self.sent_below
        } else {
            // Without the connection's final report, all reserved packet IDs may have been used.
            let reserved_below = self.id_ranges.back().map_or(0, end_of).min(end);
            self.sent_below.max(reserved_below)
        };
        let id_ranges = self.id_ranges.iter().copied().collect();
        QueueState { incarnation, next_seq: end, sent_below, id_ranges }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let range_fields =
            |range: &PacketIdRange| (range.first_seq, range.first_id.get(), range.count);
        let stored = StoredState {
            acked_below: self.acked_below,
            last_source: self.last_source,
            acked: self.acked.to_ranges(),
            pubrecs: self.pubrecs.iter().copied().collect(),
            id_ranges: self.id_ranges.iter().map(range_fields).collect(),
            sent_below: self.sent_below,
            is_send_position_final: self.is_send_position_final,
        };
        match self.marks {
            Some(marks) => encode_state(&(stored, marks, marks.map(|mark| mark.bytes))),
            None => encode_state(&stored),
        }
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        if value.is_empty() {
            return Ok(Self::new());
        }
        let (stored, marks) = decode_with_marks(value)?;
        let decode_range = |(first_seq, first_id, count)| {
            let first_id =
                PacketId::new(first_id).ok_or_else(|| damaged("a reserved packet id is 0"))?;
            Ok(PacketIdRange { first_seq, first_id, count })
        };
        Ok(Self {
            acked_below: stored.acked_below,
            last_source: stored.last_source,
            read_below: stored.acked_below,
            window: VecDeque::new(),
            compacted: SeqSet::default(),
            min_window_len: 0,
            acked: SeqSet::from_ranges(stored.acked),
            pubrecs: stored.pubrecs.into_iter().collect(),
            id_ranges: stored
                .id_ranges
                .into_iter()
                .map(decode_range)
                .collect::<Result<_, StorageError>>()?,
            sent_below: stored.sent_below,
            is_send_position_final: stored.is_send_position_final,
            marks,
        })
    }
}

/// Only the state of an integration has marks, and earlier builds stored them without byte counts.
fn decode_with_marks(value: &[u8]) -> Result<(StoredState, Option<[Mark; 2]>), StorageError> {
    if let Ok((stored, [position, end], [position_bytes, end_bytes])) =
        decode_state::<(_, [Mark; 2], [u64; 2])>(value)
    {
        let marks = [Mark { bytes: position_bytes, ..position }, Mark { bytes: end_bytes, ..end }];
        return Ok((stored, Some(marks)));
    }
    match decode_state(value) {
        Ok((stored, marks)) => Ok((stored, Some(marks))),
        Err(_) => Ok((decode_state(value)?, None)),
    }
}

/// Whether a record is new rather than a duplicate. `last` is the source of the last new record.
/// Earlier releases wrote positions of the publish log, which cannot be compared across its
/// incarnations.
fn is_new_record(source: SourceId, last: Option<SourceId>) -> bool {
    last.is_none_or(|last| {
        last < source || ![source.incarnation, FORWARDED].contains(&last.incarnation)
    })
}

#[cfg(test)]
mod tests {
    use sluice_storage::{LogIncarnation, LogOffset, Position};

    use super::*;

    fn source(number: u64) -> SourceId {
        let position = Position { partition: 0, offset: LogOffset::new(number) };
        SourceId { incarnation: LogIncarnation::new(1), position, index: 0 }
    }

    /// APP-2: neither acknowledged messages nor duplicates are delivered, but all others are, even
    /// after the state was stored and loaded.
    #[test]
    fn delivery_resumes_without_acknowledged_messages_and_duplicates() {
        let mut state = DeliveryState::new();
        let log = [1, 2, 3, 2, 3, 4, 5, 6];
        let read_log = |state: &mut DeliveryState| -> Vec<u64> {
            let from = state.acked_below();
            (1..)
                .zip(log)
                .filter(|(seq, _)| *seq >= from)
                .filter(|(seq, number)| state.register_record(*seq, source(*number)).is_some())
                .map(|(seq, _)| seq)
                .collect()
        };
        assert_eq!(read_log(&mut state), [1, 2, 3, 6, 7, 8]);
        assert_eq!(state.depth(9), 6);
        state.ack(&[7, 1, 2], 9);
        state.mark_received(&[6]);
        let mut loaded = DeliveryState::decode(&state.encode()).expect("decodes");
        assert_eq!(loaded.acked_below(), 3);
        assert_eq!(loaded.depth(9), 5, "includes duplicates that were not read again");
        assert_eq!(read_log(&mut loaded), [3, 6, 8]);
        assert_eq!(loaded.register_record(6, source(4)), Some(true), "PUBREC has arrived");
        loaded.ack(&[3, 8, 6], 9);
        assert_eq!((loaded.acked_below(), loaded.depth(9)), (9, 0));
        let mut last = DeliveryState::decode(&loaded.encode()).expect("decodes");
        assert_eq!(
            last.register_record(9, source(6)),
            None,
            "a duplicate of an acknowledged message"
        );
        assert_eq!(last.register_record(10, source(7)), Some(false));
    }

    /// INT-2: an integration can send messages again. Duplicates are recognized whether its
    /// position moves forward or back.
    #[test]
    fn the_position_of_an_integration_can_move_back() {
        let mut state = DeliveryState::new();
        let log = [1, 2, 2, 3];
        let read_from = |state: &mut DeliveryState, from: u64| -> Vec<u64> {
            let records = (1..).zip(log).filter(|(seq, _)| *seq >= from);
            let read = records
                .filter(|(seq, number)| state.register_record(*seq, source(*number)).is_some());
            read.map(|(seq, _)| seq).collect()
        };
        assert_eq!(read_from(&mut state, 1), [1, 2, 4]);
        state.move_to(3);
        let mut state = DeliveryState::decode(&state.encode()).expect("decodes");
        assert_eq!(read_from(&mut state, 3), [4]);
        state.move_to(5);
        assert_eq!((state.acked_below(), state.depth(5)), (5, 0));
        state.move_to(2);
        assert_eq!(read_from(&mut state, 2), [2, 4]);
        assert_eq!(state.queue_state(Incarnation::new(1), 5).sent_below, 2);
    }

    /// INT-2: rewinding an integration to a time after its last sent message calls `move_to` with
    /// the current position.
    #[test]
    fn a_rewind_to_the_current_position_does_not_deliver_a_duplicate() {
        let mut state = DeliveryState::new();
        assert_eq!(state.register_record(1, source(1)), Some(false));
        state.move_to(2);
        assert_eq!(state.register_record(2, source(1)), None);
        state.move_to(state.queue_state(Incarnation::new(1), 3).sent_below);
        assert_eq!(state.register_record(2, source(1)), None);
        assert_eq!(state.register_record(3, source(2)), Some(false));
    }

    /// APP-3.
    #[test]
    fn duplicates_of_discarded_messages_are_neither_counted_nor_delivered() {
        let mut state = DeliveryState::new();
        for (seq, number) in (1..).zip([1, 1, 2]) {
            state.register_record(seq, source(number));
        }
        assert_eq!(state.discard_below(4), 2);
        assert_eq!(state.register_record(4, source(2)), None);
    }

    /// APP-3.
    #[test]
    fn messages_removed_by_retention_are_counted_once() {
        let mut state = DeliveryState::new();
        (1..4).for_each(|seq| assert_eq!(state.register_record(seq, source(seq)), Some(false)));
        state.ack(&[2], 4);
        assert_eq!(state.discard_below(11), 9);
        assert_eq!((state.acked_below(), state.discard_below(11)), (11, 0));
    }

    /// APP-3: retention can remove any number of records while a client does not read. Neither
    /// memory nor time may depend on that number.
    #[test]
    fn a_long_gap_in_the_log_needs_no_memory() {
        const HUGE_NUMBER: u64 = 1 << 60;
        let mut state = DeliveryState::new();
        assert_eq!(state.register_record(1, source(1)), Some(false));
        state.remove_entries(&[2]);
        assert_eq!(state.register_record(HUGE_NUMBER, source(HUGE_NUMBER)), Some(false));
        state.remove_entries(&[1]);
        assert_eq!((state.acked_below(), state.depth(HUGE_NUMBER + 1)), (HUGE_NUMBER, 1));
        state.remove_entries(&[HUGE_NUMBER + 1]);
        assert_eq!(state.discard_below(2 * HUGE_NUMBER), HUGE_NUMBER - 1);
        assert_eq!((state.acked_below(), state.depth(2 * HUGE_NUMBER + 1)), (2 * HUGE_NUMBER, 1));
    }

    #[test]
    fn consecutive_removals_do_not_grow_the_state() {
        let mut state = DeliveryState::new();
        for seq in (2..10_000).step_by(3) {
            state.remove_entries(&[seq + 2, seq, seq + 1, seq]);
        }
        let loaded = DeliveryState::decode(&state.encode()).expect("decodes");
        assert_eq!(loaded, state);
        assert_eq!(loaded.depth(10_001), 1);
        // The debug output lists everything that the state keeps in memory.
        assert!(format!("{loaded:?}").len() < 1000);
    }

    /// STO-14: the third record is from a suspended node of an earlier release.
    #[test]
    fn forwarded_messages_rank_above_those_of_earlier_releases() {
        let forwarded = |number| SourceId { incarnation: FORWARDED, ..source(number) };
        let mut state = DeliveryState::new();
        let log = (1..).zip([source(9), forwarded(1), source(9), forwarded(1), forwarded(2)]);
        let delivered = log.filter(|(seq, source)| state.register_record(*seq, *source).is_some());
        assert!(delivered.map(|(seq, _)| seq).eq([1, 2, 5]));
    }

    #[test]
    fn acknowledged_messages_are_removed_from_pubrecs() {
        let mut state = DeliveryState::new();
        for seq in 1..1000 {
            state.register_record(seq, source(seq));
            state.mark_received(&[seq]);
            if seq > 1 {
                state.ack(&[seq], seq + 1);
            }
        }
        // `mark_received` can be called after the acknowledgement.
        state.mark_received(&[2]);
        let mut loaded = DeliveryState::decode(&state.encode()).expect("decodes");
        assert_eq!(loaded.pubrecs, BTreeSet::from([1]));
        assert_eq!(loaded.register_record(1, source(1)), Some(true));
    }

    #[test]
    fn records_behind_an_unacknowledged_message_do_not_fill_the_window() {
        const LAST: u64 = 10_000;
        let mut state = DeliveryState::new();
        for seq in 1..=LAST {
            assert_eq!(state.register_record(seq, source(seq)), Some(false));
            if seq > 1 {
                state.ack(&[seq], seq + 1);
            }
        }
        // After a reconnect, the records are read again, but not acknowledged again.
        let mut loaded = DeliveryState::decode(&state.encode()).expect("decodes");
        for seq in 1..=LAST {
            assert_eq!(loaded.register_record(seq, source(seq)).is_some(), seq == 1);
        }
        for mut state in [state, loaded] {
            assert!(state.window.len() < 2000, "{} records", state.window.len());
            assert_eq!(state.depth(LAST + 1), 1);
            assert_eq!(state.register_record(2, source(2)), None);
            assert_eq!(state.register_record(1, source(1)), Some(false));
            state.ack(&[1], LAST + 1);
            assert_eq!((state.acked_below(), state.depth(LAST + 2)), (LAST + 1, 1));
            assert_eq!(state.register_record(LAST + 1, source(LAST)), None, "a duplicate");
        }
    }

    /// APP-2: record 100 is a duplicate of record 99.
    #[test]
    fn a_duplicate_among_many_acknowledged_records_is_recognized_after_a_discard() {
        let source_of = |seq: u64| source(if seq == 100 { 99 } else { seq });
        let mut state = DeliveryState::new();
        for seq in 1..3000 {
            if state.register_record(seq, source_of(seq)).is_some() && seq > 1 {
                state.remove_entries(&[seq]);
            }
        }
        assert_eq!(state.depth(3000), 1);
        for from in [50, 100, 101] {
            let mut state = state.clone();
            assert_eq!((state.discard_below(from), state.depth(3000)), (1, 0));
            let mut loaded = DeliveryState::decode(&state.encode()).expect("decodes");
            assert!((from..3000).all(|seq| loaded.register_record(seq, source_of(seq)).is_none()));
        }
    }

    /// Messages with a reserved packet ID may have been sent, unless the connection has reported
    /// otherwise.
    #[test]
    fn reserved_ids_count_as_sent_until_the_connection_ends() {
        let mut state = DeliveryState::new();
        let first_id = PacketId::MAX;
        state.reserve_ids(PacketIdRange { first_seq: 1, first_id, count: 10 });
        assert_eq!(state.queue_state(Incarnation::new(7), 21).sent_below, 11);
        state.close(4);
        let loaded = DeliveryState::decode(&state.encode()).expect("decodes");
        let queue_state = loaded.queue_state(Incarnation::new(7), 21);
        assert_eq!((queue_state.sent_below, queue_state.next_seq), (4, 21));
        assert_eq!(queue_state.id_ranges.len(), 1);
    }

    #[test]
    fn an_unacknowledged_message_does_not_keep_later_id_ranges() {
        let mut state = DeliveryState::new();
        let acked: Vec<u64> = (1..85).filter(|seq| ![10, 41].contains(seq)).collect();
        state.ack(&acked, 85);
        for first_seq in (1..100).step_by(10) {
            state.reserve_ids(PacketIdRange { first_seq, first_id: PacketId::MIN, count: 10 });
        }
        let kept: Vec<u64> = state.id_ranges.iter().map(|range| range.first_seq).collect();
        assert_eq!(kept, [1, 41, 81, 91]);
    }
}
