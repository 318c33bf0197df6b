//! Client events and republishing across nodes.

mod fleet;

use serde_json::json;
use sluice_harness::databases::{DatabaseServer, Kind};
use sluice_harness::event_sink::Sink;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::support::{Broker, Client, Connect};

use crate::nodes::nodes_with;

fn start(count: usize) -> (Vec<Broker>, DatabaseServer) {
    let nodes = nodes_with(count, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &["WARN"]);
    (nodes, DatabaseServer::start(Kind::Postgresql))
}

/// A node that accepts a client has read all earlier changes.
fn catch_up(nodes: &[Broker]) {
    nodes.iter().for_each(|node| Client::connect(node, &Connect::v5("")).disconnect());
}

#[test]
#[cfg_attr(not(feature = "postgresql"), ignore = "needs the feature postgresql")]
fn events_stay_complete_and_in_order_when_clients_move_and_a_node_dies() {
    let (mut nodes, database) = start(2);
    let _older = Client::connect(&nodes[0], &Connect::v311("older"));
    let sink = Sink::new(&nodes[0], "CONNECTED DISCONNECTED SUBSCRIBED UNSUBSCRIBED");
    let configuration = json!({
        "lifecycleEventTypes": ["CLIENT_DISCONNECTED"], "condition": "clientId == 'older'",
        "clientConfiguration": { "topicName": "gone", "body": "${clientId}", "retained": true },
    });
    let body = json!({ "name": "gone", "type": "REPUBLISH", "configuration": configuration });
    Operator::login(&nodes[0]).post("/api/integration", &body).ok();
    catch_up(&nodes);

    let _moving = [0, 1, 0].map(|node| {
        let mut client = Client::connect(&nodes[node], &Connect::v5("moving").persistent());
        client.subscribe("t", 1);
        client.unsubscribe(&[b"t"]);
        client
    });
    fleet::run(&mut nodes, &database, 200);

    let ends = ["SESSION_TAKEN_OVER", "SESSION_TAKEN_OVER", "UNSPECIFIED_ERROR"];
    let expected = ends.map(|end| format!("CONNECTED SUBSCRIBED UNSUBSCRIBED {end} "));
    sink.expect(&nodes[1], "moving", &expected.concat());
    sink.expect(&nodes[1], "older", "UNSPECIFIED_ERROR");
    let mut monitor = Client::connect(&nodes[1], &Connect::v5("monitor"));
    monitor.subscribe("gone", 1);
    assert_eq!(monitor.recv_and_ack().payload(), "older");
}

mod long {
    /// Needs a limit of at least 8192 open files.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_table_of_events_has_the_final_state_of_10_000_devices() {
        let (mut nodes, database) = super::start(3);
        super::fleet::run(&mut nodes, &database, 10_000);
    }
}
