//! Quality of service (MQTT 5 section 4.3).

/// The levels are ordered, because messages are delivered with the lower of the publisher's and the
/// subscription's QoS (MQTT-3.8.4-8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum QoS {
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

impl QoS {
    /// `None` if `bits` is above 2, which no packet allows.
    pub fn from_bits(bits: u8) -> Option<Self> {
        match bits {
            0 => Some(QoS::AtMostOnce),
            1 => Some(QoS::AtLeastOnce),
            2 => Some(QoS::ExactlyOnce),
            _ => None,
        }
    }

    pub fn bits(self) -> u8 {
        self as u8
    }

    /// Whether packets with this QoS have a packet ID and are acknowledged.
    pub fn is_acknowledged(self) -> bool {
        self != QoS::AtMostOnce
    }
}
