//! Two clocks, in milliseconds since the Unix epoch. [`wall_ms`] is for times that are stored or
//! shown. [`steady_ms`] is for timeouts: it does not jump when an administrator or NTP sets the
//! wall clock. In tests and the simulation, both can follow Tokio's clock, which can be paused.
//!
//! Sluice's own lifetimes of stored data follow neither, but the `running_time`.

use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

#[cfg(feature = "test-util")]
pub use simulated::follow_tokio;

/// Milliseconds since 1970-01-01 UTC.
pub fn wall_ms() -> u64 {
    #[cfg(feature = "test-util")]
    if let Some(now_ms) = simulated::now_ms() {
        return now_ms;
    }
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The time that the wall clock would show if nobody had set it since the process started. It stops
/// while the machine is suspended.
pub fn steady_ms() -> u64 {
    static BOOTED_MS: OnceLock<u64> = OnceLock::new();
    #[cfg(feature = "test-util")]
    if let Some(now_ms) = simulated::now_ms() {
        return now_ms;
    }
    let since_boot = clock_gettime(ClockId::Monotonic);
    let since_boot_ms = since_boot.tv_sec as u64 * 1000 + since_boot.tv_nsec as u64 / 1_000_000;
    BOOTED_MS.get_or_init(|| wall_ms().saturating_sub(since_boot_ms)) + since_boot_ms
}

/// How far the wall clock was set forward since the process started, or back if this is negative.
/// Differences of less than a second are ignored.
pub fn wall_offset_ms() -> i64 {
    let ahead_ms = wall_ms() as i64 - steady_ms() as i64;
    if ahead_ms.abs() < 1000 { 0 } else { ahead_ms }
}

/// Converts a [`steady_ms`] timestamp to wall-clock time.
pub fn to_wall(steady_ms: u64) -> u64 {
    steady_ms.saturating_add_signed(wall_offset_ms())
}

/// Converts a wall-clock timestamp to [`steady_ms`].
pub fn to_steady(wall_ms: u64) -> u64 {
    wall_ms.saturating_add_signed(-wall_offset_ms())
}

#[cfg(feature = "test-util")]
mod simulated {
    use parking_lot::RwLock;
    use tokio::time::Instant;

    /// When [`follow_tokio`] was last called.
    static START: RwLock<Option<Instant>> = RwLock::new(None);
    /// The time right after that call.
    const START_MS: u64 = 1_700_000_000_000;

    /// From now on, both clocks follow Tokio's clock, starting at a fixed time. Each call
    /// starts again at this time, so that repeated simulations see the same times.
    pub fn follow_tokio() {
        *START.write() = Some(Instant::now());
    }

    pub(super) fn now_ms() -> Option<u64> {
        START.read().map(|start| START_MS + start.elapsed().as_millis() as u64)
    }
}
