//! The QoS levels, retain flags and payload sizes to which other brokers can limit a topic rule.

use sluice_mqtt::QoS;

// Each group has one bit per QoS level.
const PLAIN: u16 = 0o0007;
const RETAINED: u16 = 0o0070;
const SUBSCRIBE: u16 = 0o0700;
const QOS_0: u16 = 0o0111;
const RECEIVE: u16 = 0o1000;

/// A set of ways to use a topic: those that a rule is about, or those that a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Requests {
    kinds: u16,
    /// The largest payload in the set.
    payload_bytes: u32,
    /// A rule applies only to a filter that equals its own.
    pub(crate) is_literal: bool,
}

impl Requests {
    pub(crate) const ALL: Self = Self::of(PLAIN | RETAINED | SUBSCRIBE | RECEIVE);
    pub(crate) const PUBLISH: Self = Self::of(PLAIN | RETAINED);
    pub(crate) const SUBSCRIBE: Self = Self::of(SUBSCRIBE);
    pub(crate) const SUBSCRIBE_LITERAL: Self = Self { is_literal: true, ..Self::SUBSCRIBE };
    pub(crate) const RECEIVE: Self = Self::of(RECEIVE);
    pub(crate) const READ: Self = Self::of(SUBSCRIBE | RECEIVE);

    const fn of(kinds: u16) -> Self {
        Self { kinds, payload_bytes: u32::MAX, is_literal: false }
    }

    #[inline]
    pub fn publish(qos: QoS, retain: bool, payload_bytes: usize) -> Self {
        let group = if retain { RETAINED } else { PLAIN };
        Self::of(group & (QOS_0 << qos as u8)).with_payload(payload_bytes as u32)
    }

    pub(crate) fn subscribe(qos: QoS) -> Self {
        Self::of(SUBSCRIBE & (QOS_0 << qos as u8))
    }

    pub(crate) fn with_qos(self, keeps: impl Fn(QoS) -> bool) -> Self {
        let levels = (0..3).filter_map(QoS::from_bits).filter(|qos| !keeps(*qos));
        levels.fold(self, |rest, qos| rest.without(QOS_0 << qos as u8))
    }

    pub(crate) fn with_retain(self, retain: bool) -> Self {
        self.without(if retain { PLAIN } else { RETAINED })
    }

    pub(crate) fn with_payload(self, payload_bytes: u32) -> Self {
        Self { payload_bytes, ..self }
    }

    pub(crate) fn limited_to(self, limits: Self) -> Self {
        self.without(!limits.kinds).with_payload(limits.payload_bytes)
    }

    /// A rule that denies only some subscriptions must not withhold the messages of the others.
    pub(crate) fn for_denial(self) -> Self {
        if self.kinds & SUBSCRIBE == SUBSCRIBE { self } else { self.without(RECEIVE) }
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.kinds & other.kinds != 0
    }

    pub(crate) fn has_any(self, asked: Self) -> bool {
        self.overlaps(asked) && asked.payload_bytes <= self.payload_bytes
    }

    pub(crate) fn has_all(self, asked: Self) -> bool {
        self.has_any(asked) && asked.kinds & !self.kinds == 0
    }

    fn without(self, kinds: u16) -> Self {
        Self { kinds: self.kinds & !kinds, ..self }
    }
}
