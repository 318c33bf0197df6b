//! Partitions move to a node that cannot read their logs.

use std::time::Duration;

use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use tokio::time::sleep;

use crate::host::{Host, StoppedStorage};
use crate::rng::Rng;
use crate::scenario::Scenario;
use crate::script::run;

/// CLU-1, STO-7. Each of the nodes survives once, so every kind of worker moves.
#[test]
fn a_partition_is_reported_until_it_resumes() {
    for survivor in 0..2 {
        run(move_partitions_to(survivor));
    }
}

async fn move_partitions_to(survivor: usize) {
    let (mut rng, servers) = (Rng::new(1), Servers::new(1));
    let scenario = Scenario::new(&mut rng);
    let (hosts, mut running) = ([Host::new(1), Host::new(2)], Vec::new());
    for host in &hosts {
        let storage = StoppedStorage::Cluster(servers.clone());
        running.push(host.start(&scenario, storage, &mut rng).await);
    }
    let failing = running.remove(1 - survivor);
    let node = running[0].backend.cluster_node().expect("a node of a cluster");
    let control = node.cluster.control();
    let stalled_after = async |seconds| {
        sleep(Duration::from_secs(seconds)).await;
        control.stalled_partitions()
    };
    assert_eq!(stalled_after(15).await, Vec::new(), "idle partitions are not stalled");

    let logs = control.layout().worked_logs();
    let mut moving =
        Vec::from_iter(logs.filter(|log| control.worker_of(*log) != Some(control.address())));
    moving.sort_unstable();
    assert!(!moving.is_empty());
    node.set_faults(LinkFaults { blocked: &[Traffic::LogReads], ..LinkFaults::default() });
    drop(hosts[1 - survivor].crash(failing));
    assert_eq!(stalled_after(8).await, Vec::new(), "a move may take some time");
    assert_eq!(stalled_after(8).await, moving);

    node.set_faults(LinkFaults::default());
    assert_eq!(stalled_after(5).await, Vec::new());
}
