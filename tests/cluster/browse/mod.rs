//! Browsing past messages in a cluster.

#[path = "../../broker/browse/cases.rs"]
mod cases;

use crate::nodes::nodes_with;
use crate::operator::PASSWORD;

#[test]
fn one_node_browses_the_messages_of_another() {
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("TB_KAFKA_PUBLISH_PARTITIONS", "3")];
    let Some(nodes) = nodes_with(2, &settings, &[]) else { return };
    cases::run_all(&nodes[0], &nodes[1]);
}
