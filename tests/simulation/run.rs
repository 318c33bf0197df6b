//! Runs the simulation for one seed.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_services::memory::Servers;
use sluice_limits::CONTROL_PACKET_BYTES;
use sluice_telemetry::{Direction, DropReason, clock, dropped_so_far, metrics, task};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::connection::Connection;
use crate::history::{History, Key};
use crate::host::{Host, StoppedStorage, empty_storage};
use crate::publisher::Publisher;
use crate::rng::Rng;
use crate::scenario::{MAX_PACKET_BYTES, Scenario};
use crate::shortages::Shortage;
use crate::subscriber::Subscriber;
use crate::trace::Trace;
use crate::will_client::{self, ExpectedWill};
use crate::{
    cluster, cluster_faults, explanations, fault_injection, final_checks, hostile_tenant,
    one_shot_clients, rewrites, spread_group,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Clients subscribe. There are no faults.
    Setup,
    /// Clients publish, and faults are injected.
    Run,
    /// There are no more faults, and pending exchanges finish.
    Drain,
    End,
}

const PHASES: [Phase; 4] = [Phase::Setup, Phase::Run, Phase::Drain, Phase::End];
/// The maximum duration of the phase with faults.
const RUN_MAX_MS: u64 = 40_000;
/// The run ends after this long without activity. It must exceed the delay after which the Wills of
/// a crashed node are published.
const QUIET_MS: u64 = 15_000;
/// A run that takes longer than this is considered stuck.
const END_MAX_MS: u64 = 600_000;

/// The shared state of a run.
pub(crate) struct Simulation {
    pub(crate) scenario: Scenario,
    pub(crate) trace: Trace,
    pub(crate) history: Mutex<History>,
    /// One for each node.
    pub(crate) hosts: Vec<Host>,
    /// Clients, other than subscribers, whose sessions are not persistent. The final checks verify
    /// that none of these sessions remains in a cluster.
    pub(crate) non_persistent: Mutex<BTreeSet<String>>,
    /// The services that all nodes of a cluster share.
    pub(crate) cluster: OnceLock<Servers>,
    /// Each Will, what must happen to it, and when it became due or was cancelled, in milliseconds.
    pub(crate) wills: Mutex<Vec<(Key, ExpectedWill, u64)>>,
    /// The times at which a node stopped, restarted or was stalled, in milliseconds.
    pub(crate) outages: Mutex<Vec<u64>>,
    /// In a single-node run, a notification makes the node crash or restart soon, if the scenario
    /// allows it. Subscribers use it to test a crash during a change of their subscriptions.
    pub(crate) crash_soon: Notify,
    /// No node reaches Redis.
    pub(crate) redis_is_away: AtomicBool,
    phase: AtomicU8,
    phase_changed: Notify,
    /// The number of subscribers that have made their initial subscriptions.
    ready: AtomicU32,
    /// The number of publishers that have finished.
    done: AtomicU32,
}

impl Simulation {
    pub(crate) fn phase(&self) -> Phase {
        PHASES[usize::from(self.phase.load(Ordering::Relaxed))]
    }

    fn enter(&self, phase: Phase) {
        self.trace.note("sim", format_args!("{phase:?}"));
        self.phase.store(phase as u8, Ordering::Relaxed);
        self.phase_changed.notify_waiters();
    }

    async fn wait_for_phase(&self, phase: Phase) {
        loop {
            let phase_changed = self.phase_changed.notified();
            tokio::pin!(phase_changed);
            phase_changed.as_mut().enable();
            if self.phase() >= phase {
                return;
            }
            phase_changed.await;
        }
    }

    /// Waits until all initial subscriptions are made.
    pub(crate) async fn subscribed(&self) {
        self.wait_for_phase(Phase::Run).await;
    }

    pub(crate) async fn ended(&self) {
        self.wait_for_phase(Phase::End).await;
    }

