//! Calls every REST operation as a tenant's administrator. `operations.txt` lists the requests.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use sluice_harness::operator::{Operator, Response};
use sluice_harness::scenarios::message_rules::rewrite;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Level, Will, prop};

use super::administrators::{account, key, login, setup};

const RESPONSE_TOPIC: u8 = 0x08;
/// No response may contain these: the names and payloads of others, also in base64, and global names.
const FOREIGN: [&str; 6] = ["secret", "c2VjcmV0", "globex", "$integration", "$tenant", "acme/"];

/// Gives a tenant the same client IDs and topics as every other. Returns its connected client.
pub(super) fn populate(
    broker: &Broker,
    operator: &Operator,
    tenant: &str,
    payload: &str,
) -> Client {
    operator.tenant(tenant);
    let rules = [("deny", "denied"), ("allow", "#"), ("allow", "$aws/#")];
    let rules = rules.map(|(action, filter)| json!({ "action": action, "filter": filter }));
    let value = json!({ "userName": tenant, "password": "p", "authRules": { "rules": rules } });
    operator.tenant_credential(tenant, "device", &value);
    let mut sleeper = Client::connect(broker, &login(tenant, "sleeper").persistent());
    sleeper.subscribe("plant/#", 1);
    sleeper.disconnect();
    let mut pump =
        Client::connect(broker, &login(tenant, "pump").will(Will::new("pump/gone", payload)));
    pump.subscribe("$share/g/jobs/#", 1);
    for topic in ["plant/7", "$aws/7", "/7"] {
        pump.retain(topic, payload);
    }
    pump.publish_with("old/1", payload, QOS_1, &prop::text(RESPONSE_TOPIC, "answer"));
    pump.publish("$delayed/9000/later", payload, 1);
    assert_eq!(pump.publish("denied", payload, 1), 0x87);
    pump
}

/// Adds a client and an integration outside the tenants, which receive the messages of all.
fn add_outsiders(broker: &Broker, operator: &Operator) -> Client {
    let configuration =
        json!({ "topicFilters": ["#"], "clientConfiguration": { "folder": "all" } });
    let integration = json!({ "name": "archive", "type": "FILE", "enabled": true, "configuration": configuration });
    operator.post("/api/integration", &integration).ok();
    operator.credential("secret", &json!({ "userName": "other", "password": "p" }));
    let excluded = json!({ "enabled": true, "excludedTopics": ["acme/private/#", "secret/#"] });
    operator.request("PUT", "/api/history", Some(&excluded.to_string())).ok();
    let mut backend = Client::connect(broker, &Connect::v5("secret-backend"));
    backend.subscribe("#", 0);
    backend
}

/// Replaces each `{name=value}` or `{name}` in a path.
fn fill(path: &str, replace: fn(&str, &str) -> String) -> String {
    let mut parts = path.split(['{', '}']);
    let mut filled = parts.next().unwrap().to_owned();
    while let Some((parameter, rest)) = parts.next().zip(parts.next()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, "1"));
        filled.extend([&replace(name, value), rest]);
    }
    filled
}

/// Sends the request of one line, and returns its operation.
fn check(broker: &Broker, caller: &Operator, line: &str) -> String {
    let mut parts = line.split(" => ");
    let words = Vec::from_iter(parts.next().unwrap().splitn(4, ' '));
    let (status, method, path) = (words[0], words[1], words[2]);
    broker.eventually(line, |_| {
        let response =
            caller.request(method, &fill(path, |_, value| value.into()), words.get(3).copied());
        let Response { text, .. } = &response;
        assert_eq!(FOREIGN.iter().find(|it| text.contains(**it)), None, "{line}\n{text}");
        assert_eq!(response.status.to_string(), status, "{line}\n{text}");
        let is_complete = parts.clone().all(|expected| text.contains(expected));
        assert!(is_complete || method == "GET", "{line}\n{text}");
        is_complete
    });
    format!("{method} {}", fill(path.split('?').next().unwrap(), |name, _| format!("{{{name}}}")))
}

