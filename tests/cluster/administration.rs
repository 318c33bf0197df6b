//! The administration API of any node shows and changes the sessions of all nodes (CLU-8).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::programs::Console;
use sluice_harness::support::{
    Broker, Client, Connect, Level, Packet, Will, expect_not_authorized,
};

use crate::nodes::{nodes_with, payloads};

const ADMIN: [(&str, &str); 1] = [("SECURITY_ADMIN_PASSWORD", PASSWORD)];

/// All sessions as a node reports them, without the fields that can differ between nodes.
fn sessions(operator: &Operator) -> BTreeMap<String, Value> {
    let page = operator.get("/api/client-session?pageSize=1000").ok();
    assert_eq!(page["totalElements"], page["data"].as_array().unwrap().len());
    let by_name = |session: &Value| {
        let mut session = session.clone();
        session.as_object_mut().unwrap().remove("lag");
        // The node that holds the connection records its own timestamp, which can differ.
        session.as_object_mut().unwrap().remove("connectedAt");
        (session["clientId"].as_str().unwrap().to_owned(), session)
    };
    page["data"].as_array().unwrap().iter().map(by_name).collect()
}

fn operators(nodes: &[Broker]) -> Vec<Operator> {
    nodes.iter().map(Operator::login).collect()
}

/// CLU-8: sessions, subscriptions and their totals are the same on every node, even while clients
/// connect, disconnect and move.
#[test]
fn every_node_lists_all_sessions() {
    let nodes = nodes_with(3, &ADMIN, &[]);
    let operators = operators(&nodes);
    let mut clients = BTreeMap::new();
    for round in 0..3 {
        for number in 0..24 {
            let name = format!("c{number}");
            let connect = Connect::v5(&name);
            let connect = if number % 2 == 0 { connect.persistent() } else { connect };
            let mut client = Client::connect(&nodes[(number + round) % 3], &connect);
            client.subscribe(format!("t/{number}"), 1);
            // The new connection has replaced the client's previous one on another node.
            drop(clients.remove(&name));
            match (number + round) % 4 {
                0 => client.disconnect(),
                1 => client.reset(),
                _ => drop(clients.insert(name, client)),
            }
        }
    }
    clients.values_mut().for_each(Client::ping);
    let connected = clients.len() as u64;
    // Of the other clients, those with persistent sessions remain.
    let offline = (0..24).filter(|number| number % 2 == 0 && (number + 2) % 4 < 2).count() as u64;
    for (node, operator) in nodes.iter().zip(&operators) {
        node.eventually("the lists are up to date", |_| {
            let totals = operator.get("/api/client-session/info").ok();
            let subscriptions = operator.get("/api/subscription/all?pageSize=1000").ok();
            let totals_match = totals["connectedCount"] == connected
                && totals["disconnectedCount"] == offline
                && subscriptions["totalElements"] == connected + offline;
            totals_match && sessions(operator) == sessions(&operators[0])
        });
        let session = operator.get("/api/client-session?clientId=c2").ok();
        assert_eq!(session["subscriptions"][0]["topicFilter"], "t/2", "{session}");
    }
    for session in sessions(&operators[0]).values() {
        let is_connected = session["connectionState"] == "CONNECTED";
        assert_eq!(is_connected, clients.contains_key(session["clientId"].as_str().unwrap()));
        assert_eq!(session["subscriptionsCount"], 1, "{session}");
        assert_eq!(session["clientIpAdr"].is_string(), is_connected, "{session}");
    }
}

