//! Payloads from Eclipse Tahu, whose aliases change their meaning with each birth.

use std::process::Command;
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::reading::{Hook, decoded};
use crate::operator::Operator;
use crate::programs::{packages_folder, script, text};
use crate::scenarios::browse::{column, ctl, flood};
use crate::support::{Broker, Client, Connect, Level, hex, wire};

#[derive(Clone, Copy)]
enum Sent {
    NodeBirth,
    /// A device's birth, in which alias 1 is the Int16 `Level`.
    AsLevel,
    /// The same for the Int32 `Flow`.
    AsFlow,
    /// Alias 1 has the negative of this value, from 1 to 6.
    Data(usize),
}

use Sent::{AsFlow, AsLevel, Data, NodeBirth};

static PAYLOADS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let metric = |name, kind, value: Value| json!({ "name": name, "type": kind, "value": value });
    let table =
        json!({ "numOfColumns": 1, "columns": ["a"], "types": ["String"], "rows": [["b"]] });
    let mut node = json!([
        metric("Ratio", "Float", json!(0.1)),
        metric("Debt", "Int64", json!(-5)),
        metric("Count", "UInt64", json!(1_u64 << 60)),
        metric("Motor", "Template", json!({ "metrics": [metric("On", "Boolean", json!(false))] })),
        metric("Table", "DataSet", table),
        metric("Old", "Double", json!(1.5)),
    ]);
    node[0]["properties"] = json!({ "unit": { "type": "String", "value": "%" } });
    node[5]["isHistorical"] = true.into();
    let birth = |name, kind| json!([{ "name": name, "alias": 1, "type": kind, "value": 0 }]);
    let mut all = vec![node, birth("Level", "Int16"), birth("Flow", "Int32")];
    all.extend((1..=6).map(|value: i32| json!([{ "alias": 1, "type": "Int32", "value": -value }])));
    let mut command = Command::new("node");
    command.arg(script("sparkplug_payloads.js")).arg(json!(all).to_string());
    let output = command.env("NODE_PATH", packages_folder().join("node_modules")).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    String::from_utf8(output.stdout).unwrap().lines().map(hex).collect()
});

/// Uses one write and QoS 0, so the messages usually get the same time. Later ones get a later time.
fn send(edge: &mut Client, group: &str, messages: &[Sent]) {
    let packets = messages.iter().flat_map(|sent| {
        let (rest, index) = match sent {
            NodeBirth => ("NBIRTH/edge", 0),
            AsLevel => ("DBIRTH/edge/pump", 1),
            AsFlow => ("DBIRTH/edge/pump", 2),
            Data(value) => ("DDATA/edge/pump", 2 + value),
        };
        wire::publish(Level::V5, 0, format!("spBv1.0/{group}/{rest}"), 0, &[], &PAYLOADS[index])
    });
    edge.send(&packets.collect::<Vec<u8>>());
    edge.publish("done", "", 1);
    std::thread::sleep(std::time::Duration::from_millis(2));
}

fn values(decoded: &[Value]) -> Value {
    decoded.iter().map(|it| it["json"]["values"].clone()).collect()
}

fn hook(broker: &Broker, filter: &str) -> Hook {
    let fields = json!({ "json": "payloadJson" });
    Hook::new(&Operator::login(broker), filter, "levels[2] == 'DDATA'", fields)
}

/// Returns a paused integration that gets no births.
pub fn change_aliases(front: &Broker, back: &Broker) -> Hook {
    let hook = hook(back, "spBv1.0/a/DDATA/#");
    let mut edge = Client::connect(front, &Connect::v5("edge"));
    send(&mut edge, "a", &[Data(1), NodeBirth, AsLevel, Data(2), AsFlow, Data(3)]);
    send(&mut edge, "a", &[NodeBirth]);
    send(&mut edge, "a", &[Data(4)]);
    let newest = decoded(&Operator::login(back), "topicFilter=spBv1.0/a/DDATA/%23").remove(0);
    assert_eq!(newest["json"]["metrics"], json!([{ "alias": "1", "intValue": u32::MAX - 3 }]));
    assert_eq!(newest["note"], "metrics whose birth is not known: 1");
    send(&mut edge, "a", &[AsLevel]);
    send(&mut edge, "a", &[Data(5), AsFlow]);
    send(&mut edge, "a", &[Data(6)]);
    hook
}