fn documented_operations(document: &Value) -> BTreeSet<String> {
    let paths = document["paths"].as_object().unwrap().iter();
    BTreeSet::from_iter(paths.flat_map(|(path, item)| {
        item.as_object()
            .unwrap()
            .keys()
            .map(move |method| format!("{} {path}", method.to_uppercase()))
    }))
}

#[test]
fn no_operation_shows_or_changes_anything_of_others() {
    let files = tempfile::tempdir().unwrap();
    let broker = setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let operator = Operator::login(&broker);
    operator.post("/api/rules/rewrite", &rewrite("old/#", "^old/(.+)", "new/$1")).ok();
    let mut backend = add_outsiders(&broker, &operator);
    let _own_pump = populate(&broker, &operator, "acme", "21");
    backend.subscribe("$share/secret/acme/#", 0);
    let mut foreign_pump = populate(&broker, &operator, "globex", "secret");
    backend.publish("acme/plant/news", "hello", 1);
    for topic in ["acme", "acme/", "acme/$secret", "acme2/secret", "plant/7"] {
        backend.retain(topic, "secret");
    }
    backend.publish("$delayed/9000/acme/secret", "secret", 1);
    let mut refused = Client::open(&broker, Level::V5);
    refused.send(&Connect::v5("secret-guest").user("globex").password("wrong").bytes());
    refused.expect_connect_refused(&[0x86]);

    let (own, foreign) = (key(&operator, "acme"), key(&operator, "globex"));
    let mut lines = include_str!("operations.txt").to_owned();
    for (variable, caller, list) in [
        ("@ownCredential", &own, "/api/mqtt/client/credentials"),
        ("@ownDelayed", &own, "/api/delayed-messages"),
        ("@foreignCredential", &foreign, "/api/mqtt/client/credentials"),
        ("@foreignDelayed", &foreign, "/api/delayed-messages"),
        ("@foreignMessage", &foreign, "/api/messages"),
    ] {
        broker.eventually(variable, |_| caller.get(list).ok()["data"][0].is_object());
        lines = lines.replace(variable, caller.get(list).ok()["data"][0]["id"].as_str().unwrap());
    }
    let alice = account(&broker, &operator, "acme");
    let lines = lines.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let called = BTreeSet::from_iter(lines.map(|line| check(&broker, &alice, line)));
    let documented = documented_operations(&operator.get("/v3/api-docs").ok());
    let unclassified = Vec::from_iter(documented.symmetric_difference(&called));
    assert!(unclassified.is_empty(), "update operations.txt: {unclassified:?}");

    foreign_pump.ping();
    for (list, count) in [
        ("client-session", 2),
        ("client-session/queue?clientId=sleeper", 1),
        ("subscription/all", 2),
        ("retained-msg", 3),
        ("delayed-messages", 1),
        ("mqtt/client/credentials", 1),
        ("api-keys", 1),
    ] {
        broker.eventually(list, |_| {
            foreign.get(&format!("/api/{list}")).ok()["data"].as_array().unwrap().len() == count
        });
    }
    the_operator_sees_global_names(&broker, &operator);
}

fn the_operator_sees_global_names(broker: &Broker, operator: &Operator) {
    for (path, expected) in [
        ("v2/client-session?tenant=globex", r#""totalElements":2,"#),
        ("client-session/scan?tenant=globex", r#"[{"id":"$tenant/globex/pump""#),
        ("messages/explain?topic=globex/plant/7", "waiting for $tenant/globex/sleeper"),
        ("messages/explain?topic=globex/old/1", "turned globex/old/1 into globex/new/1"),
        (
            "messages/explain?topic=globex/plant/7&clientId=$tenant/globex/pump",
            "no matching subscription",
        ),
        ("messages/explain?topic=plant/7&clientId=$tenant/globex/sleeper", "outside its tenant"),
        ("audit-log", r#""username":"acme/alice""#),
    ] {
        broker.eventually(path, |_| operator.get(&format!("/api/{path}")).text.contains(expected));
    }
}
