//! Estimates when an integration will begin to lose messages, from recent samples of its backlog.
//!
//! This module performs no I/O and reads no clock.

use std::collections::VecDeque;

use sluice_storage::RetentionLimits;

/// Growth rates are averages over this period.
const WINDOW_MS: u64 = 60_000;
/// Samples that are closer together than this yield no meaningful rate.
const MIN_PERIOD_MS: u64 = 1000;

/// The backlog at one point in time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at_ms: u64,
    pub(super) bytes: u64,
    /// The age of the oldest unsent message.
    pub(super) age_ms: u64,
    /// The total number of messages that the retention limits have dropped unsent.
    pub(super) lost: u64,
}

/// The samples of the last [`WINDOW_MS`], oldest first.
#[derive(Debug, Default)]
pub(super) struct BacklogTrend(VecDeque<Sample>);

impl BacklogTrend {
    pub(super) fn add(&mut self, sample: Sample) {
        self.0.retain(|old| sample.at_ms.saturating_sub(old.at_ms) <= WINDOW_MS);
        self.0.push_back(sample);
    }

    /// The time until loss for an integration that sends nothing. `age_ms` is the current age of
    /// its oldest unsent message.
    pub(super) fn time_until_loss_if_stopped(&self, limits: RetentionLimits, age_ms: u64) -> u64 {
        let until_too_old = max_age_ms(limits).saturating_sub(age_ms);
        self.until_full(limits).map_or(until_too_old, |until_full| until_full.min(until_too_old))
    }

    /// The time until loss for an integration that is sending. Returns `None` if its backlog is not
    /// approaching a limit.
    pub(super) fn time_until_loss_if_sending(&self, limits: RetentionLimits) -> Option<u64> {
        let (first, last) = self.first_and_last()?;
        let age_left = max_age_ms(limits).saturating_sub(last.age_ms);
        let until_too_old = self.time_to_change(age_left, last.age_ms.saturating_sub(first.age_ms));
        let until_empty = self.time_to_change(last.bytes, first.bytes.saturating_sub(last.bytes));
        // The messages of a burst grow older even while the backlog shrinks.
        let until_too_old = until_too_old.filter(|ms| until_empty.is_none_or(|empty| *ms < empty));
        until_too_old.into_iter().chain(self.until_full(limits)).min()
    }

    fn until_full(&self, limits: RetentionLimits) -> Option<u64> {
        let (first, last) = self.first_and_last()?;
        // A backlog that has reached a limit no longer grows, because it loses messages.
        if last.lost > first.lost || last.bytes >= limits.max_bytes {
            return Some(0);
        }
        self.time_to_change(limits.max_bytes - last.bytes, last.bytes.saturating_sub(first.bytes))
    }

    /// How long a value needs to change by `amount`, if it has changed by `recent_change` between
    /// the first and the last sample.
    fn time_to_change(&self, amount: u64, recent_change: u64) -> Option<u64> {
        let (first, last) = self.first_and_last()?;
        let period_ms = last.at_ms.checked_sub(first.at_ms).filter(|ms| *ms >= MIN_PERIOD_MS)?;
        let ms = (u128::from(amount) * u128::from(period_ms)).checked_div(recent_change.into())?;
        u64::try_from(ms).ok()
    }

    fn first_and_last(&self) -> Option<(&Sample, &Sample)> {
        self.0.front().zip(self.0.back())
    }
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

    /// Each sample consists of its time in seconds, the size, and the age in seconds.
    fn trend(samples: &[(u64, u64, u64)]) -> BacklogTrend {
        let mut trend = BacklogTrend::default();
        for &(at_s, bytes, age_s) in samples {
            trend.add(Sample { at_ms: at_s * 1000, bytes, age_ms: age_s * 1000, lost: 0 });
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
        trend.add(Sample { at_ms: 5000, bytes: 985, age_ms: 10_000, lost: 3 });
        assert_eq!(trend.time_until_loss_if_sending(LIMITS), Some(0));
        assert_eq!(trend.time_until_loss_if_stopped(LIMITS, 10_000), 0);
    }
}
