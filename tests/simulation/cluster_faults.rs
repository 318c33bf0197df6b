//! Runs the nodes of a cluster, and injects faults: crashes, pauses, slow and failing storage, and
//! queues that lose their newest writes.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage_testing::cluster::{Cluster, LinkFaults, REPLICA_LAG};
use tokio::time::{Instant, sleep};

use crate::host::{Backend, Host, Running, StoppedStorage};
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

/// Longer than the time after which the other nodes declare a silent node failed.
const MAX_PAUSE_MS: u64 = 12_000;

/// Runs a node until the end of the simulation.
pub(crate) async fn run_node(sim: Arc<Simulation>, number: usize, cluster: Cluster, mut rng: Rng) {
    let host = &sim.hosts[number];
    let mut running = host.start(&sim.plan, StoppedStorage::Cluster(cluster), &mut rng).await;
    sim.trace.note(&host.name, "runs");
    sim.subscribed().await;
    while sim.phase() == Phase::Run {
        let quiet = sleep(rng.ms(50, 4000));
        tokio::select! {
            biased;
            () = fenced(&running) => running = restart(&sim, host, running, &mut rng).await,
            () = quiet => running = inject_fault(&sim, host, running, &mut rng).await,
        }
    }
    set_faults(&running, LinkFaults::default());
    sim.trace.note(&host.name, "has no more faults");
    loop {
        tokio::select! {
            biased;
            () = sim.ended() => return,
            () = fenced(&running) => running = restart(&sim, host, running, &mut rng).await,
        }
    }
}

/// Waits until the other nodes have excluded this one. A real broker process would then exit.
async fn fenced(running: &Running) {
    if let Backend::Cluster(_, storage) = &running.backend {
        storage.fenced().await;
    }
}

fn set_faults(running: &Running, faults: LinkFaults) {
    if let Backend::Cluster(_, storage) = &running.backend {
        storage.set_faults(faults);
    }
}

/// Restarts a node after a power failure or a clean shutdown.
async fn restart(sim: &Simulation, host: &Host, running: Running, rng: &mut Rng) -> Running {
    sim.record_outage();
    let stopped_storage = if rng.chance(300) {
        sim.trace.note(&host.name, "stops");
        host.stop(running).await
    } else {
        sim.trace.note(&host.name, "loses power");
        host.crash(running)
    };
    let (min, max) = *rng.pick(&[(0, 500), (0, 5000), (5000, 15_000)]);
    sleep(rng.ms(min, max)).await;
    let running = host.start(&sim.plan, stopped_storage, rng).await;
    sim.record_outage();
    sim.trace.note(&host.name, "runs again");
    running
}

/// Injects a fault that the plan allows.
async fn inject_fault(sim: &Simulation, host: &Host, running: Running, rng: &mut Rng) -> Running {
    let faults = sim.plan.faults;
    if faults.crashes && rng.chance(200) {
        set_faults(&running, LinkFaults::default());
        return restart(sim, host, running, rng).await;
    }
    let delay = Duration::from_millis(*rng.pick(&[0, 1, 20, 60]));
    let in_doubt_per_mille = if faults.storage_errors { *rng.pick(&[0, 0, 10, 100]) } else { 0 };
    let injected = LinkFaults { delay, in_doubt_per_mille, is_partitioned: false };
    if faults.storage_errors && rng.chance(150) {
        let pause = rng.ms(100, MAX_PAUSE_MS);
        sim.trace.note(&host.name, format_args!("is cut off from storage for {pause:?}"));
        set_faults(&running, LinkFaults { is_partitioned: true, ..injected });
        let until = Instant::now() + pause;
        while Instant::now() < until {
            sim.record_outage();
            sleep(Duration::from_millis(500)).await;
        }
    }
    sim.trace.note(&host.name, format_args!("{injected:?}"));
    set_faults(&running, injected);
    running
}

/// Makes the queues lose their newest writes, as happens when a lagging replica replaces a Redis
/// master.
pub(crate) async fn run_redis_failovers(sim: Arc<Simulation>, cluster: Cluster, mut rng: Rng) {
    sim.subscribed().await;
    while sim.phase() == Phase::Run && sim.plan.faults.storage_errors {
        sleep(rng.ms(100, 15_000)).await;
        cluster.stop_replication();
        sleep(rng.ms(0, REPLICA_LAG.as_millis() as u64 - 1000)).await;
        if rng.chance(700) {
            sim.trace.note("redis", "loses its newest writes");
            cluster.fail_over();
        } else {
            cluster.resume_replication();
        }
    }
}
