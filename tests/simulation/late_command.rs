//! A client repeats a command on another node, and sends a newer one, while the first copy still
//! waits in a node that is cut off.

use std::assert_matches;

use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use sluice_harness::support::wire::{DUP, QOS_1};
use sluice_harness::support::{AckKind, Connect, Level, Packet, wire};
use tokio::time::sleep;

use crate::host::{Host, StoppedStorage};
use crate::rng::Rng;
use crate::scenario::Scenario;
use crate::script::{Client, run};

const SEEDS: u64 = 40;
const CUTS: [&[Traffic]; 4] = [
    Traffic::ALL,
    Traffic::KAFKA,
    &[Traffic::LogWrites],
    &[Traffic::LogWrites, Traffic::ControlReads],
];

/// INV-1, ORD-2.
#[test]
fn invariants_hold_for_late_commands() {
    let first = crate::env_number("SLUICE_SIMULATION_FIRST_SEED").unwrap_or(0);
    for seed in first..first + crate::env_number("SLUICE_SIMULATION_SEEDS").unwrap_or(SEEDS) {
        run(cut_and_repeat(seed));
    }
}

async fn cut_and_repeat(seed: u64) {
    let scenario = Scenario::new(&mut Rng::new(1));
    let (mut rng, cluster) = (Rng::new(seed), Servers::new(seed));
    let (a, b) = (Host::new(1), Host::new(2));
    let running_a = a.start(&scenario, StoppedStorage::Cluster(cluster.clone()), &mut rng).await;
    let _running_b = b.start(&scenario, StoppedStorage::Cluster(cluster), &mut rng).await;
    let node_a = running_a.backend.cluster_node().expect("a node of a cluster");
    let mut subscriber = Client::connect(&b, &Connect::v5("subscriber")).await;
    subscriber.send(&wire::subscribe(Level::V5, 1, &[], &[("t".as_bytes(), 0)])).await;
    assert_matches!(subscriber.recv().await, Packet::Suback { .. });
    let connect = Connect::v5("device").persistent();
    let mut old = Client::connect(&a, &connect).await;
    let mut patient = Client::connect(&a, &Connect::v5("patient")).await;

    sleep(rng.ms(0, 1000)).await;
    let &blocked = rng.pick(&CUTS);
    node_a.set_faults(LinkFaults { blocked, ..LinkFaults::default() });
    sleep(rng.ms(0, 1500)).await;
    old.publish(QOS_1, 1, "open").await;
    patient.publish(QOS_1, 1, "patient").await;
    // The client keeps its old socket, or closes it.
    let _old = rng.chance_per_mille(500).then_some(old);
    sleep(rng.ms(0, 500)).await;
    let mut new = Client::connect(&b, &connect).await;
    for (flags, id, command) in [(QOS_1 | DUP, 1, "open"), (QOS_1, 2, "close")] {
        new.publish(flags, id, command).await;
        new.expect_ack(AckKind::Puback).await;
    }
    let longest_ms = *rng.pick(&[0, 1000, 20_000]);
    sleep(rng.ms(0, longest_ms)).await;
    node_a.set_faults(LinkFaults::default());

    sleep(rng.ms(30_000, 30_000)).await;
    new.publish(QOS_1, 3, "end").await;
    let mut received = Vec::new();
    while received.last().is_none_or(|last| last != "end") {
        let Packet::Publish(message) = subscriber.recv().await else { panic!("seed {seed}") };
        received.push(message.payload());
    }
    // A client that has stayed on its node gets an acknowledgement only for a message that counts.
    let is_routed = received.extract_if(.., |payload| payload == "patient").count() > 0;
    let is_acknowledged = matches!(patient.try_recv().await, Some(Packet::Ack { code: 0, .. }));
    assert!(is_routed || !is_acknowledged, "seed {seed}");
    received.dedup();
    assert_eq!(received, ["open", "close", "end"], "seed {seed}");
}
