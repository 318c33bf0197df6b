//! The data that the recordings of releases contain from 0.2.0 on: tenants, message rules, delayed
//! messages, schemas, API keys, and the settings that administrators store.
//!
//! The nodes that read it must have a clock that is at least [`DELAY_S`] ahead of the recording.

use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use super::delayed;
use crate::operator::{Operator, PASSWORD};
use crate::support::{Broker, Client, Connect, expect_not_authorized};

pub const DELAY_S: i64 = 3600;
/// Each node that reads a recording tries to connect to this address. No server can have it.
const NOWHERE: &str = "127.0.0.1:0";
/// Nodes store the usage of tenants every five seconds.
const USAGE_SAVED: Duration = Duration::from_secs(7);

fn login(id: &str, user: &str) -> Connect {
    Connect::v5(id).user(user).password(PASSWORD)
}

fn credential(user: &str) -> Value {
    json!({ "userName": user, "password": PASSWORD })
}

/// A persistent session in the tenant `acme`.
fn session(node: &Broker, id: &str) -> Client {
    Client::connect(node, &login(id, "pump").resume().expiry(u32::MAX))
}

fn with_token(node: &Broker, token: &Value) -> Operator {
    Operator { token: token.as_str().map(str::to_owned), ..Operator::anonymous(node) }
}

fn queue_drops(nodes: &[Broker]) -> usize {
    nodes.iter().map(|node| node.dropped("Queue limit exceeded")).sum()
}

pub fn fill(nodes: &[Broker]) {
    let (node, admin) = (&nodes[0], Operator::login(&nodes[0]));
    fill_tenants(node, &admin);
    let mut pump = Client::connect(node, &login("pump", "pump"));
    pump.retain("tokens", create_tokens(node, &admin).to_string());
    pump.retain("reading", [0x08, 21]);
    for (id, filter) in [("moved", "old/+"), ("timer", "timer"), ("full", "full")] {
        let mut client = session(node, id);
        client.subscribe(filter, 1);
        client.disconnect();
    }
    fill_settings(node, &admin);
    pump.publish("old/7", "queued", 1);
    (0..5).for_each(|number| _ = pump.publish("full", number.to_string(), 1));
    node.eventually("the queue overflows", |_| queue_drops(nodes) == 1);

    let revoked = admin.tenant_credential("acme", "revoked", &credential("revoked"));
    for (user, delay_s) in [("revoked", DELAY_S / 2), ("pump", DELAY_S)] {
        let mut client = Client::connect(node, &login("switch", user));
        assert_eq!(client.publish(format!("$delayed/{delay_s}/timer"), user, 1), 0);
    }
    admin.delete(&format!("/api/mqtt/client/credentials/{revoked}")).ok();
    pump.disconnect();
    sleep(USAGE_SAVED);
}

fn fill_tenants(node: &Broker, admin: &Operator) {
    for (tenant, user) in [("acme", "pump"), ("bolt", "drill")] {
        admin.tenant(tenant);
        admin.tenant_credential(tenant, user, &credential(user));
    }
    admin.set_quotas("acme", &json!({ "retainedMessages": 2, "queueLength": 4 }));
    admin.post("/api/tenants/bolt/suspend", &json!({})).ok();
    let alice = json!({
        "username": "alice", "password": PASSWORD, "role": "ADMINISTRATOR", "tenant": "acme",
    });
    admin.post("/api/admin", &alice).ok();
    Operator::login_as(node, "alice", PASSWORD).credential("valve", &credential("valve"));
}

fn create_tokens(node: &Broker, admin: &Operator) -> Value {
    let key = |creator: &Operator, name: &str| {
        let body = json!({ "name": name, "role": "ADMINISTRATOR", "expirationTime": null });
        creator.post("/api/api-keys", &body).ok()["key"].take()
    };
    let child = key(&with_token(node, &key(admin, "parent")), "child");
    let tenant = key(&Operator::login_as(node, "alice", PASSWORD), "script");
    let body = json!({ "username": "admin", "password": PASSWORD, "rotateRefreshToken": true });
    let [valid, replaced] = [(); 2].map(|()| admin.post("/api/auth/login", &body).ok());
    let renew = |tokens: &Value| admin.post("/api/auth/token", tokens).ok();
    // A token counts as replaced once its successor has been used.
    renew(&renew(&replaced));
    json!({ "child": child, "tenant": tenant, "valid": valid, "replaced": replaced })
}

