//! Estimates when an integration will begin to lose messages, from recent samples of its backlog.
//!
//! This module performs no I/O and reads no clock.

use std::collections::VecDeque;

use sluice_storage::RetentionLimits;

/// Growth rates are averages over at most this period.
const WINDOW_MS: u64 = 60_000;
/// A sample is *recent* if it was taken less than this long before the last one. This is slightly
/// less than the sampling interval, so the previous sample is recent only if a restart of the
/// integration has added an extra one.
const RECENT_MS: u64 = 4000;
/// Samples that are closer together than this yield no meaningful rate.
const MIN_PERIOD_MS: u64 = 1000;
/// Storage deletes many messages at once, so a full backlog can be as small as this percentage of
/// its limit.
const FULL_PERCENT: u64 = 90;

/// The backlog at one point in time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at_ms: u64,
    pub(super) bytes: u64,
    /// The age of the oldest unsent message.
    pub(super) age_ms: u64,
    /// The total number of messages that the retention limits have dropped unsent.
    pub(super) lost: u64,
    /// Whether the backlog is empty, or as short as it is in normal operation.
    pub(super) keeps_up: bool,
}

/// The samples of the last [`WINDOW_MS`], oldest first.
#[derive(Debug, Default)]
pub(super) struct BacklogTrend {
    samples: VecDeque<Sample>,
    /// The time of the last sample in which `lost` had increased. Cleared when the integration has
    /// caught up.
    last_loss_ms: Option<u64>,
}

impl BacklogTrend {
    pub(super) fn add(&mut self, sample: Sample) {
        let has_lost = self.samples.back().is_some_and(|last| sample.lost > last.lost);
        if has_lost {
            self.last_loss_ms = Some(sample.at_ms);
        } else if sample.keeps_up {
            self.last_loss_ms = None;
        }
        // A backlog does not grow while the integration keeps up, or while it is at a limit.
        // Samples from such a time would dilute the rate of the change that follows.
        if sample.keeps_up || has_lost {
            self.samples.clear();
        }
        self.samples.retain(|old| sample.at_ms.saturating_sub(old.at_ms) <= WINDOW_MS);
        self.samples.push_back(sample);
    }

    /// The time until loss for an integration that sends nothing. `age_ms` is the current age of
    /// its oldest unsent message.
    pub(super) fn time_until_loss_if_stopped(&self, limits: RetentionLimits, age_ms: u64) -> u64 {
        let is_full = |last: &Sample| last.bytes >= limits.max_bytes / 100 * FULL_PERCENT;
        if self.last_loss_ms.is_some() && self.samples.back().is_some_and(is_full) {
            return 0;
        }
        let until_too_old = max_age_ms(limits).saturating_sub(age_ms);
        let until_full = self.samples.front().and_then(|first| self.until_full(first, limits));
        until_full.map_or(until_too_old, |until_full| until_full.min(until_too_old))
    }

    /// The time until loss for an integration that is sending. Returns `None` if its backlog is not
    /// approaching a limit.
    pub(super) fn time_until_loss_if_sending(&self, limits: RetentionLimits) -> Option<u64> {
        let last = self.samples.back()?;
        // Once the backlog shrinks, ignore its growth during the preceding outage or pause.
        let previous = self.samples.iter().rfind(|old| !is_recent(old.at_ms, last));
        let first = previous.filter(|old| last.bytes < old.bytes).or(self.samples.front())?;
        let age_left = max_age_ms(limits).saturating_sub(last.age_ms);
        let until_too_old =
            self.time_to_change(first, age_left, last.age_ms.saturating_sub(first.age_ms));
        let until_empty =
            self.time_to_change(first, last.bytes, first.bytes.saturating_sub(last.bytes));
        // The messages of a burst grow older even while the backlog shrinks.
        let until_too_old = until_too_old.filter(|ms| until_empty.is_none_or(|empty| *ms < empty));
        until_too_old.into_iter().chain(self.until_full(first, limits)).min()
    }

    /// The time until the backlog is full, at the rate at which it has grown since `first`.
    fn until_full(&self, first: &Sample, limits: RetentionLimits) -> Option<u64> {
        let last = self.samples.back()?;
        // A backlog that has reached a limit no longer grows, because it loses messages.
        let is_losing = self.last_loss_ms.is_some_and(|at_ms| is_recent(at_ms, last));
        if is_losing || last.bytes >= limits.max_bytes {
            return Some(0);
        }
        let growth = last.bytes.saturating_sub(first.bytes);
        self.time_to_change(first, limits.max_bytes - last.bytes, growth)
    }

    /// The time until a value has changed by another `amount`, given that it changed by `change`
    /// between `first` and the last sample.
    fn time_to_change(&self, first: &Sample, amount: u64, change: u64) -> Option<u64> {
        let last = self.samples.back()?;
        let period_ms = last.at_ms.checked_sub(first.at_ms).filter(|ms| *ms >= MIN_PERIOD_MS)?;
        let ms = (u128::from(amount) * u128::from(period_ms)).checked_div(change.into())?;
        u64::try_from(ms).ok()
    }
}

