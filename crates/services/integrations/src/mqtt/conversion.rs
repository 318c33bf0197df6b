//! Converts the messages that cross the bridge, and marks them to prevent loops.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::codec::{
    ForwardedProperty, Publish, forwarded_properties, put_forwarded_property,
};
use sluice_mqtt::{QoS, check_topic_name};
use sluice_telemetry::clock;

use super::remote::RemoteBroker;
use super::topics::Topics;
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::reshape::check_text;
use crate::template::Escape;
use crate::{Message, MessageId, ReceivedMessage};

/// The user property with the message ID, which lets subscribers recognize duplicates.
const MESSAGE_ID: &str = "sluice-id";

/// The name of the user property that prevents loops.
///
/// A bridge adds it to every message, with [`Converter::origin_id`] as the value, and neither
/// sends nor accepts a message that already carries this value.
///
/// The origin ID changes when the integration restarts. A two-way bridge therefore adds the
/// property a second time to each message that it sends, with its client ID as the value. It also
/// ignores received messages that carry this second value.
const ORIGIN: &str = "sluice-bridge";

/// Mosquitto closes the connection if a topic has more levels.
const MAX_TOPIC_LEVELS: usize = 201;

/// A message in the form in which it is published.
pub(super) struct Publication {
    pub(super) topic: String,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    pub(super) expiry_s: Option<u32>,
    /// The encoded properties of MQTT 5.
    pub(super) properties: Vec<u8>,
    pub(super) payload: Bytes,
    /// The client that has published it in Sluice.
    pub(super) publisher: Arc<str>,
    /// If set, the message is outdated on a connection that began after this Unix time.
    pub(super) live_at_ms: Option<u64>,
}

/// Messages stay in order if they have one of these in common.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum OrderKey<'a> {
    Publisher(&'a str),
    Topic(&'a str),
}

impl Publication {
    /// Why a broker may treat the message as malformed, although it is valid.
    ///
    /// Such a broker closes the connection, often without a reason, just as in an outage. The bridge
    /// then rejects only a suspected message, or it would discard its backlog in an outage.
    pub(super) fn suspected_fault(&self) -> Option<&'static str> {
        (self.topic.split('/').count() > MAX_TOPIC_LEVELS).then_some("a topic has too many levels")
    }

    /// A message without properties, which comes from no client.
    pub(super) fn plain(topic: &str, qos: QoS, payload: Bytes) -> Self {
        Self {
            topic: topic.to_owned(),
            qos,
            retain: false,
            expiry_s: None,
            properties: Vec::new(),
            payload,
            publisher: Arc::default(),
            live_at_ms: None,
        }
    }

    pub(super) fn order_keys(&self) -> [OrderKey<'_>; 2] {
        [OrderKey::Publisher(&self.publisher), OrderKey::Topic(&self.topic)]
    }
}

/// The topics and publishers whose later messages must follow an unsent one.
#[derive(Default)]
pub(super) struct Unsent<'a>(HashSet<OrderKey<'a>>);

impl<'a> Unsent<'a> {
    /// Call this for each message in order. Returns whether it is unsent, or must follow one that is.
    pub(super) fn includes(&mut self, message: &'a Publication, is_unsent: bool) -> bool {
        let keys = message.order_keys();
        let is_included = is_unsent || keys.iter().any(|key| self.0.contains(key));
        if is_included {
            self.0.extend(keys);
        }
        is_included
    }
}

pub(super) struct Converter {
    broker: Arc<RemoteBroker>,
    topics: Arc<Topics>,
    /// If `None`, each message keeps its original QoS. The same applies to `retain`.
    qos: Option<QoS>,
    retain: Option<bool>,
    format: Format,
    /// It is random, because bridges of different brokers can have the same client ID.
    origin_id: String,
}

impl Converter {
    pub(super) fn read(
        settings: &mut ConfigReader<'_>,
        broker: &Arc<RemoteBroker>,
        topics: &Arc<Topics>,
    ) -> Self {
        let has_qos = settings.value("clientConfiguration.qos").is_some();
        let use_message_qos = settings.flag("clientConfiguration.useMsgQoS", !has_qos);
        let qos = settings.number("clientConfiguration.qos", 1, 0..=2) as u8;
        let has_retain = settings.value("clientConfiguration.retained").is_some();
        let use_message_retain = settings.flag("clientConfiguration.useMsgRetain", !has_retain);
        let retain = settings.flag("clientConfiguration.retained", false);
        Self {
            broker: Arc::clone(broker),
            topics: Arc::clone(topics),
            qos: QoS::from_bits(qos).filter(|_| !use_message_qos),
            retain: (!use_message_retain).then_some(retain),
            format: Format::read_for_mqtt(settings),
            origin_id: format!("{:016x}", RandomState::new().hash_one(broker.client_id())),
        }
    }

