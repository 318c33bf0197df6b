//! Runs the nodes of a cluster, and injects faults: crashes, stalled connections to storage, slow
//! and failing storage, and a Redis that loses data.
//!
//! Independent faults would rarely coincide with the events that make them dangerous. A client can
//! therefore make its node stall just before a request, and a crash can trigger restarts of other
//! nodes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_cluster_services::Topic;
use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use sluice_telemetry::task;
use tokio::time::{Instant, sleep};

use crate::cluster::ClusterNode;
use crate::host::{Host, Running, StoppedStorage};
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

/// Longer than the time after which the other nodes declare a silent node failed.
const MAX_STALL_MS: u64 = 12_000;
/// Too short for the other nodes to declare a silent node failed.
const MAX_SHORT_STALL_MS: u64 = 3000;

/// Runs a node until the end of the simulation.
pub(crate) async fn run_node(sim: Arc<Simulation>, number: usize, servers: Servers, mut rng: Rng) {
    let host = &sim.hosts[number];
    let mut running = host.start(&sim.scenario, StoppedStorage::Cluster(servers), &mut rng).await;
    sim.trace.note(&host.name, "runs");
    sim.subscribed().await;
    while sim.phase() == Phase::Run {
        let quiet = sleep(rng.ms(50, sim.scenario.max_fault_pause_ms));
        tokio::select! {
            biased;
            () = fenced(&sim, &running) => running = restart(&sim, host, running, &mut rng).await,
            () = host.redis_changed.notified() => set_faults(&sim, &running, LinkFaults::default()),
            () = host.restart_now.notified() => {
                running = restart_soon(&sim, host, running, &mut rng).await;
            }
            () = host.stall_now.notified() => stall(&sim, host, &running, &mut rng).await,
            () = quiet => running = inject_fault(&sim, host, running, &mut rng).await,
        }
    }
    set_faults(&sim, &running, LinkFaults::default());
    sim.trace.note(&host.name, "has no more faults");
    loop {
        tokio::select! {
            biased;
            () = sim.ended() => return,
            () = host.redis_changed.notified() => set_faults(&sim, &running, LinkFaults::default()),
            () = host.restart_now.notified() => {
                running = restart_soon(&sim, host, running, &mut rng).await;
            }
            () = fenced(&sim, &running) => running = restart(&sim, host, running, &mut rng).await,
        }
    }
}

fn node(running: &Running) -> &ClusterNode {
    running.backend.cluster_node().expect("the node belongs to a cluster")
}

/// Waits until the other nodes have excluded this one. A real broker process would then restart.
async fn fenced(sim: &Simulation, running: &Running) {
    let peers = node(running).cluster.control().peers();
    let reason = peers.fenced().await;
    sim.trace.note(peers.node(), &reason);
    // Only a node that was cut off from Kafka has a reason to stop, and it needs no supervisor.
    let was_cut_off = peers.may_rejoin();
    if !was_cut_off || !sim.scenario.faults.storage_errors {
        sim.trace.report_violation(peers.node(), format_args!("exits: {reason}"));
    }
}

/// Adds the faults that all nodes have.
fn set_faults(sim: &Simulation, running: &Running, mut faults: LinkFaults) {
    faults.delay = faults.delay.max(sim.scenario.shape.delay);
    if faults.blocked.is_empty() && sim.redis_is_away.load(Ordering::Relaxed) {
        faults.blocked = &[Traffic::Cache];
    }
    node(running).set_faults(faults);
}

async fn restart(sim: &Simulation, host: &Host, running: Running, rng: &mut Rng) -> Running {
    let (min, max) = *rng.pick(&[(0, 500), (0, 5000), (5000, 15_000)]);
    restart_after(rng.ms(min, max), sim, host, running, rng).await
}

/// Restarts a node before the others declare it failed.
async fn restart_soon(sim: &Simulation, host: &Host, running: Running, rng: &mut Rng) -> Running {
    sim.record_activity();
    restart_after(rng.ms(1000, 4000), sim, host, running, rng).await
}

/// Ends a node with a power failure or a clean shutdown, and starts it again after `downtime`.
async fn restart_after(
    downtime: Duration,
    sim: &Simulation,
    host: &Host,
    running: Running,
    rng: &mut Rng,
) -> Running {
    sim.record_outage();
    set_faults(sim, &running, LinkFaults::default());
    let stopped_storage = if rng.chance_per_mille(300) {
        sim.trace.note(&host.name, "stops");
        host.stop(running).await
    } else {
        sim.trace.note(&host.name, "loses power");
        host.crash(running)
    };
    sleep(downtime).await;
    let running = host.start(&sim.scenario, stopped_storage, rng).await;
    sim.record_outage();
    set_faults(sim, &running, LinkFaults::default());
    sim.trace.note(&host.name, "runs again");
    running
}

