//! Subscriptions that the broker makes for a client, and the prefixes of EMQX, in a cluster.

use sluice_harness::scenarios::broker_subscriptions as cases;

use crate::nodes::nodes_with;

#[test]
fn one_node_subscribes_the_clients_of_another() {
    let mut nodes = nodes_with(2, &cases::SETTINGS, &["WARN"]);
    cases::run_all(&mut nodes);
}