    /// The host of the next connection: in a cluster, any one that is running.
    pub(crate) async fn pick_host(&self, rng: &mut Rng) -> &Host {
        while self.hosts.len() > 1 && !self.hosts.iter().any(Host::is_running) {
            // Count waiting as activity, so that the run does not end while all nodes are down.
            self.record_activity();
            sleep(Duration::from_millis(100)).await;
        }
        let running: Vec<&Host> = self.hosts.iter().filter(|host| host.is_running()).collect();
        match running[..] {
            [] => &self.hosts[0],
            [node] => node,
            _ => rng.pick::<&Host>(&running),
        }
    }

    /// Makes a node of a cluster stall, if the scenario allows storage errors. Returns whether the
    /// stall was requested.
    pub(crate) fn stall(&self, node: &str) -> bool {
        let is_allowed = self.scenario.nodes > 1 && self.scenario.faults.storage_errors;
        let host = self.hosts.iter().find(|host| is_allowed && &*host.name == node);
        host.inspect(|host| host.stall_now.notify_waiters()).is_some()
    }

    /// Whether the scenario has faults that can make a node close the connection of a well-behaved
    /// client.
    pub(crate) fn may_fail(&self) -> bool {
        self.scenario.faults.crashes || self.scenario.faults.storage_errors
    }

    pub(crate) fn subscriber_ready(&self) {
        self.ready.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn publisher_done(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }

    /// Postpones the end of the run, which requires `QUIET_MS` without activity.
    pub(crate) fn record_activity(&self) {
        self.history.lock().active_ms = self.trace.now_ms();
    }

    pub(crate) fn expect_will(&self, key: Key, expected: ExpectedWill) {
        self.wills.lock().push((key, expected, self.trace.now_ms()));
    }

    pub(crate) fn record_outage(&self) {
        self.outages.lock().push(self.trace.now_ms());
    }

    /// Keeps a connection open for a while without using it.
    pub(crate) fn keep_open(&self, connection: Connection, time: Duration) {
        task::spawn("half open", async move {
            sleep(time).await;
            drop(connection);
        });
    }
}

/// What is simulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    SingleNode,
    Cluster,
    Shortage(Shortage),
    HostileTenant { is_cluster: bool },
}

/// Runs a seed and returns [`Trace::fingerprint`]. An error shows how to repeat the run.
pub(crate) fn run(kind: Kind, seed: u64, print: bool) -> Result<(u64, u64), String> {
    let result = catch_unwind(AssertUnwindSafe(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without I/O can be built");
        runtime.block_on(simulate(kind, seed, print))
    }));
    let failure = match result {
        Ok(Ok(fingerprint)) => return Ok(fingerprint),
        Ok(Err(violation)) => violation,
        Err(panic) => format!("panicked: {}", text_of(&*panic)),
    };
    let test = match kind {
        Kind::SingleNode => "invariants_hold_for_all_seeds",
        Kind::Cluster | Kind::Shortage(_) => "invariants_hold_in_a_cluster",
        Kind::HostileTenant { .. } => "a_hostile_tenant",
    };
    Err(format!(
        "seed {seed}: {failure}\n\
         repeat it with: SLUICE_SIMULATION_SEED={seed} cargo test --test simulation {test}"
    ))
}

fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}

pub(crate) fn dropped_copies() -> u64 {
    DropReason::ALL.iter().map(|reason| dropped_so_far(*reason, Direction::Outbound)).sum()
}

