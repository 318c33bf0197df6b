//! Hands out permits up to a limit that follows the speed of routing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::cost::Load;
use super::pace::{MAX_LIMIT, Pace};
use super::speed::{BurstSpeed, SteadySpeed};
use super::turns::{Place, Rank, WaiterKey, Waiters};

pub(super) struct Lane {
    pace: Pace,
    state: Mutex<LaneState>,
    /// Copies of the state, which save most batches the lock.
    limit: AtomicU64,
    has_waiters: AtomicBool,
}

struct LaneState {
    /// The sums over all permits.
    cost: u64,
    bytes: u64,
    permits: usize,
    speed: Speed,
    /// At most one for each connection, request or integration.
    waiters: Waiters<Waiter>,
}

enum Speed {
    Steady(SteadySpeed),
    /// A burst lasts while its lane has permits.
    Burst {
        speed: BurstSpeed,
        max_permits: usize,
    },
}

/// What a permit is for.
#[derive(Clone, Copy)]
pub(super) enum Request {
    Batch(Load),
    /// Holds this much of the limit while the publisher prepares its batch. The tenant pays nothing.
    Turn(u64),
}

impl Request {
    pub(super) fn load(self) -> Load {
        match self {
            Self::Batch(load) => load,
            Self::Turn(_) => Load::default(),
        }
    }
}

struct Waiter {
    request: Request,
    rank: Arc<Rank>,
    sender: oneshot::Sender<Permit>,
}

/// A part of the limit, which a batch holds until it is routed.
pub(super) struct Permit {
    lane: Arc<Lane>,
    cost: u64,
    bytes: u64,
    /// When the batch was routed, and how long storing it took.
    routed: Option<(Instant, Option<Duration>)>,
}

impl Permit {
    pub(super) fn is_of(&self, lane: &Arc<Lane>) -> bool {
        Arc::ptr_eq(&self.lane, lane)
    }

    /// Unlike dropping the permit, this lets the limit grow.
    pub(super) fn routed(mut self, store_time: Option<Duration>, now: Instant) {
        self.routed = Some((now, store_time));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.lane.state.lock();
        state.cost -= self.cost;
        state.bytes -= self.bytes;
        state.permits -= 1;
        if let Some((now, store_time)) = self.routed {
            state.speed.add(self.cost, store_time, now);
        }
        let has_waiters = !state.waiters.is_empty();
        drop(state);
        if has_waiters {
            self.lane.admit_waiters();
        }
    }
}

impl Speed {
    fn add(&mut self, cost: u64, store_time: Option<Duration>, now: Instant) {
        match self {
            Self::Steady(speed) => speed.add(cost, store_time, now),
            Self::Burst { speed, .. } => speed.add(cost, now),
        }
    }
}

/// Removes a waiter whose future is dropped.
struct WaitGuard<'a> {
    lane: &'a Arc<Lane>,
    key: WaiterKey,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let waiter = self.lane.state.lock().waiters.remove(self.key);
        if waiter.is_some() {
            self.lane.admit_waiters();
        }
    }
}

impl Lane {
    pub(super) fn steady(pace: Pace) -> Arc<Self> {
        Self::new(pace, Speed::Steady(SteadySpeed::new(&pace)))
    }

    /// A lane that holds as much as is routed in `lag`.
    pub(super) fn burst(pace: Pace, lag: Duration, max_permits: usize) -> Arc<Self> {
        Self::new(pace, Speed::Burst { speed: BurstSpeed::new(lag), max_permits })
    }

    fn new(pace: Pace, speed: Speed) -> Arc<Self> {
        let state = LaneState { cost: 0, bytes: 0, permits: 0, speed, waiters: Waiters::new() };
        let (limit, has_waiters) = (AtomicU64::new(pace.min_cost), AtomicBool::new(false));
        Arc::new(Self { pace, state: Mutex::new(state), limit, has_waiters })
    }

    /// The limit at the last request or [`Self::refresh`].
    #[inline]
    pub(super) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// The limit for batches like this one.
    pub(super) fn limit_for(&self, load: Load) -> u64 {
        self.limit().max((self.pace.min_messages * load.fan_out()).min(MAX_LIMIT))
    }

    /// Lets the limit of an idle lane fall.
    pub(super) fn refresh(&self) {
        self.update_limit(&self.state.lock(), Instant::now());
    }

