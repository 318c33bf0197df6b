//! Subscriptions follow the rewrite rules, on a single node and in a cluster. Devices connect to
//! `a`, and the rules change on `b`. Each case begins and ends without rewrite rules.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use serde_json::{Value, json};

use super::message_rules::{expect, rewrite, set};
use crate::operator::Operator;
use crate::support::{Broker, Client, Connect, Will};

pub fn run_all(a: &Broker, b: &Broker) {
    let admin = Operator::login(b);
    queued_messages_keep_their_topics(a, b, &admin);
    no_message_is_lost_under_traffic(a, b, &admin);
    a_group_keeps_its_backlog(a, b, &admin);
    the_preview_names_what_stays(a, b, &admin);
    a_rewritten_replay_has_the_clients_topics(a, b, &admin);
}

/// A rule that replaces the first level.
pub fn rename(old: &str, new: &str) -> Value {
    rewrite(&format!("{old}/#"), &format!("^{old}/(.+)$"), &format!("{new}/$1"))
}

pub fn change(admin: &Operator, edit: &Value) -> Value {
    admin.post("/api/rewrite-change", edit).ok()
}

pub fn device(node: &Broker, id: &str, filters: &[&str]) -> Client {
    subscribed(node, &Connect::v311(id).persistent(), filters)
}

fn subscribed(node: &Broker, connect: &Connect, filters: &[&str]) -> Client {
    let mut client = Client::connect(node, connect);
    filters.iter().for_each(|filter| assert_eq!(client.subscribe(filter, 1), 1, "{filter}"));
    client
}

pub fn await_filters(node: &Broker, admin: &Operator, id: &str, expected: &[&str]) {
    node.eventually(&format!("{id} has {expected:?}"), |_| {
        let session = admin.get(&format!("/api/client-session?clientId={id}")).body;
        let all = session["subscriptions"].as_array().into_iter().flatten();
        let mut filters = Vec::from_iter(all.filter_map(|it| it["topicFilter"].as_str()));
        filters.sort_unstable();
        filters == expected
    });
}

fn await_event(node: &Broker, admin: &Operator, id: &str, text: &str) {
    let path = format!("/api/client-events?clientId={id}");
    node.eventually(text, |_| admin.get(&path).text.contains(text));
}

/// Creates a user who may use all topics but these.
pub fn restricted_user(admin: &Operator, name: &str, denied: &[&str]) -> Connect {
    let rules = denied.iter().map(|filter| ("deny", *filter)).chain([("allow", "#")]);
    let rule = |(action, filter)| json!({ "action": action, "operation": "all", "filter": filter });
    let rules = json!({ "rules": rules.map(rule).collect::<Value>() });
    admin.credential(name, &json!({ "userName": name, "authRules": rules }));
    Connect::v311(name).user(name).persistent()
}

fn queued_messages_keep_their_topics(a: &Broker, b: &Broker, admin: &Operator) {
    let mut sender = Client::connect(b, &Connect::v5("gate-sender"));
    sender.subscribe("yard/1/open", 1);
    sender.retain("yard/1/open", "retained");
    expect(&mut sender, "yard/1/open");
    sender.unsubscribe(&[b"yard/1/open"]);
    let mut online = device(a, "gate-on", &["gate/+/open"]);
    device(a, "gate-off", &["gate/+/open"]).disconnect();
    let edits = [
        ("POST", "", Some(rename("gate", "yard")), "yard/+/open"),
        ("PUT", "", Some(json!([rename("gate", "dock/n")])), "dock/n/+/open"),
        ("DELETE", "/1", None, "gate/+/open"),
    ];
    for (method, suffix, body, filter) in &edits {
        let body = body.as_ref().map(Value::to_string);
        let reply = admin.request(method, &format!("/api/rules/rewrite{suffix}"), body.as_deref());
        await_filters(b, admin, "gate-off", &[filter]);
        assert!(reply.text.contains("sluice-moved: 2"), "{}", reply.text);
        sender.publish("gate/1/open", method, 1);
        assert_eq!(expect(&mut online, "gate/1/open").payload(), *method);
    }
    let mut offline = device(b, "gate-off", &[]);
    for (method, ..) in edits {
        assert_eq!(expect(&mut offline, "gate/1/open").payload(), method);
    }
    await_event(b, admin, "gate-off", "moved to yard/+/open by rewrite rule 1 (gate/#)");
    await_event(b, admin, "gate-on", "because rewrite rule 1 (gate/#) no longer applies");
    online.subscribe("yard/#", 1);
    assert!(expect(&mut online, "yard/1/open").retain);
}

/// Also stops the other threads if a test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

