//! Scenarios that run on a single node and in a cluster. In a cluster, the operator uses another
//! node than the clients.

use serde_json::{Value, json};

use crate::operator::Operator;
use crate::support::{AckKind, Broker, Client, Connect, Level, Will, prop, wire};

/// The values at a JSON pointer in the entries of a list.
pub fn column(list: &Value, pointer: &str) -> Value {
    let entries = list["data"].as_array().unwrap().iter();
    entries.map(|entry| entry.pointer(pointer).cloned().unwrap_or_default()).collect()
}

/// Waits for exactly this many events, and returns them, the oldest first.
#[track_caller]
pub fn events(node: &Broker, operator: &Operator, query: &str, count: usize) -> Value {
    let mut found = Value::Null;
    node.eventually(&format!("{query} has {count} events"), |_| {
        found = operator.get(&format!("/api/client-events?{query}")).ok();
        found["data"].as_array().unwrap().len() == count
    });
    found["data"].as_array_mut().unwrap().reverse();
    found
}

/// Creates the users `dev` and `app`, and `meter`, who may use only `m/#` without `m/secret`.
pub fn create_users(node: &Broker) {
    let operator = Operator::login(node);
    operator.credential("dev", &json!({ "userName": "dev" }));
    operator.application_user();
    let rule = |action, filter| json!({ "action": action, "operation": "all", "filter": filter });
    let rules = json!({ "rules": [rule("deny", "m/secret"), rule("allow", "m/#")] });
    operator.credential("meter", &json!({ "userName": "meter", "authRules": rules }));
}

pub fn timeline_and_details(node: &Broker, operator: &Operator) {
    let will = Will::new("m/state", "gone").qos(1).delay(60);
    let connect = Connect::v5("m1").user("meter").persistent().will(will);
    let mut client = Client::connect(node, &connect);
    assert_eq!(["m/#", "m/#", "other"].map(|filter| client.subscribe(filter, 1)), [1, 1, 0x87]);
    let subscribed = events(node, operator, "clientId=m1", 3)["data"][1].clone();
    assert_eq!(subscribed["subscription"], json!({ "topicFilter": "m/#", "qos": 1 }));
    for (topic, allowed) in [("m/1", true), ("m/secret", false)] {
        let found = operator.get(&format!("/api/topics/subscribers?topic={topic}")).ok();
        assert_eq!(column(&found, "/allowed"), json!([allowed]));
        assert_eq!(found["data"][0]["subscribedAt"], subscribed["time"]);
    }

    let details = || operator.get("/api/client-session/details?clientId=m1").ok();
    let before = details();
    assert_eq!(before["credential"], "meter");
    let expected = json!({ "topic": "m/state", "qos": 1, "retain": false, "delaySeconds": 60,
        "payloadSize": 4, "payload": "Z29uZQ==" });
    assert_eq!(before["will"], expected);
    // Each of these packets has 13 bytes.
    client.publish("x/1", "hello", 0);
    client.publish("m/1", "hello", 0);
    client.expect_publish();
    node.eventually("the packets are counted", |_| {
        let (old, new) = (&before["traffic"], &details()["traffic"]);
        let growth = |name: &str| new[name].as_u64().unwrap() - old[name].as_u64().unwrap();
        ["messagesIn", "bytesIn", "messagesOut", "bytesOut"].map(growth) == [2, 26, 1, 13]
    });

    client.unsubscribe(&[b"m/#", b"m/never"]);
    let reason_string = wire::block(Level::V5, &prop::text(0x1F, "battery low"));
    client.send(&wire::frame(0xE0, &[&[0x80], &reason_string[..]].concat()));
    client.expect_close();
    Client::connect(node, &connect).disconnect();
    let _clean = Client::connect(node, &Connect::v5("m1").user("meter"));
    let all = events(node, operator, "clientId=m1", 8);
    let [_, _, denied, unsubscribed, ended, ..] = &all["data"].as_array().unwrap()[..] else {
        panic!("{all}")
    };
    assert_eq!(
        (&denied["type"], &denied["reasonCode"]),
        (&json!("SUBSCRIBE_DENIED"), &json!(0x87))
    );
    assert_eq!(denied["subscription"]["topicFilter"], "other");
    assert_eq!(unsubscribed["type"], "UNSUBSCRIBED");
    assert_eq!(
        ended["reason"],
        r#"client sent DISCONNECT: 0x80 (unspecified error), "battery low""#
    );
    assert_eq!(ended["traffic"]["messagesIn"], 2);
    let connects = events(node, operator, "clientId=m1&type=CONNECTED", 3);
    assert_eq!(column(&connects, "/cleanStart"), json!([false, false, true]));
    assert_eq!(column(&connects, "/sessionPresent"), json!([false, true, false]));
}

