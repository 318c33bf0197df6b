//! One node of a cluster writes the table rows to their Kafka topics. These tests suspend that
//! node, or start a second process under its name.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rdkafka::config::{ClientConfig, FromClientConfig};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_harness::services::services;
use sluice_harness::support::{Client, Connect};

use crate::nodes::nodes_with_own_settings;

const TIMEOUT: Duration = Duration::from_secs(30);

fn kafka_consumer() -> BaseConsumer {
    let consumer = BaseConsumer::from_config(
        ClientConfig::new()
            .set("bootstrap.servers", services().kafka())
            .set("group.id", "test")
            .set("enable.partition.eof", "true"),
    );
    consumer.unwrap()
}

/// All values of one key in a table's topic, as text and in order.
fn stored_values(topic: &str, key: &str) -> Vec<String> {
    let consumer = kafka_consumer();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(topic, 0, Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    let (mut found, deadline) = (Vec::new(), Instant::now() + TIMEOUT);
    loop {
        assert!(Instant::now() < deadline, "timed out reading {topic}");
        match consumer.poll(Duration::from_millis(100)) {
            Some(Ok(message)) if message.key() == Some(key.as_bytes()) => {
                let value = message.payload().unwrap_or_default();
                found.push(String::from_utf8_lossy(value).into_owned());
            }
            Some(Err(KafkaError::PartitionEOF(_))) => return found,
            Some(_) | None => {}
        }
    }
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn last_value_contains(topic: &str, key: &str, text: &str) -> bool {
    stored_values(topic, key).last().is_some_and(|value| value.contains(text))
}

/// CLU-3, STO-1, docs/decisions/019: the node that writes table rows is suspended while its
/// producer still buffers a row. By the time it resumes, another node has taken over and written a
/// newer row, which must remain the latest value in the topic.
#[test]
fn a_suspended_table_writer_does_not_overwrite_newer_rows() {
    let folder = tempfile::tempdir().unwrap();
    let trigger = folder.path().join("trigger");
    let setting = |name: &str, value: String| (name.to_owned(), value);
    let suspended = vec![
        setting("SLUICE_FAIL_POINT", format!("rows.sent:1:{}", trigger.display())),
        // The producer buffers the rows for this long before sending them.
        setting("TB_KAFKA_STATE_ADDITIONAL_PRODUCER_CONFIG", "linger.ms:900".into()),
    ];
    let prefix = services().prefix();
    let common = ["TB_KAFKA_PREFIX", "CACHE_PREFIX"].map(|name| setting(name, prefix.clone()));
    let settings = [[suspended, common.to_vec()].concat(), common.to_vec()];
    let allowed = ["WARN", "excluded this node"];
    let nodes = nodes_with_own_settings(&settings, &allowed);
    let mut client = Client::connect(&nodes[1], &Connect::v5("client"));
    client.retain("k", "first");
    let topic = format!("{prefix}tbmq.msg.retained");
    wait_until("the first node writes rows", || last_value_contains(&topic, "k", "first"));
    // When the first node next reaches the fail point `rows.sent`, it deletes this file and
    // suspends itself.
    std::fs::write(&trigger, "stop").unwrap();
    client.retain("k", "older");
    wait_until("the first node is suspended", || !trigger.exists());
    wait_until("the first node is fenced", || nodes[1].log().contains("missed its heartbeats"));
    client.retain("k", "newest");
    wait_until("the successor writes", || last_value_contains(&topic, "k", "newest"));
    nodes[0].resume();
    crate::nodes::await_rejoin(&nodes[0], 1);
    let values = stored_values(&topic, "k");
    assert!(values.last().is_some_and(|value| value.contains("newest")), "{values:?}");
    client.retain("k", "next");
    wait_until("the successor continues", || last_value_contains(&topic, "k", "next"));
}

/// A command such as `add-partitions` joins a running cluster for a moment before it gives up. It
/// can replace the table writer unnoticed.
#[test]
fn a_briefly_replaced_table_writer_continues_without_a_warning() {
    let prefix = services().prefix();
    let settings = ["TB_KAFKA_PREFIX", "CACHE_PREFIX"].map(|name| (name.into(), prefix.clone()));
    let nodes = nodes_with_own_settings(&[settings.to_vec()], &[]);
    let topic = format!("{prefix}tbmq.msg.retained");
    let mut client = Client::connect(&nodes[0], &Connect::v5("client"));
    let mut save = |value: &str| {
        client.retain("k", value);
        nodes[0].eventually(value, |_| last_value_contains(&topic, "k", value));
    };
    save("before");
    let other: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", services().kafka())
        .set("transactional.id", format!("{prefix}dispatcher-rows"))
        .create()
        .unwrap();
    other.init_transactions(TIMEOUT).unwrap();
    save("after");
}

/// Every CONNECT writes a session row, so new rows may never stop arriving. The table writer
/// must still save them, although nobody publishes, or no node could delete log records.
#[test]
fn the_table_writer_saves_while_clients_keep_connecting() {
    let prefix = services().prefix();
    let settings = ["TB_KAFKA_PREFIX", "CACHE_PREFIX"].map(|name| (name.into(), prefix.clone()));
    let nodes = nodes_with_own_settings(&[settings.to_vec()], &[]);
    let topic = format!("{prefix}tbmq.client.session");
    let (node, is_done) = (&nodes[0], &AtomicBool::new(false));
    let deadline = Instant::now() + 3 * TIMEOUT;
    let keep_waiting = || !is_done.load(Ordering::Relaxed) && Instant::now() < deadline;
    std::thread::scope(|scope| {
        for client_id in ["a", "b", "c", "d"] {
            scope.spawn(move || {
                while keep_waiting() {
                    Client::connect(node, &Connect::v5(client_id).persistent()).disconnect();
                }
            });
        }
        while keep_waiting() {
            is_done.store(!stored_values(&topic, "a").is_empty(), Ordering::Relaxed);
            std::thread::sleep(Duration::from_secs(1));
        }
    });
    assert!(is_done.load(Ordering::Relaxed), "no session has reached its topic");
}

/// CLU-3: if two processes use the same node name, the second one gets all sessions. The first one
/// stops and logs the reason.
#[test]
fn a_second_process_with_the_same_node_name_replaces_the_first() {
    let prefix = services().prefix();
    let prefix_settings =
        ["TB_KAFKA_PREFIX", "CACHE_PREFIX"].map(|name| (name.to_owned(), prefix.clone()));
    let allowed = ["WARN", "excluded this node"];
    let start = || nodes_with_own_settings(&[prefix_settings.to_vec()], &allowed).remove(0);
    let mut first = start();
    let persistent = Connect::v5("c").persistent();
    let mut client = Client::connect(&first, &persistent);
    client.subscribe("t", 1);
    let mut publisher = Client::connect(&first, &Connect::v5("p"));
    client.disconnect();
    publisher.publish("t", "kept", 1);
    let later = start();
    let status = first.await_exit();
    assert_eq!(status.code(), Some(1), "{}", first.log());
    let log = first.log();
    assert!(log.contains("another process has joined under this node's name"), "{log}");
    let mut client = Client::connect(&later, &persistent);
    assert!(client.session_present);
    assert_eq!(client.recv_and_ack().payload(), "kept");
    let mut publisher = Client::connect(&later, &Connect::v5("p"));
    publisher.publish("t", "new", 1);
    assert_eq!(client.recv_and_ack().payload(), "new");
}

mod long {
    use sluice_harness::support::Start;

    use super::*;
    use crate::kafka_admin::KafkaAdmin;

    /// Kafka compacts a deletion away while a node, which has read the row, loads another table.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_slow_start_does_not_bring_back_a_deleted_row() {
        // Each fetch returns one subscription, after 10 ms.
        const SLOW: &str = "max.partition.fetch.bytes:1;fetch.min.bytes:1000000";
        const SUBSCRIPTIONS: usize = 2000;
        let services = services();
        let prefix = services.prefix();
        let start = Start::new().env("TB_KAFKA_PREFIX", &prefix).env("CACHE_PREFIX", &prefix);
        let node = |name| start.clone().env("TB_SERVICE_ID", name);
        let first = node("a")
            .env("TB_KAFKA_STATE_ADDITIONAL_PRODUCER_CONFIG", "batch.num.messages:1")
            .start();
        let mut client = Client::connect(&first, &Connect::v5("client").persistent());
        let filters: Vec<_> = (0..SUBSCRIPTIONS).map(|number| number.to_string()).collect();
        for (number, filters) in filters.chunks(50).enumerate() {
            let filters: Vec<_> = filters.iter().map(|filter| (filter.as_bytes(), 1)).collect();
            let connect = Connect::v5(format!("s{number}")).persistent();
            Client::connect(&first, &connect).subscribe_with(&filters, &[]);
        }
        client.retain("kept", "old");
        client.retain("deleted", "old");
        let topic = format!("{prefix}tbmq.msg.retained");
        wait_until("the row is saved", || last_value_contains(&topic, "deleted", "old"));
        let kafka = KafkaAdmin::new(services.kafka());
        let saved = || kafka.end(&format!("{prefix}tbmq.client.subscriptions"));
        wait_until("the subscriptions are saved", || saved() > SUBSCRIPTIONS as i64);
        kafka.set(&topic, "delete.retention.ms", "100");
        kafka.set(&topic, "segment.ms", "100");
        kafka.set(&topic, "min.cleanable.dirty.ratio", "0.0");

        let slow = node("b").env("TB_KAFKA_CLIENT_SUBSCRIPTIONS_ADDITIONAL_CONSUMER_CONFIG", SLOW);
        let slow = std::thread::scope(|scope| {
            let starting = scope.spawn(|| slow.allow_log("delete.retention.ms").start());
            // A node does not tell when it has read one table.
            std::thread::sleep(Duration::from_secs(4));
            client.retain("deleted", "");
            // Kafka closes a segment, and can compact it, only when another row arrives.
            for number in (0..u32::MAX).take_while(|_| !starting.is_finished()) {
                client.retain("kept", number.to_string());
                std::thread::sleep(Duration::from_millis(200));
            }
            starting.join().unwrap()
        });
        let mut subscriber = Client::connect(&slow, &Connect::v5("subscriber"));
        subscriber.subscribe("deleted", 1);
        subscriber.subscribe("kept", 1);
        assert_eq!(subscriber.recv_and_ack().topic(), "kept");
        assert!(slow.log().contains("may have missed deletions"), "{}", slow.log());
    }
}
