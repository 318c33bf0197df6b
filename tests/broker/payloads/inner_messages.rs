//! The function `decode` of expressions.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::support::{Client, Connect, hex};

const SCHEMA: &str = "syntax = 'proto3'; package house;
    message Climate { float air_temperature = 1; }
    message Envelope { uint64 kind = 1; bytes inner_body = 2; }";

fn upload(admin: &Operator, name: &str) {
    admin.post("/api/schemas", &json!({ "name": name, "files": { "a.proto": SCHEMA } })).ok();
}

fn republish(body: &str) -> Value {
    let client = json!({ "topicName": "celsius/${levels[1]}", "body": body });
    let configuration = json!({ "topicFilters": ["radio/+"], "clientConfiguration": client });
    json!({ "name": "radio", "type": "REPUBLISH", "configuration": configuration })
}

#[test]
fn an_expression_decodes_a_message_in_a_field() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    upload(&admin, "house");
    ctl(&admin, "schemas bind radio/+ house house.Envelope");
    let body = "[${decode(payload.innerBody, 'house.Climate').airTemperature}, \
        ${decode(decode(payloadBytes, 'house.Envelope').inner_body, 'house.Climate').air_temperature}, \
        ${decode(payload.inner_body, 'house/house.Climate')}, \
        ${decode(payloadBytes, 'house.Envelope').kind + 1}, ${decode(payload.none, 'house.Climate')}]";
    let saved = admin.post("/api/integration", &republish(body)).ok();
    let mut client = Client::connect(&broker, &Connect::v5("radio"));
    let mut reader = Client::connect(&broker, &Connect::v5("reader"));
    reader.subscribe("celsius/+", 1);
    client.publish("radio/broken", hex("0801 1201 0d"), 1);
    client.publish("radio/hall", hex("0801 1205 0d0000ac41"), 1);
    let message = reader.recv_and_ack();
    assert_eq!(message.topic(), "celsius/hall");
    assert_eq!(message.payload(), r#"[21.5, 21.5, {"airTemperature":21.5}, 2, null]"#);
    let letters = format!("/api/integration/{}/dead-letters", saved["id"].as_str().unwrap());
    broker.eventually("a dead letter", |_| admin.get(&letters).text.contains("not Protobuf"));
}

#[test]
fn a_mistake_in_a_call_is_named_at_once() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    upload(&admin, "old");
    upload(&admin, "new");
    for (expression, expected) in [
        ("decode(payloadBytes, topic)", "constant type"),
        ("payloadBytes.decode('house.Climate')", "constant type"),
        ("decode(payloadBytes, 'Climate')", "no schema has the type"),
        ("decode(payloadBytes, 'house.Climate')", "new/house.Climate or old/house.Climate"),
        ("decode(payloadBytes, 'old/house.Climate').air", "has no field"),
        ("key", "unknown variable"),
    ] {
        let Response { text, .. } =
            admin.post("/api/integration/check", &republish(&format!("${{{expression}}}")));
        assert!(text.contains(expected), "{expression}: {text}");
    }
}
