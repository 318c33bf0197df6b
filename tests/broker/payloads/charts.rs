//! A chart has only the values that were published.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::column;
use sluice_harness::support::{Client, Connect};

#[test]
fn a_payload_of_another_type_adds_no_default_to_a_chart() {
    const TYPES: [&str; 13] = [
        "double", "float", "int32", "int64", "uint32", "uint64", "sint32", "sint64", "fixed32",
        "fixed64", "sfixed32", "sfixed64", "bool",
    ];
    // The field 15 with each wire type. The group contains a field that has a known number.
    let others: [&[u8]; 5] = [
        &[0x78, 7],
        &[0x79, 0, 0, 0, 0, 0, 0, 0, 1],
        &[0x7A, 2, b'h', b'i'],
        &[0x7B, 0x18, 7, 0x7C],
        &[0x7D, 0, 0, 0, 1],
    ];
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let fields = TYPES.iter().zip(1..).map(|(kind, number)| format!("{kind} a_{kind} = {number};"));
    let text = format!("syntax = \"proto3\"; message Reading {{ {} }}", String::from_iter(fields));
    admin.post("/api/schemas", &json!({ "name": "s", "files": { "a.proto": text } })).ok();
    let binding = json!({ "topicFilter": "t", "schema": "s", "messageType": "Reading" });
    admin.post("/api/schema-bindings", &binding).ok();
    let mut sensor = Client::connect(&broker, &Connect::v5("sensor"));
    // A later version of the type has a further field, and its zeros are real.
    for payload in others.into_iter().chain([&[0x18, 7, 0x78, 7][..]]) {
        sensor.publish("t", payload, 1);
    }
    // In JSON, the fields have other names, such as `aDouble`.
    for kind in TYPES {
        let series = admin.get(&format!("/api/messages/series?topic=t&field=a_{kind}")).ok();
        assert_eq!(series["skipped"], others.len(), "{series}");
        assert_eq!(
            json!(column(&series, "mean")),
            json!([if kind == "int32" { 7.0 } else { 0.0 }])
        );
    }
}