fn no_message_is_lost_under_traffic(a: &Broker, b: &Broker, admin: &Operator) {
    let (stop, rounds) = (&AtomicBool::new(false), &[(); 2].map(|()| AtomicUsize::new(0)));
    thread::scope(|scope| {
        let _stop = SetOnDrop(stop);
        for (line, (here, there)) in [(a, b), (b, a)].into_iter().enumerate() {
            let topic = format!("belt/{line}");
            let mut sender = Client::connect(here, &Connect::v5(""));
            let mut newcomer = Client::connect(there, &Connect::v5(""));
            let mut readers = [
                device(there, &format!("belt-{line}"), &[&topic]),
                device(here, &format!("belt-worker-{line}"), &[&format!("$share/g/{topic}")]),
            ];
            scope.spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    let round = rounds[line].fetch_add(1, Ordering::SeqCst);
                    let payloads = Vec::from_iter((0..5).map(|number| format!("{round}.{number}")));
                    newcomer.subscribe(&topic, 1);
                    payloads.iter().for_each(|it| assert_eq!(sender.publish(&topic, it, 1), 0));
                    for (reader, is_group) in
                        readers.iter_mut().zip([false, true]).chain([(&mut newcomer, false)])
                    {
                        let mut got =
                            Vec::from_iter((0..5).map(|_| expect(reader, &topic).payload()));
                        // The old and the new group share no order.
                        if is_group {
                            got.sort();
                        }
                        assert_eq!(got, payloads);
                    }
                    assert_eq!(newcomer.unsubscribe(&[topic.as_bytes()]), [0]);
                }
            });
        }
        for list in [json!([rename("belt", "x")]), json!([rename("belt", "y/z")]), json!([])] {
            admin.request("PUT", "/api/rules/rewrite", Some(&list.to_string())).ok();
            for count in rounds {
                let seen = count.load(Ordering::SeqCst);
                a.eventually("messages still arrive", |_| count.load(Ordering::SeqCst) > seen + 1);
            }
        }
    });
    for line in 0..2 {
        await_filters(b, admin, &format!("belt-{line}"), &[&format!("belt/{line}")]);
        let id = format!("belt-worker-{line}");
        Client::connect(b, &Connect::v311(&id)).disconnect();
    }
}

fn a_group_keeps_its_backlog(a: &Broker, b: &Broker, admin: &Operator) {
    let (old, new) = ("$share/crew/job/#", "$share/crew/task/#");
    device(a, "crew", &[old]).disconnect();
    let mut sender = Client::connect(b, &Connect::v5(""));
    sender.publish("job/1", "", 1);
    let report = change(admin, &json!({ "add": rename("job", "task") }));
    assert_stays(&report, "GROUP", "crew", "backlog");
    sender.publish("job/2", "", 1);
    let mut member = device(a, "crew", &[old]);
    let mut topics = [(); 2].map(|()| member.recv_and_ack().topic());
    topics.sort();
    assert_eq!(topics, ["job/1", "job/2"]);
    b.eventually("the group is drained", |_| change(admin, &json!({}))["stayingCount"] == 0);
    await_filters(b, admin, "crew", &[new]);
    member.unsubscribe(&[old.as_bytes()]);
    change(admin, &json!({ "remove": 1 }));
}

#[track_caller]
pub fn assert_stays(report: &Value, kind: &str, name: &str, reason: &str) {
    let is_it = |it: &Value| {
        it["kind"] == kind && it["name"] == name && it["reason"].as_str().unwrap().contains(reason)
    };
    assert!(report["staying"].as_array().unwrap().iter().any(is_it), "{name}: {report:#}");
}

