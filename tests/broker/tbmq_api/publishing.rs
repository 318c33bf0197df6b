//! The requests in TBMQ's guide to publishing, and retained messages.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::support::{Client, Connect};

use super::{assert_fields, assert_invalid, column, start};
use crate::ctl_command::Ctl;

fn publish(operator: &Operator, mut body: Value) -> Response {
    body["topic"] = "valve/4".into();
    operator.post("/api/mqtt/publish", &body)
}

#[test]
fn only_a_request_without_an_encoding_depends_on_the_dialect() {
    for (dialect, by_default) in [("sluice", ("b3Blbg==", 1)), ("tbmq", ("open", 0))] {
        let broker = operator::setup().env("REST_API_DIALECT", dialect).start();
        let operator = Operator::login(&broker);
        let mut valve = Client::connect(&broker, &Connect::v5("valve"));
        valve.subscribe("valve/+", 2);
        for (body, expected) in [
            (json!({ "payload": "b3Blbg==" }), by_default),
            (json!({ "payload": "b3Blbg==", "payloadEncoding": "BASE64", "qos": 2 }), ("open", 2)),
            (json!({ "payload": "shut", "payloadEncoding": "TEXT" }), ("shut", 0)),
            (json!({ "payload": "shut", "encoding": "TEXT" }), ("shut", 1)),
            (json!({ "payload": { "to": 5 }, "payloadEncoding": "JSON" }), (r#"{"to":5}"#, 0)),
        ] {
            let reply = publish(&operator, body).ok();
            assert_eq!(reply, json!({ "reasonCode": 0, "message": "Success" }));
            let message = valve.recv_and_ack();
            assert_eq!((message.payload().as_str(), message.qos), expected, "{dialect}");
        }
    }
}

#[test]
fn a_retained_message_is_published_listed_and_cleared() {
    let (mut broker, operator) = start();
    let properties = json!({ "correlationData": "am9i", "responseTopic": "",
        "userProperties": { "by": "erp" } });
    let body = json!({ "payload": "b3Blbg==", "qos": 1, "retain": true, "properties": properties });
    let response = publish(&operator, body);
    assert_eq!((response.status, &response.body["reasonCode"]), (202, &json!(16)));
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    let mut valve = Client::connect(&broker, &Connect::v5("valve"));
    valve.subscribe("valve/+", 1);
    let received = valve.recv_and_ack().properties;
    assert_eq!(received.user(), [("by".to_owned(), "erp".to_owned())]);
    assert_eq!([received.bytes(0x08), received.bytes(0x09)], [None, Some(&b"job"[..])]);

    let expected = json!({ "topic": "valve/4", "payload": "open", "qos": 1,
        "userProperties": { "props": [{ "k": "by", "v": "erp" }] } });
    assert_fields(&operator.get("/api/retained-msg?topicName=valve/4").ok(), &expected);
    assert_fields(&operator.get("/api/retained-msg?sortProperty=topic").ok()["data"][0], &expected);
    let matching = "topicName=VAL&payload=pe&qosList=1&startTime=1";
    for query in [matching, "topicName=x", "payload=x", "qosList=0,2", "endTime=1"] {
        let found = column(&operator, &format!("/api/retained-msg/v2?{query}"), "payload");
        assert_eq!(found, Vec::from_iter((query == matching).then_some("open")), "{query}");
    }
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    assert_eq!(ctl.run(&["retained", "get", "valve/4"]).trim(), "open");

    for (body, field) in [
        (json!({ "payload": null, "retain": true }), "payload"),
        (json!({ "payload": { "to": 5 } }), "payload"),
        (json!({ "payload": "", "payloadEncoding": "HEX" }), "payloadEncoding"),
        (json!({ "payload": "", "payloadEncoding": "TEXT", "encoding": "JSON" }), "either"),
        (json!({ "payload": "", "properties": { "userProperties": { "a": null } } }), "userProp"),
    ] {
        assert_invalid(publish(&operator, body), field);
    }
    publish(&operator, json!({ "payload": "", "payloadEncoding": "TEXT", "retain": true })).ok();
    operator.get("/api/retained-msg?topicName=valve/4").refused(404);
}
