//! Acknowledgements from the client. After a PUBREC for a queued or leased message, Sluice sends
//! PUBREL only once the PUBREC has been stored.

use sluice_mqtt::codec::AckKind;
use sluice_mqtt::{PacketId, ReasonCode};
use sluice_storage::facts::CopyKey;
use sluice_storage::{AppendCallback, AppendOutcome, Incarnation, QueueKey};
use sluice_telemetry::{fail_point, metrics};

use super::Outbox;
use super::lease_sender::serve_groups;
use super::packet_ids::Stage;
use super::pending_pubrecs::RESERVATION_APPEND_ID;
use super::write_state::WriteState;

/// An acknowledgement from the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAck {
    pub kind: AckKind,
    pub id: PacketId,
    pub reason: ReasonCode,
}

/// The client sent an acknowledgement that does not match the message's QoS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongAck;

/// The queued messages that one batch of acknowledgements refers to, by sequence number.
#[derive(Default)]
struct AckedMessages {
    /// Messages to remove from the queue.
    finished: Vec<u64>,
    /// Messages for which the client has sent PUBREC.
    pubrecs: Vec<(PacketId, u64)>,
    /// The same for the leases of shared groups.
    finished_leases: usize,
    lease_pubrecs: Vec<PacketId>,
}

impl AckedMessages {
    fn len(&self) -> usize {
        self.finished.len() + self.pubrecs.len() + self.finished_leases + self.lease_pubrecs.len()
    }
}

impl Outbox {
    /// Processes acknowledgements in the order in which they were read. Stops at the first one that
    /// does not match its message's QoS.
    pub fn acknowledge(&self, acks: &[ClientAck]) -> Result<(), WrongAck> {
        let mut acked = AckedMessages::default();
        let mut state = self.state.lock();
        if state.closing {
            return Ok(());
        }
        // The metrics count PUBCOMPs separately from PUBACKs and PUBRECs.
        let mut pubcomps = 0;
        let mut result = Ok(());
        for ack in acks {
            let before = acked.len();
            result = Self::acknowledge_one(&mut state, *ack, &mut acked);
            if result.is_err() {
                break;
            }
            if ack.kind == AckKind::Pubcomp {
                pubcomps += acked.len() - before;
            }
        }
        if let Some(journal) = self.journal.as_ref().filter(|_| acked.len() > 0) {
            journal.touch();
        }
        let publish_acks = acked.len() - pubcomps;
        let AckedMessages { finished, pubrecs, lease_pubrecs, .. } = acked;
        serve_groups(&mut state);
        state.send_delayed(&self.config);
        state.resume_if_drained();
        let reservation = state.reserve_ids();
        if !finished.is_empty()
            && let Some(cursor) = state.queue.as_deref_mut()
        {
            // `queues.ack` below also tells storage how far the queue has been sent (`sent_below`).
            cursor.send_position_reported();
        }
        let queue = state
            .queue
            .as_deref()
            .map(|cursor| (cursor.queue.clone(), cursor.incarnation, cursor.sent_below()));
        // A retained replay may have been waiting for credit.
        let wake_waiters = state.output.is_writable() && std::mem::take(&mut state.has_waiters);
        let client = &state.settings().client_id;
        let acks = acks.len();
        let done = finished.len();
        // `step` refers to "Steps of a PUBLISH" in the crate documentation.
        tracing::trace!(step = 12, %client, acks, done, "acknowledged");
        self.flush(state);
        self.store_reservation(reservation);
        if let Some((queue, incarnation, sent_below)) = queue {
            if queue.is_application() {
                metrics::APP_PUBLISH_ACKS.add(publish_acks as u64);
                metrics::APP_PUBREL_ACKS.add(pubcomps as u64);
            }
            if !finished.is_empty() {
                fail_point::hit("delivery.acknowledged");
                self.queues.ack(&queue, incarnation, &finished, sent_below);
            }
            if !pubrecs.is_empty() {
                self.store_pubrecs(&queue, incarnation, &pubrecs);
            }
        }
        if !lease_pubrecs.is_empty() {
            self.store_lease_pubrecs(&lease_pubrecs);
        }
        if wake_waiters {
            self.changed.notify_waiters();
        }
        result
    }

