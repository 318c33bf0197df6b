//! How much work each engine lets wait for routing.

use std::time::Duration;

/// No lane aims at more lag, however slow the storage is.
pub(super) const MAX_LAG: Duration = Duration::from_secs(1);
pub(super) const MAX_LIMIT: u64 = 512 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// The limit is as much as is routed in this time, plus the time that storing takes.
    pub(super) lag: Duration,
    /// The speed of routing is an average over this time.
    pub(super) period: Duration,
    /// The least limit. A burst begins with it.
    pub(super) min_cost: u64,
    /// There is room for this many messages, even if they have so many recipients that they exceed
    /// the limit. Routing visits a recipient once per round, so smaller rounds would hardly be
    /// shorter, but would lower the throughput.
    pub(super) min_messages: u64,
    /// Bounds the wait for the storage, where that is slower than routing.
    pub(super) max_bytes: u64,
    /// Light clients need permits too, while a message has waited this long.
    pub(crate) late_after: Duration,
    /// How often the lag is measured.
    pub(crate) check_interval: Duration,
}

impl Pace {
    pub(crate) const SINGLE_NODE: Self = Self {
        lag: Duration::from_millis(20),
        period: Duration::from_millis(100),
        min_cost: 4096,
        min_messages: 32,
        max_bytes: 8 << 20,
        late_after: Duration::from_millis(100),
        check_interval: Duration::from_millis(100),
    };

    /// For each publish partition. A report of routing needs several round trips to Kafka.
    pub(crate) const CLUSTER: Self = Self {
        lag: Duration::from_millis(250),
        period: Duration::from_secs(1),
        min_cost: 512,
        min_messages: 0,
        max_bytes: 128 << 20,
        late_after: Duration::from_secs(2),
        check_interval: Duration::from_millis(500),
    };
}
