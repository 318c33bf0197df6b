//! Wills whose topic is checked only before a rewrite.

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::scenarios::{message_rules as scenarios, rewrite_moves};
use sluice_harness::support::{Client, Connect, Will};

use crate::nodes::nodes_with;

#[test]
fn a_rewritten_will_is_published_when_its_client_takes_over_on_another_node() {
    let own = [("SECURITY_MQTT_CHECK_REWRITTEN_TOPICS", "false")];
    let nodes = nodes_with(2, &[&scenarios::SETTINGS[..], &own].concat(), &scenarios::WARNINGS);
    let (a, b) = (&nodes[0], &nodes[1]);
    let rules = json!({ "rules": [{ "action": "allow", "filter": "old/#" }] });
    Operator::login(b).credential("u", &json!({ "userName": "u", "authRules": rules }));
    scenarios::set(a, b, "rewrite", &json!([rewrite_moves::rename("old", "new")]));
    let mut subscriber = scenarios::subscriber(b, "new/#");
    let connect = || Connect::v5("c").user("u").persistent();
    let _first = Client::connect(a, &connect().will(Will::new("old/1", "").qos(1)));
    let _second = Client::connect(b, &connect().will(Will::new("old/2", "").qos(1)));
    scenarios::expect(&mut subscriber, "new/1");
    let _third = Client::connect(a, &connect());
    scenarios::expect(&mut subscriber, "new/2");
}
