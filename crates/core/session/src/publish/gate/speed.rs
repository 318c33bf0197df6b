//! Estimates how much work is routed in a given time.

use std::time::Duration;

use tokio::time::Instant;

use super::pace::{MAX_LAG, MAX_LIMIT, Pace};

/// A burst begins as if this much had been routed in the second before it. Without such a guess,
/// its publishers would have to wait for the first reports.
const ASSUMED_COST: u64 = 64 << 10;
/// A batch waits for the sync in progress and for its own, and so do its copies for shared groups.
/// The rest leaves a publisher enough with half of the limit.
const STORES_PER_LAG: u32 = 6;
/// The estimate of the time to store rises by at most a second in this many seconds, so that one
/// slow sync does not open the gate.
const SLOW_RISE: u32 = 50;

/// A sum whose terms fade exponentially. At a steady rate, it is the total of one `period`.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecentCost {
    period_s: f64,
    cost: f64,
    updated: Instant,
}

impl RecentCost {
    pub(super) fn new(period: Duration) -> Self {
        Self { period_s: period.as_secs_f64(), cost: 0.0, updated: Instant::now() }
    }

    pub(super) fn at(self, now: Instant) -> f64 {
        self.plus(0, now).cost
    }

    pub(super) fn per_second(self, now: Instant) -> f64 {
        self.at(now) / self.period_s
    }

    #[must_use]
    pub(super) fn plus(self, cost: u64, now: Instant) -> Self {
        let periods = now.saturating_duration_since(self.updated).as_secs_f64() / self.period_s;
        // A busy sum fades in steps, which saves most calls of `exp`.
        if periods < 0.01 {
            return Self { cost: self.cost + cost as f64, ..self };
        }
        Self { cost: self.cost * (-periods).exp() + cost as f64, updated: now, ..self }
    }

    /// When the sum will have faded to 1. Sums with the same period are in this order at any time.
    pub(super) fn fades_at(self) -> Instant {
        self.updated + Duration::from_secs_f64(self.period_s * self.cost.max(1.0).ln())
    }
}

/// The recent speed of routing, and the time that the storage needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct SteadySpeed {
    routed: RecentCost,
    /// About the shortest recent time from a permit until its batch was stored.
    store_time: Duration,
    measured: Instant,
}

impl SteadySpeed {
    pub(super) fn new(pace: &Pace) -> Self {
        let routed = RecentCost::new(pace.period);
        Self { routed, store_time: Duration::ZERO, measured: Instant::now() }
    }

    pub(super) fn add(&mut self, cost: u64, store_time: Option<Duration>, now: Instant) {
        self.routed = self.routed.plus(cost, now);
        if let Some(store_time) = store_time {
            let elapsed = now.saturating_duration_since(self.measured).min(MAX_LAG);
            self.store_time = store_time.min(self.store_time + elapsed / SLOW_RISE);
            self.measured = now;
        }
    }

    /// The time to store counts, or a slow disk would get too little for each sync.
    pub(super) fn limit(&self, pace: &Pace, now: Instant) -> u64 {
        let lag = (pace.lag + STORES_PER_LAG * self.store_time).min(MAX_LAG);
        ((self.routed.per_second(now) * lag.as_secs_f64()) as u64).clamp(pace.min_cost, MAX_LIMIT)
    }
}

/// The average speed of routing in one burst. Earlier traffic says nothing about it, because
/// routing was not busy then.
#[derive(Clone, Copy, Debug)]
pub(super) struct BurstSpeed {
    routed: RecentCost,
    started: Instant,
}

impl BurstSpeed {
    pub(super) fn new(period: Duration) -> Self {
        let now = Instant::now();
        Self { routed: RecentCost::new(period).plus(ASSUMED_COST, now), started: now }
    }

    pub(super) fn restart(&mut self) {
        *self = Self::new(Duration::from_secs_f64(self.routed.period_s));
    }

    pub(super) fn add(&mut self, cost: u64, now: Instant) {
        self.routed = self.routed.plus(cost, now);
    }

    /// How much is routed in a whole period, even if the burst is younger.
    pub(super) fn cost_per_period(self, now: Instant) -> u64 {
        let period = self.routed.period_s;
        // Time fades like the cost, beginning with the assumed second.
        let assumed = (-now.saturating_duration_since(self.started).as_secs_f64() / period).exp();
        let seconds = assumed + period * (1.0 - assumed);
        (self.routed.at(now) / seconds * period) as u64
    }
}
