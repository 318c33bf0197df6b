//! Decides when the batches of one publisher may enter the log.
//!
//! A *light* client has caused only a few copies recently. It waits only if light clients themselves
//! overload routing, or its tenant has had more than its share. The batches of a *heavy* client
//! always need a permit.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::tenant_of_client;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::cost::Load;
use super::lane::{Lane, Permit, Request};
use super::lanes::{Gate, Partition};
use super::speed::RecentCost;
use super::turns::{Place, Rank};

/// A client is light while its cost in about this time does not exceed [`LIGHT_COST`].
const ACTIVITY_PERIOD: Duration = Duration::from_secs(2);
const LIGHT_COST: f64 = 8.0;
/// A batch is full at this fraction of the limit, so that clients take short turns.
const BATCHES_PER_LIMIT: u64 = 4;
/// Light clients may exceed the limits of the burst lane by this fraction.
const LIGHT_HEADROOM: f64 = 0.25;

/// One publisher's access to the gate.
pub(crate) struct Admission {
    client_id: ClientId,
    gate: Arc<Gate>,
    partition: Arc<Partition>,
    rank: Arc<Rank>,
    activity: Mutex<RecentCost>,
    /// The cost of its tickets that have permits.
    unrouted: AtomicU64,
    ticket_returned: Notify,
    was_misjudged: AtomicBool,
    /// Its last append had retained or delayed messages.
    has_stored_rows: AtomicBool,
}

/// Admits one batch. It is kept until the batch is routed, or has failed.
pub(crate) struct Ticket {
    admission: Arc<Admission>,
    cost: u64,
    copies: u64,
    permit: Option<Permit>,
    /// The part of [`Admission::unrouted`].
    held: u64,
    issued: Instant,
    store_time: Option<Duration>,
}

/// Keeps the place of a publisher that is about to call [`Admission::admit_now`].
pub(crate) struct Turn {
    _permit: Option<Permit>,
}

impl Ticket {
    /// Whether other batches may be waiting for this one.
    pub(crate) fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    pub(super) fn synced(&mut self) {
        self.store_time = self.has_permit().then(|| self.issued.elapsed());
    }

    /// Returns the ticket. `copies` is the number that routing has made, if it is known.
    pub(crate) fn routed(mut self, copies: Option<u64>, now: Instant) {
        let Admission { gate, partition, rank, activity, was_misjudged, .. } = &*self.admission;
        *partition.last_report.lock() = now;
        if let Some(copies) = copies.filter(|copies| *copies != self.copies) {
            was_misjudged.store(true, Relaxed);
            let unpaid = copies.saturating_sub(self.copies);
            let mut activity = activity.lock();
            *activity = activity.plus(unpaid, now);
            rank.charge(unpaid, partition.heavy.limit(), false);
        }
        let Some(permit) = self.permit.take() else { return };
        // Otherwise, a steady publisher would never fit into the heavy lane again.
        if gate.burst.as_ref().is_some_and(|burst| permit.is_of(burst)) {
            partition.heavy.add_routed(self.cost, now);
        }
        permit.routed(self.store_time, now);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.held > 0 {
            self.admission.unrouted.fetch_sub(self.held, Relaxed);
            self.admission.ticket_returned.notify_waiters();
        }
    }
}

impl Admission {
    pub(crate) fn new(gate: &Arc<Gate>, partition: u32, client_id: &ClientId) -> Arc<Self> {
        Arc::new(Self {
            client_id: client_id.clone(),
            gate: Arc::clone(gate),
            partition: gate.partition(partition),
            rank: gate.ranks.of(tenant_of_client(client_id.as_str())),
            activity: Mutex::new(RecentCost::new(ACTIVITY_PERIOD)),
            unrouted: AtomicU64::new(0),
            ticket_returned: Notify::new(),
            was_misjudged: AtomicBool::new(false),
            has_stored_rows: AtomicBool::new(false),
        })
    }

    /// Whether a batch has had other recipients than expected since the last call.
    #[inline]
    pub(crate) fn take_misjudged(&self) -> bool {
        self.was_misjudged.load(Relaxed) && self.was_misjudged.swap(false, Relaxed)
    }

    /// Whether a batch must not get more messages.
    #[inline]
    pub(crate) fn is_full(&self, load: Load) -> bool {
        let cost = load.cost() * BATCHES_PER_LIMIT;
        cost >= self.gate.pace.min_cost && cost >= self.partition.heavy.limit_for(load)
    }

    #[inline]
    pub(crate) fn set_has_stored_rows(&self, has_rows: bool) {
        self.has_stored_rows.store(has_rows, Relaxed);
    }

    #[inline]
    pub(crate) fn has_stored_rows(&self) -> bool {
        self.has_stored_rows.load(Relaxed)
    }

    pub(crate) fn is_light(&self) -> bool {
        self.activity.lock().at(Instant::now()) <= LIGHT_COST
    }

    /// Admits a batch if it need not wait.
    pub(crate) fn try_admit(self: &Arc<Self>, load: Load) -> Option<Ticket> {
        let (now, mut activity) = (Instant::now(), self.activity.lock());
        let with_batch = activity.plus(load.cost(), now);
        let permit = self.try_enter(Request::Batch(load), with_batch, now)?;
        *activity = with_batch;
        drop(activity);
        Some(self.ticket(load, permit, now))
    }

