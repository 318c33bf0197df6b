//! Limits the work that the publishers of a cluster node have waiting in one publish partition
//! (docs/decisions/034). The *cost* of work is counted in copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::speed::{BurstSpeed, RecentCost};
use crate::config::Config;

/// The limit is about as much as was routed in this time, so this is the lag that it causes.
const TARGET_LAG: Duration = Duration::from_secs(1);
const MIN_LIMIT: u64 = 512;
const MAX_LIMIT: u64 = 128 << 10;
/// The least limit of the [leaving lane](Gate::leaving_lane). It is higher, because the batches of
/// that lane cannot wait for the limit to grow.
const MIN_LEAVING_LIMIT: u64 = 8 << 10;
/// About the memory that a node needs for a batch that is stored, but not routed yet.
const BYTES_PER_PERMIT: usize = 256;
/// Light clients may exceed the limits of the burst lane by this fraction.
const LIGHT_HEADROOM: f64 = 0.25;

/// The gates of a node: one for each publish partition, so that a slow one delays only its clients.
pub(super) struct Gates {
    by_partition: Mutex<BTreeMap<u32, Arc<Gate>>>,
    leaving: Arc<Lane>,
    burst: Option<Arc<Lane>>,
    burst_lag: Duration,
}

impl Gates {
    pub(super) fn new(config: &Config) -> Self {
        let burst_lag = config.dispatch_lag_allowed.saturating_sub(TARGET_LAG);
        let max_permits = config.inbound_budget_bytes / BYTES_PER_PERMIT;
        let burst = (!burst_lag.is_zero())
            .then(|| Lane::new(Limit::Burst { speed: BurstSpeed::new(burst_lag), max_permits }));
        let leaving = Lane::at_least(MIN_LEAVING_LIMIT);
        Self { by_partition: Mutex::default(), leaving, burst, burst_lag }
    }

    /// The lag that the burst lane adds.
    pub(super) fn burst_lag(&self) -> Duration {
        self.burst_lag
    }

    /// A new gate that belongs to no partition.
    pub(super) fn separate(&self) -> Arc<Gate> {
        Gate::new(Arc::clone(&self.leaving), self.burst.clone())
    }

    pub(super) fn of(&self, partition: u32) -> Arc<Gate> {
        Arc::clone(self.by_partition.lock().entry(partition).or_insert_with(|| self.separate()))
    }

    pub(super) fn since_last_report(&self) -> Option<Duration> {
        self.by_partition.lock().values().map(|gate| gate.last_report.lock().elapsed()).min()
    }
}

/// Light clients have a lane of their own. In a common one, they would wait behind every heavy
/// client whose activity has faded while it waited.
pub(super) struct Gate {
    light: Arc<Lane>,
    heavy: Arc<Lane>,
    burst: Option<Arc<Lane>>,
    leaving: Arc<Lane>,
    last_report: Mutex<Instant>,
}

impl Gate {
    fn new(leaving: Arc<Lane>, burst: Option<Arc<Lane>>) -> Arc<Self> {
        let (light, heavy) = (Lane::steady(), Lane::steady());
        let last_report = Mutex::new(Instant::now());
        Arc::new(Self { light, heavy, burst, leaving, last_report })
    }

    /// The lane for batches that would otherwise wait, if the operator allows more lag. All gates
    /// of a node share it.
    pub(super) fn burst_lane(&self) -> Option<&Arc<Lane>> {
        self.burst.as_ref()
    }

    pub(super) fn try_acquire_burst(&self, cost: u64, is_light: bool) -> Option<Permit> {
        let lane = self.burst.as_ref()?;
        if !is_light {
            return lane.try_acquire(cost);
        }
        let mut state = lane.0.lock();
        state.has_room(LIGHT_HEADROOM).then(|| lane.issue(&mut state, cost))
    }

    /// Returns a permit, and lets the limit grow by the work that was really done.
    pub(super) fn routed(&self, permit: Permit, cost: u64) {
        let cost = cost.min(permit.cost);
        permit.lane.0.lock().limit.add(cost);
        // Otherwise, a steady publisher would never fit into the heavy lane again.
        if self.burst.as_ref().is_some_and(|burst| Arc::ptr_eq(burst, &permit.lane)) {
            self.heavy.0.lock().limit.add(cost);
        }
        drop(permit);
    }

    pub(super) fn lane(&self, is_light: bool) -> &Arc<Lane> {
        if is_light { &self.light } else { &self.heavy }
    }

    /// The limit for heavy clients.
    pub(super) fn limit(&self) -> u64 {
        self.heavy.0.lock().limit.cost()
    }

    /// Records that a batch was routed, with or without a permit.
    pub(super) fn note_report(&self) {
        *self.last_report.lock() = Instant::now();
    }

    /// The lane for the batches before a DISCONNECT, if their client is connecting again. All gates
    /// of a node share it.
    pub(super) fn leaving_lane(&self) -> &Arc<Lane> {
        &self.leaving
    }
}

