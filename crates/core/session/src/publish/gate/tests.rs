//! Tests the gate with single calls, and in a closed loop with a model of storage and routing.

use std::collections::VecDeque;
use std::future::{pending, ready};
use std::iter::from_fn;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_mqtt::ClientId;
use sluice_routing::Recipients;
use tokio::sync::mpsc;
use tokio::time::{Instant, advance, sleep, sleep_until, timeout};

use super::{Admission, Brake, Gate, Load, Pace, Ticket};
use crate::config::Config;
use crate::testing::config;

const BATCH_COST: u64 = 64;
const MOMENT: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

fn gate() -> Arc<Gate> {
    gate_allowing(Pace::CLUSTER, 1, 1 << 20)
}

fn gate_allowing(pace: Pace, seconds: u64, inbound_budget_bytes: usize) -> Arc<Gate> {
    let dispatch_lag_allowed = Duration::from_secs(seconds);
    let config = Config { dispatch_lag_allowed, inbound_budget_bytes, ..config(0) };
    Gate::new(&config, pace, Brake::new(None))
}

fn client(gate: &Arc<Gate>) -> Arc<Admission> {
    client_in(gate, 0)
}

fn client_in(gate: &Arc<Gate>, partition: u32) -> Arc<Admission> {
    Admission::new(gate, partition, &ClientId::new("c"))
}

fn load(messages: u64, fan_out: u64) -> Load {
    let mut load = Load::default();
    (0..messages).for_each(|_| load.add_copies(fan_out, 0));
    load
}

fn batch(messages: u64) -> Load {
    load(messages, 1)
}

/// Admits batches until the partition's lane is closed.
fn fill(gate: &Arc<Gate>, partition: u32) -> Vec<Ticket> {
    from_fn(|| client_in(gate, partition).try_admit(batch(BATCH_COST))).collect()
}

#[test]
fn copies_and_written_bytes_count() {
    let cost = |recipients, bytes| {
        let mut load = Load::default();
        load.add_copies(recipients, bytes);
        load.cost()
    };
    assert_eq!([cost(0, 64), cost(1, 64), cost(250, 0)], [1, 1, 250]);
    assert_eq!([cost(0, 1 << 20), cost(1, 1 << 20), cost(9, 1 << 20)], [513, 1025, 5129]);
    let mut for_groups = Load::default();
    for_groups.add(Recipients { count: 10, name_bytes: 1 << 20 }, 0);
    assert_eq!((for_groups.cost(), for_groups.bytes()), (522, 1 << 20));
}

/// IN-8
#[tokio::test(start_paused = true)]
async fn a_client_passes_a_closed_gate_while_it_causes_few_copies() {
    let gate = gate();
    let (_tickets, sensor) = (fill(&gate, 0), client(&gate));
    for copies in [1, 1, 1, 1, 1, 1, 1, 1, 1, 100] {
        assert!(!sensor.take_misjudged());
        let ticket = sensor.try_admit(batch(1)).expect("the client is light");
        ticket.routed(Some(copies), Instant::now());
        advance(SECOND).await;
    }
    assert!(sensor.take_misjudged() && sensor.try_admit(batch(1)).is_none());
    assert!(sensor.is_full(load(2, 100)));
    assert!(client(&gate).try_admit(load(1, 100)).is_none(), "a first message counts in full");
}

