//! Encodes the PUBLISH packets of one connection.

use sluice_mqtt::codec::PublishHeader;
use sluice_mqtt::disallowed::{check_message, escape, escape_properties};
use sluice_mqtt::{PacketId, QoS};
use sluice_storage::{Erasures, MessageRef};
use sluice_telemetry::{Throttle, clock};

use super::alias::{AliasLookup, Aliases};
use super::client_topics::visible_topic;
use super::connection_metrics::ConnectionMetrics;
use super::out_buffer::MAX_COPIED_PAYLOAD_BYTES;
use super::output::Output;
use super::questions::Questions;
use super::unacked_group_messages::pins_other_messages;
use super::{DeliveryConfig, OutboxSettings, Outgoing, Permission};

static ESCAPED_LOG: Throttle = Throttle::per_minute();

/// The result of sending one copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    Sent,
    TooLarge,
    Expired,
    /// The client is not authorized to receive messages on this topic.
    Denied,
    Erased,
    /// The topic service has to be asked first. The caller keeps the copy, and opens a round of
    /// `questions`.
    Undecided,
}

pub(super) struct Encoder {
    settings: OutboxSettings,
    aliases: Option<Box<Aliases>>,
    pub(super) questions: Questions,
    erasures: Erasures,
}

impl Encoder {
    pub(super) fn new(settings: OutboxSettings, config: &DeliveryConfig) -> Self {
        let alias_max = settings.topic_alias_maximum.min(config.topic_alias_max);
        let aliases = Aliases::new(alias_max, config.topic_alias_min_bytes);
        Self {
            settings,
            aliases,
            questions: Questions::default(),
            erasures: config.erasures.clone(),
        }
    }

    pub(super) fn settings(&self) -> &OutboxSettings {
        &self.settings
    }

    /// Whether a message that may have been sent before needs a PUBREL instead of a retransmission.
    /// An erased message cannot be sent again, but the client may remember its packet ID, and would
    /// mistake the next QoS 2 message with this ID for a duplicate.
    pub(super) fn needs_release(&self, message: &MessageRef, qos: QoS) -> bool {
        qos == QoS::ExactlyOnce && self.erasures.covers_message(message)
    }

