//! The integration target that publishes messages in Sluice again.

mod username;

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Client, Connect, prop};
use tempfile::TempDir;

use crate::backup::{back_up, restore, succeeds};
use crate::ctl_command::Ctl;

const QUIET: Duration = Duration::from_millis(200);

fn save(operator: &Operator, filter: &str, client: &Value) -> Response {
    let configuration = json!({
        "topicFilters": [filter], "condition": "!has(payload.skip)", "clientConfiguration": client,
    });
    let integration =
        json!({ "name": filter, "type": "REPUBLISH", "configuration": configuration });
    operator.post("/api/integration", &integration)
}

/// Returns the path of the new integration.
fn create(operator: &Operator, filter: &str, client: &Value) -> String {
    format!("/api/integration/{}", save(operator, filter, client).ok()["id"].as_str().unwrap())
}

#[test]
fn messages_are_converted_and_survive_a_crash() {
    let mut broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let client = json!({
        "topicName": "new/${levels[1]}", "body": r#"{"name":"${payload.n}"}"#,
        "userProperties": { "from": "${clientId}" },
    });
    let path = create(&operator, "old/+", &client);
    let connect = Connect::v5("subscriber").persistent();
    let mut subscriber = Client::connect(&broker, &connect);
    subscriber.subscribe("new/#", 1);
    let mut device = Client::connect(&broker, &Connect::v5("device"));
    device.publish("old/7", r#"{"skip":1}"#, 1);
    device.publish_with("old/7", r#"{"n":"a\"b"}"#, QOS_1, &prop::user("unit", "C"));
    let message = subscriber.recv_and_ack();
    assert_eq!([message.topic(), message.payload()], ["new/7", r#"{"name":"a\"b"}"#]);
    let expected = [("unit", "C"), ("from", "device")].map(|(a, b)| (a.to_owned(), b.to_owned()));
    assert_eq!(message.properties.user()[..2], expected);
    subscriber.disconnect();

    let mut missing = BTreeSet::new();
    for number in 0..40 {
        if number == 20 {
            operator.post(&format!("{path}/pause"), &json!({})).ok();
        }
        device.publish(format!("old/n{number}"), "{}", 1);
        missing.insert(format!("new/n{number}"));
    }
    broker.kill_and_restart();
    Operator::login(&broker).post(&format!("{path}/resume"), &json!({})).ok();
    let mut subscriber = Client::connect(&broker, &connect);
    while !missing.is_empty() {
        missing.remove(&subscriber.recv_and_ack().topic());
    }
}

#[test]
fn a_missing_field_deletes_no_retained_value() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let path =
        create(&operator, "tank", &json!({ "topicName": "out/level", "body": "${payload.level}" }));
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("out/#", 1);
    let mut device = Client::connect(&broker, &Connect::v5("device"));
    for payload in
        [r#"{"level":7}"#, r#"{"rssi":-60}"#, r#"{"level":null}"#, "offline", r#"{"level":0}"#, ""]
    {
        device.retain("tank", payload);
    }
    assert_eq!([(); 3].map(|()| client.recv_and_ack().payload()), ["7", "0", ""]);
    broker.eventually("they are counted", |_| operator.get(&path).ok()["status"]["skipped"] == 3);

    // An empty payload has no field for the topic. The bridge leads back to this broker.
    let topic = "out/pump${payload.number}";
    create(&operator, "local", &json!({ "topicName": topic, "allowedTopics": ["out/+"] }));
    let remote = json!({
        "host": "127.0.0.1", "port": broker.address().port(), "clientId": "bridge",
        "topicName": topic, "syncRetained": false,
    });
    let configuration = json!({ "topicFilters": ["bridged"], "clientConfiguration": remote });
    let bridge = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    operator.post("/api/integration", &bridge).ok();
    for source in ["local", "bridged"] {
        device.retain(source, "");
        device.retain(source, r#"{"number":2}"#);
        assert_eq!(client.recv_and_ack().topic(), "out/pump2", "{source}");
    }
}

#[test]
fn loops_end_and_are_counted() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("#", 1);
    let chain = [("1", "2"), ("2", "3"), ("3", "4"), ("4", "5"), ("5", "6")];
    for (from, to) in [("a", "b"), ("b", "a"), ("own/#", "own/${topic}")].iter().chain(&chain) {
        create(&operator, from, &json!({ "topicName": to }));
    }
    for (loops, topics) in [(1.0, "a b a"), (2.0, "own own/own"), (3.0, "1 2 3 4 5")] {
        client.publish(topics.split(' ').next().unwrap(), "x", 0);
        topics.split(' ').for_each(|topic| assert_eq!(client.recv_and_ack().topic(), topic));
        broker.await_metric("integrationLoops_total", loops);
    }
    client.expect_silence(QUIET);
}

#[test]
fn a_publisher_cannot_choose_a_topic_that_the_administrator_has_not_allowed() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for (topic, field) in [
        ("", "topicName"),
        ("a/#", "topicName"),
        ("$SYS/a", "topicName"),
        ("a/${unknown}", "topicName"),
        ("a/${payload.to}", "allowedTopics"),
        ("${levels[1]}/a", "allowedTopics"),
    ] {
        let response = save(&operator, "in", &json!({ "topicName": topic }));
        assert!(response.text.contains(&format!("clientConfiguration.{field}")), "{response:?}");
        response.refused(400);
    }
    let free = json!({ "topicName": "${payload}", "allowedTopics": ["out/alerts/+"] });
    let free = create(&operator, "free", &free);
    let named = create(&operator, "named", &json!({ "topicName": "out/${clientId}" }));
    let mut client = Client::connect(&broker, &Connect::v5("valve/open"));
    client.subscribe("out/#", 1);
    client.publish("named", "", 0);
    for topic in ["out/valve/open", "$SYS/a", "out/alerts/a/b", "out/alerts/+", "out/alerts/a"] {
        client.publish("free", topic, 0);
    }
    assert_eq!(client.recv_and_ack().topic(), "out/alerts/a");
    for (path, count) in [(free, 4), (named, 1)] {
        broker
            .eventually("they are rejected", |_| operator.get(&path).ok()["deadLetters"] == count);
    }
    client.expect_silence(QUIET);
}

/// The client was connected at the time of the backup, so the restored broker reports its end.
#[test]
fn a_backup_contains_a_republisher_of_client_events() {
    let mut original = operator::setup().start();
    let connect = Connect::v5("monitor").persistent();
    let mut monitor = Client::connect(&original, &connect);
    monitor.subscribe("status/device", 1);
    let ctl = Ctl::new(&original);
    ctl.log_in();
    let command = "integrations create status --event disconnected --republish status/${clientId}";
    ctl.run(&Vec::from_iter(command.split(' ')));
    assert!(ctl.run(&["integrations", "test", "status", "--send"]).contains("NORMAL_DISCONNECT"));
    let _device = Client::connect(&original, &Connect::v311("device"));
    let folder = TempDir::new().unwrap();
    let (file, data) = (folder.path().join("backup"), folder.path().join("data"));
    succeeds(&back_up(&original, &file));
    original.kill();
    succeeds(&restore(&file, &data, &[]));
    let restored = operator::setup().env("STORAGE_EMBEDDED_PATH", data.display()).start();
    let event = Client::connect(&restored, &connect).recv_and_ack().payload();
    assert!(event.contains("UNSPECIFIED_ERROR"), "{event}");
}
