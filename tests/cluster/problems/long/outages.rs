//! Restarts neither hide an outage nor look like one.

use sluice_harness::problem_watcher::Watcher;
use sluice_harness::scenarios::{healthy_fleet, outages};
use sluice_harness::support::Start;

use crate::nodes::{nodes_from, nodes_with_own_settings};

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn ten_minutes_of_a_healthy_fleet_with_a_rolling_restart_report_no_problem() {
    let watcher = Watcher::new();
    let start = Start::new().default_partitions().default_timeouts();
    let start = start.env("SECURITY_MQTT_BASIC_ENABLED", true);
    let mut nodes = nodes_from(&start, &vec![watcher.settings(300); 2], &[]);
    healthy_fleet::notifies_nobody(&watcher, &mut nodes);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_small_site_stays_missing_across_restarts() {
    let watcher = Watcher::new();
    let mut nodes = nodes_with_own_settings(&vec![watcher.settings(3); 2], &["WARN"]);
    outages::a_small_site_stays_missing_across_restarts(&watcher, &mut nodes);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn dead_backends_stay_problems_until_they_work() {
    let watcher = Watcher::new();
    let mut nodes = nodes_with_own_settings(&vec![watcher.settings(8); 2], &["WARN"]);
    outages::dead_backends_stay_problems_until_they_work(&watcher, &mut nodes);
}