    /// Adds one PUBLISH to `output`. Checks only erasures, permissions, size and expiry. A QoS 2
    /// message is retransmitted even if it has expired (QOS-8). `client_topic` undoes a rewrite of
    /// the topic.
    #[inline]
    pub(super) fn publish(
        &mut self,
        copy: &Outgoing<'_>,
        id: Option<PacketId>,
        dup: bool,
        client_topic: impl FnOnce(&str) -> Option<String>,
        output: &mut Output,
        metrics: &mut ConnectionMetrics,
    ) -> SendOutcome {
        let view = copy.batch.view(copy.index);
        if self.erasures.covers(copy.batch, &view) {
            return SendOutcome::Erased;
        }
        let client_topic = client_topic(view.topic);
        let OutboxSettings { mount, permissions, .. } = &self.settings;
        let client_topic = client_topic.as_deref();
        let (topic, permission) =
            visible_topic(mount, permissions.as_ref(), view.topic, client_topic);
        let decision = match permission {
            Permission::Allowed => Some(true),
            Permission::Denied => Some(false),
            Permission::Undecided(_) => self.questions.take_answer(view.topic, client_topic),
        };
        match decision {
            Some(true) => {}
            Some(false) => return SendOutcome::Denied,
            None => return SendOutcome::Undecided,
        }
        let v5 = self.settings.version.is_v5();
        let properties = if v5 { view.properties } else { &[] };
        let properties =
            mount.own_properties(properties, copy.batch.publisher().client_id.as_str());
        let escaped;
        let (topic, properties) = if check_message(topic, &properties).is_ok() {
            (topic, &*properties)
        } else {
            let Some(both) = escape_message(topic, &properties) else {
                return SendOutcome::TooLarge;
            };
            escaped = both;
            (escaped.0.as_str(), escaped.1.as_slice())
        };
        let is_qos2_resend = dup && copy.delivery.qos == QoS::ExactlyOnce;
        // A Message Expiry Interval follows the wall clock, even if that clock jumps forward.
        let expiry_s = match copy.batch.expires_at_ms(copy.index) {
            None => None,
            Some(at_ms) => match at_ms.saturating_sub(clock::wall_ms()) {
                0 if !is_qos2_resend => return SendOutcome::Expired,
                // At least 1: an interval of 0 would tell the client that the message has expired,
                // which is not allowed for a retransmission (MQTT-4.3.3-7).
                left_ms => Some(u32::try_from(left_ms.div_ceil(1000).max(1)).unwrap_or(u32::MAX)),
            },
        };
        let mut aliased = match &self.aliases {
            Some(aliases) => aliases.look_up(topic),
            None => AliasLookup::No,
        };
        let mut header = PublishHeader {
            version: self.settings.version,
            dup,
            qos: copy.delivery.qos,
            retain: copy.delivery.retain,
            topic: if matches!(aliased, AliasLookup::Known(_)) { "" } else { topic },
            packet_id: id,
            alias: match aliased {
                AliasLookup::No => None,
                AliasLookup::First(alias) | AliasLookup::Known(alias) => Some(alias),
            },
            expiry_s: if v5 { expiry_s } else { None },
            subscription_ids: if v5 { copy.subscription_ids } else { &[] },
            properties,
            payload_len: view.payload.len(),
        };
        if let Some(max) = self.settings.maximum_packet_size
            && header.wire_len() > max as usize
        {
            // A new alias makes the packet larger, so it may still fit without one.
            aliased = AliasLookup::No;
            header = PublishHeader { topic, alias: None, ..header };
            if header.wire_len() > max as usize {
                return SendOutcome::TooLarge;
            }
        }
        // A shared payload keeps its whole batch in memory until the client has read it.
        let pins_batch = output.socket_is_full() && pins_other_messages(copy.batch, copy.index);
        let share_payload = view.payload.len() > MAX_COPIED_PAYLOAD_BYTES && !pins_batch;
        let encode = |out: &mut Vec<u8>| {
            let encoded = header.encode(out).is_ok();
            if encoded && !share_payload {
                out.extend_from_slice(view.payload);
            }
            encoded
        };
        if !output.push(encode, if share_payload { view.payload } else { &[] }) {
            // The only possible error: properties have made the packet larger than MQTT allows.
            return SendOutcome::TooLarge;
        }
        if share_payload {
            let memory = copy.batch.payload_memory(copy.index);
            output.push_shared(copy.batch.payload(copy.index), memory);
        }
        if let (AliasLookup::First(alias), Some(aliases)) = (aliased, &mut self.aliases) {
            aliases.remember(topic, alias);
        }
        metrics.count_sent(copy.delivery.qos, view.payload.len());
        // `step` refers to "Steps of a PUBLISH" in the crate documentation.
        tracing::trace!(step = 10, client = %self.settings.client_id, topic = view.topic,
            qos = copy.delivery.qos.bits(), id = id.map(PacketId::get), dup, "encoded");
        SendOutcome::Sent
    }
}

/// Makes a stored message safe for clients that disconnect at a control character. Returns `None`
/// if a text becomes too long for MQTT.
#[cold]
fn escape_message(topic: &str, properties: &[u8]) -> Option<(String, Vec<u8>)> {
    if let Some(suppressed) = ESCAPED_LOG.ready() {
        tracing::warn!(
            topic,
            suppressed,
            "percent-encoding control characters in a stored message"
        );
    }
    let topic = Some(escape(topic)).filter(|topic| u16::try_from(topic.len()).is_ok())?;
    Some((topic.into_owned(), escape_properties(properties).ok()?))
}
