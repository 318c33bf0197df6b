//! MQTT control packets. A PUBLISH borrows from the read buffer, because it is on the hot path. All
//! other packets own their fields.

use std::borrow::Cow;

use crate::{
    PacketId, ProtocolVersion, QoS, ReasonCode, SubscriptionOptions, TopicError, TopicFilter,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    Connect(Box<Connect>),
    Connack(Box<Connack>),
    Publish(Publish<'a>),
    /// PUBACK, PUBREC, PUBREL or PUBCOMP.
    Ack(AckKind, Ack),
    Subscribe(Subscribe),
    Suback(Suback),
    Unsubscribe(Unsubscribe),
    Unsuback(Unsuback),
    Pingreq,
    Pingresp,
    Disconnect(Disconnect),
    Auth(Auth),
}

impl Packet<'_> {
    /// The name in the specification.
    pub fn name(&self) -> &'static str {
        match self {
            Packet::Connect(_) => "CONNECT",
            Packet::Connack(_) => "CONNACK",
            Packet::Publish(_) => "PUBLISH",
            Packet::Ack(AckKind::Puback, _) => "PUBACK",
            Packet::Ack(AckKind::Pubrec, _) => "PUBREC",
            Packet::Ack(AckKind::Pubrel, _) => "PUBREL",
            Packet::Ack(AckKind::Pubcomp, _) => "PUBCOMP",
            Packet::Subscribe(_) => "SUBSCRIBE",
            Packet::Suback(_) => "SUBACK",
            Packet::Unsubscribe(_) => "UNSUBSCRIBE",
            Packet::Unsuback(_) => "UNSUBACK",
            Packet::Pingreq => "PINGREQ",
            Packet::Pingresp => "PINGRESP",
            Packet::Disconnect(_) => "DISCONNECT",
            Packet::Auth(_) => "AUTH",
        }
    }
}

/// Name and value. Names can be repeated, and the order matters (MQTT 5 section 2.2.2.2, 0x26).
pub type UserProperty = (String, String);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    pub version: ProtocolVersion,
    /// The client is another broker, and uses Mosquitto's extension of v3.x: the protocol level
    /// 0x83 or 0x84. Its subscriptions have the options No Local and Retain As Published.
    pub is_bridge: bool,
    pub clean_start: bool,
    /// 0 disables Keep Alive.
    pub keep_alive_s: u16,
    /// Can be empty in v5, and in v3.1.1 with Clean Session.
    pub client_id: String,
    pub will: Option<Will>,
    /// An empty user name is not the same as none (CON-12).
    pub username: Option<String>,
    pub password: Option<Vec<u8>>,
    pub properties: ConnectProperties,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectProperties {
    pub session_expiry_s: Option<u32>,
    pub receive_maximum: Option<u16>,
    pub maximum_packet_size: Option<u32>,
    pub topic_alias_maximum: Option<u16>,
    pub request_response_information: Option<bool>,
    pub request_problem_information: Option<bool>,
    pub user_properties: Vec<UserProperty>,
    pub authentication_method: Option<String>,
    pub authentication_data: Option<Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will {
    pub topic: String,
    pub payload: Vec<u8>,
    pub qos: QoS,
    pub retain: bool,
    /// Will Delay Interval; 0 if absent.
    pub delay_s: u32,
    pub expiry_s: Option<u32>,
    /// The forwarded properties, encoded like [`Publish::properties`].
    pub properties: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connack {
    pub session_present: bool,
    /// MQTT 5: a reason code. v3.x: a return code from 0 to 5, or an MQTT 5 error code, which the
    /// encoder converts.
    pub code: u8,
    pub properties: ConnackProperties,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnackProperties {
    pub session_expiry_s: Option<u32>,
    pub receive_maximum: Option<u16>,
    pub maximum_qos: Option<QoS>,
    pub retain_available: Option<bool>,
    pub maximum_packet_size: Option<u32>,
    pub assigned_client_id: Option<String>,
    pub topic_alias_maximum: Option<u16>,
    pub reason_string: Option<String>,
    pub user_properties: Vec<UserProperty>,
    pub wildcard_subscription_available: Option<bool>,
    pub subscription_ids_available: Option<bool>,
    pub shared_subscription_available: Option<bool>,
    pub server_keep_alive_s: Option<u16>,
    pub response_information: Option<String>,
    pub server_reference: Option<String>,
    pub authentication_method: Option<String>,
    pub authentication_data: Option<Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publish<'a> {
    pub dup: bool,
    pub qos: QoS,
    pub retain: bool,
    /// Can be empty only in v5 with an alias.
    pub topic: &'a str,
    /// `Some` if `qos` is 1 or 2, otherwise `None`.
    pub packet_id: Option<PacketId>,
    /// From 1 to 65 535.
    pub topic_alias: Option<u16>,
    pub expiry_s: Option<u32>,
    /// Only from server to client.
    pub subscription_ids: Vec<u32>,
    /// The properties that a server forwards unaltered and in order, validated but still encoded.
    /// Use [`super::forwarded_properties`] to read them. They are borrowed if they are contiguous
    /// in the packet.
    pub properties: Cow<'a, [u8]>,
    pub payload: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AckKind {
    Puback,
    Pubrec,
    Pubrel,
    Pubcomp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub packet_id: PacketId,
    pub reason: ReasonCode,
    /// `None` if there are no properties, so that most acknowledgements need no allocation.
    pub properties: Option<Box<AckProperties>>,
}

/// Properties of PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK and UNSUBACK.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AckProperties {
    pub reason_string: Option<String>,
    pub user_properties: Vec<UserProperty>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    pub packet_id: PacketId,
    pub user_properties: Vec<UserProperty>,
    /// Never empty. The options of each filter contain the Subscription Identifier.
    pub filters: Vec<SubscribeFilter>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscribeFilter {
    /// `Err` if a v5 filter has a misplaced wildcard. The server then rejects only this filter,
    /// with Topic Filter Invalid (SUB-7). Any other invalid filter, including a misplaced wildcard
    /// in v3.x, makes the packet malformed.
    pub filter: Result<TopicFilter, TopicError>,
    pub options: SubscriptionOptions,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suback {
    pub packet_id: PacketId,
    /// One for each filter, in the same order. v3.x encodes every error as 0x80.
    pub codes: Vec<ReasonCode>,
    pub properties: Option<Box<AckProperties>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsubscribe {
    pub packet_id: PacketId,
    pub user_properties: Vec<UserProperty>,
    /// See [`SubscribeFilter::filter`].
    pub filters: Vec<Result<TopicFilter, TopicError>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsuback {
    pub packet_id: PacketId,
    /// One for each filter. v3.x does not encode them.
    pub codes: Vec<ReasonCode>,
    pub properties: Option<Box<AckProperties>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disconnect {
    pub reason: ReasonCode,
    pub session_expiry_s: Option<u32>,
    pub reason_string: Option<String>,
    pub user_properties: Vec<UserProperty>,
    pub server_reference: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    pub reason: ReasonCode,
    pub authentication_method: Option<String>,
    pub authentication_data: Option<Vec<u8>>,
    pub reason_string: Option<String>,
    pub user_properties: Vec<UserProperty>,
}

impl Disconnect {
    pub fn new(reason: ReasonCode) -> Self {
        Self {
            reason,
            session_expiry_s: None,
            reason_string: None,
            user_properties: Vec::new(),
            server_reference: None,
        }
    }
}

impl Ack {
    pub fn new(packet_id: PacketId, reason: ReasonCode) -> Self {
        Self { packet_id, reason, properties: None }
    }
}
