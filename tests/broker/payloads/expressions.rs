//! What the expressions of an integration see of a decoded payload.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::{column, ctl};
use sluice_harness::scenarios::payloads::{Hook, decoded};
use sluice_harness::support::{Broker, Client, Connect, hex};

const METER: &str = "08f403 10ffffffffffffffffff01 1a0137";

fn start(topic: &str, fields: Value) -> (Broker, Operator, Hook, Client) {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let text = "syntax = 'proto3';
        message Meter { int64 count = 1; uint64 total = 2; string code = 3; sint64 idle = 4; }";
    admin.post("/api/schemas", &json!({ "name": "m", "files": { "m.proto": text } })).ok();
    ctl(&admin, "schemas bind meter m Meter");
    let hook = Hook::new(&admin, topic, "true", fields);
    hook.post(&broker, "resume");
    let client = Client::connect(&broker, &Connect::v5("meter"));
    (broker, admin, hook, client)
}

#[test]
fn long_integers_compare_as_numbers_also_in_an_example() {
    let holds = "payload.count == 500 && payloadJson.count > 60 && payload.idle == 0 \
        && payload.total > 18446744073709551614u && payload.code == '7'";
    let (broker, admin, hook, mut client) =
        start("meter", json!({ "*": "payloadJson", "holds": holds }));
    client.publish("meter", hex(METER), 1);
    let total = u64::MAX.to_string();
    let example = json!({ "count": 500, "total": total, "code": "7" });
    ctl(&admin, &format!("integrations test meter --send --payload {example}"));
    for sent in hook.received(&broker, 2) {
        let expected = json!({
            "count": "500", "total": total, "code": "7", "idle": "0",
            "holds": true, "id": sent["id"],
        });
        assert_eq!(sent, expected);
    }
    assert_eq!(decoded(&admin, &format!("topicFilter=meter&text={total}")).len(), 1);
    let series = admin.get("/api/messages/series?topic=meter&field=count&scanSeconds=15").ok();
    assert_eq!(column(&series, "mean"), [500.0]);
}

#[test]
fn long_integers_of_sparkplug_compare_as_numbers() {
    let topic = "spBv1.0/g/NDATA/e";
    let holds = "payload.seq == 7 && payload.timestamp > 60 && payload.values.n > 1";
    let (broker, admin, hook, mut client) =
        start(topic, json!({ "seq": "payload.seq", "holds": holds }));
    // The metric `n` is the largest UInt64.
    client.publish(topic, hex("08f403 1210 0a016e 2008 58ffffffffffffffffff01 1807"), 1);
    let example = json!({ "timestamp": "500", "seq": 7, "values": { "n": 2 } });
    ctl(&admin, &format!("integrations test {topic} --send --payload {example}"));
    for sent in hook.received(&broker, 2) {
        assert_eq!(sent, json!({ "seq": "7", "holds": true, "id": sent["id"] }));
    }
}

#[test]
fn json_does_not_pass_for_a_decoded_payload() {
    let (broker, admin, hook, mut client) = start("meter", json!({ "*": "payloadJson" }));
    client.publish("meter", r#"{"count":1}"#, 1);
    client.publish("meter", hex(METER), 1);
    assert_eq!(hook.received(&broker, 1)[0]["count"], "500");
    broker.eventually("the dead letter has the reason", |_| {
        admin.get(&format!("{}/dead-letters", hook.path)).text.contains("cannot decode the payload")
    });
}