async fn simulate(kind: Kind, seed: u64, print: bool) -> Result<(u64, u64), String> {
    clock::follow_tokio();
    let mut rng = Rng::new(seed);
    let scenario = match kind {
        Kind::SingleNode => Scenario::new(&mut rng),
        Kind::Cluster => Scenario::cluster(&mut rng),
        Kind::Shortage(shortage) => shortage.scenario(&mut rng),
        Kind::HostileTenant { is_cluster } => hostile_tenant::scenario(is_cluster, &mut rng),
    };
    // A long history would keep the log, so that queues could not fill the disk.
    let needs_short_history = matches!(kind, Kind::HostileTenant { .. });
    let scenario = scenario.with_history(if needs_short_history { seed | 2 } else { seed });
    let panics = metrics::TASK_PANICS.get();
    let sim = Arc::new(Simulation {
        hosts: (1..=scenario.nodes).map(Host::new).collect(),
        trace: Trace::new(print),
        history: Mutex::new(History::new(&scenario)),
        scenario,
        non_persistent: Mutex::default(),
        cluster: OnceLock::new(),
        wills: Mutex::default(),
        outages: Mutex::default(),
        crash_soon: Notify::new(),
        redis_is_away: AtomicBool::new(false),
        phase: AtomicU8::new(0),
        phase_changed: Notify::new(),
        ready: AtomicU32::new(0),
        done: AtomicU32::new(0),
    });
    let Scenario { storage_kind, faults, .. } = sim.scenario;
    sim.trace.note("sim", format_args!("seed {seed}: {storage_kind:?}, {faults:?}"));
    if kind != Kind::SingleNode {
        sim.trace.note("sim", format_args!("{:?}", sim.scenario.shape));
    }
    match kind {
        Kind::SingleNode | Kind::Cluster => run_random_clients(&sim, rng).await,
        Kind::Shortage(shortage) => shortage.run(&sim, rng).await,
        Kind::HostileTenant { .. } => hostile_tenant::run(&sim, rng).await,
    }
    if metrics::TASK_PANICS.get() > panics {
        sim.trace.report_violation("sim", "a task panicked");
    }
    match sim.trace.violation() {
        None => Ok(sim.trace.fingerprint()),
        Some(violation) => Err(violation),
    }
}

async fn run_random_clients(sim: &Arc<Simulation>, mut rng: Rng) {
    let dropped = dropped_copies();
    spawn_all(sim, &mut rng);
    let ended = run_phases(sim).await;
    if ended && sim.trace.violation().is_none() {
        let lost = dropped_copies() - dropped;
        final_checks::check(sim, lost, rng.fork()).await;
        if sim.scenario.keeps_all_messages {
            explanations::check(sim, rng.fork()).await;
        }
        sim.enter(Phase::End);
        // Give the subscribers time to report unfinished exchanges.
        sleep(Duration::from_secs(2)).await;
    }
}

fn spawn_all(sim: &Arc<Simulation>, rng: &mut Rng) {
    let scenario = &sim.scenario;
    let mut host_rng = rng.fork();
    let stopped_storage = empty_storage(scenario, &mut host_rng);
    if let StoppedStorage::Cluster(servers) = &stopped_storage {
        if sim.trace.is_printed() {
            let sim = Arc::downgrade(sim);
            servers.observe(move |log, record| {
                if let Some((sim, text)) = sim.upgrade().zip(cluster::describe(log, record)) {
                    sim.trace.note("kafka", text);
                }
            });
        }
        sim.cluster.get_or_init(|| servers.clone());
        let redis = cluster_faults::run_redis(Arc::clone(sim), servers.clone(), host_rng.fork());
        task::spawn("redis", redis);
        let kafka = cluster_faults::run_kafka(Arc::clone(sim), servers.clone(), host_rng.fork());
        task::spawn("kafka", kafka);
        task::spawn("moves", cluster_faults::watch_moves(Arc::clone(sim)));
        for number in 0..scenario.nodes {
            let run =
                cluster_faults::run_node(Arc::clone(sim), number, servers.clone(), host_rng.fork());
            task::spawn("host", run);
        }
    } else {
        task::spawn("host", fault_injection::run_host(Arc::clone(sim), stopped_storage, host_rng));
    }
    for number in 0..scenario.persistent_subscribers {
        let subscriber = Subscriber::new(sim, format!("k{number}"), true, rng.fork());
        task::spawn("persistent subscriber", subscriber.run());
    }
    for number in 0..scenario.non_persistent_subscribers {
        let subscriber = Subscriber::new(sim, format!("q{number}"), false, rng.fork());
        task::spawn("non-persistent subscriber", subscriber.run());
    }
    for number in 0..scenario.members + scenario.non_persistent_members {
        let persistent = number < scenario.members;
        let member = Subscriber::member(sim, number, persistent, rng.fork());
        task::spawn("member", member.run());
    }
    task::spawn("will subscriber", Subscriber::for_wills(sim, rng.fork()).run());
    for number in 0..scenario.publishers {
        task::spawn("publisher", Publisher::new(sim, number, rng.fork()).run());
    }
    for number in 0..scenario.will_clients {
        task::spawn("will client", will_client::run(Arc::clone(sim), number, rng.fork()));
    }
    if scenario.nodes > 1 && scenario.faults.storage_errors {
        task::spawn("one-shot clients", one_shot_clients::run(Arc::clone(sim), rng.fork()));
    }
    if let Some(delay) = scenario.spread_after {
        task::spawn("spread", spread_group::run(Arc::clone(sim), delay));
    }
    task::spawn("probe", probe(Arc::clone(sim)));
}

