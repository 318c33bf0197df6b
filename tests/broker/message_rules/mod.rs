//! Rewrite rules, sender properties and Sparkplug B.

mod holders;
mod management;
mod moves;

use std::process::Command;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::{packages_folder, require, script, text};
use sluice_harness::scenarios::message_rules as scenarios;
use sluice_harness::scenarios::message_rules::{
    assert_sender, certificate, expect, forged, prepared, rewrite, set, subscriber,
};
use sluice_harness::support::wire::{QOS_1, RETAIN};
use sluice_harness::support::{Broker, Client, Connect, Start, Will};

#[test]
fn a_device_sees_only_its_old_topics() {
    let broker = prepared();
    scenarios::rewrites_in_both_directions(&broker, &broker);
}

#[test]
fn a_rewrite_does_not_get_around_topic_rules() {
    let broker = prepared();
    scenarios::keeps_topic_rules(&broker, &broker);
}

#[test]
fn the_access_check_agrees_with_a_real_client() {
    let broker = prepared();
    let streams = json!([{ "name": "s", "topic_filter": "new/#" }]);
    set(&broker, &broker, "streams", &streams);
    let operator = Operator::login(&broker);
    let mut ann = Client::connect(&broker, &Connect::v5("c").user("ann").password("p"));
    let mut anonymous = Client::connect(&broker, &Connect::v5("d"));
    assert_eq!(ann.publish("$delayed/10s/a", "", 1), 0x90);
    let prefixes =
        ["", "$delayed/900/", "$delayed/x/", "$queue/", "$s/latest/", "$s/x/", "$stream/s/"];
    let topics = ["new/a", "new/secret/a", "old/1/a", "old/1/secret", "$aws/a", "later"];
    for (client, username) in [(&mut ann, "ann"), (&mut anonymous, "")] {
        let all = prefixes.iter().flat_map(|prefix| topics.map(|topic| format!("{prefix}{topic}")));
        for topic in all.chain(["$stream/s".into(), "$stream/none".into()]) {
            let codes = [client.publish(&topic, "", 1), client.subscribe(&topic, 0)];
            client.unsubscribe(&[topic.as_bytes()]);
            for (operation, code) in ["PUBLISH", "SUBSCRIBE"].into_iter().zip(codes) {
                let query = json!({
                    "clientId": "c", "username": username, "operation": operation, "topic": topic,
                });
                let answer = operator.post("/api/access-check", &query).ok();
                assert_eq!(answer["allowed"], code < 0x80, "{query}: {code:#x}, but {answer}");
            }
        }
    }
}

#[test]
fn sender_properties_cannot_be_forged() {
    let broker = prepared();
    scenarios::names_the_sender(&broker, &broker);
}

#[test]
fn only_births_become_certificates() {
    let broker = prepared();
    scenarios::retains_births(&broker, &broker);
}

#[test]
fn rules_subscriptions_and_births_survive_a_crash_and_a_restore() {
    scenarios::survives_a_crash_and_a_restore();
}

#[test]
fn a_subscription_follows_changed_rules_when_it_is_repeated() {
    let broker = operator::setup().start();
    let (mut device, mut backend) = (subscriber(&broker, "a"), subscriber(&broker, "none"));
    for (old, new) in [("a", "b"), ("b", "c"), ("c", "a"), ("a", "d")] {
        set(&broker, &broker, "rewrite", &json!([rewrite("a", ".", new)]));
        device.subscribe("a", 1);
        let list = Operator::login(&broker).get("/api/subscription/all?pageSize=10").ok();
        assert_eq!(list["totalElements"], 2, "after {old}: {list}");
        for topic in [new, "a"] {
            backend.publish(topic, "", 1);
            expect(&mut device, "a");
        }
    }
    set(&broker, &broker, "rewrite", &json!([]));
    backend.publish("d", "no longer", 1);
    backend.publish("a", "again", 1);
    assert_eq!(expect(&mut device, "a").payload(), "again");
    assert_eq!([device.unsubscribe(&[b"a"]), device.unsubscribe(&[b"d"])], [[0], [0x11]]);
}

