//! The cases that run on a single node and in a cluster. Clients connect to the first node, and the
//! administrator to the last one.

use std::process::Command;

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD, Response};
use crate::support::{Broker, Client, Connect};

pub const SETTINGS: [(&str, &str); 3] = [
    ("SECURITY_ADMIN_PASSWORD", PASSWORD),
    ("SECURITY_MQTT_BASIC_ENABLED", "true"),
    ("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", "3"),
];

fn connect(node: &Broker, connect: Connect) -> Client {
    Client::connect(node, &connect.user("user"))
}

fn meter(node: &Broker, client_id: &str) -> Client {
    Client::connect(node, &Connect::v311(client_id).user("meter").persistent())
}

fn session(admin: &Operator, client_id: &str) -> Value {
    admin.get(&format!("/api/client-session?clientId={client_id}")).body
}

fn await_state(node: &Broker, admin: &Operator, client_id: &str, state: &str) {
    node.eventually(state, |_| session(admin, client_id)["connectionState"] == state);
}

fn await_event(node: &Broker, admin: &Operator, client_id: &str, text: &str) {
    let path = format!("/api/client-events?clientId={client_id}");
    node.eventually(text, |_| admin.get(&path).text.contains(text));
}

fn post(admin: &Operator, client_id: &str, subscriptions: &Value) -> Response {
    admin.post(
        "/api/subscription",
        &json!({ "clientId": client_id, "subscriptions": subscriptions }),
    )
}

fn replace(admin: &Operator, client_id: &str, filters: &[&str]) -> Response {
    let list = filters.iter().map(|filter| json!({ "topicFilter": filter, "qos": 1 }));
    post(admin, client_id, &list.collect())
}

/// Publishes on each topic, and expects only the last message.
#[track_caller]
fn expect_last(publisher: &mut Client, client: &mut Client, topics: &[&str]) {
    for topic in topics {
        publisher.publish(topic, "", 1);
    }
    assert_eq!(client.recv_and_ack().topic(), topics[topics.len() - 1]);
}

pub fn run_all(nodes: &mut [Broker]) {
    let (node, local) = (&nodes[0], Operator::login(&nodes[0]));
    local.credential("user", &json!({ "userName": "user" }));
    let rule = |action, filter| json!({ "action": action, "operation": "all", "filter": filter });
    let rules = json!({ "rules": [rule("deny", "m/secret"), rule("allow", "m/#")] });
    local.credential("meter", &json!({ "userName": "meter", "authRules": rules }));
    let admin = Operator::login(&nodes[nodes.len() - 1]);
    let publisher = &mut connect(node, Connect::v5("publisher"));
    a_list_replaces_the_subscriptions(publisher, node, &admin);
    a_refused_list_changes_nothing(publisher, node, &admin);
    ctl_changes_one_subscription(publisher, node, &admin);
    the_queue_prefix_is_a_shared_subscription(publisher, node);
    the_timeline_reports_an_unserved_prefix(node, &admin);
    an_offline_member_joins_and_leaves_a_group(publisher, node, &admin);
    a_rewritten_subscription_has_both_names(node, &local);
    rules_subscribe_each_client(publisher, node, &local);
    subscriptions_and_rules_survive_a_crash(&mut nodes[0], &admin);
}

fn a_list_replaces_the_subscriptions(publisher: &mut Client, node: &Broker, admin: &Operator) {
    let mut client = connect(node, Connect::v5("listed"));
    client.subscribe_with(&[(b"own/1", 1), (b"own/2", 1), (b"own/3", 1)], &[]);
    publisher.retain("new/state", "on");
    await_state(node, admin, "listed", "CONNECTED");
    let options = json!({ "noLocal": true, "retainAsPublish": false, "retainHandling": 0 });
    let list = json!([{ "topicFilter": "new/#", "qos": "AT_LEAST_ONCE", "options": options, "subscriptionId": 9 }]);
    assert_eq!(post(admin, "listed", &list).ok()["subscriptions"], list);
    let retained = client.recv_and_ack();
    assert_eq!((retained.retain, retained.properties.subscription_ids()), (true, vec![9]));
    let shown = || session(admin, "listed")["subscriptions"].clone();
    node.eventually("the new list", |_| shown()[0]["topicFilter"] == "new/#");
    post(admin, "listed", &shown()).ok();
    client.publish("new/local", "", 1);
    expect_last(publisher, &mut client, &["own/1", "new/a"]);
}

