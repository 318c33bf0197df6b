//! Sends the messages of a replay (docs/decisions/038). They can wait in the history, so they are
//! never delayed in memory, and they leave space and credit for the client's other messages.

use sluice_mqtt::{PacketId, RequestedFilter};
use sluice_storage::facts::CopyKey;
use sluice_telemetry::DropReason;

use super::client_topics::ClientTopics;
use super::encoder::SendOutcome;
use super::questions::Source;
use super::write_state::WriteState;
use super::{DeliveryConfig, Outbox, Outgoing};

impl Outbox {
    /// Sends copies of QoS 0 or 1 while the client can take them. Returns an entry for each copy
    /// that it has sent or skipped: the packet ID, if the client will acknowledge it.
    ///
    /// Each replay counts its own packet IDs in `next_id`. Moving the outbox's counter instead would
    /// make the ranges overlap that the session's queue reserves.
    pub fn offer_replayed(
        &self,
        copies: &mut dyn Iterator<Item = Outgoing<'_>>,
        requested: Option<&RequestedFilter>,
        next_id: &mut PacketId,
    ) -> Vec<Option<PacketId>> {
        let mut ids = Vec::new();
        let mut state = self.state.lock();
        let client_topic = |topics: &ClientTopics, topic: &str| match requested {
            Some(requested) => requested.restore(topic),
            None => topics.restore(topic),
        };
        while let Some(copy) = copies.next() {
            let Some(id) = replay_id(&state, *next_id, &self.config) else { break };
            *next_id = id.next();
            let id = copy.delivery.qos.is_acknowledged().then_some(id);
            let dup = false;
            let outcome = state.send_as(&copy, id, dup, client_topic);
            if outcome == SendOutcome::Undecided {
                let topics = [copy].into_iter().chain(copies).map(Outgoing::topic);
                let round = state.round(Source::Replay, topics, client_topic);
                state.encoder.questions.open(round);
                break;
            }
            // Expired, denied and erased messages are not part of the replay, so they are not drops.
            if outcome == SendOutcome::TooLarge {
                let topic = copy.batch.view(copy.index).topic;
                state.count_dropped_topic(DropReason::PacketTooLarge, topic);
            }
            let id = id.filter(|_| outcome == SendOutcome::Sent);
            if let Some(id) = id {
                // A rejection would be mistaken for that of the original copy.
                state.add_in_flight(id, 0, copy.delivery, CopyKey::NONE);
            }
            ids.push(id);
        }
        self.flush(state);
        ids
    }

    /// Waits until [`Self::offer_replayed`] would accept a copy. It may miss that moment while other
    /// messages keep the buffer from becoming empty, so use a timeout. Cancel safe: yes.
    pub async fn ready_for_replay(&self, next_id: PacketId) {
        self.wait_until(|state| replay_id(state, next_id, &self.config).is_some()).await;
    }

    pub fn is_in_flight(&self, id: PacketId) -> bool {
        self.state.lock().ids.get(id).is_some()
    }

    /// Waits until `id` is not in flight. Cancel safe: yes.
    pub async fn acknowledged(&self, id: PacketId) {
        self.wait_until(|state| state.ids.get(id).is_none()).await;
    }
}

/// If a replay may send a message now, returns the first usable packet ID from `first` on.
fn replay_id(state: &WriteState, first: PacketId, config: &DeliveryConfig) -> Option<PacketId> {
    let queue = state.queue.as_deref();
    // Reading the queue takes time, in which a replay would use up all credit again.
    let must_yield = queue.filter(|cursor| cursor.has_more()).is_some_and(|cursor| {
        !cursor.pause.allows_sending() || state.credit.left() / 2 <= state.credit.in_flight()
    });
    let may_send = !state.closing
            && !must_yield
            && !state.awaits_answer(Source::Replay)
            && state.has_capacity()
            && state.output.buffered() <= config.write_buffer_high_bytes / 4
            // The IDs of earlier leases are not known yet.
            && state.leases.as_ref().is_none_or(|leases| !leases.is_resuming());
    let candidates = std::iter::successors(may_send.then_some(first), |id| Some(id.next()));
    candidates
        .take(usize::from(u16::MAX))
        .find(|id| state.ids.is_free(*id) && queue.is_none_or(|cursor| !cursor.will_use(*id)))
}
