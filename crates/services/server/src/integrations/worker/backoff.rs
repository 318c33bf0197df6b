//! Delays attempts after failures.

use std::time::Duration;

use tokio::time::Instant;

/// The bounds of the delay before a failed request is retried. The delay is partly random, and its
/// range doubles with each consecutive failure. A target can ask for a longer delay.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Failures of different messages say little about the target, so it takes this many to double the
/// delay.
const MESSAGES_PER_DOUBLING: u32 = 4;

pub(super) struct Backoff {
    /// The consecutive failures. One of the whole target counts [`MESSAGES_PER_DOUBLING`] times.
    failures: u32,
    until: Instant,
}

impl Backoff {
    pub(super) fn new() -> Self {
        Self { failures: 0, until: Instant::now() }
    }

    /// When the next attempt may begin.
    pub(super) fn until(&self) -> Instant {
        self.until
    }

    /// Sets the time of the next attempt, without counting a failure.
    pub(super) fn wait(&mut self, delay: Duration) {
        self.until = Instant::now() + delay;
    }

    pub(super) fn fail(&mut self) {
        self.add(MESSAGES_PER_DOUBLING);
    }

    /// Records a failure after which the next attempt sends other messages.
    pub(super) fn fail_for_one_message(&mut self) {
        self.add(1);
    }

    fn add(&mut self, failures: u32) {
        self.failures = self.failures.saturating_add(failures);
        self.until = Instant::now() + delay(self.failures / MESSAGES_PER_DOUBLING);
    }
}

/// The pause after this many consecutive failures.
fn delay(failures: u32) -> Duration {
    let longest = RETRY_MIN.saturating_mul(1 << failures.clamp(1, 20)).min(RETRY_MAX);
    // Wait between half and all of that time. Without this jitter, all integrations would retry at
    // the same moment.
    let jitter = ahash::RandomState::new().hash_one(failures) % 512;
    longest / 2 + longest * jitter as u32 / 1024
}
