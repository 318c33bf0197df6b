//! Publishes messages on one connection, and matches the acknowledgements to them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use sluice_mqtt::codec::{self, Ack, AckKind, Packet, Publish};
use sluice_mqtt::{PacketId, QoS, ReasonCode};
use tokio::time::{Instant, timeout_at};

use super::connection::{Connection, FIRST_SUBSCRIPTION_ID, IO_TIMEOUT, encode, with_timeout};
use super::conversion::{OrderKey, Publication};
use super::denials::Denials;
use super::error::{BridgeError, is_rejection};
use super::pacer::Pacer;
use crate::{IsStopped, Outcome};

/// In a persistent session, QoS 2 messages have the packet IDs up to this one, and no other message
/// has them. See [`BridgeSession::release_old_ids`].
const QOS_2_IDS: u16 = 20;

/// After *Quota exceeded*, one message may be in flight, and one more for each time that the broker
/// has accepted this many.
const ACCEPTED_PER_STEP: usize = 16;

/// Dropping the session ends its connection.
pub(super) struct BridgeSession {
    connection: Arc<Connection>,
    /// When the connection began, in Unix milliseconds.
    since_ms: u64,
    last_id: u16,
    may_have_old_ids: bool,
    accepted_since_quota: usize,
    /// The topics for which the broker has answered "not authorized".
    denials: Denials,
}

/// One attempt to send some messages. The numbers are indexes in `messages`.
#[derive(Default)]
struct Attempt<'a> {
    messages: &'a [&'a Publication],
    outcomes: &'a mut [Option<Outcome>],
    next: usize,
    in_flight: HashMap<PacketId, usize>,
    /// The last QoS 2 message of each topic and publisher, until the PUBREC for it arrives.
    awaiting_pubrec: HashMap<OrderKey<'a>, usize>,
    sent_at_qos_0: VecDeque<usize>,
    denied: Vec<usize>,
    /// Packets that have not been written yet.
    packets: Vec<u8>,
    /// Why some messages must be sent again.
    error: Option<BridgeError>,
}

impl Attempt<'_> {
    fn send_no_more(&mut self, error: BridgeError) {
        self.next = self.messages.len();
        self.error.get_or_insert(error);
    }
}

