//! Browsing past messages in a cluster.

use sluice_harness::operator::PASSWORD;
use sluice_harness::scenarios::{browse as cases, lookup};

use crate::nodes::nodes_with;

#[test]
fn one_node_finds_the_topics_clients_and_listeners_of_another() {
    let nodes = nodes_with(2, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &[]);
    lookup::run_all(&nodes[0], &nodes[1]);
}

#[test]
fn one_node_browses_the_messages_of_another() {
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("TB_KAFKA_PUBLISH_PARTITIONS", "3")];
    let nodes = nodes_with(2, &settings, &[]);
    cases::run_all(&nodes[0], &nodes[1]);
}
