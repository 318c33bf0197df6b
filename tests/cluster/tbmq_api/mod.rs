//! A provider that is configured on one node applies to all of them.

use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::support::{Broker, Client};
use sluice_harness::tokens::{NEXT_SECRET, PROVIDER, SECRET, answer, device, jwt_provider};

use crate::nodes::nodes_with;

fn await_secret(node: &Broker, valid: &str, invalid: &str) {
    node.eventually("the other secret is refused", |node| {
        answer(node, &device("probe", invalid)) == 0x86
    });
    assert_eq!(answer(node, &device("probe", valid)), 0);
}

#[test]
fn a_stored_provider_applies_to_all_nodes_and_survives_a_crash() {
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD)];
    let mut nodes = nodes_with(2, &settings, &["missed its heartbeats"]);
    let first = Operator::login(&nodes[0]);
    first.post(PROVIDER, &jwt_provider(SECRET)).ok();
    await_secret(&nodes[1], SECRET, NEXT_SECRET);

    Operator::login(&nodes[1]).post(PROVIDER, &jwt_provider(NEXT_SECRET)).ok();
    nodes[1].kill_and_restart();
    assert_eq!(answer(&nodes[1], &device("pump", SECRET)), 0x86);
    await_secret(&nodes[0], NEXT_SECRET, SECRET);

    let mut pump = Client::connect(&nodes[1], &device("pump", NEXT_SECRET));
    assert_eq!(pump.publish("office/door", "open", 1), 0x87);
    first.post(PROVIDER, &json!({ "type": "JWT", "enabled": false })).ok();
    pump.expect_disconnect(&[0x87]);
}
