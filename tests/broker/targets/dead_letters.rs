//! Dead letters last, however many there are.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::{self, QOS_1};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level};

use super::{accepting, create, draft, posts, status, url_of};
use crate::ctl_command::Ctl;

/// More than the list holds.
const FLOOD: usize = 9000;

/// An integration that rejects every payload that is not a JSON object.
fn strict(topic: &str, service: &HttpService) -> Value {
    let client = json!({ "requestFormat": "JSON_LINES" });
    let settings = json!({ "fields": { "*": "payload" }, "clientConfiguration": client });
    draft(topic, &url_of(service), settings)
}

/// Publishes the numbers below [`FLOOD`], between objects that show that the target works.
fn flood(meter: &mut Client, topic: &str) {
    for first in (0..FLOOD).step_by(500) {
        let (mut packets, mut ids) = (Vec::new(), Vec::new());
        for number in first..first + 500 {
            let object = (number % 5 == 4).then(|| "{}".to_owned());
            for payload in [format!("reading {number}")].into_iter().chain(object) {
                let id = meter.fresh_id();
                packets.extend(wire::publish(Level::V5, QOS_1, topic, id, &[], payload));
                ids.push(id);
            }
        }
        meter.send(&packets);
        meter.expect_acks(AckKind::Puback, ids);
    }
}

fn await_rejected(broker: &Broker, operator: &Operator, path: &str, count: usize) {
    broker.eventually("all are rejected", |_| {
        let status = status(operator, path);
        status["rejected"] == count && status["lagMessages"] == 0
    });
}

fn change(operator: &Operator, path: &str, setting: &str, value: Value) {
    let mut integration = operator.get(path).ok();
    integration["configuration"][setting] = value;
    operator.post("/api/integration?check=false", &integration).ok();
}

fn resend(operator: &Operator, path: &str) -> Value {
    operator.post(&format!("{path}/dead-letters/send"), &json!({})).ok()
}

/// The text payloads that the service has received.
fn texts(service: &HttpService) -> Vec<String> {
    let requests = posts(service);
    let lines = requests.iter().flat_map(|request| request.body.lines());
    let messages = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
    messages.filter_map(|message| message["payload"].as_str().map(str::to_owned)).collect()
}

/// INT-3
#[test]
fn a_flood_of_rejections_discards_no_dead_letter() {
    let service = accepting();
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &strict("t", &service));
    Client::connect(&broker, &Connect::v5("shop")).publish("t", "order", 1);
    flood(&mut Client::connect(&broker, &Connect::v5("meter")), "t");
    await_rejected(&broker, &operator, &path, FLOOD + 1);
    let counts = status(&operator, &path);
    assert!(counts["sent"] == FLOOD / 5 && counts["lost"] == 0, "{counts}");

    broker.restart();
    let operator = Operator::login(&broker);
    let integration = operator.get(&path).ok();
    assert_eq!(integration["deadLetters"], FLOOD + 1);
    assert!(integration["unlistedDeadLetters"].as_u64() > Some(0), "{integration}");
    let found = operator.get(&format!("{path}/dead-letters?textSearch=shop")).ok();
    assert_eq!(found["totalElements"], 1);

    change(&operator, &path, "fields", Value::Null);
    let expected = json!({ "count": FLOOD + 1, "rejected": 0, "excluded": 0 });
    assert_eq!(resend(&operator, &path), expected);
    let expected = (0..FLOOD).map(|number| format!("reading {number}")).chain(["order".to_owned()]);
    assert_eq!(BTreeSet::from_iter(texts(&service)), BTreeSet::from_iter(expected));
    assert_eq!(operator.get(&path).ok()["deadLetters"], 0);
}

/// INT-3
#[test]
fn unlisted_letters_of_a_deleted_tenant_are_not_sent() {
    let service = accepting();
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.credential("backend", &json!({ "userName": "backend" }));
    operator.tenant("east");
    let path = create(&operator, &strict("east/t", &service));
    flood(&mut Client::connect(&broker, &Connect::v5("meter").user("backend")), "east/t");
    await_rejected(&broker, &operator, &path, FLOOD);
    assert_eq!(operator.delete("/api/tenants/east").status, 202);
    broker.eventually("east is gone", |_| operator.get("/api/tenants/east").status == 404);

    change(&operator, &path, "fields", Value::Null);
    assert_eq!(resend(&operator, &path)["count"], 0);
    assert_eq!(texts(&service), [] as [String; 0]);
    assert_eq!(operator.get(&path).ok()["deadLetters"], 0);
}

/// INT-3
#[test]
fn a_resend_keeps_the_letters_that_the_condition_excludes() {
    let service = accepting();
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path = create(&operator, &strict("t", &service));
    let mut client = Client::connect(&broker, &Connect::v5("publisher"));
    for payload in ["apple", "pear"] {
        client.publish("t", payload, 1);
    }
    await_rejected(&broker, &operator, &path, 2);
    change(&operator, &path, "fields", Value::Null);
    change(&operator, &path, "condition", json!("payload == 'pear'"));
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    ctl.fails(&["integrations", "dead-letters", "t", "--send"], 1, "1 sent, 1 kept because");
    assert_eq!(resend(&operator, &path), json!({ "count": 0, "rejected": 0, "excluded": 1 }));
    change(&operator, &path, "condition", Value::Null);
    assert_eq!(resend(&operator, &path)["count"], 1);
    assert_eq!(texts(&service), ["pear", "apple"]);
}
