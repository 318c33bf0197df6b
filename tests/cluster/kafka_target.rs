//! Integrations that send messages to Kafka.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::Message as _;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::Headers;
use rdkafka::mocking::MockCluster;
use serde_json::{Value, json};
use sluice_harness::services::services;
use sluice_integrations::{Message, Outcome, Target, TargetRestrictions, open};
use sluice_storage_testing::slow_kafka::{ENDLESS_LINGER_MS, ROUND_TRIP, assert_no_busy_loop};

use crate::redis_server::eventually;

/// How many times a test polls for a record or retries a delivery, for up to a second each time.
const ATTEMPTS: usize = 60;

fn target(mut client: Value) -> Arc<dyn Target> {
    client["topic"] = client["topic"].as_str().unwrap_or("target-${levels[0]}").into();
    let configuration = json!({ "clientConfiguration": client });
    open("KAFKA", &configuration, &TargetRestrictions::default()).unwrap()
}

fn message(topic: &str, payload: String) -> Message {
    Message { topic: topic.into(), payload: payload.into(), ..Message::default() }
}

async fn create_topic(servers: &str, name: &str) {
    create_topic_with(servers, name, &[]).await;
}

pub(crate) async fn create_topic_with(servers: &str, name: &str, settings: &[(&str, &str)]) {
    let mut config = ClientConfig::new();
    let admin: AdminClient<DefaultClientContext> =
        config.set("bootstrap.servers", servers).create().unwrap();
    let mut topic = NewTopic::new(name, 3, TopicReplication::Fixed(1));
    topic.config.extend_from_slice(settings);
    let created = admin.create_topics(&[topic], &AdminOptions::new()).await.unwrap();
    assert_eq!(created, [Ok(name.to_owned())]);
    eventually("Kafka to serve the topic", || {
        admin.inner().fetch_watermarks(name, 0, Duration::from_secs(1)).ok()
    });
}

