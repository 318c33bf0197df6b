//! The position of a connection in its session's queue: which message is sent next, and under which
//! packet ID. The cursor does no I/O; the writer task reads the queue, one *page* of messages at a
//! time.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use sluice_mqtt::PacketId;
use sluice_storage::{Incarnation, PacketIdRange, QueueKey, QueueState};

use super::ack_timer::AckTimer;
use super::pause::Pause;

/// Packet IDs are reserved in bulk, because each reservation costs a durable write.
const MIN_RESERVATION: u16 = 1024;
/// While one reservation is stored, a whole fleet can send a message each to the same subscriber.
const MAX_RESERVATION: u16 = 16_384;

/// A cursor is *behind* while the queue has messages that were not sent, *reading* while a page is
/// read, and *following* when everything was sent:
///
/// ```text
/// attach ──→ behind ──read──→ reading ──page──→ behind … until the end of the queue ──→ following
/// following ──new message is the next one, and can be sent──→ following (sent from memory)
/// following ──any other new message──→ behind (the queue is read when the client can take more)
/// ```
#[derive(Debug)]
pub(super) struct QueueCursor {
    pub queue: QueueKey,
    pub incarnation: Incarnation,
    /// The sequence number of the next message to send. All earlier messages were sent on this
    /// connection, or are not in the queue any more.
    pub next_seq: u64,
    /// The end of the queue, as far as this node knows.
    end_seq: u64,
    /// Messages with lower sequence numbers may have been sent on an earlier connection, so they
    /// are sent with DUP=1.
    dup_below: u64,
    /// The sequence number of the first message that was sent since the send position
    /// ([`Self::sent_below`]) was last reported to storage.
    first_unreported: Option<NonZeroU64>,
    /// Reserved packet IDs for messages from `next_seq` on.
    id_ranges: VecDeque<PacketIdRange>,
    /// A reservation that is being stored.
    reserving: Option<PacketIdRange>,
    /// The queue has had a message of a shared group. After a crash, such a message cannot move to
    /// another member at once if it has a reserved ID, so reservations then stay small.
    pub serves_groups: bool,
    /// A page of the queue is being read.
    pub reading: bool,
    /// The writer task has read a page, and has not begun to write it yet.
    pub page_is_buffered: bool,
    /// The next read was due, but the writer task has written other output first.
    pub read_was_postponed: bool,
    /// QoS 0 messages must leave buffer space for the queue. Set if the cursor is behind when the
    /// connection becomes writable again. Cleared at the end of the queue, or when a read fails.
    pub has_priority_over_qos0: bool,
    /// After congestion, sending is paused for a while (DEV-2, DEV-3).
    pub pause: Pause,
    pub ack_timer: AckTimer,
    /// The queue must be read even if the next message has no packet ID. A new cursor sets this
    /// flag to find the queue's first message. The flag is also set if a stored reservation does
    /// not cover the next message: after the forced read, the writer task reserves more IDs.
    must_read: bool,
}

impl QueueCursor {
    pub(super) fn new(queue: QueueKey, state: &QueueState) -> Self {
        Self {
            ack_timer: AckTimer::new(queue.is_application()),
            queue,
            incarnation: state.incarnation,
            next_seq: 1,
            end_seq: state.next_seq,
            // After a crash, storage assumes that all reserved packet IDs were used, so
            // `sent_below` can lie beyond the end of the queue. Messages that are queued from now
            // on were never sent, even if their sequence numbers are below `sent_below`.
            dup_below: state.sent_below.min(state.next_seq),
            first_unreported: None,
            id_ranges: state.id_ranges.iter().copied().collect(),
            reserving: None,
            serves_groups: false,
            reading: false,
            page_is_buffered: false,
            read_was_postponed: false,
            has_priority_over_qos0: false,
            pause: Pause::default(),
            must_read: true,
        }
    }

    /// The last packet ID that an earlier connection may have used.
    pub(super) fn last_id(&self) -> Option<PacketId> {
        let range = self.id_ranges.back()?;
        Some(id_at(range, range.first_seq + u64::from(range.count) - 1))
    }

    /// The queue has grown: `end` is the sequence number after its last message.
    pub(super) fn extended_to(&mut self, end: u64) {
        self.end_seq = self.end_seq.max(end);
    }

