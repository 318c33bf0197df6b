//! Sends acknowledgements in the order of the packets (IN-2, INV-3), although appends
//! complete in any order. No acknowledgement reports success before its message is stored durably
//! (INV-1).
//!
//! An *exchange* lasts from a QoS 1 or 2 PUBLISH to its final acknowledgement. The *retained rows*
//! of a batch are the table rows that store its retained messages.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_delivery::{Outbox, OutgoingAck};
use sluice_limits::quota::{Charge, Quota};
use sluice_mqtt::ReasonCode;
use sluice_mqtt::codec::AckKind;
use sluice_routing::RetainedTable;
use sluice_storage::{AppendCallback, AppendOutcome, MessageRef};
use sluice_telemetry::{Direction, DropReason, fail_point, metrics};
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::budget::Budget;
use crate::client::conn::{Conn, EndReason};

/// If the list of pending appends has not grown beyond this, the publisher is probably idle most of
/// the time, so the list is freed whenever it is empty.
const SMALL_CAPACITY: usize = 4;

/// The acknowledgements for one socket read. Most reads contain only one message.
pub(super) type Acks = SmallVec<OutgoingAck, 4>;

/// The appends of one connection that have not been acknowledged yet. When their messages reach
/// `listener.read_ahead` or `listener.read_ahead_bytes`, reading from the socket is paused (IN-4).
pub(crate) struct AckWindow {
    conn: Arc<Conn>,
    budget: Arc<Budget>,
    retained: Arc<RetainedTable>,
    quota: Arc<Quota>,
    /// An append that is in doubt can be stored behind later ones, as in a cluster.
    log_can_reorder: bool,
    inner: Mutex<Inner>,
    /// Notified when the oldest append has completed.
    progress: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    pending: VecDeque<UnackedAppend>,
    next_append_id: u64,
    messages: usize,
    bytes: usize,
    /// QoS 1 and 2 exchanges that count towards the broker's Receive Maximum.
    exchanges: usize,
}

/// An append that is not complete, or that waits for earlier ones.
#[derive(Debug)]
struct UnackedAppend {
    append: Append,
    append_id: u64,
    /// `NotStored` or `InDoubt`, if the batch or its retained rows have failed.
    failed: Option<AppendOutcome>,
    /// Whether the batch, its retained rows, or both have been stored.
    stored: bool,
    /// The log has stored the batch, but reports the outcome only when the node has read it back.
    is_awaiting_reader: bool,
    since: Instant,
}

impl Inner {
    fn get_mut(&mut self, append_id: u64) -> Option<&mut UnackedAppend> {
        let first = self.pending.front()?.append_id;
        self.pending.get_mut(append_id.wrapping_sub(first) as usize)
    }

    fn oldest_unconfirmed(&self) -> Option<Instant> {
        self.pending
            .iter()
            .find(|pending| pending.append.pending_outcomes > 0 && !pending.is_awaiting_reader)
            .map(|pending| pending.since)
    }
}

/// Totals of the appends of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PendingTotals {
    /// Messages whose append is not complete, or waits for earlier ones.
    pub(super) messages: usize,
    pub(super) bytes: usize,
    /// Exchanges that count towards the broker's Receive Maximum (RM-3).
    pub(super) exchanges: usize,
}

/// The messages from one socket read, and the acknowledgements to send when they are stored.
#[derive(Debug, Default)]
pub(super) struct Append {
    pub(super) acks: Acks,
    /// `acks` contains a PUBREC for a retransmitted message whose first copy may be in the log.
    pub(super) has_repeats: bool,
    /// Number of PUBLISH and PUBREL records in the batch. They count towards `listener.read_ahead`.
    pub(super) messages: usize,
    /// Number of PUBLISH packets in the batch, for the metrics.
    pub(super) publishes: u64,
    pub(super) qos0_messages: u64,
    pub(super) bytes: usize,
    /// Number of new exchanges. They count towards the broker's Receive Maximum (RM-3).
    pub(super) exchanges: usize,
    /// Number of outcomes still expected: one for each batch, and one for each set of rows that is
    /// stored separately. If it starts at 0, there is nothing to store, but the acknowledgements
    /// have to wait for earlier ones.
    pub(super) pending_outcomes: u8,
    /// Retained messages of the batch, for which the retained table has reserved space.
    pub(super) retained: Vec<MessageRef>,
    /// The amount charged to the quota for the batch.
    pub(super) charge: Charge,
}

impl AckWindow {
    pub(super) fn new(
        conn: &Arc<Conn>,
        budget: &Arc<Budget>,
        retained: &Arc<RetainedTable>,
        quota: Arc<Quota>,
        log_can_reorder: bool,
    ) -> Arc<Self> {
        // QoS 2 exchanges that earlier connections have left open still count.
        let exchanges = conn.inbound_state.exchanges().len();
        Arc::new(Self {
            conn: Arc::clone(conn),
            budget: Arc::clone(budget),
            retained: Arc::clone(retained),
            quota,
            log_can_reorder,
            inner: Mutex::new(Inner { exchanges, ..Inner::default() }),
            progress: Notify::new(),
        })
    }

