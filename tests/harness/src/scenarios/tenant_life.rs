//! The life of the tenant `acme`, beside `acme2`, whose names start alike. The functions build on
//! each other. `first` is the node that deletes tenants.

use std::assert_matches;
use std::path::Path;

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD};
use crate::scenarios::delayed::waiting;
use crate::support::wire::QOS_1;
use crate::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Will, expect_not_authorized, wire,
};

const ACME: &str = "/api/tenants/acme";
/// More than the broker deletes at once.
const RETAINED: u16 = 300;

/// While `trigger` exists, the node crashes in the middle of a deletion.
pub fn settings(trigger: Option<&Path>) -> Vec<(String, String)> {
    let fail_point = trigger.map(|path| format!("tenant.sessions-removed:1:{}", path.display()));
    let common = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_MQTT_BASIC_ENABLED", "true")];
    let all = common.into_iter().chain(fail_point.as_deref().map(|it| ("SLUICE_FAIL_POINT", it)));
    all.map(|(name, value)| (name.into(), value.into())).collect()
}

fn session(user: &str, id: &str) -> Connect {
    Connect::v5(id).user(user).persistent()
}

/// Tries again until the node knows the user, and that its tenant is active.
fn admitted(node: &Broker, user: &str, id: &str) -> Client {
    node.eventually("the user can connect", |node| {
        let mut probe = Client::open(node, Level::V5);
        probe.send(&session(user, id).bytes());
        matches!(probe.recv(), Packet::Connack { code: 0, .. })
    });
    Client::connect(node, &session(user, id))
}

#[track_caller]
fn await_contents(node: &Broker, tenant: &str, expected: &Value) {
    let (operator, path) = (Operator::login(node), format!("/api/tenants/{tenant}/contents"));
    node.eventually(&format!("{tenant} has {expected}"), |_| operator.get(&path).body == *expected);
}

fn filled() -> Value {
    json!({ "sessions": 2, "subscriptions": 2, "retainedMessages": RETAINED + 2,
        "delayedMessages": 1, "credentials": 1, "accounts": 1, "apiKeys": 1 })
}

pub fn a_name_is_given_once_and_takes_nothing_unasked(first: &Broker, second: &Broker) {
    let operators = [first, second].map(Operator::login);
    let create = |name: &str| operators[1].post("/api/tenants", &json!({ "name": name }));
    operators[0].credential("backend", &json!({ "userName": "backend" }));
    let mut backend = Client::connect(first, &session("backend", "$tenant/taken/backend"));
    for topic in ["acme", "acme/$other", "old/state"] {
        assert_eq!(backend.retain(topic, "outside"), 0);
    }
    assert_eq!(backend.publish("$delayed/900/later/on", "m", 1), 0);
    assert_eq!(backend.subscribe("heard/#", 1), 1);
    backend.publish("used/state", "m", 1);
    backend.disconnect();
    waiting(second, 1);
    for name in ["", "a/b", "$SYS", "+", "..", "café", &"x".repeat(65)] {
        create(name).refused(400);
    }
    for (name, status_if_adopted) in
        [("taken", 409), ("old", 200), ("later", 200), ("heard", 200), ("used", 200)]
    {
        create(name).refused(409);
        let adopt = json!({ "name": name, "adoptRetained": true });
        assert_eq!(operators[1].post("/api/tenants", &adopt).status, status_if_adopted, "{name}");
    }
    for name in ["acme", "acme2"] {
        let statuses = at_once(&operators, |index, operator| {
            let body = json!({ "name": name, "quotas": { "connections": 100 + index } });
            operator.post("/api/tenants", &body).status
        });
        assert_matches!(statuses, [200, 409] | [409, 200]);
        for operator in &operators {
            let tenant = operator.get(&format!("/api/tenants/{name}")).ok();
            assert_eq!(tenant["quotas"]["connections"], if statuses[0] == 200 { 100 } else { 101 });
        }
    }
}

fn at_once<T: Send>(all: &[Operator; 2], act: impl Fn(usize, &Operator) -> T + Sync) -> [T; 2] {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| act(1, &all[1]));
        [act(0, &all[0]), other.join().unwrap()]
    })
}

