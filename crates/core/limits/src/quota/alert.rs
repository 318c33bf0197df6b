//! The alert "throughput quota exceeded" (QUO-9). Operators see it in the log output and through
//! the REST API.

use std::time::Duration;

use parking_lot::Mutex;
use sluice_telemetry::{Throttle, clock};
use tokio::time::Instant;

/// How long the alert lasts if nobody acknowledges it. Further refusals do not prolong it.
const DURATION: Duration = Duration::from_mins(5);

static LOG: Throttle = Throttle::per_minute();

/// When the alert was raised: an `Instant` to measure its age, and the Unix time in milliseconds to
/// report it.
#[derive(Debug, Default)]
pub struct ThroughputAlert(Mutex<Option<(Instant, u64)>>);

impl ThroughputAlert {
    pub(super) fn raise(&self) {
        if let Some(suppressed) = LOG.ready() {
            tracing::warn!(suppressed, "throughput quota exceeded, refusing messages");
        }
        let mut raised = self.0.lock();
        let is_active = raised.is_some_and(|(time, _)| time.elapsed() < DURATION);
        if !is_active {
            *raised = Some((Instant::now(), clock::wall_ms()));
        }
    }

    /// Returns the Unix time in milliseconds at which the alert was raised, if it is still active.
    pub fn since_ms(&self) -> Option<u64> {
        let raised = *self.0.lock();
        raised.filter(|(time, _)| time.elapsed() < DURATION).map(|(_, wall_ms)| wall_ms)
    }

    pub fn acknowledge(&self) {
        *self.0.lock() = None;
    }
}
