//! The order of the client events under `$SYS`.

use sluice_harness::operator::PASSWORD;
use sluice_harness::scenarios::event_order;

use crate::nodes::nodes_with;

/// SYS-2
#[test]
fn the_events_of_a_client_stay_in_order_when_it_moves() {
    let env = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_MQTT_BASIC_ENABLED", "true")];
    let nodes = nodes_with(2, &env, &[]);
    event_order::run(&nodes[0], &nodes[1]);
}
