//! Sends the messages of a session's queue. A new message that is next in sequence is sent from
//! memory; all others are read from the queue, page by page, as capacity allows
//! (docs/decisions/017). Their packet IDs are reserved in advance (docs/decisions/016).

use std::sync::Arc;

use sluice_limits::DEFAULT_QUEUE_MESSAGES;
use sluice_mqtt::{QoS, ReasonCode};
use sluice_storage::{
    Incarnation, Page, QueueEntry, QueueKey, QueuedMessage, SessionQueues, StorageError,
};
use tokio::time::Instant;

use super::encoder::SendOutcome;
use super::lease_sender::serve_groups;
use super::out_buffer::{OutBuffer, Released};
use super::packet_ids::InFlight;
use super::pending_pubrecs::RESERVATION_APPEND_ID;
use super::questions::{Round, Source};
use super::write_state::{IdReservation, WriteState};
use super::{Outbox, Outgoing};

/// Messages in one *page*: the part of a durable queue that is read at once.
const QUEUE_PAGE_MESSAGES: usize = 1024;
const _: () = assert!(QUEUE_PAGE_MESSAGES <= DEFAULT_QUEUE_MESSAGES);

/// What the writer task should do next.
pub(super) enum WriterAction {
    Write(Box<OutBuffer>),
    /// Read a page of the client's queue, with sequence numbers above `after_seq`.
    ReadQueue {
        queue: QueueKey,
        incarnation: Incarnation,
        after_seq: u64,
        max_messages: usize,
    },
    /// Start a task that asks the topic service.
    Ask(Box<Round>),
    /// The outbox is closed and empty: close the connection.
    Close,
    /// Nothing to do until the task is woken, or until this time.
    Wait(Option<Instant>),
    /// Nothing to do. End the task; the outbox starts another one when there is work.
    Stop,
}

impl Outbox {
    /// Offers messages that were just stored in the session's queue, with sequence numbers from
    /// `first_seq` on. `live` is `true` for newly published messages, and `false` for retained
    /// messages that are replayed after a SUBSCRIBE.
    pub fn offer_queued(
        &self,
        incarnation: Incarnation,
        first_seq: u64,
        entries: &[QueueEntry],
        live: bool,
    ) {
        let mut state = self.state.lock();
        for (seq, entry) in (first_seq..).zip(entries) {
            if live {
                state.live_topics.remember(&outgoing(entry));
            }
            if state.queue.as_ref().is_none_or(|cursor| cursor.incarnation != incarnation) {
                return;
            }
            self.send_if_possible(&mut state, seq, entry);
        }
        self.report_send_position_if_due(&mut state);
        // Reserve packet IDs for later messages.
        let reservation = state.reserve_ids();
        self.flush(state);
        self.store_reservation(reservation);
    }

    /// Encodes a newly queued message, number `seq`, as a PUBLISH. The caller then writes it to
    /// the socket. If the message cannot be sent yet, the writer task sends it later.
    fn send_if_possible(&self, state: &mut WriteState, seq: u64, entry: &QueueEntry) {
        let client_is_ready = state.can_send_queued();
        let Some(cursor) = state.queue.as_deref_mut() else { return };
        cursor.extended_to(seq + 1);
        cursor.serves_groups |= entry.group.is_some();
        // Sending needs credit and buffer space, and all earlier messages must have been sent.
        if !client_is_ready || !cursor.is_next(seq) {
            return;
        }
        let Some(packet_id) = cursor.reserved_packet_id(seq) else { return };
        let dup = false;
        let sent = state.send(&outgoing(entry), Some(packet_id), dup);
        if sent == SendOutcome::Undecided {
            return state.ask_about(Source::Queue, [outgoing(entry).topic()].into_iter());
        }
        state.advance_queue_past(seq);
        match sent {
            SendOutcome::Sent => state.add_stored_in_flight(packet_id, seq, &outgoing(entry)),
            // The client can never get this message, for example because it is too large.
            unsent => {
                state.count_unsent(unsent, &outgoing(entry));
                self.remove_from_queue(state, seq);
            }
        }
    }

    /// Tells the outbox that the queue may contain messages that were not offered to it, for
    /// example because another node has added them. `end` is the sequence number after the queue's
    /// last message.
    pub fn queue_extended(&self, incarnation: Incarnation, end: u64) {
        let mut state = self.state.lock();
        if let Some(cursor) = state.queue.as_deref_mut()
            && cursor.incarnation == incarnation
        {
            cursor.extended_to(end);
        }
        self.report_send_position_if_due(&mut state);
        // Reserve packet IDs first, because the writer task does not read the queue without them.
        let reservation = state.reserve_ids();
        self.flush(state);
        self.store_reservation(reservation);
    }

