//! Subscriptions that the broker makes for a client, and the prefixes of EMQX, in a cluster.

#[path = "../../broker/broker_subscriptions/cases.rs"]
mod cases;

use crate::nodes::nodes_with;

#[test]
fn one_node_subscribes_the_clients_of_another() {
    let Some(mut nodes) = nodes_with(2, &cases::SETTINGS, &["WARN"]) else { return };
    cases::run_all(&mut nodes);
}
