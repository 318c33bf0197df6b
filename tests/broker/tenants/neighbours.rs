//! A busy tenant without quotas leaves a part of each shared resource to the others.

use std::assert_matches;
use std::sync::mpsc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::{column, flood};
use sluice_harness::scenarios::payloads::{Hook, decoded};
use sluice_harness::scenarios::tenant_quotas::Site;
use sluice_harness::support::{Broker, Client, Connect, Level, Packet};

use super::administrators::{account, key};

/// Alias 1 is the Int32 `A`.
const BIRTH: &str = "\x12\x07\x0a\x01A\x10\x01\x20\x03";
/// Alias 1 has the value 7.
const DATA: &str = "\x12\x04\x10\x01\x50\x07";

fn clients(nodes: &[Broker]) -> [Client; 2] {
    ["acme", "globex"].map(|name| Site::create(nodes, name, &json!({})).connect(0, "c"))
}

/// With a prefix, a birth gets no certificate.
fn sparkplug(kind: &str, node: usize, payload: &str) -> (String, String) {
    (format!("x/spBv1.0/g/{kind}/{node}"), payload.to_owned())
}

fn audit_targets(operator: &Operator) -> Vec<Value> {
    let (mut targets, mut before) = (Vec::new(), String::new());
    loop {
        let page = operator.get(&format!("/api/audit-log?limit=7{before}")).ok();
        targets.extend(column(&page, "target"));
        let Some(next) = page["next"].as_str() else { return targets };
        before = format!("&before={next}");
    }
}

#[test]
fn the_audit_log_keeps_the_entries_of_others_and_the_newest_of_a_busy_tenant() {
    let mut broker = operator::setup().env("HISTORY_MAX_EVENTS", 200).start();
    let operator = Operator::login(&broker);
    ["acme", "globex"].into_iter().for_each(|name| operator.tenant(name));
    let mut callers = [account(&broker, &operator, "acme"), key(&operator, "globex"), operator];
    let publish = |by: &Operator, topic: &str| {
        by.post("/api/mqtt/publish", &json!({ "topic": topic, "qos": 0 }));
    };
    for round in ["first", "second"] {
        let [acme, globex, operator] = &callers;
        broker.eventually("the log is loaded", |_| !audit_targets(operator).is_empty());
        publish(operator, &format!("{round}-operator"));
        publish(globex, &format!("{round}-globex"));
        (0..25).for_each(|number| publish(acme, &format!("{round}-{number}")));
        broker.eventually("only the busy tenant loses entries", |_| {
            let all = Value::from(audit_targets(operator)).to_string();
            let has = |round, name| all.contains(&format!("{round}-{name}"));
            let is_kept = |name| has("first", name) && has(round, name);
            is_kept("operator") && is_kept("globex") && has(round, "24") && !has(round, "10")
        });
        assert!(operator.get("/api/audit-log?type=LOGIN").text.contains("acme/alice"));
        if round == "first" {
            broker.restart();
            callers.iter_mut().for_each(|caller| caller.address = broker.http_address());
        }
    }
}

#[test]
fn the_history_supplies_a_birth_from_before_the_births_of_a_busy_tenant() {
    let nodes = [operator::setup_basic().start()];
    let [mut acme, mut globex] = clients(&nodes);
    flood(&mut globex, 0, [sparkplug("NBIRTH", 0, BIRTH)].into_iter());
    for _ in 0..70 {
        flood(&mut acme, 0, (0..1000).map(|node| sparkplug("NBIRTH", node, BIRTH)));
    }
    flood(&mut globex, 0, [sparkplug("NDATA", 0, DATA)].into_iter());
    let found = decoded(&Operator::login(&nodes[0]), "topicFilter=globex/x/spBv1.0/g/NDATA/0");
    assert_eq!(found[0]["json"]["values"], json!({ "A": 7 }));
}

#[test]
fn an_integration_remembers_births_from_before_the_births_of_a_busy_tenant() {
    let nodes = [operator::setup_basic().env("HISTORY_MESSAGES_ENABLED", false).start()];
    let [mut acme, mut globex] = clients(&nodes);
    let fields = json!({ "json": "payloadJson" });
    let hook = Hook::new(&Operator::login(&nodes[0]), "+/x/#", "levels[4] == 'NDATA'", fields);
    flood(&mut globex, 0, (0..20).map(|node| sparkplug("NBIRTH", node, BIRTH)));
    for node in 0..500 {
        flood(&mut acme, 0, [sparkplug("NBIRTH", node, &"\0".repeat(60_000))].into_iter());
    }
    flood(&mut globex, 0, (0..20).map(|node| sparkplug("NDATA", node, DATA)));
    hook.post(&nodes[0], "resume");
    for body in hook.received(&nodes[0], 20) {
        assert_eq!(body["json"]["values"], json!({ "A": 7 }));
    }
}

#[test]
fn a_login_passes_the_waiting_logins_of_another_tenant() {
    let (release, released) = mpsc::sync_channel(21);
    let released = Mutex::new(released);
    let service = HttpService::start(move |request| {
        let body: Value = serde_json::from_str(&request.body).unwrap();
        if body["clientId"] != "cached" {
            released.lock().recv().ok();
        }
        let rules = json!({ "pubAuthRulePatterns": [], "subAuthRulePatterns": [] });
        (
            200,
            json!({ "result": "success", "tenant": body["tenant"], "authRules": rules })
                .to_string(),
        )
    });
    let broker = operator::setup()
        .env("SECURITY_MQTT_HTTP_ENABLED", true)
        .env("SECURITY_MQTT_HTTP_URL", format!("http://127.0.0.1:{}/", service.port()))
        .env("SECURITY_MQTT_HTTP_TENANT_FIELD", "tenant")
        .env("SECURITY_MQTT_HTTP_MAX_PARALLEL_REQUESTS", 1)
        .start();
    let operator = Operator::login(&broker);
    ["acme", "globex"].into_iter().for_each(|name| operator.tenant(name));
    let round_trip =
        || Client::connect(&broker, &Connect::v5("cached").user("acme:u")).disconnect();
    let clients = Vec::from_iter(["acme:u"; 20].into_iter().chain(["globex:u"]).enumerate().map(
        |(id, user)| {
            round_trip();
            let mut client = Client::open(&broker, Level::V5);
            client.send(&Connect::v5(id.to_string()).user(user).bytes());
            client
        },
    ));
    for _ in &clients {
        round_trip();
        release.send(()).unwrap();
    }
    for mut client in clients {
        assert_matches!(client.recv(), Packet::Connack { code: 0, .. });
    }
    let place = service.requests().iter().position(|it| it.body.contains("globex")).unwrap();
    assert!(place < 15, "{place}");
}

#[test]
fn a_tenant_gets_half_of_an_explicit_limit_on_retained_messages() {
    for (setting, limit) in [("MQTT_RETAIN_MSG_MAX_COUNT", 4), ("MQTT_RETAIN_MSG_MAX_BYTES", 4400)]
    {
        let nodes = [operator::setup_basic().env(setting, limit).allow_log("retain").start()];
        let [mut client, _] = clients(&nodes);
        let codes = ["a", "b", "c", "a"].map(|topic| client.retain(topic, [1; 1000]));
        assert_eq!(codes, [0, 0, 0x97, 0], "{setting}");
    }
}