/// Any node can end a connection and remove a session of another node, even if that node has
/// failed. The client gets 0x98, and its Will is published.
#[test]
fn any_node_can_end_a_session() {
    let mut nodes = nodes_with(2, &ADMIN, &["missed its heartbeats"]);
    let operators = operators(&nodes);
    let mut watcher = Client::connect(&nodes[0], &Connect::v5("watcher"));
    watcher.subscribe("w", 1);
    let connect = Connect::v5("client").persistent().will(Will::new("w", "cut").qos(1));
    let mut client = Client::connect(&nodes[1], &connect);
    client.subscribe("t", 1);
    let path_for = |action: &str| format!("/api/client-session/{action}?clientId=client");
    let lookup_status =
        |name: &str| operators[0].get(&format!("/api/client-session?clientId={name}")).status;
    nodes[0].eventually("the other node's session is known", |_| lookup_status("client") == 200);
    assert_eq!(operators[0].delete(&format!("{}&sessionId=1", path_for("disconnect"))).status, 404);
    assert_eq!(operators[0].delete(&path_for("disconnect")).status, 200);
    client.expect_disconnect(&[0x98]);
    assert_eq!(payloads(&mut watcher, 1), ["cut"]);
    assert_eq!(operators[0].delete(&path_for("disconnect")).status, 404, "already disconnected");
    let mut client = Client::connect(&nodes[1], &connect);
    assert!(client.session_present);
    assert_eq!(operators[0].delete(&path_for("remove")).status, 200);
    client.expect_disconnect(&[0x98]);
    assert_eq!(payloads(&mut watcher, 1), ["cut"]);
    assert_eq!(lookup_status("client"), 404);
    let client = Client::connect(&nodes[1], &connect);
    assert!(!client.session_present);
    client.disconnect();
    nodes[0].eventually("the other node's session is known", |_| lookup_status("client") == 200);
    assert_eq!(
        operators[0].delete(&path_for("remove")).status,
        200,
        "an offline session of the other node"
    );
    assert_eq!(lookup_status("client"), 404);
    drop(Client::connect(&nodes[1], &Connect::v5("orphan").persistent()));
    nodes[0].eventually("the other node's session is known", |_| lookup_status("orphan") == 200);
    nodes[1].kill();
    nodes[0].eventually("the session of a failed node can be removed", |_| {
        operators[0].delete("/api/client-session/remove?clientId=orphan").status == 200
    });
    assert_eq!(lookup_status("orphan"), 404);
}

/// SEC-10: every node refuses another user with the same client ID, until an administrator has
/// removed the session.
#[test]
fn a_session_belongs_to_its_user_on_every_node() {
    let env = [ADMIN[0], ("SECURITY_MQTT_BASIC_ENABLED", "true")];
    let nodes = nodes_with(2, &env, &[]);
    let operators = operators(&nodes);
    for name in ["owner", "other"] {
        operators[0].credential(name, &json!({ "userName": name }));
    }
    nodes[1].eventually("the credentials are known", |_| {
        operators[1].get("/api/mqtt/client/credentials").ok()["totalElements"] == 2
    });
    let connect = |user: &str| Connect::v5("c").user(user).persistent();
    let mut client = Client::connect(&nodes[0], &connect("owner"));
    client.subscribe("t", 1);
    nodes.iter().for_each(|node| expect_not_authorized(node, &connect("other")));
    client.publish("t", "live", 1);
    assert_eq!(payloads(&mut client, 1), ["live"]);
    client.ping();
    client.disconnect();
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("other"));
    publisher.publish("t", "queued", 1);
    nodes.iter().for_each(|node| expect_not_authorized(node, &connect("other")));
    let mut client = Client::connect(&nodes[1], &connect("owner"));
    assert_eq!(payloads(&mut client, 1), ["queued"]);
    client.disconnect();
    assert_eq!(operators[0].delete("/api/client-session/remove?clientId=c").status, 200);
    assert!(!Client::connect(&nodes[0], &connect("other")).session_present);
    expect_not_authorized(&nodes[1], &connect("owner"));
}

/// Authorization rules apply to a Will that is published because its client connects to another
/// node.
#[test]
fn rules_apply_to_the_will_of_a_client_that_changes_nodes() {
    let env = [ADMIN[0], ("SECURITY_MQTT_BASIC_ENABLED", "true")];
    let nodes = nodes_with(2, &env, &[]);
    let operators = operators(&nodes);
    operators[0].credential("all", &json!({ "userName": "all" }));
    let id = operators[0].credential("u", &json!({ "userName": "u" }));
    let connect = || Connect::v5("c").user("u").persistent();
    let _old = Client::connect(&nodes[0], &connect().will(Will::new("w", "gone").qos(1)));
    let rules = json!({ "rules": [{ "action": "allow", "filter": "elsewhere" }] });
    operators[0].change_credential(&id, "u", &json!({ "userName": "u", "authRules": rules }));
    let path = format!("/api/mqtt/client/credentials/{id}");
    nodes[1].eventually("the new rules are known", |_| {
        operators[1].get(&path).body.to_string().contains("elsewhere")
    });
    let mut subscriber = Client::connect(&nodes[1], &Connect::v5("s").user("all"));
    subscriber.subscribe("w", 1);
    let _new = Client::connect(&nodes[1], &connect());
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("all"));
    publisher.publish("w", "after", 1);
    assert_eq!(payloads(&mut subscriber, 1), ["after"]);
}

