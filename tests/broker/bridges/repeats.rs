//! INT-6: a bridge publishes nothing twice without a reason.

use std::iter::repeat_with;

use serde_json::{Value, json};
use sluice_harness::operator::Operator;
use sluice_harness::support::wire::{QOS_1, RETAIN};
use sluice_harness::support::{Broker, Client, Connect, free_port};

use super::setup::{Site, mosquitto, mosquitto_with};

/// The subscription option Retain Handling 2.
const NO_RETAINED_MESSAGES: u8 = 0x20;

/// The next messages as `topic=payload`, up to the one with the payload `end`.
fn until_end(client: &mut Client) -> Vec<String> {
    let messages = repeat_with(|| client.recv_and_ack()).take_while(|m| m.payload() != "end");
    messages.map(|message| format!("{}={}", message.topic(), message.payload())).collect()
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn overlapping_filters_deliver_once() {
    let nested = json!(["a/+/c", "a/#", "a/b/+", "a/#", "ready"]);
    let crossing = json!(["a/+/c", "a/b/+", "ready"]);
    let cases: [(u8, &Value); 3] = [(4, &nested), (5, &nested), (5, &crossing)];
    for (version, filters) in cases {
        let port = free_port();
        let mosquitto = mosquitto(port);
        let mut remote = mosquitto.connect(&Connect::v5("remote"));
        remote.retain("a/b/c", "first");
        remote.retain("ready", "end");
        let mut site = Site::start();
        let mut local = site.client("local");
        local.subscribe("#", 1);
        site.bridge(port, json!({"mqttVersion": version, "receiveTopicFilters": filters}));
        assert_eq!(until_end(&mut local), ["a/b/c=first"], "{version} {filters}");
        for flags in [QOS_1, QOS_1, QOS_1 | RETAIN, QOS_1 | RETAIN] {
            remote.publish_with("a/b/c", "same", flags, &[]);
        }
        remote.publish("ready", "end", 1);
        assert_eq!(until_end(&mut local), ["a/b/c=same"; 4], "{version} {filters}");
    }
}

/// Mosquitto lets the bridge use only its own topics.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_bridge_sends_only_the_retained_messages_that_differ() {
    for version in [4, 5] {
        let (mut site, port) = (Site::start(), free_port());
        let acl = site.broker.folder().join("acl");
        std::fs::write(&acl, "topic up/#\ntopic read down/#\n").unwrap();
        let mosquitto = mosquitto_with(port, &format!("acl_file {}", acl.display()));
        let mut remote = mosquitto.connect(&Connect::v5("remote"));
        remote.retain("up/a", "same");
        remote.retain("up/b", "other");
        remote.subscribe("up/#", 1 | NO_RETAINED_MESSAGES);
        let mut local = site.client("local");
        for (topic, payload) in [("up/a", "same"), ("up/b", "own"), ("up/c", "new")] {
            local.retain(topic, payload);
        }
        let topics = json!([{"pattern": "up/#"}, {"pattern": "down/#", "direction": "in"}]);
        site.bridge(port, json!({"mqttVersion": version, "topics": topics}));
        let mut sent = [(); 2].map(|()| remote.recv_and_ack().payload());
        sent.sort();
        assert_eq!(sent, ["new", "own"], "{version}");
        // This follows the retained messages, so all of them are acknowledged.
        local.publish("up/end", "end", 1);
        assert_eq!(until_end(&mut remote), [""; 0], "{version}");
        site.await_count("sent", 1);

        site.pause();
        remote.retain("up/b", "changed");
        assert_eq!(remote.recv_and_ack().payload(), "changed");
        site.resume();
        assert_eq!(remote.recv_and_ack().payload(), "own", "{version}");
        local.publish("up/end", "end", 1);
        assert_eq!(until_end(&mut remote), [""; 0], "{version}");
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_live_message_directly_after_the_replay_is_received() {
    let (mut site, port) = (Site::start(), free_port());
    let mosquitto = mosquitto_with(port, &site.log_settings());
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    let mut local = site.client("local");
    local.retain("down/door", "OPEN");
    local.subscribe("down/#", 1 | NO_RETAINED_MESSAGES);
    site.bridge(port, json!({"receiveTopicFilters": ["down/#"]}));
    site.await_subscribed("down/#", 2);
    remote.retain("down/door", "OPEN");
    remote.publish("down/end", "end", 1);
    assert_eq!(until_end(&mut local), ["down/door=OPEN"]);
}

/// Unlike Mosquitto, Sluice can send its retained messages after the answers to later packets.
#[test]
fn unchanged_retained_messages_of_another_sluice_are_not_received_again() {
    let (other, mut site) = (Broker::start(), Site::start());
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.publish_with("down/door", "OPEN", RETAIN, &[]);
    let mut local = site.client("local");
    local.subscribe("#", 1);
    site.bridge(other.address().port(), json!({"receiveTopicFilters": ["down/#", "last"]}));
    assert_eq!(local.recv_and_ack().payload(), "OPEN");
    site.pause();
    // This is replayed last.
    remote.publish_with("last", "end", RETAIN, &[]);
    remote.ping();
    site.resume();
    assert_eq!(until_end(&mut local), [""; 0]);
}

fn unchanged_retained_messages_are_not_received_again(version: u8) {
    let (mut site, port) = (Site::start(), free_port());
    let acl = site.broker.folder().join("acl");
    std::fs::write(&acl, "topic t/#\ntopic down/#\n").unwrap();
    let mosquitto = mosquitto_with(port, &format!("acl_file {}", acl.display()));
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.retain("t/remote", "OPEN");
    remote.retain("down/door", "OPEN");
    remote.subscribe("t/local", 1);
    site.client("local").retain("t/local", "OPEN");
    let topics = json!([
        {"pattern": "t/#", "direction": "both"}, {"pattern": "down/#", "direction": "in"},
    ]);
    site.bridge(port, json!({"mqttVersion": version, "topics": topics}));
    assert_eq!(remote.recv_and_ack().topic(), "t/local");
    site.await_count("received", 2);

    for restarts in [false, true] {
        site.pause();
        if restarts {
            site.broker.restart();
            site.operator = Operator::login(&site.broker);
        }
        let mut local = site.client("local");
        local.subscribe("#", 1 | NO_RETAINED_MESSAGES);
        let queued = ["OPEN", "CLOSED", "OPEN"];
        for payload in queued {
            remote.retain("down/door", payload);
        }
        // Mosquitto does not queue this message, and replays it last.
        remote.publish_with(format!("down/{restarts}"), "end", RETAIN, &[]);
        remote.ping();
        site.resume();
        assert_eq!(until_end(&mut local), queued.map(|it| format!("down/door={it}")));

        // A client that publishes the same value again sends a new message.
        remote.retain("t/remote", "OPEN");
        remote.publish("down/end", "end", 0);
        assert_eq!(until_end(&mut local), ["t/remote=OPEN"]);
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn unchanged_retained_messages_are_not_received_again_with_mqtt_5() {
    unchanged_retained_messages_are_not_received_again(5);
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn unchanged_retained_messages_are_not_received_again_with_mqtt_3_1_1() {
    unchanged_retained_messages_are_not_received_again(4);
}