pub fn each_message_has_its_own_birth(back: &Broker, hook: &Hook) {
    let (admin, topic) = (Operator::login(back), "spBv1.0/a/DDATA/edge/pump");
    let search = |query: &str| decoded(&admin, &format!("topicFilter={topic}&{query}"));
    let expected =
        json!([{}, { "Level": -2 }, { "Flow": -3 }, {}, { "Level": -5 }, { "Flow": -6 }]);
    assert_eq!(values(&search("oldestFirst=true&limit=1")), expected);
    assert_eq!(values(&search("text=level")), json!([{ "Level": -5 }, { "Level": -2 }]));
    let series = admin.get(&format!("/api/messages/series?topic={topic}&scanSeconds=15")).ok();
    assert_eq!(series["fields"], json!(["values.Flow", "values.Level"]));
    assert_eq!(column(&series, "mean"), [-3.0, -6.0]);
    let since = format!("since={}", series["data"][1]["time"]);
    assert_eq!(search(&since)[0]["json"]["metrics"][0]["name"], "Flow");
    hook.post(back, "resume");
    assert_eq!(values(&hook.received(back, 6)), expected);

    let birth = decoded(&admin, "topicFilter=spBv1.0/a/NBIRTH/edge").remove(0);
    let mut values = birth["json"]["values"].as_object().unwrap().clone();
    assert_eq!(values.remove("Table").unwrap()["rows"][0]["elements"][0]["stringValue"], "b");
    let count = (1_u64 << 60).to_string();
    let expected = json!({ "Ratio": 0.1, "Debt": -5, "Count": count, "Motor": { "On": false } });
    assert_eq!((Value::from(values), &birth["note"]), (expected, &Value::Null));
}

pub fn tenants_have_their_own_births(front: &Broker, back: &Broker) {
    let (creator, operator) = (Operator::login(front), Operator::login(back));
    let mut edges = ["acme", "globex"].map(|tenant| {
        creator.tenant(tenant);
        creator.tenant_credential(tenant, "edge", &json!({ "userName": tenant }));
        Client::connect(front, &Connect::v5("edge").user(tenant))
    });
    send(&mut edges[0], "a", &[AsLevel]);
    send(&mut edges[1], "a", &[Data(1), AsFlow, Data(2)]);
    send(&mut edges[0], "a", &[Data(3)]);
    back.eventually("the tenants arrive", |_| operator.get("/api/tenants/globex").status == 200);
    let all = decoded(&operator, "topicFilter=%2B/spBv1.0/a/DDATA/%23");
    assert_eq!(values(&all), json!([{ "Level": -3 }, { "Flow": -2 }, {}]));
    let key = ctl(&operator, "api-keys create script --role administrator --tenant acme");
    let acme = Operator { address: operator.address, token: Some(key.trim().to_owned()) };
    assert_eq!(decoded(&acme, "topicFilter=spBv1.0/a/DDATA/%23"), all[..1]);
    assert!(ctl(&acme, "messages tree spBv1.0/a/DDATA/edge").contains(r#"{"Level":-3}"#));
}

/// Leaves a backlog whose first birth was already sent, and is in neither history nor certificate.
pub fn leave_births_only_in_a_queue(front: &Broker, back: &Broker) -> Hook {
    let excluded = json!({ "excludedTopics": ["spBv1.0/b/#"] }).to_string();
    Operator::login(back).request("PUT", "/api/history", Some(&excluded)).ok();
    let hook = hook(back, "spBv1.0/b/#");
    let mut edge = Client::connect(front, &Connect::v5("other-edge"));
    hook.post(back, "resume");
    send(&mut edge, "b", &[NodeBirth, AsLevel, Data(1)]);
    hook.received(back, 1);
    hook.post(back, "pause");
    send(&mut edge, "b", &[Data(2), AsFlow]);
    // The backlog spans several pages of the queue.
    for _ in 0..3 {
        flood(&mut edge, 0, (0..400).map(|_| ("spBv1.0/b/other".into(), String::new())));
    }
    send(&mut edge, "b", &[Data(3), AsLevel]);
    hook
}

pub fn the_queue_supplies_the_births(back: &Broker, hook: &Hook) {
    hook.post(back, "resume");
    let expected = json!([{ "Level": -1 }, { "Level": -2 }, { "Flow": -3 }]);
    assert_eq!(values(&hook.received(back, 3)), expected);
}
