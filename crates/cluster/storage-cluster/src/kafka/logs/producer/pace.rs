//! Limits the rate of a producer's requests (docs/decisions/012).
//!
//! librdkafka sends one request per partition, and a small request costs Kafka as much CPU time as
//! a large one. A producer that is within its budget sends at once. Otherwise, it waits, and its
//! requests grow.

use std::time::Duration;

use tokio::time::Instant;

/// The budget: this many small requests per `linger.ms`.
const REQUESTS_PER_LINGER: u32 = 6;
/// A round that touches many partitions shows a busy node. Its second six requests therefore count
/// twice, the next six three times, and all others this many times.
const MAX_WEIGHT: u32 = 4;
/// A producer can save up for this many requests.
const BURST_REQUESTS: u32 = 48;
/// A request of this size is worth its cost, and does not count.
const LARGE_REQUEST_BYTES: usize = 16 << 10;
/// Limits the latency in a cluster with very many partitions.
const MAX_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Pace {
    per_request: Duration,
    due: Instant,
}

impl Pace {
    pub(super) fn new(linger: Duration) -> Self {
        Self { per_request: linger / REQUESTS_PER_LINGER, due: Instant::now() }
    }

    /// Accounts for a round that is sent now, whose requests have these sizes.
    pub(super) fn charge(&mut self, sizes: impl IntoIterator<Item = usize>) {
        let small = sizes.into_iter().filter(|bytes| *bytes < LARGE_REQUEST_BYTES).count() as u32;
        let weight = |index: u32| (1 + index / REQUESTS_PER_LINGER).min(MAX_WEIGHT);
        let cost = self.per_request * (0..small).map(weight).sum::<u32>();
        let now = Instant::now();
        let earliest = now.checked_sub(self.per_request * BURST_REQUESTS).unwrap_or(now);
        self.due = (self.due.max(earliest) + cost).min(now + MAX_PAUSE);
    }

    /// How long the next requests must wait.
    pub(super) fn pause(&self) -> Duration {
        self.due.saturating_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_small_requests_beyond_a_burst_cause_a_pause() {
        let linger = Duration::from_millis(3);
        let mut pace = Pace::new(linger);
        tokio::time::advance(Duration::from_mins(1)).await;
        (0..BURST_REQUESTS).for_each(|_| pace.charge([100]));
        (0..1000).for_each(|_| pace.charge([LARGE_REQUEST_BYTES]));
        assert_eq!(pace.pause(), Duration::ZERO);
        (0..REQUESTS_PER_LINGER).for_each(|_| pace.charge([100]));
        assert_eq!(pace.pause(), linger);
        pace.charge([100; 30]);
        assert_eq!(pace.pause(), linger + linger * (1 + 2 + 3 + 4 + 4));
        (0..10_000).for_each(|_| pace.charge([100]));
        assert_eq!(pace.pause(), MAX_PAUSE);
    }
}