    fn acknowledge_one(
        state: &mut WriteState,
        ack: ClientAck,
        acked: &mut AckedMessages,
    ) -> Result<(), WrongAck> {
        if let Some(queue) = state.queue.as_deref_mut() {
            queue.ack_timer.acknowledged(ack.id, ack.kind);
        }
        let entry = state.ids.get(ack.id);
        let stage = entry.map(|entry| entry.stage);
        let is_rejected = ack.reason.is_error();
        match (ack.kind, stage) {
            (AckKind::Puback, Some(Stage::Puback)) | (AckKind::Pubrec, Some(Stage::Pubrec))
                if is_rejected =>
            {
                let key = entry.map_or(CopyKey::NONE, |entry| entry.key);
                state.notes.note_rejected(&state.settings().client_id, key, ack.reason);
                Self::finish_exchange(state, ack.id, acked);
            }
            (AckKind::Puback, Some(Stage::Puback)) | (AckKind::Pubcomp, Some(Stage::Pubcomp)) => {
                Self::finish_exchange(state, ack.id, acked);
            }
            (AckKind::Pubrec, Some(Stage::Pubrec)) => match entry {
                // PUBREL waits until the PUBREC is stored.
                Some(entry) if entry.is_queued() => {
                    state.ids.set_stage(ack.id, Stage::StoringPubrec);
                    acked.pubrecs.push((ack.id, entry.seq));
                }
                _ if state
                    .leases
                    .as_ref()
                    .is_some_and(|leases| leases.in_flight(ack.id).is_some()) =>
                {
                    state.ids.set_stage(ack.id, Stage::StoringPubrec);
                    acked.lease_pubrecs.push(ack.id);
                }
                _ => {
                    state.notes.note_acknowledged(&state.encoder.settings().client_id, ack.id);
                    state.ids.set_stage(ack.id, Stage::Pubcomp);
                    state.send_pubrel(ack.id, ReasonCode::Success);
                }
            },
            // The client has repeated its PUBREC.
            (AckKind::Pubrec, Some(Stage::Pubcomp)) if !is_rejected => {
                state.send_pubrel(ack.id, ReasonCode::Success);
            }
            // An earlier connection sent the PUBLISH, and this connection may still resend it.
            // Ignore the PUBREC: after a PUBREL, the client would mistake the resent PUBLISH for a
            // new message.
            (AckKind::Pubrec, None)
                if state.queue.as_deref().is_some_and(|queue| queue.may_resend(ack.id))
                    || state.leases.as_ref().is_some_and(|leases| leases.may_resend(ack.id)) => {}
            // Answer an unknown PUBREC, so that the client can end the exchange.
            (AckKind::Pubrec, None) if !is_rejected => {
                state.send_pubrel(ack.id, ReasonCode::PacketIdentifierNotFound);
            }
            // Ignoring an acknowledgement of the wrong kind would leave its message in flight.
            (kind, Some(stage)) if !stage.allows(kind) => return Err(WrongAck),
            // Any other acknowledgement frees no packet ID and gives no credit (RM-5, FLO-2).
            _ => metrics::FLOW_UNKNOWN_ACKS.inc(),
        }
        Ok(())
    }

    fn finish_exchange(state: &mut WriteState, id: PacketId, acked: &mut AckedMessages) {
        let Some(entry) = state.ids.remove(id) else { return };
        state.unacked_group_messages.acknowledged(id);
        state.metrics.acknowledged = state.metrics.acknowledged.wrapping_add(1);
        state.notes.note_acknowledged(&state.encoder.settings().client_id, id);
        if entry.holds_credit {
            state.credit.release();
        }
        if entry.is_queued() {
            acked.finished.push(entry.seq);
        } else if let Some(leases) = &mut state.leases {
            acked.finished_leases += usize::from(leases.acknowledged(id));
        }
    }

    fn store_pubrecs(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        pubrecs: &[(PacketId, u64)],
    ) {
        let Some(outbox) = self.this.upgrade() else { return };
        let ids = pubrecs.iter().map(|(id, _)| *id).collect();
        let seqs: Vec<u64> = pubrecs.iter().map(|(_, seq)| *seq).collect();
        let append_id = self.pubrecs.lock().get_or_insert_default().add(ids);
        self.queues.mark_received(queue, incarnation, &seqs, outbox, append_id);
    }

    /// Sends a PUBREL for each PUBREC that was stored by this append or an earlier one.
    fn pubrecs_stored(&self, state: &mut WriteState, append_id: u64) {
        let mut pubrecs = self.pubrecs.lock();
        let Some(pubrecs) = pubrecs.as_mut() else { return };
        while let Some(ids) = pubrecs.pop_stored(append_id) {
            ids.into_iter().for_each(|id| state.pubrec_stored(id));
        }
    }

    /// Runs `next` after a write of delivery state has succeeded.
    pub(super) fn continue_if_stored(
        &self,
        outcome: AppendOutcome,
        next: impl FnOnce(&mut WriteState),
    ) {
        if !matches!(outcome, AppendOutcome::Stored(_)) {
            // The session cannot continue safely. The client may connect again.
            tracing::warn!(?outcome, "cannot store delivery state; closing connection");
            return self.close(None);
        }
        let mut state = self.state.lock();
        if state.closing {
            // Nothing may follow a DISCONNECT. The next connection reads what was stored.
            return;
        }
        next(&mut state);
        self.flush(state);
    }
}

impl AppendCallback for Outbox {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        self.continue_if_stored(outcome, |state| {
            if append_id != RESERVATION_APPEND_ID {
                self.pubrecs_stored(state, append_id);
            } else if let Some(queue) = state.queue.as_deref_mut() {
                queue.reservation_stored();
            }
        });
    }
}
