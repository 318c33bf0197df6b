//! The messages that integrations send and receive.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Serialize, Serializer};
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties, put_forwarded_property};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{EventType, QoS, is_integration_topic};

/// Identifies a message by its sequence number in the queue of an integration. It stays the same
/// when the message is sent again, so that a target can recognize duplicates. It is displayed as
/// `INCARNATION-SEQ-TIME`, for example `7-123456-1766264158123`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageId {
    /// An integration's queue belongs to a session. This value distinguishes that session, and thus
    /// the queue, from earlier ones.
    pub incarnation: u64,
    pub seq: u64,
    /// When Sluice received the message. It distinguishes messages with the same sequence number:
    /// if a restore or a power failure removes the end of the queue, its numbers are used again.
    pub received_ms: u64,
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.incarnation, self.seq, self.received_ms)
    }
}

impl Serialize for MessageId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Gets the path of a field in [`Message::decoded`]. Returns the name that its last step has there,
/// if that is another one.
#[derive(Clone)]
pub struct JsonNames(pub Arc<FindName>);

type FindName = dyn Fn(&[Option<String>]) -> Option<String> + Send + Sync;

impl fmt::Debug for JsonNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JsonNames")
    }
}

/// The operator's schemas, for the function `decode`.
pub trait Decoder: fmt::Debug + Send + Sync {
    /// Returns JSON whose 64-bit integers are numbers. Blocks.
    fn decode(&self, message_type: &str, bytes: &[u8]) -> Result<String, String>;

    /// Like [`JsonNames`], for a path within this type. Blocks.
    fn json_name(&self, message_type: &str, path: &[Option<String>]) -> Option<String>;
}

/// A message as its publisher sent it, or a client event, whose payload is a JSON object.
#[derive(Clone, Debug, Default)]
pub struct Message {
    pub id: MessageId,
    pub topic: String,
    pub payload: Bytes,
    /// The JSON of a payload that has a schema, or why it cannot be decoded. The caller sets this if
    /// the integration [reads it](crate::reads_decoded).
    pub decoded: Option<Result<Bytes, String>>,
    /// `decoded` with its 64-bit integers as numbers instead of strings.
    pub numeric_json: Option<Bytes>,
    pub json_names: Option<JsonNames>,
    /// The caller sets this together with `decoded`.
    pub decoder: Option<Arc<dyn Decoder>>,
    pub qos: u8,
    pub retain: bool,
    /// The client ID of the publisher.
    pub client_id: Arc<str>,
    /// The verified user name of the publisher, if a sender rule has recorded it.
    pub username: Option<String>,
    /// Unix time in milliseconds.
    pub received_ms: u64,
    /// Unix time in milliseconds. Compare it with [`sluice_telemetry::clock::expiry_ms`].
    pub expires_at_ms: Option<u64>,
    /// The Payload Format Indicator of MQTT 5.
    pub payload_is_text: bool,
    pub content_type: Option<String>,
    pub response_topic: Option<String>,
    pub correlation_data: Option<Bytes>,
    pub user_properties: Vec<(String, String)>,
}

impl Message {
    pub fn event_type(&self) -> Option<EventType> {
        EventType::from_topic(&self.topic)
    }

    /// The publisher's client ID without its tenant.
    pub(crate) fn own_client_id(&self) -> &str {
        Mount::of_client(&self.client_id).own_client_id(&self.client_id).unwrap_or(&self.client_id)
    }

    pub(crate) fn event_name(&self) -> &'static str {
        self.event_type().map_or("PUBLISH_MSG", EventType::name)
    }

    /// The messages of a client stay in order if this is the same. All its events do.
    pub fn stream_topic(&self) -> Option<&str> {
        (!is_integration_topic(&self.topic)).then_some(&self.topic)
    }

    /// 0 if the message has expired.
    pub(crate) fn remaining_expiry_s(&self, now_ms: u64) -> Option<u32> {
        let seconds = self.expires_at_ms?.saturating_sub(now_ms).div_ceil(1000);
        Some(u32::try_from(seconds).unwrap_or(u32::MAX))
    }

    /// Encodes the MQTT 5 properties, followed by the user properties in `added`.
    pub(crate) fn encode_properties<'a>(
        &'a self,
        is_same_payload: bool,
        added: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Vec<u8>, String> {
        // The first two describe the original payload.
        let standard = [
            (is_same_payload && self.payload_is_text)
                .then_some(ForwardedProperty::PayloadIsText(true)),
            self.content_type
                .as_deref()
                .filter(|_| is_same_payload)
                .map(ForwardedProperty::ContentType),
            self.response_topic.as_deref().map(ForwardedProperty::ResponseTopic),
            self.correlation_data.as_deref().map(ForwardedProperty::CorrelationData),
        ];
        let own = self.user_properties.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let user = own.chain(added).map(|(name, value)| ForwardedProperty::User(name, value));
        let mut encoded = Vec::new();
        for property in standard.into_iter().flatten().chain(user) {
            put_forwarded_property(&mut encoded, property).map_err(|error| error.to_string())?;
        }
        Ok(encoded)
    }

    /// Adds MQTT 5 properties, encoded as in [`sluice_mqtt::codec::Publish::properties`].
    pub fn add_properties(&mut self, encoded: &[u8]) {
        for property in forwarded_properties(encoded) {
            match property {
                ForwardedProperty::PayloadIsText(is_text) => self.payload_is_text = is_text,
                ForwardedProperty::ContentType(text) => self.content_type = Some(text.into()),
                ForwardedProperty::ResponseTopic(text) => self.response_topic = Some(text.into()),
                ForwardedProperty::CorrelationData(data) => {
                    self.correlation_data = Some(Bytes::copy_from_slice(data));
                }
                ForwardedProperty::User(name, value) => {
                    self.user_properties.push((name.into(), value.into()));
                }
            }
        }
    }
}

/// A message from another system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedMessage {
    pub topic: String,
    pub payload: Vec<u8>,
    pub qos: QoS,
    pub retain: bool,
    pub expiry_s: Option<u32>,
    /// As in [`sluice_mqtt::codec::Publish::properties`].
    pub properties: Vec<u8>,
}