    /// Adds an append before it is passed to the log. Returns its ID.
    pub(super) fn push(&self, append: Append) -> u64 {
        let mut inner = self.inner.lock();
        let append_id = inner.next_append_id;
        inner.next_append_id += 1;
        inner.messages += append.messages;
        inner.exchanges += append.exchanges;
        inner.bytes += append.bytes;
        let is_complete = append.pending_outcomes == 0;
        let since = Instant::now();
        if inner.pending.capacity() == 0 {
            // `push_back` would allocate space for four appends, but most publishers need only one.
            inner.pending.reserve_exact(1);
        }
        inner.pending.push_back(UnackedAppend {
            append,
            append_id,
            failed: None,
            stored: false,
            is_awaiting_reader: false,
            since,
        });
        self.conn.set_appends(inner.oldest_unconfirmed(), !inner.pending.is_empty());
        if is_complete && inner.pending.len() == 1 {
            self.send_completed(&mut inner, Outbox::send_acks);
        }
        append_id
    }

    pub(super) fn pending(&self) -> PendingTotals {
        let inner = self.inner.lock();
        PendingTotals { messages: inner.messages, bytes: inner.bytes, exchanges: inner.exchanges }
    }

    /// Waits until the oldest append completes. Cancel safe: yes.
    pub(crate) async fn progress(&self) {
        self.progress.notified().await;
    }

    /// Returns the start time of the oldest append that the log has not confirmed (IN-7).
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.inner.lock().oldest_unconfirmed()
    }

    /// Sends the acknowledgements of all completed appends at the front, in order and under one
    /// lock of the outbox.
    fn send_completed(&self, inner: &mut Inner, send: SendAcks) {
        let mut ready = Acks::new();
        while inner.pending.front().is_some_and(|pending| pending.append.pending_outcomes == 0) {
            let Some(UnackedAppend { append, failed, .. }) = inner.pending.pop_front() else {
                break;
            };
            inner.messages -= append.messages;
            inner.bytes -= append.bytes;
            if ready.is_empty() && failed.is_none() {
                // The common case: reuse the list instead of allocating another one.
                ready = append.acks;
                ready.iter().for_each(|ack| self.update_exchange(inner, *ack));
            } else {
                // A retransmitted QoS 2 PUBLISH must not be rejected, because its first copy may be
                // in the log. After a rejection, the client would reuse the packet ID without a
                // PUBREL, and the dispatcher would drop the new message as a duplicate.
                let failed = match failed {
                    Some(_) if append.has_repeats => Some(AppendOutcome::InDoubt),
                    other => other,
                };
                for ack in append.acks {
                    let Some(ack) = self.ack_for_outcome(ack, failed) else { continue };
                    self.update_exchange(inner, ack);
                    ready.push(ack);
                }
            }
        }
        if inner.pending.is_empty() && inner.pending.capacity() <= SMALL_CAPACITY {
            inner.pending = VecDeque::new();
        }
        if !ready.is_empty() && !self.conn.is_ended() {
            send(&self.conn.outbox, &ready);
        }
        self.conn.set_appends(inner.oldest_unconfirmed(), !inner.pending.is_empty());
        self.progress.notify_one();
    }

    /// Returns the acknowledgement for the outcome of the append, or `None` if the connection ends
    /// instead.
    fn ack_for_outcome(
        &self,
        mut ack: OutgoingAck,
        failed: Option<AppendOutcome>,
    ) -> Option<OutgoingAck> {
        let Some(outcome) = failed else { return Some(ack) };
        let in_doubt = outcome == AppendOutcome::InDoubt;
        // If a QoS 2 PUBLISH is in doubt, its retransmission must not be acknowledged as a mere
        // duplicate. It is appended again, and the dispatcher drops it if the first copy is in the
        // log.
        let can_reject = match ack.kind {
            AckKind::Pubrec => self.conn.inbound_state.exchanges().failed(ack.id, in_doubt),
            AckKind::Pubcomp => {
                self.conn.inbound_state.exchanges().reopen(ack.id);
                false
            }
            AckKind::Puback | AckKind::Pubrel => !in_doubt,
        };
        // IN-2: a v5 client gets an error code if the message was definitely not stored. PUBCOMP
        // and MQTT 3.x have no such code. Without one, the connection ends.
        if can_reject && self.conn.version.is_v5() {
            ack.reason = ReasonCode::UnspecifiedError;
            return Some(ack);
        }
        self.conn.end(EndReason::StorageFailed);
        None
    }

    /// Updates the exchange of an acknowledgement that is sent. PUBACK, PUBCOMP and a PUBREC with
    /// an error end it, so it no longer counts towards the Receive Maximum (RM-3).
    fn update_exchange(&self, inner: &mut Inner, ack: OutgoingAck) {
        match ack.kind {
            AckKind::Puback => inner.exchanges = inner.exchanges.saturating_sub(1),
            AckKind::Pubrec if ack.reason.is_error() => {
                inner.exchanges = inner.exchanges.saturating_sub(1);
                self.conn.inbound_state.exchanges().rejected(ack.id);
            }
            AckKind::Pubrec => self.conn.inbound_state.exchanges().stored(ack.id),
            // A repeated PUBREL is answered, too, but only the first one ends the exchange.
            AckKind::Pubcomp if ack.reason == ReasonCode::Success => {
                let mut exchanges = self.conn.inbound_state.exchanges();
                if exchanges.get(ack.id).is_some() {
                    inner.exchanges = inner.exchanges.saturating_sub(1);
                    exchanges.remove(ack.id);
                }
            }
            AckKind::Pubcomp | AckKind::Pubrel => {}
        }
    }
}