fn is_recent(at_ms: u64, last: &Sample) -> bool {
    last.at_ms.saturating_sub(at_ms) < RECENT_MS
}

fn max_age_ms(limits: RetentionLimits) -> u64 {
    limits.max_age.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LIMITS: RetentionLimits =
        RetentionLimits { max_bytes: 1000, max_age: Duration::from_secs(500) };

    fn sample(at_s: u64, bytes: u64, age_s: u64) -> Sample {
        Sample { at_ms: at_s * 1000, bytes, age_ms: age_s * 1000, lost: 0, keeps_up: false }
    }

    /// Each sample consists of its time in seconds, the size, and the age in seconds.
    fn trend(samples: &[(u64, u64, u64)]) -> BacklogTrend {
        let mut trend = BacklogTrend::default();
        for &(at_s, bytes, age_s) in samples {
            trend.add(sample(at_s, bytes, age_s));
        }
        trend
    }

    #[test]
    fn a_stopped_integration_loses_messages_at_the_earlier_limit() {
        let loss = |samples| trend(samples).time_until_loss_if_stopped(LIMITS, 10_000);
        assert_eq!(loss(&[]), 490_000);
        assert_eq!(loss(&[(0, 100, 0), (10, 101, 10)]), 490_000);
        assert_eq!(loss(&[(0, 100, 0), (10, 200, 10)]), 80_000);
    }

    #[test]
    fn only_recent_growth_counts() {
        let trend = trend(&[(0, 0, 0), (10, 900, 10), (70, 900, 70)]);
        assert_eq!(trend.time_until_loss_if_stopped(LIMITS, 70_000), 430_000);
    }

    #[test]
    fn a_slow_integration_loses_messages_at_the_earlier_limit() {
        let loss = |samples| trend(samples).time_until_loss_if_sending(LIMITS);
        assert_eq!(loss(&[(0, 100, 5), (10, 200, 10)]), Some(80_000));
        assert_eq!(loss(&[(0, 100, 5), (10, 101, 10)]), Some(980_000));
        // The backlog shrinks, but too slowly.
        assert_eq!(loss(&[(0, 101, 0), (10, 100, 10)]), Some(490_000));
    }

    #[test]
    fn an_integration_that_catches_up_loses_nothing() {
        let loss = |samples| trend(samples).time_until_loss_if_sending(LIMITS);
        assert_eq!(loss(&[(0, 200, 20), (10, 100, 10)]), None);
        assert_eq!(loss(&[(0, 200, 10), (10, 100, 20)]), None);
        assert_eq!(loss(&[(0, 100, 10), (10, 100, 10)]), None);
    }

    #[test]
    fn no_time_is_left_while_messages_are_being_lost() {
        let mut trend = trend(&[(0, 990, 10)]);
        trend.add(Sample { lost: 3, ..sample(5, 985, 10) });
        assert_eq!(trend.time_until_loss_if_sending(LIMITS), Some(0));
        assert_eq!(trend.time_until_loss_if_stopped(LIMITS, 10_000), 0);
    }

    #[test]
    fn a_backlog_stays_full_while_nobody_publishes() {
        let mut trend = trend(&[(0, 500, 10)]);
        for at_s in [5, 10, 15] {
            trend.add(Sample { lost: 3, ..sample(at_s, 985, 10) });
        }
        assert_eq!(trend.time_until_loss_if_stopped(LIMITS, 10_000), 0);
        let raised = RetentionLimits { max_bytes: 2000, ..LIMITS };
        assert_eq!(trend.time_until_loss_if_stopped(raised, 10_000), 490_000);
    }

    #[test]
    fn the_time_before_an_outage_does_not_dilute_the_growth_rate() {
        let mut trend = BacklogTrend::default();
        for at_s in (0..=55).step_by(5) {
            trend.add(Sample { keeps_up: true, ..sample(at_s, 0, 0) });
        }
        trend.add(sample(60, 200, 5));
        assert_eq!(trend.time_until_loss_if_stopped(LIMITS, 5000), 20_000);
        assert_eq!(trend.time_until_loss_if_sending(LIMITS), Some(20_000));
    }

    #[test]
    fn only_recent_loss_counts() {
        let mut trend = trend(&[(0, 500, 10), (5, 990, 15)]);
        trend.add(Sample { lost: 3, ..sample(10, 990, 15) });
        // A restart adds a sample too early to show whether the loss has ended.
        trend.add(Sample { lost: 3, ..sample(11, 990, 16) });
        assert_eq!(trend.time_until_loss_if_sending(LIMITS), Some(0));
        trend.add(Sample { lost: 3, ..sample(16, 800, 12) });
        assert_eq!(trend.time_until_loss_if_sending(LIMITS), None);
    }

    #[test]
    fn growth_during_an_outage_does_not_count_once_the_backlog_shrinks() {
        let trend = trend(&[(0, 0, 0), (20, 800, 20), (25, 700, 18)]);
        assert_eq!(trend.time_until_loss_if_sending(LIMITS), None);
    }
}