    /// How far retained messages and the backlogs of groups may fill the client's queue: up to
    /// `common`, but they leave half of a short queue to new messages.
    pub fn refill_limit(&self, queue: &QueueKey, common: u64) -> u64 {
        let own = self.queues.own_limits().map_or(u64::MAX, |own| own.of(queue.name(), u64::MAX));
        common.min(own.div_ceil(2))
    }

    /// Tells storage which messages were sent, so that the queue limit does not drop them (DEV-5).
    /// This is rarely needed, because every call to [`SessionQueues::ack`] reports the same. The
    /// state stays locked, so that this report cannot follow the final one in [`Self::close`].
    fn report_send_position_if_due(&self, state: &mut WriteState) {
        let Some(cursor) = state.queue.as_deref_mut() else { return };
        let limit = self.queues.message_limit(&cursor.queue);
        if limit.is_some_and(|limit| cursor.must_report_send_position(limit)) {
            cursor.send_position_reported();
            self.queues.mark_sent(&cursor.queue, cursor.incarnation, cursor.sent_below());
        }
    }

    /// Removes a message that can never be sent.
    fn remove_from_queue(&self, state: &WriteState, seq: u64) {
        if let Some(cursor) = &state.queue {
            self.queues.ack(&cursor.queue, cursor.incarnation, &[seq], cursor.sent_below());
        }
    }

    /// Stores a range of packet IDs. Must not be called with the state locked: after a shutdown,
    /// storage runs the callback at once, and the callback takes the same lock.
    pub(super) fn store_reservation(&self, reservation: Option<IdReservation>) {
        let Some(IdReservation { queue, incarnation, range }) = reservation else { return };
        let Some(outbox) = self.this.upgrade() else { return };
        self.queues.reserve_ids(&queue, incarnation, range, outbox, RESERVATION_APPEND_ID);
    }

    /// Sends messages that wait in memory (see `delayed`), if the client can take them now.
    pub(super) fn send_delayed_if_possible(&self, state: &mut WriteState) {
        if state.can_send_delayed() {
            state.send_delayed(&self.config);
            state.update_metrics();
            // A write normally wakes a waiting retained replay. If all delayed messages were
            // dropped, there is nothing to write, so wake the replay here.
            if state.has_capacity() && std::mem::take(&mut state.has_waiters) {
                self.changed.notify_waiters();
            }
        }
    }

    // === called by the writer task ===

    pub(super) fn next_work(&self) -> WriterAction {
        let mut state = self.state.lock();
        self.send_delayed_if_possible(&mut state);
        // When a connection becomes writable again, delivery from the queue stays paused for a
        // while, so that the client can catch up (DEV-3).
        state.check_whether_to_resume();
        if state.leases.is_some() {
            serve_groups(&mut state);
            state.report_pace();
            state.update_metrics();
        }
        if let Some(round) = state.encoder.questions.take_unstarted() {
            return WriterAction::Ask(Box::new(round));
        }
        let is_read_due = state.is_read_due();
        let out = if is_read_due && !state.should_postpone_read(&self.config) {
            None
        } else {
            state.output.take()
        };
        state.writer.set_writing(out.is_some());
        if let Some(out) = out {
            if let Some(cursor) = state.queue.as_deref_mut() {
                cursor.page_is_buffered = false;
                cursor.read_was_postponed |= is_read_due;
            }
            return WriterAction::Write(out);
        }
        if state.closing {
            return WriterAction::Close;
        }
        if !state.should_read_queue() {
            let next_check = state.next_resume_check();
            let reading = state.queue.as_deref().is_some_and(|cursor| cursor.reading);
            let stops = state.writer.stop_if(next_check.is_none() && !reading);
            return if stops { WriterAction::Stop } else { WriterAction::Wait(next_check) };
        }
        let max_messages = QUEUE_PAGE_MESSAGES.min(usize::from(state.credit.left()).max(1));
        let Some(cursor) = state.queue.as_deref_mut() else { return WriterAction::Wait(None) };
        cursor.reading = true;
        cursor.read_was_postponed = false;
        WriterAction::ReadQueue {
            queue: cursor.queue.clone(),
            incarnation: cursor.incarnation,
            after_seq: cursor.next_seq - 1,
            max_messages,
        }
    }

    pub(super) fn queues(&self) -> Arc<dyn SessionQueues> {
        Arc::clone(&self.queues)
    }

    /// The writer task has written bytes to the socket.
    pub(super) fn bytes_written(&self, released: Released) {
        let mut state = self.state.lock();
        let writable_again = state.bytes_released(released.memory);
        // A paused session checks periodically whether delivery can resume (DEV-3). Check here too,
        // because on a slow link, writing one buffer can take longer than that period.
        state.check_whether_to_resume();
        state.report_pace();
        let drained = state.output.buffered() == 0;
        state.metrics.count_written(released.sent);
        if writable_again || drained {
            self.wake_waiters(state);
        }
    }

