//! The reasons for which a PUBLISH is refused, other than rate limits.

use sluice_mqtt::codec::DecodeError;
use sluice_mqtt::disallowed::DisallowedText;
use sluice_mqtt::{ReasonCode, is_bridge_state, is_reserved};
use sluice_telemetry::{DropReason, Throttle};

static DISALLOWED_TEXT_LOG: Throttle = Throttle::per_minute();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Denied,
    /// The topic service is away. The client may try again.
    NoAnswer,
    InvalidTopic,
    Disallowed(DisallowedText),
    /// The rewrite rule for the topic yields no valid topic for this client.
    FailedRewrite,
    /// Message rules have made the message too large for the log.
    TooLarge,
    RetainedLimit,
    DelayedLimit,
    /// The message would enlarge a closed queue.
    NoRoom,
}

impl Refusal {
    pub(super) fn code(self) -> ReasonCode {
        match self {
            Self::Denied => ReasonCode::NotAuthorized,
            Self::NoAnswer => ReasonCode::UnspecifiedError,
            Self::InvalidTopic | Self::FailedRewrite => ReasonCode::TopicNameInvalid,
            Self::Disallowed(text) => text.as_decode_error().reason,
            Self::TooLarge | Self::RetainedLimit | Self::DelayedLimit | Self::NoRoom => {
                ReasonCode::QuotaExceeded
            }
        }
    }

    pub(super) fn drop_reason(self) -> DropReason {
        match self {
            Self::Denied => DropReason::NotAuthorized,
            Self::NoAnswer | Self::InvalidTopic | Self::Disallowed(_) | Self::FailedRewrite => {
                DropReason::DeliveryFailed
            }
            Self::TooLarge => DropReason::PacketTooLarge,
            Self::RetainedLimit | Self::DelayedLimit | Self::NoRoom => DropReason::QuotaExceeded,
        }
    }

    /// Whether an MQTT 3.x client stays connected. A client that is disconnected resends the message
    /// first whenever it returns, so that none of its other messages arrives.
    pub(super) fn is_acknowledged_in_v3(self, topic: &str, ignores_denied: bool) -> bool {
        match self {
            // A Mosquitto bridge publishes its state after each CONNACK.
            Self::Denied => ignores_denied || is_bridge_state(topic),
            // A delayed message that cannot be accepted is lost, not denied.
            Self::InvalidTopic => {
                ignores_denied && is_reserved(topic) && !topic.starts_with("$delayed/")
            }
            Self::NoAnswer
            | Self::Disallowed(_)
            | Self::FailedRewrite
            | Self::TooLarge
            | Self::RetainedLimit
            | Self::DelayedLimit
            | Self::NoRoom => false,
        }
    }

    /// The error that ends the connection, if no acknowledgement can report the refusal.
    pub(super) fn error(self) -> DecodeError {
        let text = match self {
            Self::Disallowed(text) => return text.as_decode_error(),
            Self::Denied => "PUBLISH denied by topic rules; MQTT 3.x has no reason code for this",
            Self::NoAnswer => {
                "the topic service gives no answer; MQTT 3.x has no reason code for this"
            }
            Self::InvalidTopic => {
                "invalid or reserved topic name; MQTT 3.x has no reason code for this"
            }
            Self::FailedRewrite => {
                "the topic cannot be rewritten; MQTT 3.x has no reason code for this"
            }
            Self::TooLarge => {
                "message rules made the message too large; MQTT 3.x has no reason code for this"
            }
            Self::RetainedLimit => {
                "quota or mqtt.retain-msg limit reached; MQTT 3.x has no reason code for this"
            }
            Self::DelayedLimit => {
                "quota or mqtt.delayed-publish limit reached; MQTT 3.x has no reason code for this"
            }
            Self::NoRoom => {
                "a subscriber's queue has no room; MQTT 3.x has no reason code for this"
            }
        };
        DecodeError::protocol(text).with_reason(self.code())
    }
}

pub(super) fn warn_of_disallowed_text(client_id: &str, topic: &str, reason: DisallowedText) {
    if let Some(suppressed) = DISALLOWED_TEXT_LOG.ready() {
        tracing::warn!(client_id, topic, %reason, suppressed, "disconnecting a publisher");
    }
}