    /// Whether the queue has messages that were not sent yet.
    pub(super) fn has_more(&self) -> bool {
        self.must_read || self.next_seq < self.end_seq
    }

    /// All messages below `end`, the end of the queue, have been read and sent.
    pub(super) fn reached_end(&mut self, end: u64) {
        self.must_read = false;
        self.has_priority_over_qos0 = false;
        self.next_seq = self.next_seq.max(end);
        self.extended_to(end);
    }

    /// The next message in the queue is `seq`.
    pub(super) fn skip_to(&mut self, seq: u64) {
        self.must_read = false;
        self.next_seq = self.next_seq.max(seq);
        self.extended_to(seq + 1);
    }

    /// `seq` was sent or dropped.
    pub(super) fn advance_past(&mut self, seq: u64) {
        self.next_seq = seq + 1;
        self.first_unreported = self.first_unreported.or(NonZeroU64::new(seq));
    }

    pub(super) fn is_dup(&self, seq: u64) -> bool {
        seq < self.dup_below
    }

    /// Whether `id` belongs to a message that an earlier connection may have sent, and that this
    /// connection has not reached yet.
    pub(super) fn may_resend(&self, id: PacketId) -> bool {
        let mut seqs = self.id_ranges.iter().filter_map(|range| seq_with(range, id));
        seqs.any(|seq| (self.next_seq..self.dup_below).contains(&seq))
    }

    /// Whether `id` is reserved for a message of the queue.
    pub(super) fn is_reserved(&self, id: PacketId) -> bool {
        self.id_ranges.iter().chain(&self.reserving).any(|range| seq_with(range, id).is_some())
    }

    /// Whether `id` is reserved for a message that this connection has not sent yet.
    pub(super) fn will_use(&self, id: PacketId) -> bool {
        let mut ranges = self.id_ranges.iter().chain(&self.reserving);
        ranges.any(|range| seq_with(range, id).is_some_and(|seq| seq >= self.next_seq))
    }

    /// How many messages are known to wait for this connection.
    pub(super) fn unsent(&self) -> u64 {
        if self.must_read { 0 } else { self.end_seq.saturating_sub(self.next_seq) }
    }

    /// The *send position*, which is stored with the queue: messages from this sequence number on
    /// were never sent.
    pub(super) fn sent_below(&self) -> u64 {
        self.next_seq.max(self.dup_below)
    }

    /// Call this when reporting [`Self::sent_below`] to storage.
    pub(super) fn send_position_reported(&mut self) {
        self.first_unreported = None;
    }

    /// Whether the send position must be reported to storage now. Once `limit` newer messages
    /// follow a message, the queue drops it unless it was reported as sent. Reporting after
    /// `limit / 2` messages leaves time for the report to arrive.
    pub(super) fn must_report_send_position(&self, limit: u64) -> bool {
        self.first_unreported.is_some_and(|seq| self.end_seq.saturating_sub(seq.get()) >= limit / 2)
    }

    /// Whether reading a page can make progress: either the next message has a packet ID, or the
    /// read leads to a reservation.
    pub(super) fn is_ready_to_read(&self) -> bool {
        let covers =
            |range: &PacketIdRange| self.next_seq < range.first_seq + u64::from(range.count);
        self.must_read || self.missing_ids().is_none() && self.id_ranges.back().is_some_and(covers)
    }

    /// The number of messages between `next_seq` and the first reserved range. They have no packet
    /// IDs. Such a gap appears if storage has lost older ranges, but kept newer ones.
    pub(super) fn missing_ids(&self) -> Option<u16> {
        let missing = self.id_ranges.front()?.first_seq.checked_sub(self.next_seq)?;
        (missing > 0).then(|| u16::try_from(missing).unwrap_or(u16::MAX))
    }

    /// Whether a new message with this sequence number can be sent without reading the queue.
    pub(super) fn is_next(&self, seq: u64) -> bool {
        !self.must_read && !self.reading && seq == self.next_seq
    }

