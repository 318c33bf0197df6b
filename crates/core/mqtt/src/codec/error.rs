//! Codec errors.

use crate::ReasonCode;

/// The two kinds of error in MQTT 5 section 4.13.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeErrorKind {
    /// The bytes cannot be parsed.
    Malformed,
    /// The packet can be parsed, but the protocol does not allow it, or not at this time.
    ProtocolError,
}

/// An invalid packet. The receiver must close the connection, in all versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct DecodeError {
    pub kind: DecodeErrorKind,
    /// The reason code to send in an MQTT 5 CONNACK or DISCONNECT.
    pub reason: ReasonCode,
    /// The return code for a v3.x CONNACK. If it is `None`, v3.x has no matching code, and the
    /// connection is closed without a response.
    pub connack_v3: Option<u8>,
    /// For log output: the violated rule, usually with its number in the specification.
    pub detail: &'static str,
}

impl DecodeError {
    pub const fn malformed(detail: &'static str) -> Self {
        let kind = DecodeErrorKind::Malformed;
        let reason = ReasonCode::MalformedPacket;
        Self { kind, reason, connack_v3: None, detail }
    }

    pub const fn protocol(detail: &'static str) -> Self {
        let kind = DecodeErrorKind::ProtocolError;
        let reason = ReasonCode::ProtocolError;
        Self { kind, reason, connack_v3: None, detail }
    }

    #[must_use]
    pub const fn with_reason(mut self, reason: ReasonCode) -> Self {
        self.reason = reason;
        self
    }

    #[must_use]
    pub const fn with_connack_v3(mut self, code: u8) -> Self {
        self.connack_v3 = Some(code);
        self
    }
}

/// A packet cannot be encoded. The output buffer has not been changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    #[error("the packet is larger than the limit of {limit} bytes")]
    TooLarge { limit: u32 },
    #[error("a string or binary field is longer than 65 535 bytes")]
    FieldTooLong,
    /// The packet is an AUTH and the version is v3.x. Also returned for CONNECT, SUBSCRIBE and
    /// UNSUBSCRIBE if the crate's `client` feature is disabled.
    #[error("a server does not send this packet in this MQTT version")]
    NotInVersion,
    /// The packet contains a `TopicError` instead of a filter, so there is no text to encode.
    #[cfg(any(test, feature = "client"))]
    #[error("a topic filter is invalid")]
    InvalidFilter,
    /// A Subscription Identifier in a PUBLISH or SUBSCRIBE is not between 1 and 268 435 455, or the
    /// filters of a SUBSCRIBE have different ones.
    #[error("a subscription identifier is out of range or differs between filters")]
    SubscriptionId,
}
