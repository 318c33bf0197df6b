//! Logins and messages in the audit log.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};

use super::{logged_in_ctl, with_token};

/// Reads all pages, and sorts the entries, because several can have the same time.
fn entries(operator: &Operator) -> Vec<String> {
    let (mut entries, mut before) = (Vec::<Value>::new(), String::new());
    loop {
        let page = operator.get(&format!("/api/audit-log?limit=2{before}")).ok();
        entries.extend_from_slice(page["data"].as_array().unwrap());
        let Some(next) = page["next"].as_str() else { break };
        before = format!("&before={next}");
    }
    assert!(entries.iter().rev().is_sorted_by_key(|entry| entry["time"].as_u64()), "{entries:?}");
    let line = |entry: &Value| {
        assert_eq!(entry["address"], "127.0.0.1");
        ["type", "username", "action", "target"].map(|name| entry[name].as_str().unwrap()).join("|")
    };
    let mut lines: Vec<String> = entries.iter().map(line).collect();
    lines.sort();
    lines
}

#[test]
fn logins_and_messages_are_recorded_without_secrets() {
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for username in ["admin", "a password in the wrong field"] {
        let login = json!({ "username": username, "password": "wrong" });
        operator.post("/api/auth/login", &login).refused(401);
    }
    let key = json!({ "name": "ci", "role": "ADMINISTRATOR", "expirationTime": null });
    let key = operator.post("/api/api-keys", &key).ok();
    let message = json!({ "topic": "door/open", "payload": "1234" });
    with_token(&broker, key["key"].as_str()).post("/api/mqtt/publish", &message);
    operator.post("/api/auth/logout", &json!({})).ok();
    broker.restart();
    let expected = [
        "CHANGE|admin|API key created|ci (Administrator)",
        "LOGIN|(unknown)|login failed|",
        "LOGIN|admin|logged in|",
        "LOGIN|admin|logged out|",
        "LOGIN|admin|login failed|",
        "PUBLISH|api-key:ci|message published|door/open",
    ];
    let script = with_token(&broker, key["key"].as_str());
    broker.eventually("all entries are loaded", |_| entries(&script).len() >= expected.len());
    assert_eq!(entries(&script), expected);
    let shown = logged_in_ctl(&broker).run(&["audit-log", "--type", "publish"]);
    assert!(shown.contains("door/open") && !shown.contains("logged"), "{shown}");
}

#[test]
fn messages_do_not_displace_changes_and_logins() {
    let broker = operator::setup().env("HISTORY_MAX_EVENTS", 20).start();
    let operator = Operator::login(&broker);
    operator.delete("/api/dropped-messages").ok();
    for number in 0..30 {
        operator.post("/api/mqtt/publish", &json!({ "topic": number.to_string(), "qos": 0 }));
    }
    let expected = [
        "CHANGE|admin|dropped messages cleared|",
        "LOGIN|admin|logged in|",
        "PUBLISH|admin|message published|28",
        "PUBLISH|admin|message published|29",
    ];
    broker.eventually("only older messages are removed", |_| entries(&operator) == expected);
}
