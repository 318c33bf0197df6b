//! Turns measurements into conditions that do not flicker. Times come from the steady clock.

use std::collections::{BTreeMap, VecDeque};

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
/// How long a client event normally takes to pass through storage. This does not count as its age.
pub(super) const EVENT_DELAY_MS: u64 = 5000;
/// A node that has shut down cleanly, and its clients, have this long to return. A shorter window
/// shortens it.
pub(super) const PLANNED_ABSENCE_MS: u64 = 240_000;
/// After a node's own restart, its clients have this long to return, because they have been backing
/// off.
pub(super) const RESTART_GRACE_MS: u64 = 60_000;

/// Watches a counter that starts at 0.
#[derive(Default)]
pub(super) struct Growth {
    total: u64,
    grown: u64,
    grew_at_ms: u64,
}

impl Growth {
    /// Returns how much the counter has grown since it last stood still for `window_ms`.
    pub(super) fn update(&mut self, total: u64, now_ms: u64, window_ms: u64) -> u64 {
        let added = total.saturating_sub(std::mem::replace(&mut self.total, total));
        if added > 0 {
            self.grown += added;
            self.grew_at_ms = now_ms;
        } else if self.grew_at_ms + window_ms <= now_ms {
            self.grown = 0;
        }
        self.grown
    }
}

/// Watches how fast a counter that starts at 0 grows.
#[derive(Default)]
pub(super) struct Pace {
    /// The times and values within the window, and the last value before it.
    values: VecDeque<(u64, u64)>,
    before: u64,
    is_high: bool,
}

impl Pace {
    /// Returns whether the counter has grown by `min` within `window_ms`. Half as much then keeps
    /// the pace high.
    pub(super) fn is_high(&mut self, total: u64, min: u64, now_ms: u64, window_ms: u64) -> bool {
        while let Some((_, old)) = self.values.pop_front_if(|(at, _)| *at + window_ms <= now_ms) {
            self.before = old;
        }
        self.values.push_back((now_ms, total));
        let min = if self.is_high { min.div_ceil(2) } else { min };
        self.is_high = total.saturating_sub(self.before) >= min;
        self.is_high
    }
}

/// Watches a condition.
#[derive(Clone, Default)]
pub(super) struct Lasting(Option<u64>);

impl Lasting {
    pub(super) fn holds(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether the condition has held for `min_ms` without a break.
    pub(super) fn update(&mut self, holds: bool, now_ms: u64, min_ms: u64) -> bool {
        self.0 = holds.then_some(self.0.unwrap_or(now_ms));
        self.0.is_some_and(|since_ms| since_ms + min_ms <= now_ms)
    }
}

/// Compares values with thresholds. A value that has reached its threshold stays high until it is
/// 5 % below it.
#[derive(Default)]
pub(super) struct Levels(BTreeMap<String, bool>);

impl Levels {
    pub(super) fn is_high(&mut self, name: &str, value: u64, threshold: u64) -> bool {
        let is_high = self.0.entry(name.to_owned()).or_default();
        *is_high = value >= if *is_high { threshold - threshold / 20 } else { threshold };
        *is_high
    }
}
