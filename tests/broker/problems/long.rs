//! Restarts neither hide an outage nor look like one.

use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::{Watcher, await_checks, await_events, listed};
use sluice_harness::scenarios::rewrite_moves::{change, device, rename};
use sluice_harness::scenarios::{healthy_fleet, outages};
use sluice_harness::support::{Client, Connect};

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

#[test]
#[ignore = "slow: use `tests/run broker-long`"]
fn a_device_that_keeps_losing_its_link_has_no_twin() {
    let watcher = Watcher::new();
    let broker = watcher.setup().env("PROBLEMS_WINDOW_S", 300).start();
    let mut sockets = vec![device(&broker, "ferry", &[])];
    for _ in 0..10 {
        std::thread::sleep(Duration::from_secs(13));
        sockets.push(device(&broker, "ferry", &[]));
    }
    await_events(&broker, "DISCONNECTED", 10);
    await_checks(&broker, 3.0);
    assert_eq!(listed(&Operator::login(&broker), "duplicate-client-id"), None);
}

#[test]
#[ignore = "slow: use `tests/run broker-long`"]
fn a_diversion_outlasts_a_restart_and_ends_with_its_rule() {
    const ID: &str = "messages-diverted:port/crane/#";
    let watcher = Watcher::new();
    let mut broker = watcher.setup().start();
    device(&broker, "harbour", &["port/#"]).disconnect();
    change(&Operator::login(&broker), &json!({ "add": rename("port/crane", "${clientid}") }));
    let mut crane = Client::connect(&broker, &Connect::v5("crane"));
    watcher.finds_while(&broker, ID, "critical", || _ = crane.publish("port/crane/load", "", 1));
    broker.restart();
    await_checks(&broker, 8.0);
    watcher.finds(&broker, ID, "critical");
    change(&Operator::login(&broker), &json!({ "remove": 1 }));
    watcher.sees_clear(&broker, ID);
    assert_eq!(watcher.told(ID), ["critical", "cleared"]);
}
