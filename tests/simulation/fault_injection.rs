//! Runs a single node, and injects faults: power failures, restarts and storage errors.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_services::memory::LinkFaults;
use sluice_storage_testing::memory::Faults;
use tokio::time::{sleep, timeout};

use crate::host::{NodeStorage, Running, StoppedStorage};
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

const NAME: &str = "node";

/// Runs the node until the end of the simulation.
pub(crate) async fn run_host(sim: Arc<Simulation>, stopped_storage: StoppedStorage, mut rng: Rng) {
    let host = &sim.hosts[0];
    let mut running = host.start(&sim.scenario, stopped_storage, &mut rng).await;
    sim.trace.note(NAME, "runs");
    sim.subscribed().await;
    while sim.phase() == Phase::Run {
        let quiet = sleep(rng.ms(50, 1500));
        let delay = rng.ms(0, 150);
        let must_restart = tokio::select! {
            biased;
            () = running.power.lost() => true,
            () = sim.crash_soon.notified(), if sim.scenario.faults.crashes => {
                drop(timeout(delay, running.power.lost()).await);
                true
            }
            () = quiet => sim.scenario.faults.crashes && rng.chance_per_mille(300),
        };
        if must_restart {
            running = restart(&sim, running, &mut rng).await;
        } else {
            inject_fault(&sim, &running, &mut rng).await;
        }
    }
    remove_faults(&running.backend);
    sim.trace.note(NAME, "has no more faults");
    if running.power.is_lost() {
        running = restart(&sim, running, &mut rng).await;
    }
    sim.ended().await;
    drop(running);
}

/// Restarts the node after a power failure or a clean shutdown.
async fn restart(sim: &Simulation, running: Running, rng: &mut Rng) -> Running {
    sim.record_outage();
    let is_clean = !running.power.is_lost() && rng.chance_per_mille(250);
    let stopped_storage = if is_clean {
        sim.trace.note(NAME, "stops");
        sim.hosts[0].stop(running).await
    } else {
        sim.trace.note(NAME, "loses power");
        sim.history.lock().crashed();
        sim.hosts[0].crash(running)
    };
    sleep(rng.ms(0, 2000)).await;
    if let StoppedStorage::Memory(memory) = &stopped_storage {
        memory.set_faults(Faults { rollback: true, ..Faults::default() });
    }
    sim.record_outage();
    let running = sim.hosts[0].start(&sim.scenario, stopped_storage, rng).await;
    sim.trace.note(NAME, "runs again");
    running
}

/// Injects a storage fault that the scenario allows.
async fn inject_fault(sim: &Simulation, running: &Running, rng: &mut Rng) {
    let faults = sim.scenario.faults;
    match &running.backend {
        NodeStorage::Memory(memory) => {
            let delay = *rng.pick(&[0, 1, 20, 200]);
            let (not_stored_per_mille, in_doubt_per_mille) = match faults.storage_errors {
                true => (*rng.pick(&[0, 0, 50, 300]), *rng.pick(&[0, 0, 50, 300])),
                false => (0, 0),
            };
            let (delay, rollback) = (Duration::from_millis(delay), faults.crashes);
            let injected = Faults {
                delay,
                not_stored_per_mille,
                in_doubt_per_mille,
                rollback,
                ..Faults::default()
            };
            sim.trace.note(NAME, format_args!("{injected:?}"));
            memory.set_faults(injected);
        }
        NodeStorage::Disk(disk, _) if faults.storage_errors || faults.crashes => {
            let kind = match (faults.storage_errors, faults.crashes) {
                (true, true) => rng.below(6),
                (true, false) => rng.below(5),
                (false, _) => 5,
            };
            let duration = rng.ms(10, 1000);
            sim.trace.note(NAME, format_args!("disk fault {kind} for {duration:?}"));
            match kind {
                0 => disk.sim().fail_writes(rng.between(1, 5)),
                1 => disk.sim().fail_syncs(rng.between(1, 3)),
                2 => disk.sim().fail_write_after(rng.below(4000)),
                3 => {
                    disk.sim().limit_space(Some(0));
                    drop(timeout(duration, running.power.lost()).await);
                    disk.sim().limit_space(None);
                }
                4 => {
                    disk.database().fail(true);
                    drop(timeout(duration, running.power.lost()).await);
                    disk.database().fail(false);
                }
                _ => disk.cut_power_after(rng.below(40)),
            }
        }
        NodeStorage::Disk(..) | NodeStorage::Cluster(..) => {}
    }
}

fn remove_faults(backend: &NodeStorage) {
    match backend {
        NodeStorage::Disk(disk, _) => disk.remove_faults(),
        NodeStorage::Memory(memory) => memory.set_faults(Faults::default()),
        NodeStorage::Cluster(_, node) => node.set_faults(LinkFaults::default()),
    }
}