impl AppendCallback for AckWindow {
    /// Exempts a stored append from the append timeout. Such an append waits for its checks, which
    /// can depend on a dispatcher. A stall must pause publishers (IN-8), not disconnect them.
    fn on_awaiting_read_back(&self, append_id: u64) {
        let mut inner = self.inner.lock();
        let Some(pending) = inner.get_mut(append_id) else { return };
        pending.is_awaiting_reader = true;
        self.conn.set_appends(inner.oldest_unconfirmed(), !inner.pending.is_empty());
    }

    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        self.complete(append_id, outcome, Outbox::send_acks);
    }

    fn on_complete_unflushed(
        self: Arc<Self>,
        append_id: u64,
        outcome: AppendOutcome,
    ) -> Option<Arc<dyn AppendCallback>> {
        self.complete(append_id, outcome, Outbox::buffer_acks);
        Some(self)
    }

    fn flush(&self) {
        self.conn.outbox.send_buffered();
    }
}

type SendAcks = fn(&Outbox, &[OutgoingAck]);

impl AckWindow {
    fn complete(&self, append_id: u64, outcome: AppendOutcome, send: SendAcks) {
        if self.log_can_reorder && outcome == AppendOutcome::InDoubt {
            // No later message of this connection may overtake the batch, even at QoS 0. The log
            // never reports this outcome inside an append, so this thread does not hold the lock.
            self.conn.end(EndReason::StorageFailed);
            self.conn.inbound_state.stop_appending(self.conn.epoch);
        }
        let mut inner = self.inner.lock();
        let Some(first) = inner.pending.front().map(|pending| pending.append_id) else { return };
        let Some(pending) = inner.get_mut(append_id) else { return };
        let append = &mut pending.append;
        append.pending_outcomes = append.pending_outcomes.saturating_sub(1);
        fail_point::hit("publish.stored");
        match outcome {
            AppendOutcome::Stored(_) => pending.stored = true,
            // "In doubt" takes precedence over "not stored".
            AppendOutcome::InDoubt => pending.failed = Some(outcome),
            AppendOutcome::NotStored => {
                pending.failed.get_or_insert(outcome);
            }
        }
        if append.pending_outcomes > 0 {
            return;
        }
        if pending.failed.is_some() && pending.stored {
            // The message or its retained row is already stored, so it is too late to reject it.
            pending.failed = Some(AppendOutcome::InDoubt);
        }
        self.budget.release(append.bytes);
        tracing::trace!(
            step = 7, client = %self.conn.client_id, append_id, ?outcome, "append completed"
        );
        match pending.failed {
            None => metrics::PUBLISHED_SUCCESSFUL.add(append.publishes),
            Some(_) => metrics::PUBLISHED_FAILED.add(append.publishes),
        }
        if let Some(AppendOutcome::NotStored) = pending.failed {
            // Refund the quota (QUO-2). If the append is in doubt instead, the message may still be
            // routed and stays charged (docs/decisions/021).
            self.quota.refund(append.charge);
        }
        if pending.failed.is_some() {
            for message in &append.retained {
                self.retained.release(&message.view());
            }
        }
        if pending.failed.is_some() && append.qos0_messages > 0 {
            // QoS 0 messages have no acknowledgement, so their loss is only counted.
            let reason = DropReason::InternalError;
            let lost = append.qos0_messages;
            let client = self.conn.client_id.as_str();
            sluice_telemetry::record_dropped(reason, Direction::Inbound, client, "", lost);
        }
        if append_id == first {
            self.send_completed(&mut inner, send);
        } else {
            self.conn.set_appends(inner.oldest_unconfirmed(), !inner.pending.is_empty());
        }
    }
}
