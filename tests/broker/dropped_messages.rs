//! The list of dropped messages in the REST API, and their counter.

use serde_json::Value;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, prop};

fn dropped_messages(broker: &Broker, query: &str) -> Value {
    Operator::login(broker).get(&format!("/api/dropped-messages?{query}")).ok()
}

/// Client ID, topic and count of each row.
fn rows(reply: &Value) -> Vec<(String, String, u64)> {
    let rows = reply["data"].as_array().unwrap();
    let text = |row: &Value, name: &str| row[name].as_str().unwrap().to_owned();
    let row = |row: &Value| (text(row, "clientId"), text(row, "topic"), row["count"].as_u64());
    rows.iter().map(row).map(|(client, topic, n)| (client, topic, n.unwrap())).collect()
}

fn row(client: &str, topic: &str, count: u64) -> (String, String, u64) {
    (client.into(), topic.into(), count)
}

/// Publishes messages that the broker drops for different reasons.
fn publish_undeliverable(broker: &Broker) {
    let mut publisher = Client::connect(broker, &Connect::v5("publisher"));
    // Property 0x27 is Maximum Packet Size.
    let small = Connect::v5("small").with(prop::u32(0x27, 100));
    let mut small = Client::connect(broker, &small);
    let mut queue = Client::connect(broker, &Connect::v311("queue").persistent());
    small.subscribe("large/#", 1);
    queue.subscribe("many", 1);
    queue.disconnect();
    for _ in 0..3 {
        publisher.publish("unused/1", "m", 1);
    }
    publisher.publish("unused/2", "m", 0);
    publisher.publish("large/1", "m".repeat(200), 1);
    publisher.publish("$SYS/forbidden", "m", 1);
    for n in 0..10 {
        publisher.publish("many", n.to_string(), 1);
    }
    small.ping();
}

/// MET-2: the list has a row for each client, topic, reason and direction. It can be filtered,
/// sorted and read in pages. Clearing the list does not change the counter `droppedMsgs_total`.
#[test]
fn the_list_of_dropped_messages_matches_the_counter() {
    let broker =
        operator::setup().env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 4).start();
    publish_undeliverable(&broker);
    broker.await_metric("droppedMsgs_total", 12.0);
    let all_rows = dropped_messages(&broker, "pageSize=1000");
    assert_eq!(all_rows["totalCount"].as_f64(), broker.metric("droppedMsgs_total"), "{all_rows}");
    let queries = [
        (
            "reason=No%20subscribers&sortProperty=count",
            vec![row("publisher", "unused/1", 3), row("publisher", "unused/2", 1)],
        ),
        ("reason=Packet%20too%20large&direction=OUTBOUND", vec![row("small", "large/1", 1)]),
        ("topic=%24SYS", vec![row("publisher", "$SYS/forbidden", 1)]),
        ("reason=Queue%20limit%20exceeded", vec![row("queue", "", 6)]),
        ("clientId=unknown", vec![]),
        (
            "reason=No%20subscribers&pageSize=1&page=1&sortProperty=count",
            vec![row("publisher", "unused/2", 1)],
        ),
    ];
    for (query, expected) in queries {
        assert_eq!(rows(&dropped_messages(&broker, query)), expected, "{query}");
    }
    let first_row = &dropped_messages(&broker, "topic=unused/1")["data"][0];
    let timestamp = |name: &str| first_row[name].as_u64().unwrap();
    let (first, last) = (timestamp("firstTs"), timestamp("lastTs"));
    assert!(first <= last && first > 1_700_000_000_000, "{first_row}");
    assert_eq!(rows(&dropped_messages(&broker, &format!("startTime={}", last + 100_000))), []);
    let operator = Operator::login(&broker);
    operator.get("/api/dropped-messages?reason=invalid").refused(400);
    operator.get("/api/dropped-messages?pageSize=0").refused(400);
    operator.get("/api/dropped-messages?unknown=1").refused(400);

    assert_eq!(Operator::anonymous(&broker).delete("/api/dropped-messages").status, 401);
    assert_eq!(operator.delete("/api/dropped-messages").status, 200);
    assert_eq!(dropped_messages(&broker, "")["totalElements"], 0);
    assert_eq!(broker.metric("droppedMsgs_total"), Some(12.0));
    Client::connect(&broker, &Connect::v5("another")).publish("unused/3", "m", 1);
    broker.eventually("the next dropped message is listed", |broker| {
        rows(&dropped_messages(broker, "")) == [row("another", "unused/3", 1)]
    });
}

/// MET-2: if the list is disabled, messages are counted without their client and topic.
#[test]
fn dropped_messages_are_counted_without_the_list() {
    let broker = operator::setup().env("MQTT_DROPPED_MSG_ENABLED", false).start();
    Client::connect(&broker, &Connect::v5("p")).publish("unused", "m", 1);
    broker.eventually("the message is counted", |broker| broker.dropped("No subscribers") == 1);
    let reply = dropped_messages(&broker, "");
    assert_eq!(rows(&reply), [row("", "", 1)], "{reply}");
}

#[test]
fn a_retained_message_without_subscribers_is_not_counted_as_dropped() {
    let broker = sluice_harness::support::Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    client.retain("stored", "m");
    client.publish("lost", "m", 1);
    broker.settle();
    broker.await_dropped("No subscribers", 1);
}
