//! The pause between two requests to a broker (docs/decisions/012).
//!
//! A small request costs Kafka about as much CPU time as a large one, so a busy broker should get
//! fewer. The quickest recent request shows the distance to the broker. Only the time beyond that
//! shows load.

use std::time::Duration;

use tokio::time::Instant;

/// The distance is that of this period or the one before.
const PERIOD: Duration = Duration::from_secs(30);
/// A request of this size is worth its cost.
const LARGE_REQUEST_BYTES: usize = 256 << 10;
/// Timers are not more exact.
const MIN_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct Pause {
    max: Duration,
    period_start: Instant,
    quickest: Duration,
    quickest_before: Duration,
}

impl Pause {
    pub(super) fn new(max: Duration) -> Self {
        let (quickest, quickest_before) = (Duration::MAX, Duration::MAX);
        Self { max, period_start: Instant::now(), quickest, quickest_before }
    }

    /// The pause after a request of this duration and size.
    pub(super) fn after(&mut self, took: Duration, bytes: usize) -> Duration {
        if self.period_start.elapsed() >= PERIOD {
            *self = Self { quickest_before: self.quickest, ..Self::new(self.max) };
        }
        self.quickest = self.quickest.min(took);
        let load = took - self.quickest.min(self.quickest_before);
        let pause = (2 * load).min(self.max);
        if pause < MIN_PAUSE || bytes >= LARGE_REQUEST_BYTES { Duration::ZERO } else { pause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn load_causes_a_pause_and_distance_does_not() {
        let mut pause = Pause::new(Duration::from_millis(10));
        let mut after =
            |millis, bytes| pause.after(Duration::from_millis(millis), bytes).as_millis();
        assert_eq!([20, 20, 23, 90].map(|millis| after(millis, 100)), [0, 0, 6, 10]);
        assert_eq!(after(90, LARGE_REQUEST_BYTES), 0);
        for expected in [10, 0] {
            tokio::time::advance(PERIOD).await;
            assert_eq!(after(50, 100), expected);
        }
    }
}
