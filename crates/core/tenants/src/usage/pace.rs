//! Applies the two rate quotas, and divides them among the nodes. This module reads no clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::quotas::{Quota, Quotas};

/// The order of all pairs in this module.
const RATES: [Quota; 2] = [Quota::MessagesPerSecond, Quota::BytesPerSecond];
/// A tenant may be this far ahead of its rates.
pub(super) const BURST: Duration = Duration::from_secs(1);
/// A waiting client notices a changed quota within this time.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(500);

/// What a tenant has published through one node between two reports of that node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    rates: [u64; 2],
    /// Publishers had to wait, so they would have used more.
    slowed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// For each rate: its quota, and when that will have covered all messages so far. Changing a
    /// quota thus cancels the debt under the old one.
    covered: [Option<(u64, Instant)>; 2],
    /// These two are reset by each report.
    published: [u64; 2],
    slowed: bool,
    reported: Demand,
    other_nodes: Vec<Demand>,
}

impl Pace {
    /// How long the next message must wait, and why. Its own size delays only later messages, so
    /// that even one that exceeds a whole second's quota gets through.
    pub(super) fn delay(&mut self, quotas: &Quotas, now: Instant) -> Option<(Duration, Quota)> {
        let delay = |rate: usize| {
            let covered = self.covered(rate, quotas.get(RATES[rate])?, now);
            Some((covered.checked_duration_since(now + BURST)?, RATES[rate]))
        };
        let longest = delay(0).max(delay(1));
        self.slowed |= longest.is_some();
        longest
    }

    pub(super) fn charge(&mut self, quotas: &Quotas, bytes: u64, now: Instant) {
        for (rate, amount) in [1, bytes].into_iter().enumerate() {
            self.published[rate] += amount;
            self.covered[rate] = quotas.get(RATES[rate]).map(|quota| {
                let cost = Duration::from_secs_f64(amount as f64 / self.share(rate, quota as f64));
                (quota, self.covered(rate, quota, now) + cost)
            });
        }
    }

    fn covered(&self, rate: usize, quota: u64, now: Instant) -> Instant {
        self.covered[rate].filter(|(old, _)| *old == quota).map_or(now, |(_, at)| at.max(now))
    }

    /// Nodes that need less than an equal part keep what they use. The others, and this one, divide
    /// the rest equally (max-min fairness).
    fn share(&self, rate: usize, quota: f64) -> f64 {
        let mut share = 0.0;
        loop {
            let (mut rest, mut nodes) = (quota, 1.0);
            for other in &self.other_nodes {
                match other.rates[rate] as f64 {
                    used if !other.slowed && used < share => rest -= used,
                    _ => nodes += 1.0,
                }
            }
            if rest / nodes <= share {
                return share;
            }
            share = rest / nodes;
        }
    }

    pub(super) fn report(&mut self, period: Duration) -> Option<Demand> {
        let period_ms = (period.as_millis() as u64).max(1);
        let rates = std::mem::take(&mut self.published).map(|n| (n * 1000).div_ceil(period_ms));
        self.reported = Demand { rates, slowed: std::mem::take(&mut self.slowed) };
        (self.reported != Demand::default()).then_some(self.reported)
    }

    pub(super) fn set_other_nodes(&mut self, demands: Vec<Demand>) {
        self.other_nodes = demands;
    }

    pub(super) fn rates(&self) -> [u64; 2] {
        let all = || self.other_nodes.iter().chain([&self.reported]);
        [0, 1].map(|rate| all().map(|demand| demand.rates[rate]).sum())
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    fn bytes_per_second(bytes: u64) -> Quotas {
        Quotas { bytes_per_second: NonZeroU64::new(bytes), ..Quotas::default() }
    }

    #[test]
    fn a_large_message_delays_the_next_one_until_the_quota_changes() {
        let (mut pace, quotas, now) = (Pace::default(), bytes_per_second(100), Instant::now());
        assert_eq!(pace.delay(&quotas, now), None);
        pace.charge(&quotas, 1000, now);
        assert_eq!(pace.delay(&quotas, now), Some((9 * BURST, Quota::BytesPerSecond)));
        assert_eq!(pace.delay(&quotas, now + 10 * BURST), None);
        assert_eq!(pace.delay(&bytes_per_second(200), now), None);
    }

    #[test]
    fn busy_nodes_divide_what_the_others_leave() {
        let share = |others: &[(u64, bool)]| {
            let others = others.iter().map(|&(used, slowed)| Demand { rates: [used, 0], slowed });
            Pace { other_nodes: others.collect(), ..Pace::default() }.share(0, 900.0)
        };
        assert_eq!(share(&[]), 900.0);
        assert_eq!(share(&[(900, true), (5, true)]), 300.0);
        assert_eq!(share(&[(100, false), (800, false)]), 400.0);
        assert_eq!(share(&[(100, false), (350, false)]), 450.0);
    }
}
