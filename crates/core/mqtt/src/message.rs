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
    #[inline]
    pub fn v3(qos: QoS) -> Self {
        Self {
            qos,
            no_local: false,
            retain_as_published: false,
            retain_handling: RetainHandling::SendAtSubscribe,
            subscription_id: None,
        }
    }

    /// Whether No Local withholds a message from this subscription (MQTT-3.8.3-3). `is_own` tells
    /// whether the subscriber's client ID published it, on any connection (SUB-5). It runs only
    /// if No Local is set, which a shared subscription cannot do (MQTT-3.8.3-4).
    #[inline]
    pub fn excludes(self, is_own: impl FnOnce() -> bool) -> bool {
        self.no_local && is_own()
    }

    /// How this subscription receives a message that was published with `qos` and `retain`, unless
    /// it [excludes](Self::excludes) the message (MQTT-3.8.4-8, MQTT-3.3.1-12, -13).
    #[inline]
    pub fn delivery(self, qos: QoS, retain: bool) -> Delivery {
        Delivery { qos: qos.min(self.qos), retain: retain && self.retain_as_published }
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

impl Delivery {
    /// The single copy for a session of which two subscriptions match (CLI-1).
    #[inline]
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self { qos: self.qos.max(other.qos), retain: self.retain || other.retain }
    }
}

#[cfg(test)]
mod tests {
    use super::QoS::{AtLeastOnce, AtMostOnce, ExactlyOnce};
    use super::{Delivery, SubscriptionOptions};

    #[test]
    fn no_local_excludes_only_own_messages() {
        let options = SubscriptionOptions { no_local: true, ..SubscriptionOptions::v3(AtMostOnce) };
        assert!(options.excludes(|| true));
        assert!(!options.excludes(|| false));
    }

    #[test]
    fn the_publisher_is_not_compared_without_no_local() {
        assert!(!SubscriptionOptions::v3(AtMostOnce).excludes(|| panic!("compared")));
    }

    #[test]
    fn a_delivery_has_the_lower_qos() {
        let levels = [AtMostOnce, AtLeastOnce, ExactlyOnce];
        let delivered = levels
            .map(SubscriptionOptions::v3)
            .map(|options| levels.map(|published| options.delivery(published, false).qos.bits()));
        assert_eq!(delivered, [[0, 0, 0], [0, 1, 1], [0, 1, 2]]);
    }

    #[test]
    fn only_retain_as_published_keeps_the_retain_flag() {
        let clearing = SubscriptionOptions::v3(AtMostOnce);
        let keeping = SubscriptionOptions { retain_as_published: true, ..clearing };
        for retain in [false, true] {
            assert!(!clearing.delivery(AtMostOnce, retain).retain);
            assert_eq!(keeping.delivery(AtMostOnce, retain).retain, retain);
        }
    }

    #[test]
    fn merged_deliveries_have_the_higher_qos_and_any_retain_flag() {
        let retained = Delivery { qos: AtMostOnce, retain: true };
        let exact = Delivery { qos: ExactlyOnce, retain: false };
        let both = Delivery { qos: ExactlyOnce, retain: true };
        assert_eq!([retained.merge(exact), exact.merge(retained)], [both; 2]);
        assert_eq!(exact.merge(exact), exact);
    }
}