    /// The packet ID reserved for the next message.
    pub(super) fn next_packet_id(&self) -> Option<PacketId> {
        let seq = self.next_seq;
        let range =
            self.id_ranges.iter().find(|range| seq < range.first_seq + u64::from(range.count))?;
        (range.first_seq <= seq).then(|| id_at(range, seq))
    }

    /// Returns the packet ID reserved for `seq`, and discards those of earlier messages.
    pub(super) fn reserved_packet_id(&mut self, seq: u64) -> Option<PacketId> {
        while let Some(range) = self.id_ranges.front() {
            if seq < range.first_seq {
                return None;
            }
            if seq < range.first_seq + u64::from(range.count) {
                return Some(id_at(range, seq));
            }
            self.id_ranges.pop_front();
        }
        None
    }

    /// Returns the sequence number of the first message without a packet ID, if more IDs should be
    /// reserved now.
    pub(super) fn next_reservation(&self) -> Option<u64> {
        // Do not reserve the first range until there is a message to send.
        let needs_no_ids_yet = self.id_ranges.is_empty() && self.next_seq >= self.end_seq;
        let start_is_unknown = self.must_read && self.next_seq == 1;
        if self.reserving.is_some() || start_is_unknown || needs_no_ids_yet {
            return None;
        }
        if self.missing_ids().is_some() {
            return Some(self.next_seq);
        }
        let end = self.reserved_end();
        (end < self.next_seq + u64::from(self.reservation_size() / 2)).then_some(end)
    }

    /// How many IDs to reserve at once. A client gets at most this many messages while a reservation
    /// is stored, so the size grows with its backlog.
    pub(super) fn reservation_size(&self) -> u16 {
        if self.serves_groups {
            return MIN_RESERVATION;
        }
        let wanted = u16::try_from(self.unsent().saturating_mul(2)).unwrap_or(u16::MAX);
        wanted.clamp(MIN_RESERVATION, MAX_RESERVATION)
    }

    /// The sequence number after the last reserved range, and at least `next_seq`.
    fn reserved_end(&self) -> u64 {
        let end = self.id_ranges.back().map_or(0, |range| range.first_seq + u64::from(range.count));
        end.max(self.next_seq)
    }

    /// The number of reserved packet IDs that were not used yet.
    pub(super) fn unused_ids(&self) -> u64 {
        self.reserved_end() - self.next_seq
    }

    pub(super) fn reservation_started(&mut self, range: PacketIdRange) {
        self.reserving = Some(range);
    }

    /// The range that was being stored is durable and may be used.
    pub(super) fn reservation_stored(&mut self) {
        let Some(range) = self.reserving.take() else { return };
        match self.id_ranges.front() {
            Some(first) if range.first_seq < first.first_seq => self.id_ranges.push_front(range),
            Some(_) | None => self.id_ranges.push_back(range),
        }
        // A gap in the queue may have moved `next_seq` past the range. This runs in a storage
        // callback, which must not call storage to reserve another range. Force a read instead,
        // after which the writer task reserves one.
        self.must_read |= !self.is_ready_to_read();
    }
}

/// The packet ID that `range` assigns to the message `seq`. IDs wrap around from 65 535 to 1.
fn id_at(range: &PacketIdRange, seq: u64) -> PacketId {
    let steps = (seq - range.first_seq) % u64::from(u16::MAX);
    let zero_based = (u64::from(range.first_id.get()) - 1 + steps) % u64::from(u16::MAX);
    PacketId::new(zero_based as u16 + 1).unwrap_or(PacketId::MIN)
}

