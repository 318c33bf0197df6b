//! Limits how often a log line is written, for lines that clients could otherwise cause at any
//! rate.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// A rate limiter for one log statement. Use a separate `static` for each statement.
///
/// ```
/// static LIMITED: sluice_telemetry::Throttle = sluice_telemetry::Throttle::per_minute();
/// if let Some(suppressed) = LIMITED.ready() {
///     tracing::warn!(suppressed, "connection rate limit exceeded");
/// }
/// ```
#[derive(Debug)]
pub struct Throttle {
    period_ms: u64,
    /// How much earlier than `next_ms` a line may be written. To allow a burst of n lines, this is
    /// n - 1 periods.
    burst_ms: u64,
    /// When the next line is due, on the clock of [`now_ms`].
    next_ms: AtomicU64,
    suppressed: AtomicU64,
}

impl Throttle {
    pub const fn per_minute() -> Throttle {
        Throttle::every(Duration::from_mins(1))
    }

    pub const fn every(period: Duration) -> Throttle {
        Throttle {
            period_ms: period.as_millis() as u64,
            burst_ms: 0,
            next_ms: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
        }
    }

    /// Allows `lines_per_minute` lines a minute on average, and bursts of that many lines.
    pub fn bursts(lines_per_minute: u32) -> Throttle {
        let period_ms = 60_000 / u64::from(lines_per_minute.max(1));
        let burst_ms = period_ms * u64::from(lines_per_minute.saturating_sub(1));
        Throttle { burst_ms, ..Throttle::every(Duration::from_millis(period_ms)) }
    }

    /// Returns `Some` if the line may be written now, with the number of lines suppressed since the
    /// last one.
    pub fn ready(&self) -> Option<u64> {
        self.ready_at(now_ms())
    }

    fn ready_at(&self, now_ms: u64) -> Option<u64> {
        let advance = |next: u64| {
            let next = next.max(now_ms);
            (next - now_ms <= self.burst_ms).then(|| next.saturating_add(self.period_ms))
        };
        if self.next_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, advance).is_ok() {
            Some(self.suppressed.swap(0, Ordering::Relaxed))
        } else {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            None
        }
    }
}

/// A clock in milliseconds that starts at 1 when the process first uses any throttle.
fn now_ms() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_millis() as u64 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// OUT-3, QUO-9.
    #[test]
    fn suppressed_lines_are_counted() {
        let throttle = Throttle::per_minute();
        assert_eq!(throttle.ready_at(1), Some(0));
        assert_eq!(throttle.ready_at(2), None);
        assert_eq!(throttle.ready_at(60_000), None);
        assert_eq!(throttle.ready_at(60_001), Some(2));
        assert_eq!(throttle.ready_at(60_002), None);
    }

    #[test]
    fn the_allowance_refills_gradually_after_a_burst() {
        // The allowance grows by one line every 15 seconds, up to four lines.
        let throttle = Throttle::bursts(4);
        let written = |now_ms| (0..10).filter(|_| throttle.ready_at(now_ms).is_some()).count();
        assert_eq!([written(1), written(1), written(15_001), written(90_000)], [4, 0, 1, 4]);
    }
}