/// Injects a fault that the scenario allows.
async fn inject_fault(
    sim: &Arc<Simulation>,
    host: &Host,
    running: Running,
    rng: &mut Rng,
) -> Running {
    let faults = sim.scenario.faults;
    // The probability grows with the pause between faults, so that all scenarios have about the
    // same rate of crashes.
    if faults.crashes && rng.chance_per_mille(sim.scenario.max_fault_pause_ms / 20) {
        if rng.chance_per_mille(400) {
            // Make the node lag behind the log first, so that the others must take over more work.
            if faults.storage_errors {
                block(&[Traffic::LogReads], rng.ms(0, 4000), sim, host, &running).await;
            }
            task::spawn("further crashes", restart_during_takeover(Arc::clone(sim), rng.fork()));
            return restart_after(rng.ms(7000, 12_000), sim, host, running, rng).await;
        }
        return restart(sim, host, running, rng).await;
    }
    let delay = Duration::from_millis(*rng.pick(&[0, 1, 20, 60]));
    let in_doubt_per_mille = if faults.storage_errors { *rng.pick(&[0, 0, 10, 100]) } else { 0 };
    if faults.storage_errors && rng.chance_per_mille(200) {
        stall(sim, host, &running, rng).await;
    }
    let injected = LinkFaults { delay, in_doubt_per_mille, ..LinkFaults::default() };
    sim.trace.note(&host.name, format_args!("{injected:?}"));
    set_faults(sim, &running, injected);
    running
}

/// Restarts some nodes at about the time when they take over the work of a crashed node.
async fn restart_during_takeover(sim: Arc<Simulation>, mut rng: Rng) {
    sleep(rng.ms(1500, 5500)).await;
    for host in sim.hosts.iter().filter(|_| rng.chance_per_mille(500)) {
        host.restart_now.notify_waiters();
    }
}

/// Blocks all traffic between a node and storage for a while, or only one kind of it.
async fn stall(sim: &Simulation, host: &Host, running: &Running, rng: &mut Rng) {
    let blocked = *rng.pick(&[
        Traffic::ALL,
        Traffic::ALL,
        Traffic::KAFKA,
        &[Traffic::ControlWrites, Traffic::LogWrites],
        &[Traffic::ControlReads, Traffic::LogReads],
        &[Traffic::ControlWrites],
        &[Traffic::ControlReads],
        &[Traffic::LogWrites],
        &[Traffic::LogReads],
        &[Traffic::Cache],
    ]);
    let max_ms = *rng.pick(&[MAX_SHORT_STALL_MS, MAX_STALL_MS]);
    block(blocked, rng.ms(100, max_ms), sim, host, running).await;
}

async fn block(
    blocked: &'static [Traffic],
    duration: Duration,
    sim: &Simulation,
    host: &Host,
    running: &Running,
) {
    sim.trace.note(&host.name, format_args!("{blocked:?} are blocked for {duration:?}"));
    set_faults(sim, running, LinkFaults { blocked, ..LinkFaults::default() });
    let until = Instant::now() + duration;
    while Instant::now() < until {
        sim.record_outage();
        sim.record_activity();
        sleep(Duration::from_millis(500)).await;
    }
    sim.trace.note(&host.name, "reaches storage again");
    set_faults(sim, running, LinkFaults::default());
}

/// Rolls Redis back, empties it, limits its memory, and takes it away from all nodes.
pub(crate) async fn run_redis(sim: Arc<Simulation>, servers: Servers, mut rng: Rng) {
    let set_away = |is_away| {
        sim.trace.note("redis", if is_away { "is away" } else { "is back" });
        sim.record_activity();
        sim.redis_is_away.store(is_away, Ordering::Relaxed);
        sim.hosts.iter().for_each(|host| host.redis_changed.notify_one());
    };
    sim.subscribed().await;
    while sim.phase() == Phase::Run && sim.scenario.has_redis_faults {
        match rng.below(6) {
            0 => servers.save_cache(),
            1 => {
                // The limit stays to the end of the run.
                let max_bytes = (servers.cache_bytes() / 2).max(4 << 10);
                sim.trace.note("redis", format_args!("has only {max_bytes} bytes"));
                servers.save_cache();
                servers.limit_cache(Some(max_bytes));
            }
            2 | 3 => {
                sim.trace.note("redis", "is rolled back");
                servers.roll_back_cache();
            }
            4 => {
                sim.trace.note("redis", "is emptied");
                servers.empty_cache();
            }
            _ => {
                set_away(true);
                sleep(rng.ms(100, MAX_STALL_MS)).await;
                set_away(false);
            }
        }
        let max_ms = *rng.pick(&[200, 2000, 5000]);
        sleep(rng.ms(0, max_ms)).await;
    }
}

/// Counts each move of a partition as activity. A node gets partitions back some time after its
/// last fault, and the timers of their workers then start again.
pub(crate) async fn watch_moves(sim: Arc<Simulation>) {
    let mut known = Vec::new();
    while sim.phase() < Phase::End {
        sleep(Duration::from_secs(1)).await;
        let Some(cluster) = sim.hosts.iter().find_map(Host::cluster) else { continue };
        let logs = sim.scenario.shape.layout.worked_logs();
        let workers = logs.map(|log| cluster.control().worker_of(log)).collect();
        if std::mem::replace(&mut known, workers) != known {
            sim.record_activity();
        }
    }
}

/// Does what a healthy Kafka may do at any time: it elects leaders, and compacts the payloads.
pub(crate) async fn run_kafka(sim: Arc<Simulation>, servers: Servers, mut rng: Rng) {
    let layout = sim.scenario.shape.layout;
    let logs: Vec<_> = Topic::ALL.into_iter().flat_map(|topic| layout.logs(topic)).collect();
    while sim.phase() <= Phase::Run {
        sleep(rng.ms(0, 4000)).await;
        servers.elect(*rng.pick(&logs));
        layout.logs(Topic::Payload).for_each(|log| servers.compact(log));
    }
}
