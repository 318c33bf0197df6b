//! Latency over a period, and the time at which it returned to normal after a fault. Latency is
//! recorded in windows of 100 ms.

use std::fmt;

use super::oracle::{TICKS_PER_SECOND, Ticks};
use super::shared::{WINDOW, Window};

/// Latency is normal again after this number of consecutive normal windows.
const STEADY_WINDOWS: usize = 10;

#[derive(Clone, Copy, Debug, Default)]
pub struct Latency {
    pub p50: Ticks,
    pub p99: Ticks,
    /// The highest latency, or the highest age of a message not yet received, if that is greater.
    pub max: Ticks,
    /// Messages received per second.
    pub rate: u32,
}

impl Latency {
    pub fn of(windows: &[Window], from: Ticks, to: Ticks) -> Latency {
        let period = period(windows, from, to);
        let latencies = period.iter().flat_map(|window| window.latencies.iter().flatten());
        let mut latency = Latency::from_samples(latencies.copied().collect(), period.len());
        let lag = period.iter().map(|window| window.lag).max().unwrap_or(0);
        latency.max = latency.max.max(lag);
        latency
    }

    /// The latency of messages whose publisher first connected to this node.
    pub fn of_node(windows: &[Window], from: Ticks, to: Ticks, node: usize) -> Latency {
        let period = period(windows, from, to);
        let latencies = period.iter().flat_map(|window| &window.latencies[node]);
        Latency::from_samples(latencies.copied().collect(), period.len())
    }

    pub fn from_samples(mut latencies: Vec<Ticks>, windows: usize) -> Latency {
        latencies.sort_unstable();
        let percentile = |percent: usize| {
            let last = latencies.len().checked_sub(1)?;
            latencies.get((latencies.len() * percent / 100).min(last)).copied()
        };
        let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(percent).unwrap_or(0));
        Latency { p50, p99, max, rate: (latencies.len() * 10 / windows.max(1)) as u32 }
    }
}

/// The complete windows between two moments.
fn period(windows: &[Window], from: Ticks, to: Ticks) -> &[Window] {
    let (first, end) = ((from / WINDOW) as usize + 1, ((to / WINDOW) as usize).min(windows.len()));
    &windows[first.min(end)..end]
}

impl fmt::Display for Latency {
    /// Prints milliseconds, or seconds for 10 s and above.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99, max] = [self.p50, self.p99, self.max].map(|ticks| match ticks / 10 {
            milliseconds @ 0..10_000 => milliseconds.to_string(),
            milliseconds => format!("{}s", milliseconds / 1000),
        });
        out.pad(&format!("{p50}/{p99}/{max}"))
    }
}

pub fn seconds(ticks: Ticks) -> f64 {
    f64::from(ticks) / f64::from(TICKS_PER_SECOND)
}

/// The start of the first `STEADY_WINDOWS` consecutive windows in which all clients were connected,
/// no undelivered message was older than `limit`, and 99 % of the latencies were within `limit`.
pub fn normal_since(windows: &[Window], from: Ticks, limit: Ticks) -> Option<Ticks> {
    let is_normal = |window: &Window| {
        let count = window.latencies.iter().map(Vec::len).sum::<usize>();
        let latencies = window.latencies.iter().flatten();
        let high = latencies.filter(|latency| **latency > limit).count();
        window.disconnected == 0 && window.lag <= limit && count > 0 && high <= count / 100
    };
    let first = (from / WINDOW) as usize;
    // The last window is incomplete.
    let complete = windows.iter().enumerate().take(windows.len().saturating_sub(1)).skip(first);
    let mut steady = 0;
    for (index, window) in complete {
        steady = if is_normal(window) { steady + 1 } else { 0 };
        if steady == STEADY_WINDOWS {
            return Some((index + 1 - STEADY_WINDOWS) as Ticks * WINDOW);
        }
    }
    None
}