/// `user` is also the client ID and the topic.
pub fn emptying_a_queue(node: &Broker, operator: &Operator, user: &str) {
    let connect = Connect::v5(user).user(user).persistent().with(prop::receive_maximum(2));
    let mut client = Client::connect(node, &connect);
    client.subscribe(user, 2);
    let mut publisher = Client::connect(node, &Connect::v5("publisher").user("dev"));
    for (payload, qos) in [("a", 1), ("b", 2), ("c", 1), ("d", 2), ("e", 1)] {
        publisher.publish(user, payload, qos);
    }
    assert_eq!([(); 2].map(|()| client.expect_publish().payload()), ["a", "b"]);
    let path = format!("/api/client-session/queue?clientId={user}");
    node.eventually("all are queued", |_| {
        column(&operator.get(&path).ok(), "/qos") == json!([1, 2, 1, 2, 1])
    });
    let first = operator.get(&format!("{path}&limit=3")).ok();
    let rest = operator.get(&format!("{path}&after={}", first["next"])).ok();
    assert_eq!((column(&rest, "/payload"), &rest["next"]), (json!(["ZA==", "ZQ=="]), &Value::Null));

    assert_eq!(operator.delete(&path).ok(), json!({ "removed": 4, "kept": 1, "hasMore": false }));
    client.expect_disconnect(&[0x98]);
    publisher.publish(user, "new", 1);
    let mut client = Client::connect(node, &connect);
    let received = [(); 2].map(|()| client.recv_and_ack().payload());
    assert_eq!(received, ["b", "new"], "the open QoS 2 exchange and the subscription stay");
    client.disconnect();
    operator.delete("/api/client-session/queue?clientId=publisher").refused(404);
    publisher.ping();
    operator.get(&format!("{path}&limit=0")).refused(400);
}

/// The queue has more than one page, and more messages than reserved packet IDs.
pub fn emptying_a_long_queue(node: &Broker, operator: &Operator, user: &str) {
    const MESSAGES: u16 = 4500;
    let id = format!("long-{user}");
    let connect = Connect::v5(&id).user(user).persistent();
    let mut client = Client::connect(node, &connect);
    client.subscribe(&id, 1);
    let mut publisher = Client::connect(node, &Connect::v311("publisher").user("dev"));
    publisher.publish(&id, "first", 1);
    client.recv_and_ack();
    client.disconnect();
    let packet = |number| wire::publish(Level::V311, wire::QOS_1, &id, number, &[], "old");
    publisher.send(&(1..=MESSAGES).flat_map(packet).collect::<Vec<_>>());
    publisher.expect_acks(AckKind::Puback, 1..=MESSAGES);
    let (path, mut removed) = (format!("/api/client-session/queue?clientId={id}"), 0);
    node.eventually("all are routed and deleted", |_| {
        removed += operator.delete(&path).ok()["removed"].as_u64().unwrap();
        removed == u64::from(MESSAGES)
    });
    let mut client = Client::connect(node, &connect);
    publisher.publish(&id, "new", 1);
    let next = client.recv_and_ack();
    assert_eq!((next.payload().as_str(), next.dup), ("new", false));
    client.disconnect();
}

pub fn sorting_by_backlog(node: &Broker, operator: &Operator) {
    let mut publisher = Client::connect(node, &Connect::v5("publisher").user("dev"));
    let mut without_queue = Client::connect(node, &Connect::v5("s-slow").user("dev"));
    without_queue.subscribe("s-slow", 1);
    for (id, user) in [("s-few", "dev"), ("s-many", "dev"), ("s-app", "app"), ("s-none", "dev")] {
        let mut client = Client::connect(node, &Connect::v5(id).user(user).persistent());
        client.subscribe(id, 1);
        client.disconnect();
    }
    for (topic, count) in [("s-few", 1), ("s-slow", 2), ("s-app", 3), ("s-many", 4)] {
        (0..count).for_each(|_| _ = publisher.publish(topic, "m", 1));
    }
    node.eventually("the largest backlog comes first", |_| {
        let page =
            operator.get("/api/v2/client-session?clientId=s-&sortProperty=lag&sortOrder=DESC");
        column(&page.ok(), "/lag") == json!([4, 3, 2, 1, 0])
    });
}

