//! The reasons for which a PUBLISH is refused, other than rate limits.

use sluice_mqtt::ReasonCode;
use sluice_mqtt::codec::DecodeError;
use sluice_telemetry::DropReason;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Denied,
    InvalidTopic,
    /// The rewrite rule for the topic yields no valid topic for this client.
    FailedRewrite,
    /// Message rules have made the message too large for the log.
    TooLarge,
    RetainedLimit,
    DelayedLimit,
}

impl Refusal {
    pub(super) fn code(self) -> ReasonCode {
        match self {
            Self::Denied => ReasonCode::NotAuthorized,
            Self::InvalidTopic | Self::FailedRewrite => ReasonCode::TopicNameInvalid,
            Self::TooLarge | Self::RetainedLimit | Self::DelayedLimit => ReasonCode::QuotaExceeded,
        }
    }

    pub(super) fn drop_reason(self) -> DropReason {
        match self {
            Self::Denied => DropReason::NotAuthorized,
            Self::InvalidTopic | Self::FailedRewrite => DropReason::DeliveryFailed,
            Self::TooLarge => DropReason::PacketTooLarge,
            Self::RetainedLimit | Self::DelayedLimit => DropReason::QuotaExceeded,
        }
    }

    /// The error that ends the connection of an MQTT 3.x client.
    pub(super) fn v3_error(self) -> DecodeError {
        let text = match self {
            Self::Denied => "PUBLISH denied by topic rules; MQTT 3.x has no reason code for this",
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
                "mqtt.retain-msg limit reached; MQTT 3.x has no reason code for this"
            }
            Self::DelayedLimit => {
                "mqtt.delayed-publish limit reached; MQTT 3.x has no reason code for this"
            }
        };
        DecodeError::protocol(text).with_reason(self.code())
    }
}