    /// Sends as many messages as possible from a page that the writer task has read.
    pub(super) fn page_read(&self, page: Result<Page, StorageError>) {
        let mut state = self.state.lock();
        state.end_lease_streak();
        let Some(cursor) = state.queue.as_deref_mut() else { return };
        cursor.reading = false;
        let page = match page {
            Ok(page) => page,
            Err(error) => {
                match &error {
                    // Temporary error: the writer task reads the page again. Until storage
                    // recovers, QoS 0 messages need not leave buffer space for the queue.
                    StorageError::Unavailable(_) | StorageError::Rejected(_) => {
                        cursor.has_priority_over_qos0 = false;
                        return;
                    }
                    // Expected: a newer connection has taken over the session.
                    StorageError::Fenced => {
                        tracing::debug!(queue = %cursor.queue, %error, "stopped reading the queue");
                    }
                    StorageError::Damaged(_) => {
                        tracing::warn!(queue = %cursor.queue, %error, "queue cannot be read");
                    }
                }
                drop(state);
                return self.close(None);
            }
        };
        let page_end = page.messages.last().map_or(page.next_seq, |last| last.seq + 1);
        let mut all_sent = true;
        for (index, message) in page.messages.iter().enumerate() {
            if !self.send_queued(&mut state, message, &page.messages[index..]) {
                all_sent = false;
                break;
            }
        }
        if let Some(cursor) = state.queue.as_deref_mut() {
            cursor.page_is_buffered = true;
            cursor.serves_groups |= page.messages.iter().any(|message| message.group.is_some());
            cursor.extended_to(page.next_seq);
            if all_sent && page_end >= page.next_seq {
                cursor.reached_end(page.next_seq);
            }
        }
        self.report_send_position_if_due(&mut state);
        let reservation = state.reserve_ids();
        state.report_pace();
        state.update_metrics();
        // A replay may have left its credit to the queue.
        self.wake_waiters(state);
        self.store_reservation(reservation);
    }

    /// Sends or drops one message of a page. Returns `false` if the message has to wait for credit,
    /// buffer space, a packet ID or the topic service. `rest` is the page from this message on.
    fn send_queued(
        &self,
        state: &mut WriteState,
        message: &QueuedMessage,
        rest: &[QueuedMessage],
    ) -> bool {
        let can_send = state.can_send_queued();
        let Some(cursor) = state.queue.as_deref_mut() else { return false };
        cursor.skip_to(message.seq);
        let dup = cursor.is_dup(message.seq);
        let is_released = message.has_pubrec
            || (dup && state.encoder.needs_release(&message.message, message.delivery.qos));
        if !is_released && !can_send {
            return false;
        }
        let Some(id) = cursor.reserved_packet_id(message.seq) else { return false };
        // If a crash has undone an acknowledgement, an earlier message may still use this ID.
        if state.ids.get(id).is_some() {
            return false;
        }
        if is_released {
            cursor.advance_past(message.seq);
            if state.ids.insert(id, InFlight::released(message.seq)) {
                state.send_pubrel(id, ReasonCode::Success);
            }
            return true;
        }
        let copy = Outgoing {
            batch: message.message.batch(),
            index: message.message.index(),
            delivery: message.delivery,
            subscription_ids: &message.subscription_ids,
            quota_charged: true,
            group: None,
        };
        // A QoS 2 message that may have been sent before is sent again even if it has expired. The
        // client may remember its packet ID, and would mistake the next message with this ID for a
        // duplicate (QOS-8).
        let is_qos2_resend = dup && message.delivery.qos == QoS::ExactlyOnce;
        let expired = message.message.has_expired(message.expires_at_ms);
        let sent = match expired && !is_qos2_resend {
            true => SendOutcome::Expired,
            false => state.send(&copy, Some(id), dup),
        };
        if sent == SendOutcome::Undecided {
            state.ask_about(Source::Queue, rest.iter().map(|queued| queued.message.view().topic));
            return false;
        }
        state.advance_queue_past(message.seq);
        match sent {
            SendOutcome::Sent => state.add_stored_in_flight(id, message.seq, &copy),
            unsent => {
                state.count_unsent(unsent, &copy);
                self.remove_from_queue(state, message.seq);
            }
        }
        true
    }
}

fn outgoing(entry: &QueueEntry) -> Outgoing<'_> {
    Outgoing {
        batch: entry.message.batch(),
        index: entry.message.index(),
        delivery: entry.delivery,
        subscription_ids: &entry.subscription_ids,
        quota_charged: true,
        group: None,
    }
}