fn a_refused_list_changes_nothing(publisher: &mut Client, node: &Broker, admin: &Operator) {
    let mut client = meter(node, "strict");
    client.subscribe("m/own", 1);
    await_state(node, admin, "strict", "CONNECTED");
    for filter in ["other", "m/secret", "$queue/other", "m/#/x", "$stream/none"] {
        let response = replace(admin, "strict", &["m/new", filter]);
        assert!(response.text.contains(filter), "{}", response.text);
        response.refused(400);
    }
    replace(admin, "strict", &["m/new", "m/2", "m/3", "m/4"]).refused(400);
    for invalid in [
        json!([{ "topicFilter": "m/new", "qos": 3 }]),
        json!([{ "topicFilter": "m/new", "qos": 1, "subscriptionId": 0 }]),
        json!([{ "topicFilter": "m/new", "qos": 1, "options": { "retainHandling": 3 } }]),
    ] {
        post(admin, "strict", &invalid).refused(400);
    }
    post(admin, "strict", &Value::Null).refused(422);
    replace(admin, "nobody", &["m/new"]).refused(404);
    replace(&Operator::anonymous(node), "strict", &["m/new"]).refused(401);
    expect_last(publisher, &mut client, &["m/new", "m/own"]);
}

fn ctl_changes_one_subscription(publisher: &mut Client, node: &Broker, admin: &Operator) {
    let ctl = |command: &str| {
        let mut ctl = Command::new(crate::programs::sluice());
        ctl.args(["ctl", "clients", command, "typed", "added"])
            .env_clear()
            .env("HOME", node.folder());
        ctl.env("SLUICE_URL", format!("http://{}", admin.address));
        ctl.env("SLUICE_TOKEN", admin.token.as_ref().unwrap()).output().unwrap().status.success()
    };
    let mut client = connect(node, Connect::v311("typed"));
    client.subscribe("kept", 1);
    await_state(node, admin, "typed", "CONNECTED");
    assert!(ctl("subscribe"));
    expect_last(publisher, &mut client, &["added"]);
    assert!(ctl("unsubscribe"));
    expect_last(publisher, &mut client, &["added", "kept"]);
    assert!(!ctl("unsubscribe"), "there is no such subscription");
}

fn the_queue_prefix_is_a_shared_subscription(publisher: &mut Client, node: &Broker) {
    let mut members = [Connect::v5("q5"), Connect::v311("q3")].map(|it| connect(node, it));
    for member in &mut members {
        assert_eq!(member.subscribe("$queue/jobs/+", 1), 1);
    }
    publisher.publish("jobs/1", "", 1);
    publisher.publish("jobs/2", "", 1);
    let [first, second] = &mut members;
    assert_ne!(first.recv_and_ack().topic(), second.recv_and_ack().topic());
    assert_eq!(first.unsubscribe(&[b"$queue/jobs/+"]), [0]);
    expect_last(publisher, second, &["jobs/3"]);
    expect_last(publisher, second, &["jobs/4"]);
    assert_eq!(first.subscribe("$queue/", 1), 0x8F);
    assert_eq!(meter(node, "q").subscribe("$queue/jobs/+", 1), 0x80);
}

