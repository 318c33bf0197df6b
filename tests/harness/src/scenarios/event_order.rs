//! The `$SYS` events of a client that reconnects, and moves between nodes.

use serde_json::{Value, json};

use crate::operator::Operator;
use crate::support::{Broker, Client, Connect, Level, Packet};

/// Both nodes need an administrator and basic authentication. They can be the same.
pub fn run(first: &Broker, second: &Broker) {
    let rules = json!({ "rules": [{ "action": "allow", "filter": "$SYS/#" }] });
    Operator::login(first).credential("fleet", &json!({ "userName": "fleet", "authRules": rules }));
    second.eventually("the credential is known", |_| {
        let mut client = Client::open(second, Level::V5);
        client.send(&Connect::v5("probe").user("fleet").bytes());
        matches!(client.recv(), Packet::Connack { code: 0, .. })
    });
    let mut monitor = Client::connect(first, &Connect::v5("tracker").user("fleet"));
    monitor.subscribe("$SYS/brokers/+/clients/van/+", 0);
    let mut next = |kind: &str| -> Value {
        let message = monitor.recv_and_ack();
        assert!(message.topic().ends_with(&format!("/{kind}")), "{}", message.payload());
        serde_json::from_str(&message.payload()).unwrap()
    };
    let clean = Connect::v5("van").user("fleet").keep_alive(600).expiry(90);
    let mut connections = vec![Client::connect(first, &clean)];
    let mut connected = next("connected");
    // One of the two moves leads to the node that stores its events earlier.
    for (node, connect, code) in
        [(second, clean.clone().resume(), "takenover"), (first, clean, "discarded")]
    {
        connections.push(Client::connect(node, &connect));
        let ended = next("disconnected");
        assert_eq!(ended["reason"], "session taken over by another connection");
        assert_eq!(ended["disconnect_reason"], code);
        assert_eq!(ended["connected_at"], connected["connected_at"]);
        connected = next("connected");
        let fields = ["clean_start", "keepalive", "expiry_interval", "sockport"];
        let expected = json!([code == "discarded", 600, 90, node.client_address().port()]);
        assert_eq!(json!(fields.map(|name| &connected[name])), expected);
    }
    drop(connections);
    assert_eq!(next("disconnected")["disconnect_reason"], "tcp_closed");
}