#[test]
fn kept_messages_from_before_the_rule_have_no_forged_sender() {
    let broker = operator::setup().start();
    let mut backend = subscriber(&broker, "t");
    let will = Will::new("t", "").with(forged());
    let mut device = Client::connect(&broker, &Connect::v5("d").will(will));
    device.publish_with("t", "", QOS_1, &forged());
    assert_eq!(backend.recv_and_ack().properties.user().len(), 5, "there is no rule yet");
    device.publish_with("kept", "x", QOS_1 | RETAIN, &forged());
    device.publish_with("$delayed/0/t", "", QOS_1, &forged());
    set(&broker, &broker, "sender", &json!([{ "topic_filter": "#" }]));
    device.reset();
    backend.subscribe("kept", 1);
    for _ in 0..3 {
        assert_eq!(backend.recv_and_ack().properties.user(), [("own".into(), "1".into())]);
    }
}

#[test]
fn an_integration_is_the_sender_of_its_messages() {
    let (broker, remote, start) = (prepared(), Broker::start(), scenarios::now_ms());
    let mut backend = subscriber(&broker, "who/#");
    let create = |kind: &str, filters: &[&str], client| {
        let configuration = json!({ "topicFilters": filters, "clientConfiguration": client });
        let body = json!({ "name": kind, "type": kind, "configuration": configuration });
        let saved = Operator::login(&broker).post("/api/integration", &body).ok();
        format!("$integration/{}", saved["id"].as_str().unwrap())
    };
    let mut far = Client::connect(&remote, &Connect::v5("far"));
    far.publish_with("strip/who/far", "x", QOS_1 | RETAIN, &forged());
    let bridge = json!({
        "host": remote.address().ip(), "port": remote.address().port(), "clientId": "bridge",
        "topics": [{ "pattern": "strip/#", "direction": "in" }],
    });
    let id = create("MQTT", &[], bridge);
    assert_sender(&expect(&mut backend, "who/far"), &id, None, start);

    let again =
        json!({ "topicName": "who/again", "userProperties": { "$clientid": "${payload}" } });
    let id = create("REPUBLISH", &["source"], again);
    backend.publish_with("source", "boss", QOS_1, &forged());
    assert_sender(&expect(&mut backend, "who/again"), &id, None, start);
    drop(broker);
}

#[test]
fn a_birth_above_the_retained_limit_is_delivered_and_removes_its_old_certificate() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_MAX_BYTES", 1000).start();
    let (grown, other) = ("spBv1.0/g/NBIRTH/a", "spBv1.0/g/NBIRTH/b");
    let mut edge = subscriber(&broker, "spBv1.0/#");
    for (topic, bytes) in [(grown, 1), (grown, 2000), (other, 1)] {
        assert_eq!(edge.publish(topic, "x".repeat(bytes), 1), 0);
        assert_eq!(expect(&mut edge, topic).payload.len(), bytes);
    }
    edge.subscribe(certificate(grown), 1);
    edge.subscribe(certificate(other), 1);
    expect(&mut edge, &certificate(other));
    assert_eq!([broker.dropped("Quota exceeded"), broker.dropped("No subscribers")], [1, 0]);
}

/// Eclipse Tahu publishes its births at QoS 0, as the specification requires.
#[test]
#[ignore = "needs Node.js: use `tests/run`"]
fn the_births_of_a_sparkplug_client_survive_a_crash() {
    require("node", &["-e", "require.resolve('sparkplug-client')"]);
    let run = |broker: &Broker, role: &str| {
        let output = Command::new("node")
            .arg(script("sparkplug_client.js"))
            .args([&broker.address().to_string(), role])
            .env("NODE_PATH", packages_folder().join("node_modules"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{role}: {}", text(&output));
    };
    let mut broker = Broker::start();
    run(&broker, "edge");
    broker.kill_and_restart();
    run(&broker, "host");
}