/// SHR-4: any node can create, change and delete a shared subscription entity (a stored definition
/// of a shared group), and shows all members of the group.
#[test]
fn shared_subscription_entities_are_the_same_on_every_node() {
    let without_entity = "MQTT_SHARED_SUBSCRIPTIONS_APP_WITHOUT_ENTITY";
    let env = [ADMIN[0], ("SECURITY_MQTT_BASIC_ENABLED", "true"), (without_entity, "false")];
    let nodes = nodes_with(2, &env, &[]);
    let operators = operators(&nodes);
    let path = format!("/api/mqtt/client/credentials/{}", operators[0].application_user());
    nodes[1].eventually("the credential is known", |_| operators[1].get(&path).status == 200);
    let connect = |node: usize| {
        let id = format!("member{node}");
        Client::connect(&nodes[node], &Connect::v5(id).user("app").persistent())
    };
    let mut members = [connect(0), connect(1)];
    assert_eq!(members.each_mut().map(|member| member.subscribe("$share/g/t", 1)), [0x8F, 0x8F]);
    let subs = "/api/app/shared/subs";
    let body = json!({ "name": "n", "topicFilter": "$share/g/t", "partitions": 3,
        "processingType": "STICKY" });
    let created = operators[0].post(subs, &body).ok();
    let entity_path = format!("{subs}/{}", created["id"].as_str().unwrap());
    nodes[1].eventually("the entity is known", |_| operators[1].get(&entity_path).body == created);
    operators[1].post(subs, &body).refused(409);
    assert_eq!(members.each_mut().map(|member| member.subscribe("$share/g/t", 1)), [1, 1]);
    let members_of = |operator: &Operator| {
        let groups = operator.get("/api/subscription").ok();
        let group = &groups["data"][0];
        let members = group["members"].as_array().cloned().unwrap_or_default();
        let connected = members.iter().filter(|member| member["connected"] == true).count();
        (members.len(), connected, group["processingType"].clone(), group["entityId"].clone())
    };
    for (node, operator) in nodes.iter().zip(&operators) {
        let expected = (2, 2, json!("STICKY"), created["id"].clone());
        node.eventually("the group is known", |_| members_of(operator) == expected);
        operator.delete(&entity_path).refused(409);
    }
    members.iter_mut().for_each(|member| drop(member.unsubscribe(&[b"$share/g/t"])));
    nodes[1].eventually("no client uses the entity", |_| {
        operators[1].delete(&entity_path).status == 200
    });
    nodes[0].eventually("the entity is deleted on every node", |_| {
        operators[0].get(&entity_path).status == 404
    });
}

/// TBMQ-195: blocking a client disconnects it, whichever node it is connected to.
#[test]
fn a_block_disconnects_clients_of_every_node() {
    let nodes = nodes_with(2, &ADMIN, &[]);
    let mut clients: Vec<_> = nodes
        .iter()
        .zip(["a", "b"])
        .map(|(node, id)| Client::connect(node, &Connect::v5(id)))
        .collect();
    let block = json!({ "type": "REGEX", "value": "a|b", "regexMatchTarget": "BY_CLIENT_ID" });
    Operator::login(&nodes[0]).post("/api/blockedClient", &block).ok();
    clients.iter_mut().for_each(|client| client.expect_disconnect(&[0x98]));
}

/// ADM-12: every node reports how many messages wait for a client, even if the client is connected
/// to another node.
#[test]
fn every_node_knows_the_waiting_messages_of_a_client() {
    let nodes = nodes_with(2, &ADMIN, &[]);
    let operators = operators(&nodes);
    let mut client = Client::connect(&nodes[1], &Connect::v5("client").persistent());
    client.subscribe("t", 1);
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("publisher"));
    (0..2).for_each(|_| _ = publisher.publish("t", "m", 1));
    let details = |operator: &Operator| {
        let found = operator.get("/api/client-session/details?clientId=client").body;
        let is_known = found["waitingMessages"] == 2 && found["oldestMessageTs"].is_u64();
        (is_known, found["connection"]["inFlightMessages"].clone())
    };
    let expect = |node: usize, in_flight: Value| {
        nodes[node].eventually("two messages are waiting", |_| {
            details(&operators[node]) == (true, in_flight.clone())
        });
    };
    (0..2).for_each(|node| expect(node, json!(2)));
    client.reset();
    (0..2).for_each(|node| expect(node, Value::Null));
    let session = operators[1].get("/api/client-session?clientId=client").ok();
    assert_eq!(session["lag"], 2, "{session}");
}