    fn update_limit(&self, state: &LaneState, now: Instant) {
        let limit = match &state.speed {
            Speed::Steady(speed) => speed.limit(&self.pace, now),
            Speed::Burst { speed, .. } => speed.cost_per_period(now).max(self.pace.min_cost),
        };
        self.limit.store(limit, Relaxed);
    }

    /// `headroom` is the fraction by which the limits may be exceeded.
    fn has_room(&self, state: &LaneState, load: Load, headroom: f64, now: Instant) -> bool {
        self.update_limit(state, now);
        let is_below = |used: u64, limit: u64| (used as f64) < limit as f64 * (1.0 + headroom);
        let has_space = match state.speed {
            Speed::Steady(_) => is_below(state.bytes, self.pace.max_bytes),
            Speed::Burst { max_permits, .. } => is_below(state.permits as u64, max_permits as u64),
        };
        has_space && is_below(state.cost, self.limit_for(load))
    }

    /// Returns a permit if there is room, and nobody is waiting for it.
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        request: Request,
        rank: &Rank,
        now: Instant,
    ) -> Option<Permit> {
        let mut state = self.state.lock();
        let is_open = state.waiters.is_empty() && self.has_room(&state, request.load(), 0.0, now);
        is_open.then(|| self.issue(&mut state, request, rank, true))
    }

    /// Ignores the waiters, and exceeds the limits by up to the fraction `headroom`.
    pub(super) fn try_exceed(
        self: &Arc<Self>,
        request: Request,
        rank: &Rank,
        headroom: f64,
    ) -> Option<Permit> {
        let mut state = self.state.lock();
        let is_its_turn = state.waiters.is_empty();
        let has_room = self.has_room(&state, request.load(), headroom, Instant::now());
        has_room.then(|| self.issue(&mut state, request, rank, is_its_turn))
    }

    /// Cancel safe: yes.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        request: Request,
        rank: &Arc<Rank>,
        place: Place,
    ) -> Permit {
        let (sender, permit) = oneshot::channel();
        let waiter = Waiter { request, rank: Arc::clone(rank), sender };
        let key = self.state.lock().waiters.insert(rank, place, waiter);
        let _guard = WaitGuard { lane: self, key };
        self.admit_waiters();
        permit.await.expect("the lane removes a waiter only to send its permit")
    }

    /// Charges the tenant of a light client, which needs no permit.
    pub(super) fn pass(&self, load: Load, rank: &Rank) {
        rank.charge(load.cost(), self.limit(), !self.has_waiters.load(Relaxed));
    }

    /// Whether this tenant has had more than its share, while another one waits.
    pub(super) fn must_give_way(&self, rank: &Rank) -> bool {
        self.has_waiters.load(Relaxed)
            && rank.is_ahead(self.limit())
            && !self.state.lock().waiters.is_turn_of(rank)
    }

    /// Lets the limit grow by work that another lane has admitted.
    pub(super) fn add_routed(&self, cost: u64, now: Instant) {
        self.state.lock().speed.add(cost, None, now);
    }

    fn issue(
        self: &Arc<Self>,
        state: &mut LaneState,
        request: Request,
        rank: &Rank,
        is_its_turn: bool,
    ) -> Permit {
        if let (0, Speed::Burst { speed, .. }) = (state.permits, &mut state.speed) {
            speed.restart();
        }
        let (cost, bytes) = match request {
            Request::Batch(load) => (load.cost(), load.bytes()),
            Request::Turn(cost) => (cost, 0),
        };
        rank.charge(request.load().cost(), self.limit().min(MAX_LIMIT), is_its_turn);
        state.permits += 1;
        state.cost += cost;
        state.bytes += bytes;
        Permit { lane: Arc::clone(self), cost, bytes, routed: None }
    }

    fn admit_waiters(self: &Arc<Self>) {
        let now = Instant::now();
        loop {
            let mut state = self.state.lock();
            self.has_waiters.store(!state.waiters.is_empty(), Relaxed);
            let Some((key, first)) = state.waiters.first() else { return };
            let load = first.request.load();
            if !self.has_room(&state, load, 0.0, now) {
                return;
            }
            let Some(waiter) = state.waiters.remove(key) else { return };
            let permit = self.issue(&mut state, waiter.request, &waiter.rank, true);
            // If the waiter has just given up, dropping its permit needs the lock.
            drop(state);
            drop(waiter.sender.send(permit));
        }
    }
}
