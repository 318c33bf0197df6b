//! The ways in which a connection to the other broker fails.

use std::io::ErrorKind;
use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_mqtt::codec::{DecodeError, EncodeError};
use sluice_outbound::ConnectError;

/// It can be cloned, because all users of a connection learn why it has ended.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum BridgeError {
    #[error(transparent)]
    Connect(Arc<ConnectError>),
    #[error("the broker refused the connection: {} (client ID {client_id:?})", .reason.text())]
    Refused { reason: ReasonCode, client_id: String },
    #[error("the broker closed the connection: {0}")]
    Closed(&'static str),
    /// The broker gave no reason, or one that may or may not refer to a message.
    #[error("the broker closed the connection: {0}")]
    ClosedAmbiguously(&'static str),
    /// A message was the likely cause, but the broker does not say which one.
    #[error("the broker closed the connection: {0}")]
    ClosedByMessage(&'static str),
    /// The connection ended before any message could be its cause, as with a proxy whose broker is
    /// down.
    #[error("no answer to CONNECT: {0}")]
    NoConnack(Box<Self>),
    /// A broker that knows only MQTT 3.x may close the connection without a CONNACK.
    #[error("{0}; if the broker does not support MQTT 5, set mqttVersion to 4 (MQTT 3.1.1)")]
    ClosedAtVersion5(Box<Self>),
    #[error("the bridge closed the connection")]
    Abandoned,
    #[error("connection failed: {0}")]
    Io(Arc<std::io::Error>),
    #[error("the broker sent an invalid packet: {0}")]
    Invalid(String),
    #[error("cannot encode {0}: {1}")]
    Encode(&'static str, EncodeError),
    #[error("the broker did not respond in time")]
    Timeout,
    /// The broker may accept the message later.
    #[error("the broker did not accept a message: {0}")]
    NotAccepted(&'static str),
    #[error("the broker did not accept a message: quota exceeded; see maxMessagesPerSecond")]
    OverQuota,
    #[error("the integration is stopping")]
    Stopping,
    #[error("the broker did not accept the subscriptions: {0}")]
    NotSubscribed(String),
    #[error("cannot store a received message: {0}")]
    NotStored(String),
}

impl BridgeError {
    pub(super) fn of_disconnect(reason: ReasonCode) -> Self {
        if is_rejection(reason) {
            Self::ClosedByMessage(reason.text())
        } else if matches!(reason, ReasonCode::MalformedPacket | ReasonCode::ProtocolError) {
            Self::ClosedAmbiguously(reason.text())
        } else {
            Self::Closed(reason.text())
        }
    }

    /// Whether the broker has ended the connection without a clear reason. I/O errors count too,
    /// because a broker that closes a connection with unread data resets it.
    pub(super) fn is_unexplained_close(&self) -> bool {
        matches!(self, Self::Io(_) | Self::ClosedAmbiguously(_) | Self::ClosedAtVersion5(_))
    }

    /// Like [`Self::is_unexplained_close`], but not for errors that name a cause, as those of TLS do.
    pub(super) fn is_plain_close(&self) -> bool {
        matches!(self, Self::ClosedAmbiguously(_))
            || matches!(self, Self::Io(error) if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof))
    }

    pub(super) fn may_concern_message(&self) -> bool {
        self.is_unexplained_close() || matches!(self, Self::NotAccepted(_))
    }

    /// Whether the connection can be used again.
    pub(super) fn keeps_connection(&self) -> bool {
        matches!(self, Self::NotAccepted(_) | Self::OverQuota | Self::Stopping)
    }
}

impl From<std::io::Error> for BridgeError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}

impl From<DecodeError> for BridgeError {
    fn from(error: DecodeError) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// Whether the failure is caused by the message rather than by the broker or its settings.
pub(super) fn is_rejection(reason: ReasonCode) -> bool {
    matches!(
        reason,
        ReasonCode::TopicNameInvalid
            | ReasonCode::PacketTooLarge
            | ReasonCode::PayloadFormatInvalid
            | ReasonCode::RetainNotSupported
            | ReasonCode::QoSNotSupported
    )
}