impl BridgeSession {
    pub(super) fn new(connection: &Arc<Connection>, since_ms: u64) -> Self {
        Self {
            connection: Arc::clone(connection),
            since_ms,
            last_id: 0,
            may_have_old_ids: connection.terms().may_have_resumed(),
            accepted_since_quota: usize::MAX,
            denials: Denials::default(),
        }
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// Publishes the messages that have no outcome yet, and sets each outcome when it is known.
    pub(super) async fn publish(
        &mut self,
        messages: &[&Publication],
        outcomes: &mut [Option<Outcome>],
        pacer: &mut Pacer,
        is_stopped: IsStopped<'_>,
    ) -> Result<(), BridgeError> {
        if self.may_have_old_ids && messages.iter().any(|m| self.qos(m) == QoS::ExactlyOnce) {
            self.release_old_ids().await?;
        }
        let mut attempt = Attempt { messages, outcomes, ..Attempt::default() };
        loop {
            let paced_until = self.fill_window(&mut attempt, pacer);
            self.connection.write_bytes(&attempt.packets).await?;
            attempt.packets.clear();
            if attempt.in_flight.is_empty() && paced_until.is_none() {
                return self.finish(attempt).await;
            }
            let until = paced_until.unwrap_or_else(|| Instant::now() + IO_TIMEOUT);
            let acks = match timeout_at(until, self.connection.acks()).await {
                Ok(acks) => acks?,
                Err(_) if paced_until.is_some() => Vec::new(),
                Err(_) => return Err(BridgeError::Timeout),
            };
            for (kind, ack) in acks {
                self.handle_ack(&mut attempt, kind, &ack)?;
            }
            if paced_until.is_some() && is_stopped() {
                attempt.send_no_more(BridgeError::Stopping);
            }
        }
    }

    /// Finishes the QoS 2 exchanges that an earlier connection may have left in the session. The
    /// broker would mistake a new message with one of their IDs for a duplicate (MQTT-4.3.3-10).
    async fn release_old_ids(&mut self) -> Result<(), BridgeError> {
        let mut ids: HashSet<_> = (1..=QOS_2_IDS).filter_map(PacketId::new).collect();
        let packets: Vec<_> = (1..=QOS_2_IDS).filter_map(PacketId::new).map(pubrel).collect();
        self.connection.write(&packets).await?;
        while !ids.is_empty() {
            for (kind, ack) in with_timeout(self.connection.acks()).await?? {
                if kind == AckKind::Pubcomp {
                    ids.remove(&ack.packet_id);
                }
            }
        }
        self.may_have_old_ids = false;
        Ok(())
    }

    fn qos(&self, message: &Publication) -> QoS {
        message.qos.min(self.connection.terms().max_qos)
    }

    /// Encodes the messages that can be sent now. If only the pacer holds back the next one,
    /// returns when it is due.
    fn fill_window(&mut self, attempt: &mut Attempt<'_>, pacer: &mut Pacer) -> Option<Instant> {
        let window = 1 + self.accepted_since_quota / ACCEPTED_PER_STEP;
        let window = window.min(self.connection.terms().max_in_flight);
        while attempt.in_flight.len() < window {
            let index = attempt.next;
            let message = *attempt.messages.get(index)?;
            if message.live_at_ms.is_some_and(|at_ms| at_ms < self.since_ms) {
                attempt.outcomes[index].get_or_insert(Outcome::Outdated);
            }
            if attempt.outcomes[index].is_none() {
                let (keys, qos) = (message.order_keys(), self.qos(message));
                // A broker may hold a QoS 2 message until its PUBREL, so a message with a lower
                // QoS could overtake it.
                if qos != QoS::ExactlyOnce
                    && keys.iter().any(|key| attempt.awaiting_pubrec.contains_key(key))
                {
                    return None;
                }
                let id = match qos {
                    QoS::AtMostOnce => None,
                    QoS::AtLeastOnce | QoS::ExactlyOnce => Some(self.free_id(qos, attempt)?),
                };
                if let Err(due) = pacer.try_send(message) {
                    return Some(due);
                }
                match (self.encode(message, id, &mut attempt.packets), id) {
                    (Ok(()), Some(id)) => {
                        self.last_id = id.get();
                        attempt.in_flight.insert(id, index);
                        if qos == QoS::ExactlyOnce {
                            attempt.awaiting_pubrec.extend(keys.map(|key| (key, index)));
                        }
                    }
                    (Ok(()), None) => attempt.sent_at_qos_0.push_back(index),
                    (Err(reason), _) => attempt.outcomes[index] = Some(Outcome::Rejected(reason)),
                }
            }
            attempt.next += 1;
        }
        None
    }

    fn free_id(&self, qos: QoS, attempt: &Attempt<'_>) -> Option<PacketId> {
        let ids = match (self.connection.terms().is_persistent, qos == QoS::ExactlyOnce) {
            (true, true) => 1..QOS_2_IDS + 1,
            (true, false) => QOS_2_IDS + 1..FIRST_SUBSCRIPTION_ID,
            (false, _) => 1..FIRST_SUBSCRIPTION_ID,
        };
        let later = ids.start.max(self.last_id + 1)..ids.end;
        later.chain(ids).filter_map(PacketId::new).find(|id| !attempt.in_flight.contains_key(id))
    }

    /// Appends a PUBLISH to `packets`. Fails if the message cannot be encoded, or if the broker
    /// would close the connection because of it.
    fn encode(
        &self,
        message: &Publication,
        packet_id: Option<PacketId>,
        packets: &mut Vec<u8>,
    ) -> Result<(), String> {
        let terms = self.connection.terms();
        if message.retain && !terms.retain_available {
            return Err("the broker does not support retained messages".into());
        }
        let publish = Publish {
            dup: false,
            qos: self.qos(message),
            retain: message.retain,
            topic: &message.topic,
            packet_id,
            topic_alias: None,
            expiry_s: message.expiry_s,
            subscription_ids: Vec::new(),
            properties: message.properties.as_slice().into(),
            payload: &message.payload,
        };
        let start = packets.len();
        codec::encode(&Packet::Publish(publish), terms.version, packets)
            .map_err(|error| error.to_string())?;
        let max_bytes = terms.max_packet_bytes;
        if packets.len() - start > max_bytes {
            packets.truncate(start);
            return Err(format!("the broker accepts only packets of up to {max_bytes} bytes"));
        }
        Ok(())
    }

    fn handle_ack(
        &mut self,
        attempt: &mut Attempt<'_>,
        kind: AckKind,
        ack: &Ack,
    ) -> Result<(), BridgeError> {
        let Some(index) = attempt.in_flight.get(&ack.packet_id).copied() else { return Ok(()) };
        let topic = attempt.messages[index].topic.as_str();
        for key in attempt.messages[index].order_keys() {
            if attempt.awaiting_pubrec.get(&key) == Some(&index) {
                attempt.awaiting_pubrec.remove(&key);
            }
        }
        // A broker handles packets in order.
        while let Some(earlier) = attempt.sent_at_qos_0.pop_front_if(|sent| *sent < index) {
            attempt.outcomes[earlier] = Some(Outcome::Delivered);
        }
        // A PUBCOMP does not show that the broker still accepts messages, because the broker
        // checked the permissions earlier, before it sent PUBREC.
        if kind != AckKind::Pubcomp && !ack.reason.is_error() {
            self.denials.record_accepted(topic);
            self.accepted_since_quota = self.accepted_since_quota.saturating_add(1);
        }
        if kind == AckKind::Pubrec && !ack.reason.is_error() {
            let version = self.connection.terms().version;
            return encode(&pubrel(ack.packet_id), version, &mut attempt.packets);
        }
        attempt.in_flight.remove(&ack.packet_id);
        match ack.reason {
            reason if !reason.is_error() => attempt.outcomes[index] = Some(Outcome::Delivered),
            ReasonCode::NotAuthorized => {
                self.denials.record_denied(topic);
                attempt.denied.push(index);
            }
            ReasonCode::QuotaExceeded => {
                self.accepted_since_quota = 0;
                attempt.send_no_more(BridgeError::OverQuota);
            }
            reason if is_rejection(reason) => {
                attempt.outcomes[index] = Some(Outcome::Rejected(reason.text().into()));
            }
            reason => {
                attempt.error.get_or_insert(BridgeError::NotAccepted(reason.text()));
            }
        }
        Ok(())
    }

    /// Sets the outcomes that no single acknowledgement decides.
    async fn finish(&self, mut attempt: Attempt<'_>) -> Result<(), BridgeError> {
        if !attempt.sent_at_qos_0.is_empty() {
            self.connection.ping().await?;
        }
        for index in attempt.sent_at_qos_0 {
            attempt.outcomes[index] = Some(Outcome::Delivered);
        }
        // If the broker has accepted another message since it first denied this topic, only the
        // topic is forbidden, so reject the message. Otherwise, the broker may be denying all
        // messages, so retry later.
        for index in attempt.denied {
            let reason = ReasonCode::NotAuthorized.text();
            if self.denials.has_accepted_since_denying(&attempt.messages[index].topic) {
                attempt.outcomes[index] = Some(Outcome::Rejected(reason.into()));
            } else {
                attempt.error.get_or_insert(BridgeError::NotAccepted(reason));
            }
        }
        attempt.error.map_or(Ok(()), Err)
    }
}

impl Drop for BridgeSession {
    fn drop(&mut self) {
        self.connection.fail(BridgeError::Abandoned);
    }
}

fn pubrel(id: PacketId) -> Packet<'static> {
    Packet::Ack(AckKind::Pubrel, Ack::new(id, ReasonCode::Success))
}