/// Hands out permits up to a limit that follows the speed of routing.
pub(super) struct Lane(Mutex<LaneState>);

struct LaneState {
    /// The cost of all permits.
    unrouted: u64,
    permits: usize,
    limit: Limit,
    /// At most one for each connection. The number makes the key unique.
    waiting: BTreeMap<(Instant, u64), Waiter>,
    last_number: u64,
}

struct Waiter {
    cost: u64,
    sender: oneshot::Sender<Permit>,
}

enum Limit {
    Steady {
        routed: RecentCost,
        min: u64,
    },
    /// A burst lasts while its lane has permits.
    Burst {
        speed: BurstSpeed,
        max_permits: usize,
    },
}

impl Limit {
    fn cost(&self) -> u64 {
        match self {
            Self::Steady { routed, min } => (routed.get() as u64).clamp(*min, MAX_LIMIT),
            Self::Burst { speed, .. } => speed.cost_per_period().max(MIN_LIMIT),
        }
    }

    fn add(&mut self, cost: u64) {
        match self {
            Self::Steady { routed, .. } => *routed = routed.plus(cost),
            Self::Burst { speed, .. } => speed.add(cost),
        }
    }
}

impl LaneState {
    /// `headroom` is the fraction by which the limits may be exceeded.
    fn has_room(&self, headroom: f64) -> bool {
        let is_below = |used: u64, limit: u64| (used as f64) < limit as f64 * (1.0 + headroom);
        let has_memory = match self.limit {
            Limit::Steady { .. } => true,
            Limit::Burst { max_permits, .. } => is_below(self.permits as u64, max_permits as u64),
        };
        has_memory && is_below(self.unrouted, self.limit.cost())
    }
}

/// A part of the limit, which a batch holds until it is routed.
pub(super) struct Permit {
    lane: Arc<Lane>,
    cost: u64,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.lane.0.lock();
        state.unrouted -= self.cost;
        state.permits -= 1;
        drop(state);
        self.lane.admit_waiters();
    }
}

/// Removes a waiter whose future is dropped.
struct WaitGuard<'a> {
    lane: &'a Lane,
    key: (Instant, u64),
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.lane.0.lock().waiting.remove(&self.key);
    }
}

impl Lane {
    pub(super) fn steady() -> Arc<Self> {
        Self::at_least(MIN_LIMIT)
    }

    fn at_least(min: u64) -> Arc<Self> {
        Self::new(Limit::Steady { routed: RecentCost::new(TARGET_LAG), min })
    }

    fn new(limit: Limit) -> Arc<Self> {
        Arc::new(Self(Mutex::new(LaneState {
            unrouted: 0,
            permits: 0,
            limit,
            waiting: BTreeMap::new(),
            last_number: 0,
        })))
    }

    pub(super) fn try_acquire(self: &Arc<Self>, cost: u64) -> Option<Permit> {
        let mut state = self.0.lock();
        let is_open = state.waiting.is_empty() && state.has_room(0.0);
        is_open.then(|| self.issue(&mut state, cost))
    }

    /// Ignores the limit and the waiters.
    pub(super) fn acquire_now(self: &Arc<Self>, cost: u64) -> Permit {
        self.issue(&mut self.0.lock(), cost)
    }

    /// Waits for a permit. The connection with the least `activity` is first, and activity fades
    /// while a connection waits. Cancel safe: yes.
    pub(super) async fn acquire(self: &Arc<Self>, cost: u64, activity: RecentCost) -> Permit {
        let (sender, permit) = oneshot::channel();
        let _guard = {
            let mut state = self.0.lock();
            state.last_number += 1;
            let key = (activity.fades_at(), state.last_number);
            state.waiting.insert(key, Waiter { cost, sender });
            WaitGuard { lane: self, key }
        };
        self.admit_waiters();
        permit.await.expect("the lane removes a waiter only to send its permit")
    }

    /// Waits for a permit that closes a steady lane while it is held. Cancel safe: yes.
    pub(super) async fn acquire_all(self: &Arc<Self>, activity: RecentCost) -> Permit {
        self.acquire(MAX_LIMIT, activity).await
    }

    fn issue(self: &Arc<Self>, state: &mut LaneState, cost: u64) -> Permit {
        if let (0, Limit::Burst { speed, .. }) = (state.permits, &mut state.limit) {
            speed.restart();
        }
        state.permits += 1;
        state.unrouted += cost;
        Permit { lane: Arc::clone(self), cost }
    }

    fn admit_waiters(self: &Arc<Self>) {
        loop {
            let mut state = self.0.lock();
            if !state.has_room(0.0) {
                return;
            }
            let Some((_, waiter)) = state.waiting.pop_first() else { return };
            let permit = self.issue(&mut state, waiter.cost);
            // If the waiter has just given up, dropping its permit needs the lock.
            drop(state);
            drop(waiter.sender.send(permit));
        }
    }
}