/// Starts the phases one after the other. Returns `false` if a check has failed.
async fn run_phases(sim: &Simulation) -> bool {
    let members = sim.scenario.members + sim.scenario.non_persistent_members;
    // The additional subscriber is the one that receives all Wills.
    let subscribers =
        sim.scenario.persistent_subscribers + sim.scenario.non_persistent_subscribers + members + 1;
    let mut run_until = RUN_MAX_MS;
    loop {
        sleep(Duration::from_millis(100)).await;
        let now_ms = sim.trace.now_ms();
        let done = sim.done.load(Ordering::Relaxed) == sim.scenario.publishers;
        match sim.phase() {
            Phase::Setup if sim.ready.load(Ordering::Relaxed) >= subscribers => {
                if sim.scenario.has_rewrites_and_rejections {
                    rewrites::add_rule(sim).await;
                }
                run_until = now_ms + RUN_MAX_MS;
                sim.enter(Phase::Run);
            }
            Phase::Run if done || now_ms > run_until => sim.enter(Phase::Drain),
            Phase::Drain if done && now_ms > sim.history.lock().active_ms + QUIET_MS => {
                return true;
            }
            Phase::Setup | Phase::Run | Phase::Drain | Phase::End => {}
        }
        if now_ms > END_MAX_MS {
            sim.trace.report_violation(
                "sim",
                format_args!("the run does not end: it is still in {:?}", sim.phase()),
            );
        }
        if sim.trace.violation().is_some() {
            return false;
        }
    }
}

/// INV-6: checks how much data is buffered for each connection.
async fn probe(sim: Arc<Simulation>) {
    let bound = sim.scenario.high_bytes + MAX_PACKET_BYTES + CONTROL_PACKET_BYTES;
    let subscribers = (0..sim.scenario.persistent_subscribers).map(|n| format!("k{n}"));
    let subscribers =
        subscribers.chain((0..sim.scenario.non_persistent_subscribers).map(|n| format!("q{n}")));
    let names: Vec<String> =
        subscribers.chain((0..sim.scenario.publishers).map(|n| format!("p{n}"))).collect();
    while sim.phase() < Phase::End {
        sleep(Duration::from_millis(20) * sim.hosts.len() as u32).await;
        let running: Vec<_> = sim.hosts.iter().filter_map(Host::session_handles).collect();
        for (session_handles, name) in running
            .iter()
            .flat_map(|session_handles| names.iter().map(move |name| (session_handles, name)))
        {
            let outbox =
                session_handles.by_client(name).and_then(|handle| handle.snapshot().outbox);
            let buffered = outbox.map_or(0, |outbox| outbox.buffered());
            if buffered > bound {
                sim.trace.report_violation(
                    name,
                    format_args!("{buffered} bytes are buffered, more than {bound}"),
                );
            }
        }
    }
}