    /// Waits until the batch is admitted. Once `leaving` has completed, it can also pass the other
    /// waiters, because the connection is about to end. Cancel safe: yes.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        load: Load,
        leaving: impl Future<Output = ()>,
    ) -> Ticket {
        if let Some(ticket) = self.try_admit(load) {
            return ticket;
        }
        let permit = self.wait(Request::Batch(load), leaving).await;
        let now = Instant::now();
        self.add_activity(load, now);
        self.ticket(load, Some(permit), now)
    }

    /// Admits a batch that cannot wait. Its publisher should [wait](Self::wait_for_turn) before it
    /// prepares the next one.
    pub(crate) fn admit_now(self: &Arc<Self>, load: Load) -> Ticket {
        self.try_admit(load).unwrap_or_else(|| {
            let now = Instant::now();
            self.add_activity(load, now);
            let burst = self.gate.burst.as_ref().filter(|_| self.has_used_its_share(load));
            let lane = burst.unwrap_or(&self.partition.heavy);
            self.ticket(load, lane.try_exceed(Request::Batch(load), &self.rank, f64::INFINITY), now)
        })
    }

    /// Waits until a batch of any size may follow. Cancel safe: yes.
    pub(crate) async fn wait_for_turn(&self) -> Turn {
        let request = Request::Turn(self.partition.heavy.limit() / BATCHES_PER_LIMIT);
        let activity = *self.activity.lock();
        let _permit = match self.try_enter(request, activity, Instant::now()) {
            Some(permit) => permit,
            None => Some(self.wait(request, pending()).await),
        };
        Turn { _permit }
    }

    /// Returns `None` if the publisher must wait, and `Some(None)` if it needs no permit.
    fn try_enter(
        &self,
        request: Request,
        activity: RecentCost,
        now: Instant,
    ) -> Option<Option<Permit>> {
        let is_light = self.counts_as_light(activity, now);
        if is_light && !self.gate.is_late() {
            self.partition.heavy.pass(request.load(), &self.rank);
            return Some(None);
        }
        if !is_light && self.gate.brake.is_on() {
            return None;
        }
        let permit = match self.has_used_its_share(request.load()) {
            true => None,
            false => self.lane(is_light).try_acquire(request, &self.rank, now),
        };
        let in_burst = || match (self.gate.burst.as_ref()?, is_light) {
            (burst, true) => burst.try_exceed(request, &self.rank, LIGHT_HEADROOM),
            (burst, false) => burst.try_acquire(request, &self.rank, now),
        };
        permit.or_else(in_burst).map(Some)
    }

    /// Cancel safe: yes.
    async fn wait(&self, request: Request, leaving: impl Future<Output = ()>) -> Permit {
        let (gate, rank, now) = (&*self.gate, &self.rank, Instant::now());
        let activity = self.activity.lock().plus(request.load().cost(), now);
        let _waiting = gate.slowed.wait(&self.client_id, activity);
        let is_light = self.counts_as_light(activity, now);
        let place =
            Place { is_heavy: activity.at(now) > LIGHT_COST, fades_at: activity.fades_at() };
        let regular = async {
            let in_turn = async {
                self.wait_for_share(request.load()).await;
                self.lane(is_light).acquire(request, rank, place).await
            };
            let in_burst = async { Some(gate.burst.as_ref()?.acquire(request, rank, place).await) };
            let permit = tokio::select! {
                biased;
                permit = in_turn => permit,
                Some(permit) = in_burst => permit,
            };
            if !is_light && gate.brake.is_on() {
                gate.brake.wait(rank, place).await;
            }
            permit
        };
        let out_of_turn = async {
            leaving.await;
            gate.leaving.acquire(request, rank, place).await
        };
        tokio::select! {
            biased;
            permit = regular => permit,
            permit = out_of_turn => permit,
        }
    }

    /// Waits while too many of this publisher's own batches are unrouted. Cancel safe: yes.
    async fn wait_for_share(&self, load: Load) {
        loop {
            let returned = self.ticket_returned.notified();
            if !self.has_used_its_share(load) {
                return;
            }
            returned.await;
        }
    }

    /// One publisher gets half of the limit, so that it cannot close the gate on its own.
    fn has_used_its_share(&self, load: Load) -> bool {
        self.unrouted.load(Relaxed) >= self.partition.heavy.limit_for(load) / 2
    }

    /// Many light clients are a flood too, so they cannot win their tenant more than its share.
    fn counts_as_light(&self, activity: RecentCost, now: Instant) -> bool {
        activity.at(now) <= LIGHT_COST && !self.partition.heavy.must_give_way(&self.rank)
    }

    fn lane(&self, is_light: bool) -> &Arc<Lane> {
        if is_light { &self.partition.light } else { &self.partition.heavy }
    }

    fn add_activity(&self, load: Load, now: Instant) {
        let mut activity = self.activity.lock();
        *activity = activity.plus(load.cost(), now);
    }

    fn ticket(self: &Arc<Self>, load: Load, permit: Option<Permit>, issued: Instant) -> Ticket {
        let (cost, copies) = (load.cost(), load.copies());
        let held = if permit.is_some() { cost } else { 0 };
        if held > 0 {
            self.gate.brake.charge(load.bytes());
            self.unrouted.fetch_add(held, Relaxed);
        }
        Ticket { admission: Arc::clone(self), cost, copies, permit, held, issued, store_time: None }
    }
}
