//! A password that one node has seen needs no slow hash on the others (LOGIN-2).

use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::support::{Broker, Client, Connect};

use crate::nodes::nodes_with_own_settings;

fn hashes_for_login(node: &Broker) -> f64 {
    let hashes = || node.metric("passwordHashes_total").unwrap();
    let before = hashes();
    Client::connect(node, &Connect::v5("pump").user("pump").password("s3cret")).disconnect();
    hashes() - before
}

#[test]
fn a_login_is_fast_on_every_node_that_has_the_key() {
    let key = "0123456789abcdef".repeat(2);
    let settings = [&*key, &key, ""].map(|key| {
        let settings = [
            ("SECURITY_ADMIN_PASSWORD", PASSWORD),
            ("SECURITY_MQTT_BASIC_ENABLED", "true"),
            ("SECURITY_FAST_LOGIN_SECRET", key),
        ];
        settings.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    });
    let mut nodes = nodes_with_own_settings(&settings, &["has no login key"]);
    let value = json!({ "userName": "pump", "password": "s3cret" });
    Operator::login(&nodes[0]).credential("pump", &value);
    nodes.iter().for_each(|node| node.await_metric("mqttClientCredentials", 1.0));
    assert_eq!(nodes.iter().map(hashes_for_login).collect::<Vec<_>>(), [0.0, 0.0, 1.0]);
    assert!(nodes[2].log().contains("SECURITY_FAST_LOGIN_SECRET"));
    nodes[1].restart();
    assert_eq!(hashes_for_login(&nodes[1]), 0.0);
}
