//! Applies the quota for connects and changes of subscriptions. They do not share the rate of
//! messages, or a tenant's publishers could keep its consumers from returning to their queues.

use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::pace::{BURST, MAX_PAUSE};
use crate::quotas::Quotas;

#[derive(Debug, Default)]
pub struct Requests {
    /// The quota, and when it will have covered all requests so far.
    covered: Mutex<Option<(NonZeroU64, Instant)>>,
    turn: tokio::sync::Mutex<()>,
}

impl Requests {
    /// Counts a request, unless it must wait.
    pub fn try_admit(&self, quotas: &Quotas) -> bool {
        quotas.requests_per_second.is_none()
            || self.turn.try_lock().is_ok_and(|_turn| self.delay_or_charge(quotas).is_none())
    }

    /// Waits for a request's turn, and counts it. Cancel safe: yes.
    pub async fn admit(&self, quotas: impl Fn() -> Quotas, on_pause: impl Fn()) {
        let _turn = self.turn.lock().await;
        while let Some(delay) = self.delay_or_charge(&quotas()) {
            on_pause();
            sleep(delay.min(MAX_PAUSE)).await;
        }
    }

    /// Counts requests without waiting. Returns how long the next one must wait.
    pub fn charge(&self, quotas: &Quotas, count: usize) -> Option<Duration> {
        let quota = quotas.requests_per_second?;
        let (mut covered, now) = (self.covered.lock(), Instant::now());
        let start = covered.filter(|(old, _)| *old == quota).map_or(now, |(_, at)| at.max(now));
        let end = start + Duration::from_secs_f64(count as f64 / quota.get() as f64);
        *covered = Some((quota, end));
        end.checked_duration_since(now + BURST)
    }

    fn delay_or_charge(&self, quotas: &Quotas) -> Option<Duration> {
        let delay = self.charge(quotas, 0);
        if delay.is_none() {
            self.charge(quotas, 1);
        }
        delay
    }
}