/// Returns the key, the header `site` and the payload of each record.
fn receive(servers: &str, topic: &str, count: usize) -> Vec<(String, String, String)> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("group.id", "test");
    config.set("auto.offset.reset", "earliest");
    let consumer: BaseConsumer = config.create().unwrap();
    consumer.subscribe(&[topic]).unwrap();
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into();
    let read = |_| {
        // `poll` also returns early, without a record, when partitions are assigned.
        let record = (0..ATTEMPTS).find_map(|_| consumer.poll(Duration::from_secs(1)));
        let record = record.expect("a record").unwrap();
        let header = record.headers().map(|headers| headers.get(0));
        (text(record.key()), text(header.and_then(|header| header.value)), text(record.payload()))
    };
    (0..count).map(read).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn records_have_keys_and_headers_and_stay_in_order() {
    let services = services();
    let client = json!({
        "bootstrapServers": services.kafka(), "key": "${levels[1]}", "sendOnlyMsgPayload": true,
        "kafkaHeaders": {"site": "${topic}"}, "compression": "zstd",
    });
    let target = target(client);
    assert_eq!(target.check().await, Ok(()));
    create_topic(services.kafka(), "target-order").await;
    let mut messages: Vec<_> =
        (0..5000).map(|number| message("order/key", number.to_string())).collect();
    // Only the topic's limit counts, which applies after compression.
    messages.push(message("order/key", "x".repeat(2_000_000)));
    let outcomes = target.deliver(&messages).await.unwrap();
    assert_eq!(outcomes, vec![Outcome::Delivered; messages.len()]);
    let servers = services.kafka().to_owned();
    let records = tokio::task::spawn_blocking(move || receive(&servers, "target-order", 5000));
    let expected: Vec<_> = (0..5000)
        .map(|number: u32| ("key".to_owned(), "order/key".to_owned(), number.to_string()))
        .collect();
    assert_eq!(records.await.unwrap(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_topic_is_reported_and_rejects_no_message() {
    let services = services();
    let target = target(json!({"bootstrapServers": services.kafka(), "topic": "unknown"}));
    assert_eq!(target.check().await.unwrap_err()[0].field, "clientConfiguration.topic");
    let error = target.deliver(&[message("a", "1".into())]).await.unwrap_err();
    assert!(error.message.to_lowercase().contains("unknown topic"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_selects_an_unknown_topic_is_rejected() {
    let services = services();
    create_topic(services.kafka(), "target-known").await;
    let messages = ["unknown", "known"].map(|topic| message(topic, "1".into()));
    let outcomes = target(json!({"bootstrapServers": services.kafka()})).deliver(&messages).await;
    let outcomes = outcomes.unwrap();
    assert_matches!(outcomes[..], [Outcome::Rejected(_), Outcome::Delivered]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_cluster_is_reported() {
    // Port 1 is reserved, and nothing listens on it.
    let target = target(json!({"bootstrapServers": "127.0.0.1:1", "otherProperties": {
        "message.timeout.ms": "500",
    }}));
    let errors = target.check().await.unwrap_err();
    assert_eq!(errors[0].field, "clientConfiguration.bootstrapServers");
    assert!(errors[0].reason.contains("Connection refused"), "{errors:?}");
    let error = target.deliver(&[message("a", "1".into())]).await.unwrap_err();
    assert_eq!(error.outcomes, [None]);
}

/// INT-5: the connection check names the credentials as the invalid field.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_reported() {
    let services = services();
    let target_with = |password: &str| {
        let credentials = json!({"type": "basic", "username": "sluice", "password": password});
        target(json!({"bootstrapServers": services.kafka_with_sasl(), "credentials": credentials}))
    };
    create_topic(services.kafka(), "target-sasl").await;
    let outcomes = target_with("secret").deliver(&[message("sasl", "1".into())]).await;
    assert_eq!(outcomes, Ok(vec![Outcome::Delivered]));
    let errors = target_with("wrong").check().await.unwrap_err();
    assert_eq!(errors[0].field, "clientConfiguration.credentials", "{errors:?}");
}

/// INT-1: without a key, Kafka would distribute the messages of a client over its partitions.
#[tokio::test]
async fn the_default_key_is_the_client_id() {
    let message = Message { client_id: "sensor".into(), ..message("a", "1".into()) };
    let key = |client| target(client).preview(&message)["key"].clone();
    assert_eq!(key(json!({"bootstrapServers": "kafka"})), "sensor");
    assert_eq!(key(json!({"bootstrapServers": "kafka", "key": "${null}"})), Value::Null);
}

/// INT-3: Kafka applies `max.message.bytes` to a whole batch of records. Messages that fit on their
/// own must still be delivered.
#[tokio::test(flavor = "multi_thread")]
async fn a_small_size_limit_rejects_only_the_messages_that_exceed_it() {
    const TOO_LARGE: usize = 50;
    let services = services();
    create_topic_with(services.kafka(), "target-small", &[("max.message.bytes", "20000")]).await;
    let target = target(json!({"bootstrapServers": services.kafka(), "key": "k", "linger": 100}));
    let mut messages = vec![message("small", "x".repeat(1000)); 100];
    messages[TOO_LARGE] = message("small", "x".repeat(30_000));
    let is_rejected = |outcome: &Outcome| matches!(outcome, Outcome::Rejected(_));
    for _ in 0..10 {
        let Ok(outcomes) = target.deliver(&messages).await else { continue };
        let rejected = (0..messages.len()).filter(|index| is_rejected(&outcomes[*index]));
        assert_eq!(rejected.collect::<Vec<_>>(), [TOO_LARGE]);
        return;
    }
    panic!("the messages were not delivered");
}

/// The mock cluster stands in for a Kafka that is far away, or has stalled.
#[tokio::test]
async fn parallel_requests_wait_for_a_slow_kafka_without_a_busy_loop() {
    // `assert_no_busy_loop` needs a Kafka broker ID that no other test in this process uses.
    const LEADER: i32 = 9;
    let mock = MockCluster::new(LEADER).unwrap();
    mock.create_topic("slow", 1, 1).unwrap();
    mock.partition_leader("slow", 0, Some(LEADER)).unwrap();
    let target = target(json!({"bootstrapServers": mock.bootstrap_servers(), "topic": "slow"}));
    let messages = vec![message("t", "text".into()); 100];
    let deliver_after = async |delay| {
        tokio::time::sleep(delay).await;
        let outcomes = target.deliver(&messages).await.unwrap();
        assert_eq!(outcomes, vec![Outcome::Delivered; messages.len()]);
    };
    // Connects to the leader.
    deliver_after(Duration::ZERO).await;
    mock.broker_round_trip_time(LEADER, ROUND_TRIP).unwrap();
    tokio::join!(deliver_after(Duration::ZERO), deliver_after(ROUND_TRIP / 5));
    assert_no_busy_loop(LEADER);
}

/// Without a flush, each request would wait for the producer's `linger.ms`.
#[tokio::test]
async fn a_request_is_flushed() {
    let mock = MockCluster::new(1).unwrap();
    mock.create_topic("flushed", 1, 1).unwrap();
    let target = target(json!({
        "bootstrapServers": mock.bootstrap_servers(),
        "topic": "flushed",
        "otherProperties": { "linger.ms": ENDLESS_LINGER_MS, "message.timeout.ms": "0" },
    }));
    let messages = [message("t", "text".into())];
    // The first flushes can end before the producer has connected.
    for _ in 0..ATTEMPTS {
        if let Ok(outcomes) = tokio::time::timeout(ROUND_TRIP, target.deliver(&messages)).await {
            assert_eq!(outcomes.unwrap(), [Outcome::Delivered]);
            return;
        }
    }
    panic!("no request was sent");
}
