//! Load and fault tests of the cluster: three nodes of the release binary with their default
//! settings and partitions, one Kafka and one Redis, while nodes, Kafka and Redis fail.
//!
//! `tests/run load` builds the release binary and runs the short suite. `tests/run load-faults`
//! runs all cases of `cases.rs` except the upgrades. To run this test directly, set these
//! variables:
//!
//! * `SLUICE_LOAD`: `short`, `all`, or names of cases, separated by commas.
//! * `SLUICE_BIN`: an optimized binary. The debug binary is too slow.
//! * `SLUICE_OTHER_BIN`: the binary of another release, for the upgrades.
//! * `SLUICE_LOAD_RATE`: messages per second, instead of 70 % of the highest steady rate. The case
//!   `shared_groups` runs at a third of either rate.
//! * `SLUICE_LOAD_TRACE`: prints latency and connections every second.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "the table of results")]
#![allow(clippy::disallowed_types, reason = "these tests run in real time")]

mod cases;
mod cluster;
mod extra;
mod health;
mod report;
mod test_bed;

use std::path::PathBuf;

use cases::{CASES, Case, SHARED_GROUPS, UPGRADES};
use test_bed::TestBed;

fn selected(names: &str) -> Vec<&'static Case> {
    let known = || CASES.iter().chain(UPGRADES);
    let named = |name| {
        known().find(|case| case.name == name).unwrap_or_else(|| {
            let known: Vec<&str> = known().map(|case| case.name).collect();
            panic!("there is no case named {name:?}; the cases are {known:?}")
        })
    };
    match names {
        "all" => CASES.iter().collect(),
        "short" => CASES.iter().filter(|case| case.short).collect(),
        names => names.split(',').map(named).collect(),
    }
}

fn program() -> PathBuf {
    let program = std::env::var_os("SLUICE_BIN").expect("SLUICE_BIN names an optimized binary");
    std::fs::canonicalize(program).expect("the file in SLUICE_BIN exists")
}

/// CLU-1, INV-1, INV-3: at full load, and whatever fails, no acknowledged message is lost or
/// reordered, latency returns to normal, no client is refused after that, and the health checks
/// reflect the true state of the nodes.
#[test]
#[ignore = "needs an optimized build, Kafka and Redis: use `tests/run load`"]
fn the_cluster_survives_failures_at_full_load() {
    let names = std::env::var("SLUICE_LOAD").expect("SLUICE_LOAD names the cases");
    let (cases, program) = (selected(&names), program());
    let mut rate = std::env::var("SLUICE_LOAD_RATE").ok().map(|text| text.parse().unwrap());
    let (mut running, mut table, mut failures) = (None, Vec::new(), Vec::new());
    for case in cases {
        eprintln!("== {}: {}", case.name, case.description);
        let shared_groups = case.name == SHARED_GROUPS.name;
        let has_own_cluster = shared_groups || !case.settings.is_empty();
        if has_own_cluster {
            running = None;
        }
        if shared_groups && rate.is_none() {
            // The rates that `find_rate` tries are too high for shared subscriptions, so find the
            // rate on a cluster with ordinary ones.
            rate = Some(TestBed::start(&program, &[], false).find_rate());
        }
        let test_bed =
            running.get_or_insert_with(|| TestBed::start(&program, case.settings, shared_groups));
        let rate = *rate.get_or_insert_with(|| test_bed.find_rate());
        let report = test_bed.run_case(case, if shared_groups { rate / 3 } else { rate });
        eprintln!("{}\n{report}", report::HEADER);
        report.all_remarks().iter().for_each(|remark| eprintln!("   {remark}"));
        table.push(report.to_string());
        let found = report.failures();
        for failure in &found {
            eprintln!("   FAILED: {failure}");
            table.push(format!("   FAILED: {failure}"));
            failures.push(format!("{}: {failure}", case.name));
        }
        if !found.is_empty() {
            eprintln!("   logs of the nodes: {}", test_bed.cluster.keep_logs().display());
        }
        // The next case needs a cluster that this one has not affected.
        if !found.is_empty() || has_own_cluster {
            running = None;
        }
    }
    eprintln!("\n{}\n{}", report::HEADER, table.join("\n"));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