fn the_preview_names_what_stays(a: &Broker, b: &Broker, admin: &Operator) {
    let denied = restricted_user(admin, "denied", &["farm/#"]);
    let configuration =
        json!({ "topicFilters": ["barn/+/milk"], "clientConfiguration": { "topicName": "copy" } });
    let body = json!({ "name": "dairy", "type": "REPUBLISH", "configuration": configuration });
    admin.post("/api/integration", &body).ok();
    set(a, b, "streams", &json!([{ "name": "cows", "topic_filter": "barn/#" }]));
    let mut clients = [
        Client::connect(a, &Connect::v5("dying").will(Will::new("barn/1/gone", ""))),
        subscribed(a, &Connect::v5("sees-all"), &["#"]),
        subscribed(a, &denied, &["barn/1/door"]),
        device(a, "wide", &["+/1/door"]),
        device(a, "both", &["barn/+/door", "farm/1/#"]),
        device(b, "plain", &["barn/1/door", "barn/#"]),
    ];
    clients[0].publish("$delayed/9000/barn/1/door", "", 1);
    let edit = json!({ "add": rename("barn", "farm") });
    let preview = |edit: &Value| admin.post("/api/rewrite-preview", edit).ok();
    b.eventually("all are known", |_| preview(&edit)["stayingCount"].as_u64() >= Some(9));
    assert_eq!(admin.get("/api/rules/rewrite").ok(), json!([]));
    await_filters(b, admin, "plain", &["barn/#", "barn/1/door"]);
    for report in [preview(&edit), change(admin, &edit)] {
        assert_stays(&report, "INTEGRATION", "dairy", "rewrite rule 1");
        assert_stays(&report, "STREAM", "cows", "rewrite rule 1");
        assert_stays(&report, "SUBSCRIPTION", "wide", "outside this filter");
        assert_stays(&report, "SUBSCRIPTION", "both", "collides");
        assert_stays(&report, "SUBSCRIPTION", "denied", "topic rules");
        assert_stays(&report, "PUBLISHER", "denied", "topic rules");
        assert_stays(&report, "CREDENTIAL", "denied", "farm/#");
        assert_stays(&report, "WILL", "dying", "keeps this topic");
        assert_stays(&report, "DELAYED_MESSAGE", "dying", "keeps this topic");
        assert!(report["movedCount"] == 2 && report["stayingCount"] == 9, "{report:#}");
    }
    await_filters(b, admin, "plain", &["farm/#", "farm/1/door"]);
    await_filters(b, admin, "both", &["barn/+/door", "farm/1/#"]);
    await_event(b, admin, "denied", "not moved from barn/1/door by rewrite rule 1");
    assert_stays(&change(admin, &json!({ "remove": 1 })), "SUBSCRIPTION", "both", "no longer");

    let narrow = json!({ "add": rewrite("barn/#", "^barn/([^/]+)$", "farm/$1") });
    assert_stays(&preview(&narrow), "SUBSCRIPTION", "plain", "wider than the rule");
    let shorter = preview(&json!({ "add": rewrite("farm/#", "^farm/[^/]+/(.+)$", "farm/$1") }));
    assert_stays(&shorter, "SUBSCRIPTION", "both", "wider than the client's");
    assert!(shorter["warnings"][0].as_str().unwrap().contains("matches the source"), "{shorter}");
}

fn a_rewritten_replay_has_the_clients_topics(a: &Broker, b: &Broker, admin: &Operator) {
    admin.request("PUT", "/api/history", Some(r#"{"enabled":true}"#)).ok();
    let user = restricted_user(admin, "flow", &["diary/secret", "then/diary/hidden"]);
    set(a, b, "streams", &json!([{ "name": "diary", "topic_filter": "diary/#" }]));
    let mut rule = rename("then", "$s/earliest");
    rule["action"] = "subscribe".into();
    set(a, b, "rewrite", &json!([rule]));
    let mut sender = Client::connect(b, &Connect::v5(""));
    for topic in ["diary/secret", "diary/hidden", "diary/a/1"] {
        sender.publish(topic, "", 1);
    }
    let mut flow = subscribed(a, &user, &["diary/live", "then/diary/#"]);
    expect(&mut flow, "then/diary/a/1");
    for refused in ["then/diary/secret", "then/diary/hidden", "then/other"] {
        assert_eq!(flow.subscribe(refused, 1), 0x80, "{refused}");
    }
    sender.publish("diary/live", "", 1);
    let mut topics = [(); 2].map(|()| flow.recv_and_ack().topic());
    topics.sort();
    assert_eq!(topics, ["diary/live", "then/diary/live"]);
    flow.disconnect();
    sender.publish("diary/later", "", 1);
    // Earlier messages can arrive again.
    let mut flow = Client::connect(b, &user);
    while flow.recv_and_ack().topic() != "then/diary/later" {}
    assert_stays(&change(admin, &json!({ "remove": 1 })), "SUBSCRIPTION", "flow", "replay");
}

pub fn a_fleet_moves(nodes: &[Broker], size: usize) {
    const THREADS: usize = 20;
    thread::scope(|scope| {
        for first in 0..THREADS {
            let node = &nodes[first % nodes.len()];
            scope.spawn(move || {
                for number in (first..size).step_by(THREADS) {
                    device(node, &format!("van-{number}"), &[&format!("van/{number}")])
                        .disconnect();
                }
            });
        }
    });
    let admin = Operator::login(&nodes[0]);
    let report = change(&admin, &json!({ "add": rename("van", "fleet") }));
    assert!(report["movedCount"] == size && report["warnings"] == json!([]), "{report}");
    assert_eq!(admin.post("/api/rewrite-preview", &json!({})).ok()["movedCount"], 0);
    Client::connect(&nodes[0], &Connect::v5("")).publish("fleet/99", "", 1);
    expect(&mut device(&nodes[0], "van-99", &[]), "van/99");
}
