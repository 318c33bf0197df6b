//! Decides when the batches of one connection may enter the log of a cluster (docs/decisions/034).
//!
//! A *light* client has caused only a few copies recently, and waits only if light clients
//! themselves overload the cluster. The batches of a *heavy* client always need a permit from the
//! [`Gate`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sluice_storage::BatchBuilder;
use tokio::sync::Notify;

use super::brake::Brake;
use super::gate::{Gate, Permit};
use super::speed::RecentCost;

/// A client is light while its cost in about this time does not exceed [`LIGHT_COST`].
const ACTIVITY_PERIOD: Duration = Duration::from_secs(2);
const LIGHT_COST: f64 = 8.0;
/// This many bytes of a batch cost as much as one copy.
const BYTES_PER_COPY: usize = 1024;
/// A batch is full at this fraction of the gate's limit, so that clients take short turns.
const BATCHES_PER_LIMIT: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchSize {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

impl BatchSize {
    pub(super) fn of(batch: &BatchBuilder) -> Self {
        Self { messages: batch.len(), bytes: batch.bytes() }
    }

    fn cost(self, fan_out: u64) -> u64 {
        self.messages as u64 * fan_out + (self.bytes / BYTES_PER_COPY) as u64
    }
}

/// What the tickets of a connection report back to it.
#[derive(Default)]
struct Feedback {
    /// The cost of all its tickets.
    unrouted: AtomicU64,
    /// Copies per message, or 0 before the first message.
    fan_out: AtomicU64,
    ticket_returned: Notify,
}

impl Feedback {
    /// One connection gets half of the limit, so that it cannot close the gate on its own.
    fn has_used_its_share(&self, gate: &Gate) -> bool {
        self.unrouted.load(Ordering::Relaxed) >= gate.limit() / 2
    }
}

/// Admits one batch. It is kept until the batch is routed, or has failed.
pub(super) struct Ticket {
    gate: Arc<Gate>,
    feedback: Arc<Feedback>,
    size: BatchSize,
    cost: u64,
    permit: Option<Permit>,
}

impl Ticket {
    /// Whether other batches may be waiting for this one.
    pub(super) fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    pub(super) fn routed(mut self, copies: u64) {
        self.gate.note_report();
        let fan_out = copies.div_ceil(self.size.messages.max(1) as u64).max(1);
        // The estimate falls slowly, because a client may alternate between topics.
        let earlier = self.feedback.fan_out.load(Ordering::Relaxed);
        self.feedback.fan_out.store(fan_out.max(earlier / 2), Ordering::Relaxed);
        if let Some(permit) = self.permit.take() {
            self.gate.routed(permit, self.size.cost(fan_out));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.feedback.unrouted.fetch_sub(self.cost, Ordering::Relaxed);
        self.feedback.ticket_returned.notify_waiters();
    }
}

/// One connection's access to the gate.
pub(super) struct Admission {
    gate: Arc<Gate>,
    brake: Arc<Brake>,
    feedback: Arc<Feedback>,
    activity: RecentCost,
    full_cost: u64,
}

impl Admission {
    pub(super) fn new(gate: &Arc<Gate>, brake: &Arc<Brake>) -> Self {
        Self {
            brake: Arc::clone(brake),
            gate: Arc::clone(gate),
            feedback: Arc::default(),
            activity: RecentCost::new(ACTIVITY_PERIOD),
            full_cost: gate.limit() / BATCHES_PER_LIMIT,
        }
    }

    /// Calls `count` for the connection's first message. A client that connects for each message
    /// would otherwise always be light.
    pub(super) fn estimate_fan_out(&self, count: impl FnOnce() -> u64) {
        if self.feedback.fan_out.load(Ordering::Relaxed) == 0 {
            self.feedback.fan_out.store(count().max(1), Ordering::Relaxed);
        }
    }

    /// Whether a batch must not get more messages.
    pub(super) fn is_full(&self, size: BatchSize) -> bool {
        self.cost(size) >= self.full_cost
    }

    /// Admits a batch if it need not wait. While routing `is_late`, light clients need permits too.
    pub(super) fn try_admit(&mut self, size: BatchSize, is_late: bool) -> Option<Ticket> {
        let is_light = self.is_light_with(size);
        if is_light && !is_late {
            return Some(self.ticket(size, None));
        }
        if !is_light && self.brake.is_on() {
            return None;
        }
        let cost = self.cost(size);
        let permit = match self.feedback.has_used_its_share(&self.gate) {
            true => None,
            false => self.gate.lane(is_light).try_acquire(cost),
        };
        let permit = permit.or_else(|| self.gate.try_acquire_burst(cost, is_light))?;
        Some(self.ticket(size, Some(permit)))
    }

    /// Waits until the batch is admitted. Once `leaving` has completed, it can also pass the other
    /// waiters, because the connection is about to end. Cancel safe: yes.
    pub(super) async fn admit(
        &mut self,
        size: BatchSize,
        leaving: impl Future<Output = ()>,
    ) -> Ticket {
        let regular = async {
            let in_turn = async {
                self.wait_for_share().await;
                let lane = self.gate.lane(self.is_light_with(size));
                lane.acquire(self.cost(size), self.activity_with(size)).await
            };
            let is_light = self.is_light_with(size);
            let permit = tokio::select! {
                biased;
                permit = in_turn => permit,
                Some(permit) = self.wait_for_burst_lane(size) => permit,
            };
            if !is_light && self.brake.is_on() {
                self.brake.wait(self.activity_with(size)).await;
            }
            permit
        };
        let out_of_turn = async {
            leaving.await;
            self.gate.leaving_lane().acquire(self.cost(size), self.activity_with(size)).await
        };
        let permit = tokio::select! {
            biased;
            permit = regular => permit,
            permit = out_of_turn => permit,
        };
        self.ticket(size, Some(permit))
    }

    /// Admits a batch that cannot wait. Its publisher calls [`Self::wait_for_room`] beforehand.
    pub(super) fn admit_now(&mut self, size: BatchSize) -> Ticket {
        let burst = self.gate.burst_lane().filter(|_| self.feedback.has_used_its_share(&self.gate));
        let permit = burst.unwrap_or(self.gate.lane(false)).acquire_now(self.cost(size));
        self.ticket(size, Some(permit))
    }

    /// Waits until this publisher's share or the burst lane has room. Cancel safe: yes.
    pub(super) fn wait_for_room(&self) -> impl Future<Output = ()> + use<> {
        let has_share = self.wait_for_share();
        let in_burst = self.wait_for_burst_lane(BatchSize::default());
        let (brake, activity) = (Arc::clone(&self.brake), self.activity);
        async move {
            tokio::select! {
                biased;
                () = has_share => {}
                Some(_) = in_burst => {}
            }
            if brake.is_on() {
                brake.wait(activity).await;
            }
        }
    }

    /// Returns `None` at once if there is no such lane. Cancel safe: yes.
    fn wait_for_burst_lane(&self, size: BatchSize) -> impl Future<Output = Option<Permit>> + use<> {
        // The box keeps the task of every connection small.
        let waiting = self.gate.burst_lane().cloned().map(|lane| {
            let (cost, activity) = (self.cost(size), self.activity_with(size));
            Box::pin(async move { lane.acquire(cost, activity).await })
        });
        async move { Some(waiting?.await) }
    }

    /// Waits while too many of this publisher's own batches are unrouted. Cancel safe: yes.
    fn wait_for_share(&self) -> impl Future<Output = ()> + use<> {
        let (feedback, gate) = (Arc::clone(&self.feedback), Arc::clone(&self.gate));
        async move {
            loop {
                let returned = feedback.ticket_returned.notified();
                if !feedback.has_used_its_share(&gate) {
                    return;
                }
                returned.await;
            }
        }
    }

    fn cost(&self, size: BatchSize) -> u64 {
        size.cost(self.feedback.fan_out.load(Ordering::Relaxed).max(1))
    }

    fn is_light_with(&self, size: BatchSize) -> bool {
        self.activity_with(size).get() <= LIGHT_COST
    }

    fn activity_with(&self, size: BatchSize) -> RecentCost {
        self.activity.plus(self.cost(size))
    }

    fn ticket(&mut self, size: BatchSize, permit: Option<Permit>) -> Ticket {
        self.full_cost = self.gate.limit() / BATCHES_PER_LIMIT;
        if permit.is_some() {
            self.brake.charge(size.bytes);
        }
        self.activity = self.activity_with(size);
        let cost = self.cost(size);
        self.feedback.unrouted.fetch_add(cost, Ordering::Relaxed);
        Ticket {
            gate: Arc::clone(&self.gate),
            feedback: Arc::clone(&self.feedback),
            size,
            cost,
            permit,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::future::{pending, ready};
    use std::iter::from_fn;

    use tokio::time::{advance, timeout};

    use super::*;
    use crate::config::Config;
    use crate::publish::gate::Gates;
    use crate::testing::config;

    const BATCH_COST: u64 = 64;
    const MOMENT: Duration = Duration::from_millis(1);

    fn client(gate: &Arc<Gate>) -> Admission {
        Admission::new(gate, &Brake::new(|| None))
    }

    fn gates() -> Gates {
        gates_allowing(1, 1 << 20)
    }

    fn batch(messages: usize) -> BatchSize {
        BatchSize { messages, bytes: 0 }
    }

    /// Admits batches until the gate is closed.
    fn fill(gate: &Arc<Gate>) -> Vec<Ticket> {
        from_fn(|| client(gate).try_admit(batch(BATCH_COST as usize), false)).collect()
    }

    /// IN-8
    #[tokio::test(start_paused = true)]
    async fn a_client_passes_a_closed_gate_while_it_causes_few_copies() {
        let gate = gates().of(0);
        let (_tickets, mut sensor) = (fill(&gate), client(&gate));
        for copies in [1, 1, 1, 1, 1, 1, 1, 1, 1, 100] {
            sensor.try_admit(batch(1), false).expect("the client is light").routed(copies);
            advance(Duration::from_secs(1)).await;
        }
        assert!(sensor.try_admit(batch(1), false).is_none());
        assert!(sensor.is_full(batch(11)));

        let mut newcomer = client(&gate);
        newcomer.estimate_fan_out(|| 100);
        assert!(newcomer.try_admit(batch(1), false).is_none());
    }

    /// IN-8: the heavy client has waited for so long that it is less active than any light one.
    #[tokio::test(start_paused = true)]
    async fn while_routing_is_late_light_clients_wait_only_for_each_other() {
        let gate = gates().of(0);
        let (_tickets, mut heavy, mut sensor) = (fill(&gate), client(&gate), client(&gate));
        let mut heavy = Box::pin(heavy.admit(batch(100), pending()));
        assert!(timeout(10 * ACTIVITY_PERIOD, &mut heavy).await.is_err());
        let admitted = from_fn(|| client(&gate).try_admit(batch(1), true));
        let mut light: Vec<Ticket> = admitted.take(1000).collect();
        assert_eq!(light.len() as u64, gate.limit());
        let mut sensor = Box::pin(sensor.admit(batch(1), pending()));
        assert!(timeout(MOMENT, &mut sensor).await.is_err());
        light.pop();
        assert!(timeout(MOMENT, sensor).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn one_client_cannot_close_the_gate() {
        let gate = gates().of(0);
        let mut heavy = client(&gate);
        heavy.try_admit(batch(1), false).expect("the client is light").routed(100);
        let tickets: Vec<Ticket> = from_fn(|| heavy.try_admit(batch(1), false)).collect();
        assert_eq!(tickets.len(), 3);
        assert!(!fill(&gate).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_least_active_client_is_first_unless_another_has_waited_long() {
        for (waited, is_heavy_first) in [(Duration::ZERO, false), (3 * ACTIVITY_PERIOD, true)] {
            let gate = gates().of(0);
            let (mut tickets, mut heavy, mut modest) = (fill(&gate), client(&gate), client(&gate));
            let mut heavy = Box::pin(heavy.admit(batch(1000), pending()));
            assert!(timeout(waited + MOMENT, &mut heavy).await.is_err());
            let mut modest = Box::pin(modest.admit(batch(100), pending()));
            assert!(timeout(MOMENT, &mut modest).await.is_err());
            tickets.pop();
            let (heavy, modest) = (timeout(MOMENT, heavy).await, timeout(MOMENT, modest).await);
            assert_eq!((heavy.is_ok(), modest.is_ok()), (is_heavy_first, !is_heavy_first));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_the_speed_of_routing() {
        let gate = gates().of(0);
        let at_first = fill(&gate).len();
        for (lag_ms, has_grown) in [(50, true), (2000, false)] {
            for _ in 0..5 {
                for ticket in fill(&gate) {
                    advance(Duration::from_millis(lag_ms) / at_first as u32).await;
                    ticket.routed(BATCH_COST);
                }
            }
            assert_eq!(fill(&gate).len() > at_first, has_grown);
        }
    }

    fn gates_allowing(seconds: u64, budget_bytes: usize) -> Gates {
        let dispatch_lag_allowed = Duration::from_secs(seconds);
        Gates::new(&Config {
            dispatch_lag_allowed,
            inbound_budget_bytes: budget_bytes,
            ..config(0)
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_gate_that_has_seen_no_routing_admits_a_burst_only_if_more_lag_is_allowed() {
        for (seconds, admitted) in [(1, 1), (60, 3000)] {
            let mut heavy = client(&gates_allowing(seconds, 1 << 20).of(0));
            for _ in 0..2 {
                advance(Duration::from_secs(3600)).await;
                let tickets: Vec<_> =
                    from_fn(|| heavy.try_admit(batch(1000), true)).take(3000).collect();
                assert_eq!(tickets.len(), admitted);
            }
        }
    }

    /// IN-8: the publisher is ten times as fast as routing, and never stops.
    #[tokio::test(start_paused = true)]
    async fn the_backlog_settles_at_the_allowed_lag() {
        for per_second in [10, 300] {
            let mut heavy = client(&gates_allowing(60, 64 << 20).of(0));
            let mut backlog = VecDeque::new();
            for _ in 0..300 {
                backlog
                    .extend(from_fn(|| heavy.try_admit(batch(1000), true)).take(10 * per_second));
                assert!(backlog.len() < 120 * per_second);
                advance(Duration::from_secs(1)).await;
                backlog.drain(..per_second).for_each(|ticket| ticket.routed(1000));
            }
            assert!((55..=65).contains(&(backlog.len() / per_second)), "{}", backlog.len());
        }
    }

    /// IN-4, IN-8
    #[tokio::test(start_paused = true)]
    async fn a_burst_that_has_used_its_memory_stops_neither_light_clients_nor_other_partitions() {
        let gates = gates_allowing(60, 1 << 20);
        let gate = gates.of(0);
        let (mut tickets, mut heavy) = (fill(&gate), client(&gate));
        assert_eq!(tickets.len(), 8 + 4096);
        let mut heavy = Box::pin(heavy.admit(batch(100), pending()));
        assert!(timeout(MOMENT, &mut heavy).await.is_err());
        let light: Vec<_> = from_fn(|| client(&gate).try_admit(batch(1), true)).collect();
        assert_eq!(light.len(), 512 + 1024);
        assert_eq!(fill(&gates.of(1)).len(), 8);
        drop((light, tickets.pop()));
        assert!(timeout(MOMENT, heavy).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_bridge_continues_until_the_burst_lane_is_full() {
        let mut bridge = client(&gates_allowing(60, 1 << 20).separate());
        let mut tickets = Vec::new();
        while tickets.len() < 5000 && timeout(MOMENT, bridge.wait_for_room()).await.is_ok() {
            tickets.push(bridge.admit_now(batch(1)));
        }
        assert_eq!(tickets.len(), 256 + 4096);
    }

    /// IN-8: otherwise, a client could avoid the gate by reconnecting.
    #[tokio::test(start_paused = true)]
    async fn takeovers_skip_the_wait_only_within_their_limits() {
        let gates = gates();
        let (gate, other) = (gates.of(0), gates.of(1));
        let _closed = (fill(&gate), fill(&other));
        let skip = async |gate| timeout(MOMENT, client(gate).admit(batch(1024), ready(()))).await;
        let mut tickets = Vec::new();
        for _ in 0..8 {
            tickets.push(skip(&gate).await.expect("the lane has room"));
        }
        assert!(skip(&other).await.is_err(), "all partitions share the lane");
        tickets.pop();
        assert!(skip(&other).await.is_ok());
    }
}
