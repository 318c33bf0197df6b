//! A bridge filters and changes the messages that it receives.

use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Client, Connect, Start, hex, prop};

use super::setup::Site;

#[test]
fn received_messages_get_what_republishing_offers() {
    let (remote, mut site) = (Start::new().start(), Site::start());
    let mut far = Client::connect(&remote, &Connect::v5("far"));
    far.retain("in/a", r#"{"to":"ready","n":1}"#);
    let mut local = site.client("local");
    local.subscribe("out/#", 2);
    let settings = json!({
        "receiveTopicFilters": ["in/+"], "receiveTopicName": "out/${payload.to}",
        "receiveCondition": "payload.n > 0", "receiveFields": {"twice": "payload.n * 2"},
        "receiveQos": 2, "receiveRetained": true, "receiveAllowedTopics": ["out/+"],
        "receiveUserProperties": {"from": "${topic}"},
    });
    site.bridge(remote.address().port(), settings);
    assert_eq!(local.recv_and_ack().topic(), "out/ready");
    far.publish("in/a", r#"{"to":"skipped","n":0}"#, 1);
    far.publish("in/a", r#"{"to":"too/deep","n":1}"#, 1);
    far.publish_with("in/b", r#"{"to":"pump","n":4}"#, QOS_1, &prop::user("unit", "C"));
    let message = local.recv_and_ack();
    assert_eq!(
        (&*message.topic(), &*message.payload(), message.qos),
        ("out/pump", r#"{"twice":8}"#, 2)
    );
    let expected = [("unit", "C"), ("from", "in/b")].map(|(a, b)| (a.to_owned(), b.to_owned()));
    assert_eq!(message.properties.user()[..2], expected);
    let mut late = site.client("late");
    late.subscribe("out/pump", 1);
    assert_eq!(late.recv_and_ack().payload(), r#"{"twice":8}"#);
}

#[test]
fn a_message_that_cannot_be_changed_waits_for_a_correction() {
    let (remote, mut site) = (Start::new().start(), Site::start());
    let mut far = Client::connect(&remote, &Connect::v5("far"));
    far.retain("in/a", r#"{"to":"ready"}"#);
    let settings = json!({
        "receiveTopicFilters": ["in/+"], "receiveTopicName": "out/${payload.to}",
        "receiveAllowedTopics": ["out/+"],
    });
    let mut local = site.client("local");
    local.subscribe("out/#", 1);
    site.bridge(remote.address().port(), settings);
    assert_eq!(local.recv_and_ack().topic(), "out/ready");
    far.retain("in/a", "");
    far.publish("in/a", r#"{"to":"+"}"#, 1);
    far.publish_with("in/b", r#"{"to":"too/deep"}"#, QOS_1, &prop::user("unit", "C"));
    site.await_count("rejected", 2);
    site.broker.restart();

    let admin = Operator::login(&site.broker);
    let letters = format!("{}/dead-letters", site.path);
    assert!(admin.get(&letters).ok().to_string().contains("matches none of the allowedTopics"));
    let mut bridge = admin.get(&site.path).ok();
    bridge["configuration"]["clientConfiguration"]["receiveAllowedTopics"] = json!(["out/#"]);
    admin.post("/api/integration", &bridge).ok();
    let mut local = site.client("local");
    local.subscribe("out/too/#", 1);
    far.subscribe("#", 1);
    admin.post(&format!("{letters}/send"), &json!({})).ok();
    let message = local.recv_and_ack();
    assert_eq!(message.topic(), "out/too/deep");
    assert_eq!(message.properties.user()[0], ("unit".to_owned(), "C".to_owned()));
    assert_eq!(admin.get(&letters).ok()["totalElements"], 1, "the first one still fails");
    far.expect_silence(Duration::from_millis(200));
}

#[test]
fn a_changed_message_does_not_replace_its_original() {
    let (remote, mut site) = (Start::new().start(), Site::start());
    let schema = "syntax = 'proto3'; message Climate { float air_temperature = 1; }";
    site.operator.post("/api/schemas", &json!({"name": "s", "files": {"a.proto": schema}})).ok();
    let mut far = Client::connect(&remote, &Connect::v5("far"));
    far.retain("t/hall", hex("0d0000ac41"));
    let mut local = site.client("local");
    local.subscribe("t/hall", 1);
    let settings = json!({
        "topics": [{"pattern": "t/#", "direction": "both"}],
        "receiveBody": "${decode(payloadBytes, 'Climate').air_temperature}",
    });
    site.bridge(remote.address().port(), settings);
    assert_eq!(local.recv_and_ack().payload(), "21.5");
    far.subscribe("t/last", 1);
    site.pause();
    site.resume();
    site.client("device").publish("t/last", "m", 1);
    far.recv_and_ack();
    far.subscribe("t/hall", 1);
    assert_eq!(far.recv_and_ack().payload, hex("0d0000ac41"));
}
