//! The page of a client works on any node, whichever node has the client.

use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::scenarios::client_page as scenarios;
use sluice_harness::support::Broker;

use crate::nodes::nodes_with;

fn start(count: usize) -> Vec<Broker> {
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_MQTT_BASIC_ENABLED", "true")];
    let nodes = nodes_with(count, &settings, &["open access"]);
    scenarios::create_users(&nodes[0]);
    nodes
}

#[test]
fn another_node_shows_and_changes_everything_about_a_client() {
    let nodes = start(2);
    let operator = Operator::login(&nodes[1]);
    scenarios::timeline_and_details(&nodes[0], &operator);
    for user in ["dev", "app"] {
        scenarios::emptying_a_queue(&nodes[0], &operator, user);
        scenarios::emptying_a_long_queue(&nodes[0], &operator, user);
    }
    nodes[0].await_dropped("Queue emptied", 2 * (4 + 4500));
    scenarios::sorting_by_backlog(&nodes[0], &operator);
    scenarios::counting_affected_clients(&nodes, &operator);
}

#[test]
fn drops_and_charts_survive_a_restart_of_the_cluster() {
    let mut nodes = start(1);
    scenarios::drops_and_charts_after_a_restart(&mut nodes[0]);
}