fn the_timeline_reports_an_unserved_prefix(node: &Broker, admin: &Operator) {
    assert_eq!(connect(node, Connect::v5("waiting")).subscribe("$exclusive/a", 1), 1);
    let text = "nothing will arrive: Sluice does not serve the prefix $exclusive/";
    await_event(node, admin, "waiting", text);
}

fn an_offline_member_joins_and_leaves_a_group(
    publisher: &mut Client,
    node: &Broker,
    admin: &Operator,
) {
    for client_id in ["leaves", "stays"] {
        meter(node, client_id).disconnect();
        await_state(node, admin, client_id, "DISCONNECTED");
        replace(admin, client_id, &["$share/g/m/jobs"]).ok();
    }
    // PUBACK precedes routing, which could otherwise find "leaves" connected and still a member.
    let mut witness = connect(node, Connect::v5("witness"));
    witness.subscribe("m/jobs", 1);
    publisher.publish("m/jobs", "waited", 1);
    witness.recv_and_ack();
    replace(admin, "leaves", &["m/other"]).ok();
    expect_last(publisher, &mut meter(node, "leaves"), &["m/other"]);
    assert_eq!(meter(node, "stays").recv_and_ack().payload(), "waited");
    await_event(node, admin, "leaves", "UNSUBSCRIBED");
}

fn a_rewritten_subscription_has_both_names(node: &Broker, admin: &Operator) {
    let rule = json!({
        "action": "all", "source_topic": "m/old/#", "re": "^m/old/(.+)$", "dest_topic": "plant/$1"
    });
    admin.post("/api/rules/rewrite", &rule).ok();
    assert_eq!(meter(node, "denied").subscribe("m/old/a", 1), 0x80);
    await_event(node, admin, "denied", "plant/a");
    await_event(node, admin, "denied", "rewritten from m/old/a");

    let mut client = connect(node, Connect::v5("renamed"));
    client.subscribe("m/old/a", 1);
    assert_eq!(session(admin, "renamed")["subscriptions"][0]["requestedFilter"], "m/old/a");
    let change = json!({ "clientId": "renamed", "unsubscribe": ["m/old/a"] });
    admin.post("/api/subscription/change", &change).ok();
    assert_eq!(session(admin, "renamed")["subscriptions"], json!([]));
    await_event(node, admin, "renamed", "removed by an administrator");
}

fn rules_subscribe_each_client(publisher: &mut Client, node: &Broker, admin: &Operator) {
    for topic in ["m/to/${clientid}", "all"] {
        admin.post("/api/rules/auto-subscribe", &json!({ "topic": topic, "qos": 1 })).ok();
    }
    publisher.retain("m/to/pump", "retained");
    let mut pump = meter(node, "pump");
    assert_eq!(pump.recv_and_ack().payload(), "retained");
    expect_last(publisher, &mut pump, &["all", "m/to/valve", "m/to/pump"]);
    await_event(node, admin, "pump", "topic rules do not allow");
    pump.subscribe("m/to/pump", 2);
    pump.disconnect();
    let _resumed = meter(node, "pump");
    assert_eq!(session(admin, "pump")["subscriptions"][0]["qos"], 2);
    // A client ID cannot widen the filter.
    expect_last(publisher, &mut connect(node, Connect::v5("+")), &["m/to/pump", "all"]);
}

fn subscriptions_and_rules_survive_a_crash(node: &mut Broker, admin: &Operator) {
    meter(node, "asleep").disconnect();
    await_state(node, admin, "asleep", "DISCONNECTED");
    replace(admin, "asleep", &["other"]).refused(400);
    replace(admin, "asleep", &["m/+"]).ok();
    node.kill_and_restart();
    let mut publisher = connect(node, Connect::v5("publisher"));
    publisher.publish("m/secret", "", 1);
    publisher.publish("m/queued", "", 1);
    let mut client = meter(node, "asleep");
    assert_eq!(client.recv_and_ack().topic(), "m/queued");
    expect_last(&mut publisher, &mut client, &["m/to/asleep"]);
}
