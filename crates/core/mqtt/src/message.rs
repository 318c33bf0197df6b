//! The options of a subscription, and how a message is delivered to it.

use super::QoS;

/// When retained messages are sent (MQTT 5 section 3.8.3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum RetainHandling {
    SendAtSubscribe = 0,
    SendIfNew = 1,
    DoNotSend = 2,
}

/// The options of one topic filter, and its Subscription Identifier. A v3.x client can choose only
/// `qos`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SubscriptionOptions {
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: RetainHandling,
    /// From 1 to 268 435 455 (MQTT 5 section 3.8.2.1.2).
    pub subscription_id: Option<u32>,
}

impl SubscriptionOptions {
    /// The options of a v3.x subscription.
    pub fn v3(qos: QoS) -> Self {
        Self {
            qos,
            no_local: false,
            retain_as_published: false,
            retain_handling: RetainHandling::SendAtSubscribe,
            subscription_id: None,
        }
    }

    /// Encodes the options as in a SUBSCRIBE, without the identifier.
    pub fn to_byte(self) -> u8 {
        self.qos.bits()
            | u8::from(self.no_local) << 2
            | u8::from(self.retain_as_published) << 3
            | (self.retain_handling as u8) << 4
    }

    /// The inverse of [`Self::to_byte`]. Returns `None` if QoS or Retain Handling is 3, or if
    /// reserved bits are set.
    pub fn from_byte(byte: u8, subscription_id: Option<u32>) -> Option<Self> {
        let retain_handling = match byte >> 4 {
            0 => RetainHandling::SendAtSubscribe,
            1 => RetainHandling::SendIfNew,
            2 => RetainHandling::DoNotSend,
            _ => return None,
        };
        Some(Self {
            qos: QoS::from_bits(byte & 0b0011)?,
            no_local: byte & 0b0100 != 0,
            retain_as_published: byte & 0b1000 != 0,
            retain_handling,
            subscription_id,
        })
    }
}

/// The QoS and the RETAIN flag that routing has chosen for one subscriber's copy of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The lower of the message's QoS and the subscription's QoS.
    pub qos: QoS,
    /// The RETAIN flag for this subscriber (MQTT-3.3.1-8, -12, -13).
    pub retain: bool,
}