    /// Returns `None` if the message is skipped, and an error if it is rejected.
    pub(super) fn outgoing(
        &self,
        context: &ExpressionContext<'_>,
    ) -> Result<Option<Publication>, String> {
        let message = context.message;
        if message.user_properties.iter().any(|property| self.is_own_mark(property)) {
            return Ok(None);
        }
        self.publication(context, Some(message.id))
    }

    /// Like [`Self::outgoing`], for a retained message that does not come from the queue, and so
    /// has no ID. Skips it if the settings change which messages the other broker retains.
    pub(super) fn outgoing_retained(
        &self,
        message: &Message,
    ) -> Result<Option<Publication>, String> {
        if self.retain.is_some() {
            return Ok(None);
        }
        self.publication(&ExpressionContext::new(message), None)
    }

    pub(super) fn is_own_mark(&self, (name, value): &(String, String)) -> bool {
        name == ORIGIN && *value == self.origin_id
    }

    fn publication(
        &self,
        context: &ExpressionContext<'_>,
        id: Option<MessageId>,
    ) -> Result<Option<Publication>, String> {
        let message = context.message;
        let expiry_s = message.remaining_expiry_s(clock::wall_ms());
        if !self.format.includes(context)? || expiry_s == Some(0) {
            return Ok(None);
        }
        let (rename, max_qos) = self.topics.for_sending(&message.topic);
        let topic = rename.apply(&message.topic);
        let is_deletion = message.payload.is_empty()
            && self.format.is_raw_payload()
            && self.retain.unwrap_or(message.retain);
        // Without the field, this would delete the retained message of another topic.
        if is_deletion && topic.as_ref().is_err_and(|template| template.lacks_field(context)) {
            return Ok(None);
        }
        let topic = topic.or_else(|template| template.fill(context, Escape::No))?;
        check_topic_name(&topic).map_err(|error| format!("the topic {topic:?} {error}"))?;
        let properties = self.properties(message, id)?;
        check_text(&topic, if self.broker.version().is_v5() { &properties } else { &[] })?;
        let payload = self.format.body(context)?;
        self.broker.service().check_message(&topic, &payload)?;
        // As in TBMQ, these two settings do not apply to client events.
        let (qos, retain) =
            if message.event_type().is_some() { (None, None) } else { (self.qos, self.retain) };
        let qos = qos.or(QoS::from_bits(message.qos)).unwrap_or(QoS::AtLeastOnce);
        Ok(Some(Publication {
            topic,
            qos: qos.min(max_qos).min(self.broker.max_qos()),
            retain: retain.unwrap_or(message.retain),
            expiry_s,
            properties,
            payload,
            publisher: Arc::clone(&message.client_id),
            live_at_ms: None,
        }))
    }

    fn properties(&self, message: &Message, id: Option<MessageId>) -> Result<Vec<u8>, String> {
        let id = id.map(|id| id.to_string());
        let added = [
            id.as_deref().map(|id| (MESSAGE_ID, id)),
            // Unlike the origin ID, the client ID lets the receiver recognize the message after a
            // restart.
            (!self.topics.received().is_empty()).then(|| (ORIGIN, self.broker.client_id())),
            Some((ORIGIN, self.origin_id.as_str())),
        ];
        message.encode_properties(self.format.is_raw_payload(), added.into_iter().flatten())
    }

    /// Whether a received message has already crossed this bridge.
    pub(super) fn has_looped_back(&self, publish: &Publish<'_>) -> bool {
        let marks = [&self.origin_id, self.broker.client_id()];
        let marks = marks.map(|value| ForwardedProperty::User(ORIGIN, value));
        forwarded_properties(&publish.properties).any(|property| marks.contains(&property))
    }

    /// The ID with which this bridge has sent a message that has come back.
    pub(super) fn own_id(&self, publish: &Publish<'_>) -> Option<MessageId> {
        let mark = ForwardedProperty::User(ORIGIN, self.broker.client_id());
        let properties = || forwarded_properties(&publish.properties);
        let marked = properties().zip(properties().skip(1)).filter(|(_, next)| *next == mark);
        let (ForwardedProperty::User(MESSAGE_ID, id), _) = marked.last()? else { return None };
        let mut parts = id.split('-');
        let mut next = || parts.next()?.parse::<u64>().ok();
        Some(MessageId { incarnation: next()?, seq: next()?, received_ms: next()? })
    }

    pub(super) fn mark_received(&self, mut message: ReceivedMessage) -> ReceivedMessage {
        let mark = ForwardedProperty::User(ORIGIN, &self.origin_id);
        // This fails only for strings longer than 64 KiB.
        put_forwarded_property(&mut message.properties, mark).ok();
        message
    }
}

/// A retained message that the bridge itself publishes in Sluice.
pub(super) fn local_retained(topic: &str, payload: &[u8]) -> ReceivedMessage {
    ReceivedMessage {
        topic: topic.to_owned(),
        payload: payload.to_vec(),
        qos: QoS::AtLeastOnce,
        retain: true,
        expiry_s: None,
        properties: Vec::new(),
    }
}
