//! Restarts neither hide an outage nor look like one.

use sluice_harness::problem_watcher::Watcher;
use sluice_harness::scenarios::{healthy_fleet, outages};

#[test]
#[ignore = "slow: use `tests/run broker-long`"]
fn ten_minutes_of_a_healthy_fleet_report_no_problem() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("PROBLEMS_WINDOW_S", 300);
    let broker = start.env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    healthy_fleet::notifies_nobody(&watcher, &mut [broker]);
}

#[test]
#[ignore = "slow: use `tests/run broker-long`"]
fn dead_backends_stay_problems_until_they_work() {
    let watcher = Watcher::new();
    let broker = watcher.setup().env("PROBLEMS_WINDOW_S", 8).start();
    outages::dead_backends_stay_problems_until_they_work(&watcher, &mut [broker]);
}
