//! Message rules in the REST API, `sluice ctl` and the console.

use std::process::Command;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::{chromium, packages_folder, require, script, text};
use sluice_harness::scenarios::message_rules::rewrite;
use sluice_harness::scenarios::rewrite_moves::device;

use crate::ctl_command::Ctl;

#[test]
fn an_invalid_rule_is_refused_with_its_field_and_changes_nothing() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    operator.post("/api/rules/streams", &json!({ "name": "s", "topic_filter": "#" })).ok();
    let before = operator.get("/api/rules").ok();
    for (kind, rule, reason) in [
        ("rewrite", rewrite("a#", ".", "b"), "rule 1: source_topic: "),
        ("rewrite", rewrite("a", "(", "b"), "re: unclosed group"),
        ("rewrite", rewrite("a", "(?=a)", "b"), "re: look-around"),
        ("rewrite", rewrite("a", "(a{1000}){1000}", "b"), "re: "),
        ("rewrite", rewrite("a", "(a)", "$2"), "dest_topic: the expression has no group $2"),
        ("rewrite", rewrite("a", ".", "b/#"), "dest_topic: "),
        ("rewrite", rewrite("a", ".", "$SYS/b"), "dest_topic: "),
        ("rewrite", rewrite("a", ".", "${user}"), "dest_topic: unknown placeholder"),
        ("rewrite", rewrite("a", ".", "$s/latest/b"), "needs the action subscribe"),
        ("rewrite", json!({ "action": "both" }), "action: unknown variant"),
        ("sender", json!({ "topic": "a" }), "expected `topic_filter`"),
        ("sender", json!(["a"]), "expected a JSON object"),
        ("sender", json!({ "topic_filter": "$share/g/a" }), "topic_filter: "),
        ("streams", json!({ "name": "s", "topic_filter": "a" }), "rule 2: name: "),
        ("streams", json!({ "name": "a/b", "topic_filter": "a" }), "name: "),
        ("auto-subscribe", json!({ "topic": "a", "qos": 3 }), "qos: "),
        ("auto-subscribe", json!({ "topic": "$queue/a", "nl": 1 }), "nl: "),
        ("auto-subscribe", json!({ "topic": "$stream/s" }), "topic: "),
    ] {
        let response = operator.post(&format!("/api/rules/{kind}"), &rule);
        assert!(response.text.contains(reason), "{rule}: {}", response.text);
        response.refused(400);
    }
    let too_many = json!(vec![json!({ "topic": "a" }); 101]).to_string();
    operator.request("PUT", "/api/rules/auto-subscribe", Some(&too_many)).refused(400);
    for path in ["streams/0", "streams/2", "other/1"] {
        operator.delete(&format!("/api/rules/{path}")).refused(404);
    }
    let key = json!({ "name": "viewer", "role": "VIEWER", "expirationTime": null });
    let token = operator.post("/api/api-keys", &key).ok()["key"].as_str().map(str::to_owned);
    let viewer = Operator { token, ..operator };
    viewer.request("PUT", "/api/rules/streams", Some("[]")).refused(403);
    viewer.post("/api/rules/sender", &json!({ "topic_filter": "a" })).refused(403);
    viewer.post("/api/rewrite-change", &json!({})).refused(403);
    viewer.delete("/api/rules/streams/1").refused(403);
    assert_eq!(viewer.get("/api/rules").ok(), before);
}

#[test]
fn ctl_changes_and_tries_rules() {
    let broker = operator::setup().env("HISTORY_MESSAGES_ENABLED", false).start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let run = |line: &str| ctl.run(&Vec::from_iter(["rules"].into_iter().chain(line.split(' '))));
    run("add rewrite old/# ^old/(.+)$ new/${clientid}/$1");
    run("add sender who/#");
    let added = text(&ctl.run_with(&["rules", "add", "streams", "plant", "plant/#"], ""));
    assert!(added.contains("history is off"), "{added}");
    run("add auto-subscribe to/${username} --qos 1");
    let all = run("list");
    assert!(["^old/", "who/#", "plant/#", "to/$"].iter().all(|part| all.contains(part)), "{all}");
    assert!(run("test old/a").contains("refused by rule 1"));
    let saved = run("list rewrite --json");
    run("remove rewrite 1");
    assert!(run("test old/a").contains("unchanged"));

    // Windows PowerShell redirects output as UTF-16.
    let file = broker.folder().join("rules.json");
    let saved = format!("\u{FEFF}{}", saved.replace('\n', "\r\n"));
    std::fs::write(&file, Vec::from_iter(saved.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    ctl.run(&["rules", "set", "rewrite", file.to_str().unwrap()]);
    assert_eq!(run("test old/+ --client-id c"), "subscribe  new/c/+ (rule 1)\n");
    for prefix in ["$delayed/5", "$queue", "$share/g"] {
        let result = run(&format!("test {prefix}/old/a --client-id c"));
        assert!(result.contains(&format!("{prefix}/new/c/a (rule 1)")), "{result}");
    }

    // This list is close to the limit.
    let rule = |number| json!({ "topic_filter": format!("{number:045}") });
    std::fs::write(&file, (0..1000).map(rule).collect::<Value>().to_string()).unwrap();
    ctl.run(&["rules", "set", "sender", file.to_str().unwrap()]);
}

#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn the_console_changes_and_tries_rules() {
    let packages = "require.resolve('playwright-core')";
    require("node", &["-e", packages]);
    let chromium = chromium();
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    operator.post("/api/rules/rewrite", &rewrite("#", ".", "<b>first")).ok();
    let _clients = [device(&broker, "<i>pump", &["old/7"]), device(&broker, "logger", &["+/7"])];
    let output = Command::new("node")
        .arg(script("rules_console.js"))
        .args([&format!("http://{}/", broker.http_address()), PASSWORD, chromium])
        .env("NODE_PATH", packages_folder().join("node_modules"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let rules = operator.get("/api/rules").ok();
    assert_eq!(rules["rewrite"], json!([rewrite("old/#", "^old/(.+)", "edited/$1")]));
    let subscription = json!({ "topic": "to/all", "qos": 1, "rh": 0, "rap": 0, "nl": 0 });
    assert_eq!(rules["auto-subscribe"], json!([subscription]));
}
