//! Keeps the heavy publishers of a node below Kafka's quota (docs/decisions/034).
//!
//! Kafka does not tell a client its quota. It delays all the client's requests instead, including
//! those for CONNECTs and for light publishers. The rate that led to such a delay is the estimate.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_telemetry::problems::{Finding, ProblemKind};
use tokio::time::{Instant, sleep};

use super::lane::{Lane, Request};
use super::pace::{MAX_LIMIT, Pace};
use super::speed::RecentCost;
use super::turns::{Place, Rank};

/// By default, Kafka averages a client's rate over this time.
const QUOTA_WINDOW: Duration = Duration::from_secs(10);
/// Publishers get this part of the estimate after a delay, and much less during one.
const SHARE: f64 = 0.8;
const SHARE_WHILE_THROTTLED: f64 = 0.05;
/// The least estimate, in bytes per second.
const MIN_RATE: f64 = 32_768.0;
/// Only Kafka's next answer shows whether a delay was the last.
const ANSWER_TIME: Duration = Duration::from_millis(500);
/// Without a further delay, the rate rises ever faster: it has doubled after half of this time, and
/// has no limit after all of it.
const RELEASE_TIME: Duration = Duration::from_mins(1);
/// Publishers can be this far ahead of the rate. A waiting one also checks this often.
const STEP: Duration = Duration::from_millis(20);

/// Returns the end of the latest delay.
type ThrottledUntil = Box<dyn Fn() -> Option<Instant> + Send + Sync>;

pub(crate) struct Brake {
    /// `None` on a single node.
    throttled_until: Option<ThrottledUntil>,
    turns: Arc<Lane>,
    state: Mutex<State>,
}

struct State {
    recent_bytes: RecentCost,
    limit: Option<Limit>,
}

struct Limit {
    estimate: f64,
    estimated_at: Instant,
    /// How many bytes the publishers were ahead of the rate at `updated`.
    ahead: f64,
    updated: Instant,
}

impl Brake {
    pub(crate) fn new(throttled_until: Option<ThrottledUntil>) -> Self {
        Self {
            throttled_until,
            turns: Lane::steady(Pace::CLUSTER),
            state: Mutex::new(State { recent_bytes: RecentCost::new(QUOTA_WINDOW), limit: None }),
        }
    }

    /// The end of Kafka's latest delay, unless that is long ago.
    fn last_delay(&self) -> Option<Instant> {
        let until = self.throttled_until.as_ref()?()? + ANSWER_TIME;
        (until.elapsed() < RELEASE_TIME).then_some(until)
    }

    /// If so, each batch must [wait](Self::wait).
    pub(super) fn is_on(&self) -> bool {
        self.last_delay().is_some()
    }

    /// Counts a batch, whether or not the brake is on.
    pub(super) fn charge(&self, bytes: u64) {
        if self.throttled_until.is_none() {
            return;
        }
        let mut state = self.state.lock();
        state.recent_bytes = state.recent_bytes.plus(bytes, Instant::now());
        state.limit.take_if(|_| !self.is_on());
        if let Some(limit) = &mut state.limit {
            limit.ahead += bytes as f64;
        }
    }

    /// Waits until the rate allows another batch. Publishers take turns as in a lane. Cancel safe:
    /// yes.
    pub(super) async fn wait(&self, rank: &Arc<Rank>, place: Place) {
        let _turn = self.turns.acquire(Request::Turn(MAX_LIMIT), rank, place).await;
        while self.is_ahead() {
            sleep(STEP).await;
        }
    }

    fn is_ahead(&self) -> bool {
        let Some(until) = self.last_delay() else { return false };
        let (now, State { recent_bytes, limit }) = (Instant::now(), &mut *self.state.lock());
        let estimate = recent_bytes.per_second(now).max(MIN_RATE);
        let limit =
            limit.get_or_insert(Limit { estimate, estimated_at: now, ahead: 0.0, updated: now });
        // One excess causes delays until it has left Kafka's window.
        if now < until && now > limit.estimated_at + 2 * QUOTA_WINDOW {
            (limit.estimate, limit.estimated_at) = (estimate.max(limit.estimate / 2.0), now);
        }
        let growth = 1.0 + (2.0 * until.elapsed().div_duration_f64(RELEASE_TIME)).powi(3);
        let rate =
            limit.estimate * if now < until { SHARE_WHILE_THROTTLED } else { SHARE * growth };
        limit.ahead = (limit.ahead - rate * (now - limit.updated).as_secs_f64()).max(0.0);
        limit.updated = now;
        limit.ahead > rate * STEP.as_secs_f64()
    }

    pub(crate) fn finding(&self) -> Option<Finding> {
        self.is_on().then(|| {
            Finding::new(
                ProblemKind::KafkaThrottling,
                "Kafka delays requests because they exceed a quota",
                "heavy publishers, which are slowed down, and all clients while Kafka delays",
                "Raise the quota of Sluice's Kafka user or client ID, or publish less. \
                 `kafka-configs.sh --describe` shows the quotas. See \"Quotas\" in docs/cluster.md.",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::publish::gate::turns::Ranks;

    /// A publisher offers three times the quota. The model computes delays as Kafka does.
    #[tokio::test(start_paused = true)]
    async fn publishers_get_most_of_a_quota_and_cause_only_short_delays() {
        const QUOTA: f64 = 1_000_000.0;
        const BATCH: usize = 30_000;
        let until = Arc::new(Mutex::new(None));
        let brake = Brake::new(Some({
            let until = Arc::clone(&until);
            Box::new(move || *until.lock())
        }));
        let rank = Ranks::default().of(None);
        let (started, mut window, mut total) = (Instant::now(), VecDeque::<Instant>::new(), 0);
        while started.elapsed().as_secs() < 600 {
            brake.wait(&rank, Place { is_heavy: true, fades_at: started }).await;
            brake.charge(BATCH as u64);
            total += BATCH;
            window.retain(|sent| sent.elapsed() < QUOTA_WINDOW);
            window.push_back(Instant::now());
            let delay = (window.len() * BATCH) as f64 / QUOTA - QUOTA_WINDOW.as_secs_f64();
            assert!(delay < 1.0, "{delay} s after {:?}", started.elapsed());
            if delay >= 0.1 {
                *until.lock() = Some(Instant::now() + Duration::from_secs_f64(delay));
            }
            sleep(Duration::from_millis(10)).await;
        }
        assert!(total as f64 > 0.7 * 600.0 * QUOTA, "{total}");
        assert!(brake.finding().is_some());
        sleep(2 * RELEASE_TIME).await;
        assert!(!brake.is_on());
    }
}
