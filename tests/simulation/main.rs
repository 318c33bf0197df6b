//! Simulates the broker: the real code for sessions, routing, delivery and storage runs with paused
//! time on simulated storage. The clients exchange bytes with it. A seed determines the whole run,
//! and each run is checked for the invariants in ARCHITECTURE.md.
//!
//! * `SLUICE_SIMULATION_SEED=7 cargo test --test simulation seeds -- --nocapture` runs one seed and
//!   prints all events, and the log of the nodes.
//! * `SLUICE_SIMULATION_SEEDS=1000 cargo test --test simulation seeds` runs this many seeds,
//!   beginning at `SLUICE_SIMULATION_FIRST_SEED`.
//!
//! With the test filter `cluster` instead of `seeds`, these commands simulate several nodes. Some of
//! those seeds have a second, short run, in which the cluster runs out of room. The filter
//! `hostile` selects runs with two tenants, on one node and in a cluster.
//!
//! The first letter of a client ID shows the client's role: `p` is a publisher, `k` a subscriber
//! with a persistent session, and `q` a subscriber without one. `g` and `h` are members of the
//! shared subscription with and without a persistent session. `m` has a Will, and `v` connects only
//! once. The client `wills` receives all Wills.
//!
//! Threads, sockets, fjall, Kafka and Redis are not simulated. A map in memory replaces fjall, and
//! `sluice_cluster_services::memory` replaces Kafka and Redis.

#![allow(clippy::print_stderr, reason = "prints all events of a single seed")]

mod cluster;
mod cluster_faults;
mod connection;
mod deliveries;
mod exchanges;
mod explanations;
mod fault_injection;
mod final_checks;
mod history;
mod host;
mod hostile_tenant;
mod late_command;
mod late_connect;
mod one_shot_clients;
mod power;
mod publisher;
mod qos2_read_back;
mod rewrites;
mod rng;
mod run;
mod scenario;
mod script;
mod shared_writer;
mod shortages;
mod spread_group;
mod stalled_partitions;
mod starting;
mod subscriber;
mod trace;
mod will_client;

use parking_lot::Mutex;
use sluice_telemetry::LogFormat;

use crate::run::Kind;
use crate::shortages::Shortage;

/// The default number of seeds.
const SEEDS: u64 = 200;
const CLUSTER_SEEDS: u64 = 60;
const HOSTILE_TENANT_SEEDS: u64 = 3;
/// A test lists this many failing seeds before it gives up.
const MAX_FAILURES: usize = 20;

/// The drop counters and the clock are global, so only one simulation can run at a time.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// INV-1, INV-2, INV-3, INV-6, INV-7; QOS-1, WIL-1, WIL-9, FLO-10, DEV-8.
#[test]
fn invariants_hold_for_all_seeds() {
    let _guard = ONE_AT_A_TIME.lock();
    run_seeds(Kind::SingleNode, SEEDS);
}

/// Checks the same invariants with three to five nodes, between which the clients move.
#[test]
fn invariants_hold_in_a_cluster() {
    let _guard = ONE_AT_A_TIME.lock();
    run_seeds(Kind::Cluster, CLUSTER_SEEDS);
}

/// QTA-8.
#[test]
fn a_hostile_tenant_takes_nothing_from_a_quiet_one() {
    let _guard = ONE_AT_A_TIME.lock();
    for is_cluster in [false, true] {
        run_seeds(Kind::HostileTenant { is_cluster }, HOSTILE_TENANT_SEEDS);
    }
}

/// With this seed, the hostile tenant fills the index with messages that it never acknowledges.
#[test]
fn unacknowledged_messages_count_towards_their_tenant() {
    let _guard = ONE_AT_A_TIME.lock();
    run::run(Kind::HostileTenant { is_cluster: true }, 11, false).unwrap();
}

/// With this seed, a node that is behind bookmarks a deleted checkpoint.
#[test]
fn explain_does_not_need_every_checkpoint() {
    let _guard = ONE_AT_A_TIME.lock();
    run::run(Kind::Cluster, 5876, false).unwrap();
}

/// With these seeds, the cache is above its limit when the owner of its payloads stops.
#[test]
fn an_owner_evicts_what_its_predecessor_has_cached() {
    let _guard = ONE_AT_A_TIME.lock();
    for seed in [3515, 5396] {
        run::run(Kind::Shortage(Shortage::Cache), seed, false).unwrap();
    }
}

fn run_seed(kind: Kind, seed: u64, print: bool) -> Result<(), String> {
    if let Some(shortage) = Shortage::of_seed(seed).filter(|_| kind == Kind::Cluster) {
        run::run(Kind::Shortage(shortage), seed, print)?;
    }
    run::run(kind, seed, print).map(drop)
}

fn run_seeds(kind: Kind, default: u64) {
    if let Some(seed) = env_number("SLUICE_SIMULATION_SEED") {
        // Another test may have done this already.
        sluice_telemetry::init_logging(LogFormat::Text).ok();
        return run_seed(kind, seed, true).unwrap_or_else(|failure| panic!("{failure}"));
    }
    let first = env_number("SLUICE_SIMULATION_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + env_number("SLUICE_SIMULATION_SEEDS").unwrap_or(default);
    let is_explained = matches!(kind, Kind::SingleNode | Kind::Cluster);
    let is_representative = is_explained && seeds.end - first >= default;
    explanations::forget_outcomes();
    let failures: Vec<_> =
        seeds.filter_map(|seed| run_seed(kind, seed, false).err()).take(MAX_FAILURES).collect();
    if let Some(first) = failures.first() {
        let summaries: Vec<_> = failures.iter().filter_map(|text| text.lines().next()).collect();
        panic!("{first}\n\n{}", summaries.join("\n"));
    }
    if is_representative {
        explanations::assert_most_outcomes_were_definite();
    }
}

/// A failure can be analysed only if it is reproducible.
#[test]
fn a_seed_is_reproducible() {
    let _guard = ONE_AT_A_TIME.lock();
    for seed in 0..6 {
        let shortage = Shortage::of_seed(seed).map(Kind::Shortage);
        for kind in [Kind::SingleNode, Kind::Cluster].into_iter().chain(shortage) {
            let run = || run::run(kind, seed, false);
            assert_eq!(run(), run(), "{kind:?}, seed {seed}");
        }
    }
}
