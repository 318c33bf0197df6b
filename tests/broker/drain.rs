//! Draining a node before maintenance.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect};

use crate::authentication::refused;

fn health(broker: &Broker) -> (u16, Value) {
    let (code, body) = broker.get("/actuator/health");
    let body: Value = serde_json::from_str(&body).unwrap();
    (code, body["components"]["listeners"]["status"].clone())
}

/// ADM-11: a drained node refuses new clients, disconnects existing ones, and reports that it is
/// not ready, until it is resumed or restarted. Draining the last node requires `force`.
#[test]
fn a_drained_node_has_no_clients() {
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let node = || operator.get("/api/overview").ok()["nodes"][0].clone();
    broker.eventually("the node is known", |_| node()["nodeId"].is_string());
    let id = node()["nodeId"].as_str().unwrap().to_owned();
    let connects = [Connect::v5("a").persistent(), Connect::v311("b").persistent()];
    let mut clients = connects.each_ref().map(|connect| Client::connect(&broker, connect));
    let request =
        |id: &str, action: &str| operator.post(&format!("/api/nodes/{id}/{action}"), &json!({}));
    request("unknown", "drain").refused(404);
    request("unknown", "resume").refused(404);
    request(&id, "drain").refused(409);
    request(&id, "drain?force=true").ok();
    let has_health = |code: u16, status: &str| {
        broker.eventually(status, |broker| health(broker) == (code, json!(status)));
    };
    has_health(503, "OUT_OF_SERVICE");
    refused(&broker, &connects[0], 0x9C);
    refused(&broker, &connects[1], 3);
    clients.iter_mut().for_each(|client| client.expect_disconnect(&[0x9C]));
    broker.eventually("no client is left", |_| {
        let node = node();
        (&node["draining"], &node["connections"]) == (&json!(true), &json!(0))
    });
    assert_eq!(node()["status"], "UP", "a draining node is still healthy");
    request(&id, "resume").ok();
    has_health(200, "UP");
    for connect in &connects {
        assert!(Client::connect(&broker, connect).session_present);
    }
    request(&id, "drain?force=true").ok();
    has_health(503, "OUT_OF_SERVICE");
    broker.restart();
    Client::connect(&broker, &connects[0]).ping();
}
