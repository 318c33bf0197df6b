//! INT-6: a bridge publishes nothing twice without a reason.

use std::iter::repeat_with;

use serde_json::{Value, json};
use sluice_harness::support::wire::{QOS_1, RETAIN};
use sluice_harness::support::{Client, Connect, free_port};

use super::setup::{Site, mosquitto};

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