/// IN-8: the heavy client has waited for so long that it is less active than any light one.
#[tokio::test(start_paused = true)]
async fn while_routing_is_late_light_clients_wait_only_for_each_other() {
    let gate = gate();
    let (_tickets, heavy, sensor) = (fill(&gate, 0), client(&gate), client(&gate));
    let mut heavy = Box::pin(heavy.admit(batch(100), pending()));
    assert!(timeout(20 * SECOND, &mut heavy).await.is_err());
    gate.check(true);
    let mut light: Vec<Ticket> = from_fn(|| client(&gate).try_admit(batch(1))).take(1000).collect();
    assert_eq!(light.len() as u64, Pace::CLUSTER.min_cost);
    let mut sensor = Box::pin(sensor.admit(batch(1), pending()));
    assert!(timeout(MOMENT, &mut sensor).await.is_err());
    light.pop();
    assert!(timeout(MOMENT, sensor).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn one_client_cannot_close_the_gate() {
    let gate = gate();
    let heavy = client(&gate);
    let tickets: Vec<Ticket> = from_fn(|| heavy.try_admit(load(1, 100))).collect();
    assert_eq!(tickets.len(), 3);
    assert!(!fill(&gate, 0).is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_least_active_client_is_first_unless_another_has_waited_long() {
    for (waited, is_heavy_first) in [(Duration::ZERO, false), (6 * SECOND, true)] {
        let gate = gate();
        let (mut tickets, heavy, modest) = (fill(&gate, 0), client(&gate), client(&gate));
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
    let gate = gate();
    let at_first = fill(&gate, 0).len();
    for (lag_ms, has_grown) in [(50, true), (2000, false)] {
        for _ in 0..5 {
            for ticket in fill(&gate, 0) {
                advance(Duration::from_millis(lag_ms) / at_first as u32).await;
                ticket.routed(None, Instant::now());
            }
        }
        assert_eq!(fill(&gate, 0).len() > at_first, has_grown);
    }
}

#[tokio::test(start_paused = true)]
async fn a_gate_that_has_seen_no_routing_admits_a_burst_only_if_more_lag_is_allowed() {
    let cases = [(Pace::CLUSTER, 1, 1), (Pace::SINGLE_NODE, 1, 3)];
    for (pace, seconds, admitted) in cases.into_iter().chain(cases.map(|it| (it.0, 60, 3000))) {
        let heavy = client(&gate_allowing(pace, seconds, 1 << 20));
        for _ in 0..2 {
            advance(3600 * SECOND).await;
            let tickets: Vec<_> = from_fn(|| heavy.try_admit(batch(1000))).take(3000).collect();
            assert_eq!(tickets.len(), admitted);
        }
    }
}

/// IN-8: the publisher is ten times as fast as routing, and never stops.
#[tokio::test(start_paused = true)]
async fn the_backlog_settles_at_the_allowed_lag() {
    let batch = batch(1000);
    for per_second in [10, 300] {
        let heavy = client(&gate_allowing(Pace::CLUSTER, 60, 64 << 20));
        let mut backlog = VecDeque::new();
        for _ in 0..300 {
            backlog.extend(from_fn(|| heavy.try_admit(batch)).take(10 * per_second));
            assert!(backlog.len() < 120 * per_second);
            advance(SECOND).await;
            backlog.drain(..per_second).for_each(|ticket| ticket.routed(None, Instant::now()));
        }
        assert!((55..=65).contains(&(backlog.len() / per_second)), "{}", backlog.len());
    }
}

/// IN-4, IN-8
#[tokio::test(start_paused = true)]
async fn a_burst_that_has_used_its_memory_stops_neither_light_clients_nor_other_partitions() {
    let gate = gate_allowing(Pace::CLUSTER, 60, 1 << 20);
    let (mut tickets, heavy) = (fill(&gate, 0), client(&gate));
    assert_eq!(tickets.len(), 8 + 4096);
    let mut heavy = Box::pin(heavy.admit(batch(100), pending()));
    assert!(timeout(MOMENT, &mut heavy).await.is_err());
    gate.check(true);
    let light: Vec<_> = from_fn(|| client(&gate).try_admit(batch(1))).collect();
    assert_eq!(light.len(), 512 + 1024);
    assert_eq!(fill(&gate, 1).len(), 8);
    drop((light, tickets.pop()));
    assert!(timeout(MOMENT, heavy).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_bridge_continues_until_the_burst_lane_is_full() {
    let bridge = client(&gate_allowing(Pace::CLUSTER, 60, 1 << 20));
    let mut tickets = Vec::new();
    while tickets.len() < 5000 && timeout(MOMENT, bridge.wait_for_turn()).await.is_ok() {
        tickets.push(bridge.admit_now(batch(1)));
    }
    assert_eq!(tickets.len(), 8 + 256 + 4096);
}

/// IN-8: otherwise, a client could avoid the gate by reconnecting.
#[tokio::test(start_paused = true)]
async fn takeovers_skip_the_wait_only_within_their_limits() {
    let gate = gate();
    let _closed = (fill(&gate, 0), fill(&gate, 1));
    let skip = async |partition| {
        timeout(MOMENT, client_in(&gate, partition).admit(batch(1024), ready(()))).await
    };
    let mut tickets = Vec::new();
    for _ in 0..8 {
        tickets.push(skip(0).await.expect("the lane has room"));
    }
    assert!(skip(1).await.is_err(), "all partitions share the lane");
    tickets.pop();
    assert!(skip(1).await.is_ok());
}

// === the closed loop ===

/// A single node.
#[derive(Clone, Copy)]
struct Engine {
    sync: Duration,
    /// What a round of the dispatcher takes, even without copies.
    round: Duration,
    copies_per_ms: u64,
}

const QUICK: Engine = Engine { sync: MOMENT, round: Duration::ZERO, copies_per_ms: 500 };

/// Equal clients of one tenant.
#[derive(Clone, Copy)]
struct Clients {
    tenant: &'static str,
    count: u32,
    fan_out: u64,
    /// The time between two messages, or `None` for a flood.
    pause: Option<Duration>,
}

const FLOOD: Clients = Clients { tenant: "a", count: 1, fan_out: 20, pause: None };
const SENSOR: Clients = Clients { tenant: "a", count: 1, fan_out: 1, pause: Some(SECOND) };

#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    /// The part of the engine's capacity.
    share: f64,
    longest_delay: Duration,
}

/// The index of the clients, when the batch was ready, its cost, and its ticket.
type Append = (usize, Instant, u64, Ticket);

impl Engine {
    /// Returns the outcomes of the second half of the time.
    async fn run(self, clients: &[Clients], time: Duration) -> Vec<Outcome> {
        let (gate, started) = (gate_allowing(Pace::SINGLE_NODE, 1, 1 << 20), Instant::now());
        let (log, mut unstored) = mpsc::channel::<Append>(1 << 20);
        let (stored, mut unrouted) = mpsc::channel::<Append>(1 << 20);
        let mut outcomes = vec![Outcome::default(); clients.len()];
        let mut tasks = Vec::new();
        for (index, kind) in clients.iter().enumerate() {
            for number in 0..kind.count {
                let id = ClientId::new(&format!("$tenant/{}/{index}-{number}", kind.tenant));
                let publish =
                    kind.publish(number, Admission::new(&gate, 0, &id), index, log.clone());
                tasks.push(sluice_telemetry::task::spawn("publisher", publish));
            }
        }
        let store = async {
            let mut group = Vec::new();
            while unstored.recv_many(&mut group, usize::MAX).await > 0 {
                sleep(self.sync).await;
                for mut append in group.drain(..) {
                    append.3.synced();
                    assert!(stored.try_send(append).is_ok());
                }
            }
        };
        let route = async {
            let (mut round, mut busy_until) = (Vec::new(), started);
            while unrouted.recv_many(&mut round, 1024).await > 0 {
                let cost: u64 = round.iter().map(|append| append.2).sum();
                // Timers have whole milliseconds.
                busy_until = busy_until.max(Instant::now() - MOMENT)
                    + self.round
                    + MOMENT.mul_f64(cost as f64 / self.copies_per_ms as f64);
                sleep_until(busy_until).await;
                let now = Instant::now();
                gate.check(false);
                for (index, ready, cost, ticket) in round.drain(..) {
                    ticket.routed(None, now);
                    if now - started > time / 2 {
                        let outcome = &mut outcomes[index];
                        let capacity = self.copies_per_ms * (time / 2).as_millis() as u64;
                        outcome.share += cost as f64 / capacity as f64;
                        outcome.longest_delay = outcome.longest_delay.max(now - ready);
                    }
                }
            }
        };
        assert!(timeout(time, async { tokio::join!(store, route) }).await.is_err());
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
        join_all(tasks).await;
        outcomes
    }
}

impl Clients {
    async fn publish(
        self,
        number: u32,
        admission: Arc<Admission>,
        index: usize,
        log: mpsc::Sender<Append>,
    ) {
        sleep(self.pause.unwrap_or_default() * number / self.count).await;
        loop {
            let (ready, mut load) = (Instant::now(), load(1, self.fan_out));
            while self.pause.is_none() && !admission.is_full(load) {
                load.add_copies(self.fan_out, 0);
            }
            let ticket = admission.admit(load, pending()).await;
            assert!(log.try_send((index, ready, load.cost(), ticket)).is_ok());
            if let Some(pause) = self.pause {
                sleep(pause).await;
            }
        }
    }
}

/// IN-8
#[tokio::test(start_paused = true)]
async fn a_flood_gets_the_unused_capacity_and_hardly_delays_a_light_client() {
    let moderate = Clients { count: 1000, fan_out: 50, pause: Some(50 * MOMENT), ..FLOOD };
    for flood in
        [FLOOD, Clients { count: 1000, ..FLOOD }, Clients { fan_out: 250, ..FLOOD }, moderate]
    {
        for tenant in ["a", "b"] {
            let outcomes = QUICK.run(&[flood, Clients { tenant, ..SENSOR }], 3 * SECOND).await;
            let (flood, sensor) = (outcomes[0], outcomes[1]);
            assert!(flood.share > 0.85 && sensor.share > 0.0, "{outcomes:?}");
            assert!(sensor.longest_delay < 50 * MOMENT, "{outcomes:?}");
        }
    }
}

/// IN-8
#[tokio::test(start_paused = true)]
async fn busy_tenants_get_equal_shares_however_many_clients_they_have() {
    let few = Clients { tenant: "b", count: 10, ..FLOOD };
    let many = Clients { count: 1000, ..FLOOD };
    // Each of these is light.
    let swarm = Clients { count: 20_000, fan_out: 2, pause: Some(SECOND), ..FLOOD };
    let slow = Engine { copies_per_ms: 45, ..QUICK };
    for (engine, others) in
        [(QUICK, many), (QUICK, Clients { fan_out: 2000, ..many }), (slow, swarm)]
    {
        let outcomes = engine.run(&[few, others], 6 * SECOND).await;
        assert!(outcomes.iter().all(|it| (0.42..0.58).contains(&it.share)), "{outcomes:?}");
    }
}

/// The gate must not turn a fixed delay into a low throughput.
#[tokio::test(start_paused = true)]
async fn slow_syncs_and_broadcasts_keep_their_throughput() {
    let slow_disk = Engine { sync: 20 * MOMENT, ..QUICK };
    for count in [1, 10] {
        let outcomes = slow_disk.run(&[Clients { count, ..FLOOD }], 8 * SECOND).await;
        assert!(outcomes[0].share > 0.8, "{count}: {outcomes:?}");
    }
    let many_sockets = Engine { round: 50 * MOMENT, copies_per_ms: 10_000, ..QUICK };
    let outcomes = many_sockets.run(&[Clients { fan_out: 10_000, ..FLOOD }], 4 * SECOND).await;
    let messages_per_second = outcomes[0].share * 1000.0;
    assert!(messages_per_second > 100.0, "one message per round would be 20: {outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn those_who_wait_are_listed_for_a_while_the_heaviest_first() {
    let gate = gate();
    let tickets = fill(&gate, 0);
    let [modest, heavy, light] =
        ["modest", "heavy", "light"].map(|id| Admission::new(&gate, 0, &ClientId::new(id)));
    let waiting = [(&modest, 20), (&heavy, 200), (&light, 1)];
    let mut waiting =
        Box::pin(join_all(waiting.map(|(it, size)| it.admit(batch(size), pending()))));
    assert!(timeout(SECOND, &mut waiting).await.is_err());
    drop(tickets);
    waiting.await;
    let listed = gate.slowed.list().into_iter().map(|it| (it.client_id, it.waiting_percent));
    assert_eq!(Vec::from_iter(listed), [("heavy".into(), 50), ("modest".into(), 50)]);
    advance(10 * SECOND).await;
    assert_eq!(gate.slowed.list(), []);
}