/// The message to which `range` assigns `id`.
fn seq_with(range: &PacketIdRange, id: PacketId) -> Option<u64> {
    let ids = u64::from(u16::MAX);
    let steps = (ids + u64::from(id.get()) - u64::from(range.first_id.get())) % ids;
    (steps < u64::from(range.count)).then_some(range.first_seq + steps)
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;

    use super::*;

    fn range(first_seq: u64, first_id: u16, count: u16) -> PacketIdRange {
        PacketIdRange { first_seq, first_id: PacketId::new(first_id).expect("not 0"), count }
    }

    fn cursor(id_ranges: Vec<PacketIdRange>, end_seq: u64, sent_below: u64) -> QueueCursor {
        let queue = QueueKey::Device(ClientId::new("c"));
        let state = QueueState {
            incarnation: Incarnation::new(1),
            next_seq: end_seq,
            sent_below,
            id_ranges,
        };
        QueueCursor::new(queue, &state)
    }

    /// FLO-5: packet IDs wrap from 65 535 to 1.
    #[test]
    fn ids_wrap_inside_a_range() {
        let mut cursor = cursor(vec![range(10, 65_534, 4)], 14, 12);
        let ids: Vec<_> =
            (10..15).map(|seq| cursor.reserved_packet_id(seq).map(PacketId::get)).collect();
        assert_eq!(ids, [Some(65_534), Some(65_535), Some(1), Some(2), None]);
    }

    /// FLO-10: only messages that an earlier connection may have sent have DUP=1.
    #[test]
    fn only_messages_sent_before_are_duplicates() {
        let cursor = cursor(vec![], 14, 12);
        assert!(cursor.is_dup(11) && !cursor.is_dup(12));
    }

    /// MQTT-3.3.1-1: after a crash, every message with a reserved packet ID may have been sent,
    /// except for messages that are queued later.
    #[test]
    fn messages_queued_after_a_crash_are_not_duplicates() {
        let cursor = cursor(vec![range(1, 1, 1024)], 14, 1025);
        assert!(cursor.is_dup(13) && !cursor.is_dup(14));
    }

    /// ORD-1: no message is sent from memory before the queue has been read to its end.
    #[test]
    fn new_messages_wait_behind_the_queue() {
        let mut cursor = cursor(vec![range(1, 1, 100)], 1, 1);
        assert!(!cursor.is_next(1) && cursor.has_more());
        cursor.reached_end(1);
        assert!(cursor.is_next(1) && !cursor.is_next(2));
        cursor.extended_to(3);
        assert!(cursor.has_more());
    }

    /// STO-3: if storage loses packet IDs, new ones are reserved up to the first surviving range.
    #[test]
    fn lost_ids_are_reserved_again() {
        let mut cursor = cursor(vec![range(900, 7, 1024)], 400, 1);
        cursor.skip_to(380);
        assert!(cursor.reserved_packet_id(380).is_none() && !cursor.is_ready_to_read());
        assert_eq!((cursor.next_reservation(), cursor.missing_ids()), (Some(380), Some(520)));
        cursor.reservation_started(range(380, 2000, 520));
        cursor.reservation_stored();
        assert!(cursor.is_ready_to_read());
        let ids = [380, 899, 900].map(|seq| cursor.reserved_packet_id(seq).map(PacketId::get));
        assert_eq!(ids, [Some(2000), Some(2519), Some(7)]);
    }

    /// DEV-5: the send position is reported only if the queue limit could soon drop a sent message.
    #[test]
    fn the_send_position_is_reported_at_half_the_limit() {
        let mut cursor = cursor(vec![], 101, 1);
        assert!(!cursor.must_report_send_position(10), "nothing was sent");
        cursor.advance_past(100);
        cursor.extended_to(104);
        cursor.advance_past(101);
        assert!(!cursor.must_report_send_position(10));
        cursor.extended_to(105);
        assert!(cursor.must_report_send_position(10));
        cursor.send_position_reported();
        cursor.extended_to(200);
        assert!(!cursor.must_report_send_position(10), "nothing was sent since the report");
    }

    #[test]
    fn ids_are_reserved_ahead() {
        let mut cursor = cursor(vec![], 5, 1);
        assert_eq!(cursor.next_reservation(), None, "the first sequence number is unknown");
        cursor.skip_to(3);
        assert_eq!(cursor.next_reservation(), Some(3));
        cursor.reservation_started(range(3, 1, 1024));
        assert_eq!(cursor.next_reservation(), None);
        cursor.reservation_stored();
        assert_eq!(cursor.next_reservation(), None);
        cursor.reached_end(600);
        assert_eq!(cursor.next_reservation(), Some(1027));
        for (unsent, size) in [(10, 1024), (3000, 6000), (100_000, 16_384)] {
            cursor.extended_to(600 + unsent);
            assert_eq!(cursor.reservation_size(), size);
        }
        cursor.serves_groups = true;
        assert_eq!(cursor.reservation_size(), 1024);
    }
}
