//! A node shuts down cleanly, and its clients wait for it.

use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::{Watcher, await_checks, listed};
use sluice_harness::support::{Broker, Client, Connect, Level, Start};

use crate::nodes::nodes_from;

fn fleet(node: &Broker) -> Vec<Client> {
    (0..12).map(|n| Client::connect(node, &Connect::new(Level::V311, format!("d{n}")))).collect()
}

/// Two nodes, of which `b` has had all clients, and has stopped.
fn stop_one_node(watcher: &Watcher, window_s: u64) -> Vec<Broker> {
    let settings = vec![watcher.settings(window_s); 2];
    let mut nodes =
        nodes_from(&Start::new().default_partitions(), &settings, &["missed its heartbeats"]);
    let _fleet = fleet(&nodes[1]);
    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("the fleet is reported", |_| {
        operator.get("/api/overview").ok()["totals"]["connections"] == 12
    });
    await_checks(&nodes[0], 8.0);
    nodes[1].stop();
    nodes
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_planned_restart_raises_no_problem() {
    let watcher = Watcher::new();
    let mut nodes = stop_one_node(&watcher, 300);
    let operator = Operator::login(&nodes[0]);
    let await_status = |node: &Broker, status: &str| {
        node.eventually(status, |_| {
            operator.get("/api/overview").ok()["nodes"][1]["status"] == status
        });
        await_checks(node, 10.0);
        assert_eq!(watcher.bodies().first(), None);
        assert_eq!(node.metric("sluiceProblems"), Some(0.0));
        assert_eq!(operator.get("/api/overview").ok()["status"], "UP");
    };
    await_status(&nodes[0], "DOWN");
    nodes[1].start_again();
    let _back = fleet(&nodes[1]);
    await_status(&nodes[0], "UP");
    assert!(nodes.iter().all(|node| !node.log().contains("problem found")));

    nodes[1].kill();
    watcher.finds(&nodes[0], "node-down:b", "critical");
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_stopped_node_that_stays_away_becomes_a_problem() {
    let watcher = Watcher::new();
    let mut nodes = stop_one_node(&watcher, 25);
    assert_eq!(
        watcher.finds(&nodes[0], "node-down:b", "warning")["summary"],
        "the node b has stopped"
    );
    watcher.finds(&nodes[0], "mass-disconnect", "critical");

    nodes[1].change_setting("TB_SERVICE_ID", "new-container");
    nodes[1].start_again();
    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("the node is replaced", |_| listed(&operator, "node-down:b").is_none());
    assert_eq!(operator.get("/api/overview").ok()["nodes"].as_array().map(Vec::len), Some(3));
}