fn fill_settings(node: &Broker, admin: &Operator) {
    let post = |path: &str, body: Value| admin.post(&format!("/api/{path}"), &body).ok();
    let rewrite = json!({
        "action": "all", "source_topic": "old/#", "re": "^old/(.+)$", "dest_topic": "new/$1",
    });
    post("rules/rewrite", rewrite);
    post("rules/sender", json!({ "topic_filter": "new/#" }));
    post("rules/streams", json!({ "name": "news", "topic_filter": "new/#" }));
    post("rules/auto-subscribe", json!({ "topic": "welcome", "qos": 1 }));
    let proto = r#"syntax = "proto3"; message Reading { int32 celsius = 1; }"#;
    post("schemas", json!({ "name": "plant", "files": { "reading.proto": proto } }));
    post(
        "schema-bindings",
        json!({ "topicFilter": "+/reading", "schema": "plant", "messageType": "Reading" }),
    );
    // The provider is disabled, so nothing connects to this URL.
    let database = json!({ "url": format!("redis://{}", node.address()), "convention": "go-auth" });
    post("mqtt/auth/provider", json!({ "type": "DATABASE", "configuration": database }));
    let kafka = json!({ "bootstrapServers": NOWHERE, "kafkaTopics": ["in"], "topicName": "in" });
    let source = json!({
        "name": "commands", "type": "KAFKA_SOURCE", "enabled": false,
        "configuration": { "clientConfiguration": kafka },
    });
    post("integration?check=false", source);
    post("problems/silences", json!({ "id": "tls-failing", "reason": "known" }));
    let url = format!("http://{NOWHERE}/");
    let webhook = json!({ "url": url, "format": "teams", "minSeverity": "critical" });
    admin.request("PUT", "/api/problems/webhook", Some(&webhook.to_string())).ok();
}

fn stored_tokens(node: &Broker) -> Value {
    let mut client = Client::connect(node, &login("reader", "pump"));
    client.subscribe("tokens", 1);
    serde_json::from_str(&client.recv_and_ack().payload()).unwrap()
}

/// Checks the data that expires, so the node's clock must be less than a week ahead of the
/// recording. Call this before [`check`].
pub fn check_recent(node: &Broker, has_token_key: bool) {
    let (admin, tokens) = (Operator::login(node), stored_tokens(node));
    assert_eq!(admin.get("/api/tenants/acme/usage").ok()["days"][0]["messagesIn"], 10);
    // Releases up to 0.3.0 signed with a key that is in their backups, and a backup has no other.
    let status = admin.post("/api/auth/token", &tokens["valid"]).status;
    assert_eq!(status, if has_token_key { 200 } else { 401 });
    admin.post("/api/auth/token", &tokens["replaced"]).refused(401);
}

/// Checks the data that never expires.
pub fn check(nodes: &[Broker]) {
    let (node, admin) = (&nodes[0], Operator::login(&nodes[0]));
    let kafka_topics = "/data/0/configuration/clientConfiguration/kafkaTopics";
    for (path, field, expected) in [
        ("tenants/acme", "/quotas/retainedMessages", json!(2)),
        ("rules/streams", "/0/name", json!("news")),
        ("retained-msg?topicName=acme/reading", "/decoded/json/celsius", json!(21)),
        ("mqtt/auth/provider/DATABASE", "/configuration/convention", json!("go-auth")),
        ("integrations?textSearch=commands", kafka_topics, json!(["in"])),
        ("problems/silences", "/data/0/reason", json!("known")),
        ("problems/webhook", "/format", json!("teams")),
    ] {
        let body = admin.get(&format!("/api/{path}")).ok();
        assert_eq!(body.pointer(field), Some(&expected), "{path}: {body}");
    }
    check_access(node, &admin);
    check_messages(nodes);
}

fn check_access(node: &Broker, admin: &Operator) {
    expect_not_authorized(node, &login("drill", "drill"));
    admin.post("/api/tenants/bolt/resume", &json!({})).ok();
    Client::connect(node, &login("drill", "drill"));

    let tokens = stored_tokens(node);
    for own in [Operator::login_as(node, "alice", PASSWORD), with_token(node, &tokens["tenant"])] {
        own.get("/api/retained-msg?topicName=reading").ok();
        own.get("/api/settings").refused(403);
    }
    let child = with_token(node, &tokens["child"]);
    child.get("/api/settings").ok();
    admin.delete("/api/api-keys?name=parent").ok();
    child.get("/api/settings").refused(401);
}

fn check_messages(nodes: &[Broker]) {
    let node = &nodes[0];
    let mut valve = Client::connect(node, &login("valve", "acme:valve"));
    valve.publish("welcome", "subscribed", 1);
    assert_eq!(valve.recv_and_ack().payload(), "subscribed");

    valve.publish("old/7", "end", 1);
    let mut moved = session(node, "moved");
    for (payload, sender) in [("queued", "pump"), ("end", "valve")] {
        let message = moved.recv_and_ack();
        assert_eq!((message.topic(), message.payload()), ("old/7".into(), payload.into()));
        assert!(message.properties.user().contains(&("$clientid".into(), sender.into())));
    }

    // The message of the deleted credential was due first.
    let mut timer = session(node, "timer");
    assert_eq!(timer.recv_and_ack().payload(), "pump");
    delayed::waiting(node, 0);
    valve.publish("timer", "end", 1);
    assert_eq!(timer.recv_and_ack().payload(), "end");

    let before = queue_drops(nodes);
    valve.publish("full", "5", 1);
    node.eventually("the queue keeps its limit", |_| queue_drops(nodes) > before);
    let mut full = session(node, "full");
    assert_eq!([(); 4].map(|()| full.recv_and_ack().payload()), ["2", "3", "4", "5"]);
}
