//! Nodes that apply the control log on one thread and on eight agree.

use std::assert_matches;

use serde_json::Value;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Will};

use crate::nodes::nodes_with_own_settings;

const DEVICES: usize = 400;

/// All devices connect at once, and then subscribe.
fn storm(nodes: &[Broker], round: usize) -> Vec<Client> {
    let mut clients = Vec::from_iter((0..DEVICES).map(|number| {
        let mut client = Client::open(&nodes[(number + round) % nodes.len()], Level::V5);
        let connect = Connect::v5(format!("d{number}")).will(Will::new("gone", number.to_string()));
        client.send(&if number % 5 == 0 { connect } else { connect.persistent() }.bytes());
        client
    }));
    for (number, client) in clients.iter_mut().enumerate() {
        assert_matches!(client.recv(), Packet::Connack { code: 0, .. });
        if number % 10 < 2 {
            client.subscribe(format!("to/{round}"), 1);
        }
    }
    clients
}

fn tables(operator: &Operator) -> Vec<Value> {
    let page = operator.get("/api/client-session/scan?pageSize=1000").ok();
    let fields = ["clientId", "sessionId", "connectionState", "subscriptionsCount"];
    let sessions = page["data"].as_array().unwrap().iter();
    sessions.map(|session| fields.iter().map(|field| session[field].clone()).collect()).collect()
}

#[test]
fn one_thread_and_eight_give_the_same_sessions_and_wills() {
    let settings = ["8", "2"].map(|threads| {
        let settings = [("SERVICE_WORKER_THREADS", threads), ("SECURITY_ADMIN_PASSWORD", PASSWORD)];
        settings.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    });
    let mut nodes = nodes_with_own_settings(&settings, &["missed its heartbeats"]);
    storm(&nodes, 0).into_iter().for_each(Client::disconnect);
    let mut watcher = Client::connect(&nodes[1], &Connect::v5("watcher"));
    watcher.subscribe("gone", 0);
    let mut clients = storm(&nodes, 1);
    watcher.publish("to/0", "old", 1);
    assert_eq!(clients[1].recv_and_ack().payload(), "old");
    drop(clients);
    let mut wills = Vec::from_iter((0..DEVICES).map(|_| watcher.expect_publish().payload()));
    wills.sort_by_key(|number| number.parse::<usize>().unwrap());
    assert_eq!(wills, Vec::from_iter((0..DEVICES).map(|number| number.to_string())));
    for restarts in [true, false] {
        let operators = [&nodes[0], &nodes[1]].map(Operator::login);
        nodes[0].eventually("the tables are equal", |_| {
            let first = tables(&operators[0]);
            first.len() == DEVICES * 4 / 5 + 1 && first == tables(&operators[1])
        });
        if restarts {
            nodes[0].restart();
        }
    }
}
