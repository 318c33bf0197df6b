//! Estimates how much work a cluster routes in a given time (docs/decisions/034).

use std::time::Duration;

use tokio::time::Instant;

/// A burst begins as if this much had been routed in the second before it. Without such a guess,
/// its publishers would have to wait for the first reports.
const ASSUMED_COST: u64 = 64 << 10;

/// A sum whose terms fade exponentially. At a steady rate, it is the total of one `period`.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecentCost {
    period: Duration,
    cost: f64,
    updated: Instant,
}

impl RecentCost {
    pub(super) fn new(period: Duration) -> Self {
        Self { period, cost: 0.0, updated: Instant::now() }
    }

    pub(super) fn get(self) -> f64 {
        self.cost * (-self.updated.elapsed().div_duration_f64(self.period)).exp()
    }

    #[must_use]
    pub(super) fn plus(self, cost: u64) -> Self {
        Self { cost: self.get() + cost as f64, updated: Instant::now(), ..self }
    }

    /// When the sum will have faded to 1. Sums with the same period are in this order at any time.
    pub(super) fn fades_at(self) -> Instant {
        self.updated + self.period.mul_f64(self.cost.max(1.0).ln())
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
        Self { routed: RecentCost::new(period).plus(ASSUMED_COST), started: Instant::now() }
    }

    pub(super) fn restart(&mut self) {
        *self = Self::new(self.routed.period);
    }

    pub(super) fn add(&mut self, cost: u64) {
        self.routed = self.routed.plus(cost);
    }

    /// How much is routed in a whole period, even if the burst is younger.
    pub(super) fn cost_per_period(self) -> u64 {
        let period = self.routed.period.as_secs_f64();
        // Time fades like the cost, beginning with the assumed second.
        let assumed = (-self.started.elapsed().as_secs_f64() / period).exp();
        let seconds = assumed + period * (1.0 - assumed);
        (self.routed.get() / seconds * period) as u64
    }
}