/// The clients connect to all `nodes` in turn. Each count is compared with the real change.
pub fn counting_affected_clients(nodes: &[Broker], operator: &Operator) {
    let id = operator.credential("fleet", &json!({ "userName": "fleet" }));
    let path = format!("/api/mqtt/client/credentials/{id}");
    for (node, local) in nodes.iter().zip(nodes.iter().map(Operator::login)) {
        node.eventually("the credential is known", |_| local.get(&path).status == 200);
    }
    let connect = |number: usize| {
        let connect = Connect::v5(format!("f{number}")).user("fleet").persistent();
        Client::connect(&nodes[number % nodes.len()], &connect)
    };
    let mut clients = [0, 1, 2].map(connect);
    connect(3).disconnect();
    let mut other = Client::connect(&nodes[0], &Connect::v5("other").user("dev"));
    let count = |selector: Value| {
        let answer = operator.post("/api/affected-clients", &selector).ok();
        assert_eq!(answer["silentNodes"], json!([]));
        answer["clients"].clone()
    };
    nodes[0]
        .eventually("four are connected", |_| count(json!({ "providers": ["MQTT_BASIC"] })) == 4);
    assert_eq!(count(json!({ "credentials": ["fleet"] })), 3);
    assert_eq!(count(json!({ "providers": ["JWT"], "anonymous": true })), 0);
    for filter in ["${clientId}", "${cn}"] {
        let rules =
            json!({ "rules": [{ "action": "deny", "operation": "all", "filter": filter }] });
        assert_eq!(count(json!({ "credentials": ["fleet"], "authRules": rules })), 0);
    }
    let invalid = json!({ "block": { "type": "IP_ADDRESS", "value": "none" } });
    operator.post("/api/affected-clients", &invalid).refused(400);

    let block = json!({ "type": "REGEX", "value": "f[03]", "regexMatchTarget": "BY_CLIENT_ID" });
    assert_eq!(count(json!({ "block": block })), 1);
    let query =
        json!({ "clientId": "f0", "username": "fleet", "operation": "PUBLISH", "topic": "t" });
    assert_eq!(operator.post("/api/access-check", &query).ok()["allowed"], true);
    operator.post("/api/blockedClient", &block).ok();
    clients[0].expect_disconnect(&[0x98]);
    assert_eq!(operator.post("/api/access-check", &query).ok()["allowed"], false);
    operator.change_credential(&id, "fleet", &json!({ "userName": "fleet", "password": "new" }));
    clients[1..].iter_mut().for_each(|client| client.expect_disconnect(&[0x87]));
    other.ping();
    for (client, cause) in [("f0", "the client is blocked"), ("f1", "its password")] {
        let ended = events(&nodes[0], operator, &format!("clientId={client}&type=DISCONNECTED"), 1);
        assert!(ended["data"][0]["reason"].as_str().unwrap().contains(cause), "{ended}");
    }
}

pub fn drops_and_charts_after_a_restart(node: &mut Broker) {
    let drop_one = |node: &Broker| {
        Client::connect(node, &Connect::v5("lonely").user("dev")).publish("nobody", "m", 1);
        node.await_dropped("No subscribers", 1);
    };
    let drops = |operator: &Operator| operator.get("/api/dropped-messages").ok();
    let first_step = |operator: &Operator| {
        let chart = operator.get("/api/timeseries?period=900").ok();
        let index = chart["series"]["connections"].as_array()?.iter().position(Value::is_number)?;
        Some(chart["from"].as_u64()? + index as u64 * chart["stepMs"].as_u64()?)
    };
    let operator = Operator::login(node);
    node.eventually("a step is complete", |_| first_step(&operator).is_some());
    drop_one(node);
    let before = (drops(&operator), first_step(&operator));
    node.restart();
    let operator = Operator::login(node);
    node.eventually("both are loaded", |_| (drops(&operator), first_step(&operator)) == before);
    drop_one(node);
    assert_eq!(column(&drops(&operator), "/count"), json!([2]));
    operator.delete("/api/dropped-messages").ok();
    node.restart();
    drop_one(node);
    assert_eq!(column(&drops(&Operator::login(node)), "/count"), json!([1]));
}
