//! Protobuf and Sparkplug B payloads in a cluster.

use sluice_harness::operator::PASSWORD;
use sluice_harness::scenarios::payloads::{protobuf, sparkplug};

use crate::nodes::nodes_with;

const SETTINGS: [(&str, &str); 2] =
    [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("TB_KAFKA_PUBLISH_PARTITIONS", "3")];

#[test]
fn one_node_decodes_the_payloads_of_another() {
    let nodes = nodes_with(2, &SETTINGS, &[]);
    let (front, back) = (&nodes[0], &nodes[1]);
    protobuf::a_binding_makes_payloads_readable(front, back);
    let data = sparkplug::change_aliases(front, back);
    sparkplug::each_message_has_its_own_birth(back, &data);
    sparkplug::tenants_have_their_own_births(front, back);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn schemas_and_births_survive_the_crash_of_a_node() {
        let mut node = nodes_with(1, &SETTINGS, &["WARN"]).remove(0);
        protobuf::a_binding_makes_payloads_readable(&node, &node);
        let data = sparkplug::change_aliases(&node, &node);
        let all = sparkplug::leave_births_only_in_a_queue(&node, &node);
        node.kill_and_restart();
        protobuf::the_binding_is_in_force(&node);
        sparkplug::each_message_has_its_own_birth(&node, &data);
        sparkplug::the_queue_supplies_the_births(&node, &all);
    }
}
