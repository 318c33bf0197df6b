//! Limits for the number of sessions in the whole cluster (QTA-5).

use std::time::Instant;

use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, TIMEOUT};

use crate::nodes::nodes_with;

/// A client that is connecting or connected.
struct Session {
    name: String,
    is_persistent: bool,
    node: usize,
    client: Client,
}

/// Sends CONNECT without waiting for CONNACK. Rotates through the nodes and the kinds of client:
/// MQTT 5, MQTT 5 with a persistent session, and MQTT 3.1.1.
fn connect(nodes: &[Broker], name: &str, index: usize) -> Session {
    let (name, kind, node) =
        (format!("{name}/{index}"), index / nodes.len() % 3, index % nodes.len());
    let connect = match kind {
        0 => Connect::v5(&name),
        1 => Connect::v5(&name).persistent(),
        _ => Connect::v311(&name),
    };
    let mut client = Client::open(&nodes[node], connect.level);
    client.send(&connect.bytes());
    Session { name, is_persistent: kind == 1, node, client }
}

/// Returns the clients that were accepted. The others must have received Quota exceeded (MQTT 5) or
/// Server unavailable (MQTT 3.1.1).
fn accepted(connecting: Vec<Session>) -> Vec<Session> {
    let mut sessions = Vec::new();
    for mut session in connecting {
        match session.client.recv() {
            Packet::Connack { code: 0, .. } => sessions.push(session),
            Packet::Connack { code, .. } => {
                assert_eq!(code, if session.client.level == Level::V5 { 0x97 } else { 3 });
                session.client.expect_close();
            }
            other => panic!("CONNECT was answered with {other:?}"),
        }
    }
    sessions
}

fn connect_many(nodes: &[Broker], name: &str, count: usize) -> Vec<Session> {
    accepted((0..count).map(|index| connect(nodes, name, index)).collect())
}

/// Connects clients until `free` of them are accepted, then checks that further ones are rejected.
fn fill_free_slots(nodes: &[Broker], name: &str, free: usize) -> Vec<Session> {
    let (deadline, mut sessions) = (Instant::now() + TIMEOUT, Vec::new());
    let mut attempts = 0;
    while sessions.len() < free {
        assert!(Instant::now() < deadline, "{name}: {} of {free} were accepted", sessions.len());
        sessions.extend(accepted(vec![connect(nodes, name, attempts)]));
        attempts += 1;
    }
    let extra_sessions = connect_many(nodes, &format!("beyond {name}"), 9).len();
    assert_eq!(extra_sessions, 0, "{name}: more than {free} were accepted");
    sessions
}

/// QTA-5: `mqtt.sessions-limit` counts the sessions of all nodes exactly, however many clients
/// connect at once. A client with a session is never rejected. When a session ends, any node can
/// accept a new one. The sessions of a failed node count until they end.
#[test]
fn the_session_limit_applies_to_the_whole_cluster() {
    let limit = [("MQTT_SESSIONS_LIMIT", "12")];
    let mut nodes = nodes_with(3, &limit, &["missed its heartbeats"]);
    let mut sessions = connect_many(&nodes, "first", 60);
    assert_eq!(sessions.len(), 12);
    fill_free_slots(&nodes, "none", 0);
    // Clients with a persistent session can always reconnect, to any node.
    for session in sessions.iter_mut().filter(|session| session.is_persistent) {
        session.node = (session.node + 1) % 3;
        let connect = Connect::v5(&session.name).persistent();
        session.client = Client::connect(&nodes[session.node], &connect);
        assert!(session.client.session_present);
    }
    fill_free_slots(&nodes, "after reconnects", 0);
    let ending: Vec<Session> = sessions.extract_if(.., |session| !session.is_persistent).collect();
    let freed = ending.len();
    ending.into_iter().for_each(|session| session.client.disconnect());
    sessions.extend(fill_free_slots(&nodes, "after some ended", freed));
    let failed = 2;
    nodes[failed].kill();
    fill_free_slots(&nodes[..failed], "after a node was killed", 0);
    let ended =
        sessions.iter().filter(|session| session.node == failed && !session.is_persistent).count();
    sessions.extend(fill_free_slots(&nodes[..failed], "after the node was declared failed", ended));
    nodes[failed].start_again();
    fill_free_slots(&nodes, "after the node was restarted", 0);
}

/// `mqtt.application-clients-limit` counts the persistent APPLICATION clients of all nodes.
#[test]
fn the_application_client_limit_applies_to_the_whole_cluster() {
    let settings = [
        ("MQTT_APPLICATION_CLIENTS_LIMIT", "3"),
        ("SECURITY_ADMIN_PASSWORD", operator::PASSWORD),
        ("SECURITY_MQTT_BASIC_ENABLED", "true"),
    ];
    let nodes = nodes_with(2, &settings, &[]);
    Operator::login(&nodes[0]).application_user();
    let other = Operator::login(&nodes[1]);
    nodes[1].eventually("the credential is known to every node", |_| {
        other.get("/api/mqtt/client/credentials?pageSize=10").ok()["totalElements"] == 1
    });
    let connect_app = |index: usize| {
        let (name, node) = (format!("app {index}"), index % 2);
        let connect = Connect::v5(&name).user("app").persistent();
        let mut client = Client::open(&nodes[node], Level::V5);
        client.send(&connect.bytes());
        Session { name, is_persistent: true, node, client }
    };
    let mut sessions = accepted((0..20).map(connect_app).collect());
    assert_eq!(sessions.len(), 3);
    // Clients without a persistent session do not count.
    Client::connect(&nodes[1], &Connect::v5("not persistent").user("app")).disconnect();
    let first = sessions.remove(0);
    drop(first.client);
    assert!(
        accepted(vec![connect_app(20), connect_app(21)]).is_empty(),
        "an offline session must count towards the limit"
    );
    let clean = Connect::v5(&first.name).user("app");
    Client::connect(&nodes[1 - first.node], &clean).disconnect();
    let (deadline, mut attempts) = (Instant::now() + TIMEOUT, 22);
    while accepted(vec![connect_app(attempts)]).is_empty() {
        assert!(Instant::now() < deadline, "the session was not removed");
        attempts += 1;
    }
    assert!(accepted(vec![connect_app(50), connect_app(51)]).is_empty(), "limit exceeded");
}
