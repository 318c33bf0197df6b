//! INT-6: a bridge keeps the order of each publisher across topics.

use std::iter::repeat_with;

use serde_json::json;
use sluice_harness::support::{Client, Connect, free_port};

use super::setup::{Site, mosquitto, mosquitto_with, proxy};

const MESSAGES: usize = 60;

/// Uses seven topics, of which one is retained.
fn publish_numbers(client: &mut Client, prefix: &str, qos: &[u8]) {
    for (number, qos) in (0..MESSAGES).zip(qos.iter().cycle()) {
        let flags = qos << 1 | u8::from(number % 7 == 3);
        client.publish_with(format!("{prefix}/{}", number % 7), number.to_string(), flags, &[]);
    }
}

fn numbers(client: &mut Client) -> impl Iterator<Item = usize> {
    repeat_with(|| client.recv_and_ack().payload().parse().unwrap())
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn backlogs_cross_in_order_in_both_directions() {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.subscribe("up/#", 0);
    remote.publish_with("down/ready", "1", 1, &[]);
    let mut site = Site::start();
    let mut local = site.client("local");
    local.subscribe("down/#", 0);
    let topics = json!([{"pattern": "up/#"}, {"pattern": "down/#", "direction": "in"}]);
    site.bridge(port, json!({"topics": topics, "syncRetained": false}));
    assert_eq!(local.recv_and_ack().topic(), "down/ready");
    site.pause();
    publish_numbers(&mut local, "up", &[2, 0, 1]);
    publish_numbers(&mut remote, "down", &[1]);
    site.resume();
    for client in [&mut remote, &mut local] {
        assert_eq!(Vec::from_iter(numbers(client).take(MESSAGES)), Vec::from_iter(0..MESSAGES));
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn no_message_overtakes_another_when_connections_break() {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.subscribe("up/#", 0);
    // The first connection is that of the test on saving.
    let mut budgets = [u64::MAX, 0, 700, 0, 400, 900, 300, 500].into_iter();
    let port = proxy(port, move || budgets.next().unwrap_or(u64::MAX));
    let mut site = Site::start();
    site.bridge(port, json!({"topics": [{"pattern": "up/#"}], "syncRetained": false}));
    site.pause();
    publish_numbers(&mut site.client("local"), "up", &[0, 2, 1, 0, 1]);
    site.resume();
    let mut next = 0;
    // A message can be repeated, but then so are all later ones.
    for number in numbers(&mut remote) {
        assert!(number <= next, "{number} has overtaken {next}");
        next = number + 1;
        if next == MESSAGES {
            break;
        }
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn denied_topics_are_passed_visibly_and_do_not_stall_the_bridge() {
    let (mut site, port) = (Site::start(), free_port());
    let acl = site.broker.folder().join("acl");
    std::fs::write(&acl, "topic up/allowed\n").unwrap();
    let mosquitto = mosquitto_with(port, &format!("acl_file {}", acl.display()));
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.subscribe("up/allowed", 0);
    site.bridge(port, json!({"topics": [{"pattern": "up/#"}], "qos": 1, "syncRetained": false}));
    let mut local = site.client("local");
    local.publish("up/first", "", 1);
    site.await_text("error", "other topics now pass it");
    // With a backoff for each, these would take a quarter of an hour.
    for number in 0..MESSAGES + 20 {
        local.publish(format!("up/{number}"), "", 0);
    }
    local.publish("up/allowed", "reading", 0);
    assert_eq!(remote.recv_and_ack().payload(), "reading");
}