/// Gives both tenants one of everything.
pub fn fill(first: &Broker, second: &Broker) {
    let operator = Operator::login(first);
    for tenant in ["acme", "acme2"] {
        operator.tenant_credential(tenant, "devices", &json!({ "userName": tenant }));
        let account =
            json!({ "username": tenant, "password": PASSWORD, "role": "VIEWER", "tenant": tenant });
        operator.post("/api/admin", &account).ok();
        let key =
            json!({ "name": tenant, "role": "VIEWER", "expirationTime": null, "tenant": tenant });
        operator.post("/api/api-keys", &key).ok();
        let mut worker = admitted(second, tenant, "worker");
        worker.subscribe("orders", 1);
        worker.subscribe("$share/crew/jobs", 1);
        worker.disconnect();
        let will = Will::new("gone", "m").retain().delay(900);
        let mut sensor = Client::connect(first, &session(tenant, "sensor").will(will));
        let retain = |id| wire::publish(Level::V5, QOS_1 | 1, format!("s/{id}"), id, &[], "m");
        for ids in Vec::from_iter(1..=RETAINED).chunks(100) {
            sensor.send(&Vec::from_iter(ids.iter().copied().flat_map(retain)));
            sensor.expect_acks(AckKind::Puback, ids.iter().copied());
        }
        assert_eq!([sensor.retain("state", "m"), sensor.retain("$aws/shadow", "m")], [0, 0]);
        for topic in ["orders", "jobs", "$delayed/900/orders"] {
            assert_eq!(sensor.publish(topic, "before", 1), 0);
        }
        await_contents(second, tenant, &filled());
    }
}

/// Also changes the quotas at the same time, on the other node.
pub fn a_suspension_loses_nothing(first: &Broker, second: &Broker) {
    let operators = [first, second].map(Operator::login);
    let mut sensor = Client::connect(second, &session("acme2", "sensor"));
    at_once(&operators, |index, operator| match index {
        0 => drop(operator.post("/api/tenants/acme2/suspend", &json!({})).ok()),
        _ => operator.set_quotas("acme2", &json!({ "sessions": 50 })),
    });
    sensor.expect_close();
    expect_not_authorized(second, &Connect::v5("worker").user("acme2"));
    let tenant = operators[1].get("/api/tenants/acme2").ok();
    assert!(tenant["state"] == "SUSPENDED" && tenant["quotas"]["sessions"] == 50, "{tenant}");
    let mut backend = Client::connect(first, &Connect::v5("backend").user("backend"));
    assert_eq!(backend.publish("acme2/orders", "meanwhile", 1), 0);
    operators[1].post("/api/tenants/acme2/resume", &json!({})).ok();
    let mut worker = Client::connect(second, &session("acme2", "worker"));
    let mut received = [(); 3].map(|()| worker.recv_and_ack().payload());
    received.sort();
    assert_eq!(received, ["before", "before", "meanwhile"]);
    worker.disconnect();
}

/// The node can crash before it answers.
pub fn begin_deletion(node: &Broker) -> std::net::TcpStream {
    Operator::login(node).start_request("DELETE", ACME, None)
}

pub fn a_later_tenant_inherits_nothing(node: &Broker) {
    let operator = Operator::login(node);
    node.eventually("the tenant is gone", |_| operator.get(ACME).status == 404);
    let past = |tenant| operator.get(&format!("/api/messages?topicFilter={tenant}/orders")).text;
    assert!(!past("acme").contains("acme/orders") && past("acme2").contains("acme2/orders"));
    operator.tenant("acme");
    let contents = operator.get("/api/tenants/acme/contents").ok();
    assert!(contents.as_object().unwrap().values().all(|count| count == 0), "{contents}");
    assert_eq!(operator.get("/api/tenants/acme/usage").ok()["days"], json!([]));
    operator.tenant_credential("acme", "devices", &json!({ "userName": "acme" }));
    let mut worker = Client::connect(node, &session("acme", "worker"));
    assert!(!worker.session_present);
    worker.subscribe("$share/crew/jobs", 1);
    worker.publish("jobs", "new", 1);
    assert_eq!(worker.recv_and_ack().payload(), "new");

    await_contents(node, "acme2", &filled());
    for topic in ["acme", "acme/$other"] {
        operator.get(&format!("/api/retained-msg?topicName={topic}")).ok();
    }
}

/// After the restore of a backup from before the deletion.
pub fn the_first_tenant_is_back(node: &Broker) {
    await_contents(node, "acme", &filled());
    assert!(Operator::login(node).get(ACME).ok()["quotas"]["connections"].is_u64());
    let mut worker = Client::connect(node, &session("acme", "worker"));
    assert_eq!([(); 2].map(|()| worker.recv_and_ack().payload()), ["before"; 2]);
}