/// ADM-1, ADM-3: every node shows the same client events and the same overview, even after the
/// node of a client has failed. The failure is recorded once for each client of the failed node.
#[test]
fn the_history_and_the_overview_are_the_same_on_every_node() {
    let mut nodes = nodes_with(3, &ADMIN, &["missed its heartbeats"]);
    let operators = operators(&nodes);
    let _connected = Client::connect(&nodes[0], &Connect::v5("stays"));
    Client::connect(&nodes[2], &Connect::v5("client")).disconnect();
    let _lost = ["client", "moved"].map(|id| Client::connect(&nodes[2], &Connect::v5(id)));
    let events = |operator: &Operator| operator.get("/api/client-events").ok()["data"].clone();
    let overview = |operator: &Operator| {
        let body = operator.get("/api/overview").ok();
        let text = |node: &Value, name: &str| node[name].as_str().unwrap().to_owned();
        let nodes = body["nodes"].as_array().unwrap().iter();
        let states = nodes.map(|node| (text(node, "nodeId"), text(node, "status")));
        (states.collect::<BTreeMap<_, _>>(), body["totals"]["connections"].clone())
    };
    let expected = |last: &str, connections: u64| {
        let states = [("a", "UP"), ("b", "UP"), ("c", last)];
        let states = states.map(|(node, state)| (node.to_owned(), state.to_owned()));
        (BTreeMap::from(states), json!(connections))
    };
    for (node, operator) in nodes.iter().zip(&operators) {
        node.eventually("all events are known", |_| {
            let found = events(operator);
            found.as_array().unwrap().len() == 5 && found == events(&operators[0])
        });
        node.eventually("the overview shows three running nodes and three connections", |_| {
            overview(operator) == expected("UP", 3)
        });
    }
    let before = events(&operators[0]);
    nodes[2].kill();
    // This client connects again before the other nodes notice the failure.
    let _moved = Client::connect(&nodes[0], &Connect::v5("moved"));
    for (node, operator) in nodes.iter().zip(&operators).take(2) {
        node.eventually("the failure is shown", |_| overview(operator) == expected("DOWN", 2));
        node.eventually("the lost connections are recorded", |_| {
            let found = events(operator);
            let found = found.as_array().unwrap();
            let is_lost = |event: &&Value| event["reason"] == "connection lost: node c failed";
            let lost = found.iter().filter(is_lost).map(|event| event["clientId"].as_str());
            assert!(found.ends_with(before.as_array().unwrap()), "{found:?}");
            lost.collect::<BTreeSet<_>>() == BTreeSet::from([Some("client"), Some("moved")])
                && found.len() == 8
        });
    }
}

/// SYS-1, SYS-2: on every node, `$SYS` shows the clients of all nodes.
#[test]
fn system_topics_show_the_clients_of_all_nodes() {
    let interval = ("MQTT_SYS_TOPICS_INTERVAL_SECONDS", "1");
    let env = [ADMIN[0], ("SECURITY_MQTT_BASIC_ENABLED", "true"), interval];
    let nodes = nodes_with(2, &env, &[]);
    let operator = Operator::login(&nodes[0]);
    let rules = json!({ "rules": [{ "action": "allow", "filter": "$SYS/#" }] });
    operator.credential("u", &json!({ "userName": "u", "authRules": rules }));
    let mut monitor = Client::connect(&nodes[0], &Connect::v5("monitor").user("u"));
    monitor.subscribe("$SYS/brokers/b/clients/#", 1);
    nodes[1].eventually("the credential is known", |_| {
        let mut client = Client::open(&nodes[1], Level::V5);
        client.send(&Connect::v5("first").user("u").bytes());
        matches!(client.recv(), Packet::Connack { code: 0, .. })
    });
    let _device = Client::connect(&nodes[1], &Connect::v5("device").user("u"));
    while monitor.recv_and_ack().topic() != "$SYS/brokers/b/clients/device/connected" {}
    monitor.subscribe("$SYS/broker/clients/connected", 1);
    while monitor.recv_and_ack().payload() != "2" {}
    Client::connect(&nodes[1], &Connect::v5("offline").user("u").persistent()).disconnect();
    for (name, count) in [("disconnected", "1"), ("total", "3")] {
        let topic = format!("$SYS/broker/clients/{name}");
        monitor.subscribe(&topic, 0);
        let mut messages = std::iter::repeat_with(|| monitor.recv_and_ack()).take(40);
        assert!(
            messages.any(|publish| publish.topic() == topic && publish.payload() == count),
            "{topic}"
        );
    }
    assert_eq!(operator.get("/api/overview").ok()["totals"]["sessions"], 3);
}

/// ADM-10, ADM-11: the console of one node shows the cluster, and drains another node.
#[test]
fn the_console_drains_a_node() {
    let console = Console::find();
    let nodes = nodes_with(2, &ADMIN, &[]);
    let connect = Connect::v5("sensor-17").persistent();
    let mut client = Client::connect(&nodes[1], &connect);
    client.subscribe("t", 1);
    console.run(&nodes[0], "cluster", "sensor-17");
    client.expect_disconnect(&[0x9C]);
    Client::connect(&nodes[0], &Connect::v5("publisher")).publish("t", "m", 1);
    assert_eq!(Client::connect(&nodes[0], &connect).recv_and_ack().payload(), "m");
}
