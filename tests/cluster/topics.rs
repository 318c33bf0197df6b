//! Kafka topics: how they are created and loaded, and when their records are deleted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use sluice_storage::{Durability, Position, Row, StorageError, Table, TableStore};
use sluice_storage_cluster::{Kafka, KafkaConfig, KafkaSettings, TopicConfig};
use sluice_storage_testing::contract::{AppendOutcomes, batch_of};

use crate::services::services;

const TIMEOUT: Duration = Duration::from_secs(20);

fn settings() -> Option<KafkaSettings> {
    let services = services()?;
    Some(KafkaSettings::new(KafkaConfig {
        servers: services.kafka().to_owned(),
        prefix: services.prefix(),
        ..KafkaConfig::default()
    }))
}

async fn open(settings: &KafkaSettings) -> Result<Kafka, StorageError> {
    let settings = settings.clone();
    tokio::task::spawn_blocking(move || Kafka::open(settings)).await.unwrap()
}

async fn stop(kafka: Kafka) {
    let end = move || {
        kafka.stop().unwrap();
        drop(kafka);
    };
    tokio::task::spawn_blocking(end).await.unwrap();
}

async fn put(tables: &dyn TableStore, key: String, value: Option<&'static str>) {
    let outcomes = Arc::new(AppendOutcomes::default());
    let value = value.map(|value| Bytes::from_static(value.as_bytes()));
    let row = Row { table: Table::Sessions, key: Bytes::from(key), value };
    tables.put(vec![row], Durability::Durable, Arc::<AppendOutcomes>::clone(&outcomes), 1);
    outcomes.stored(1).await;
}

async fn sessions(kafka: &Kafka) -> usize {
    let tables = kafka.tables();
    let count = move || {
        let mut count = 0;
        tables.load(Table::Sessions, &mut |_, _, _| count += 1).unwrap();
        count
    };
    tokio::task::spawn_blocking(count).await.unwrap()
}

/// STO-5, STO-6: deleted rows are not loaded from any partition.
#[tokio::test]
async fn a_table_is_loaded_from_all_partitions() {
    let Some(mut settings) = settings() else { return };
    let sessions_topic: &mut TopicConfig = &mut settings.config.topics.sessions;
    sessions_topic.properties = vec![("partitions".into(), "3".into())];
    let kafka = open(&settings).await.unwrap();
    let tables = kafka.tables();
    for n in 0..40 {
        put(&*tables, format!("client {n}"), Some("v")).await;
    }
    for n in 0..15 {
        put(&*tables, format!("client {n}"), None).await;
    }
    assert_eq!(sessions(&kafka).await, 25);
    drop(tables);
    stop(kafka).await;
    for _ in 0..2 {
        let kafka = open(&settings).await.unwrap();
        assert_eq!(sessions(&kafka).await, 25);
        stop(kafka).await;
    }
}

/// INV-2: if the transaction coordinator fails after it has confirmed a commit, consumers cannot
/// see the rows until its successor has finished the transaction. Here, an earlier transaction that
/// is still open hides the row in the same way.
#[tokio::test]
async fn a_starting_node_finds_a_row_that_is_committed_but_not_visible() {
    let Some(mut settings) = settings() else { return };
    settings.config.topics.sessions.properties = vec![("partitions".into(), "1".into())];
    let kafka = open(&settings).await.unwrap();
    let topic = format!("{}{}", settings.config.prefix, settings.config.topics.sessions.name);
    let other: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &settings.config.servers)
        .set("transactional.id", &topic)
        .create()
        .unwrap();
    other.init_transactions(TIMEOUT).unwrap();
    other.begin_transaction().unwrap();
    assert!(other.send(BaseRecord::to(&topic).key("key").payload("value")).is_ok());
    other.flush(TIMEOUT).unwrap();

    put(&*kafka.tables(), "client".into(), Some("v")).await;
    stop(kafka).await;
    let kafka = open(&settings).await.unwrap();
    assert_eq!(sessions(&kafka).await, 1);
    other.abort_transaction(TIMEOUT).unwrap();
    stop(kafka).await;
}

/// Records that every node has processed and committed are deleted after the retention time. A
/// node that joins later and needs them refuses to start. It must not treat the log as empty.
#[tokio::test]
async fn log_records_are_deleted_when_no_node_needs_them() {
    let Some(mut settings) = settings() else { return };
    settings.log_retention = Duration::from_millis(100);
    let kafka = open(&settings).await.unwrap();
    let (log, outcomes) = (kafka.log(), Arc::new(AppendOutcomes::default()));
    let (_, mut consumer) = log.consumer(0);
    let late =
        KafkaSettings { node: "late".into(), consumer_name: "late".into(), ..settings.clone() };
    let deadline = Instant::now() + 3 * TIMEOUT;
    let mut last = Instant::now();
    let mut append_id = 0;
    let refused = loop {
        append_id += 1;
        let batch = batch_of("p", &["x"], None);
        log.append(batch, Durability::Durable, Arc::<AppendOutcomes>::clone(&outcomes), append_id);
        let stored = outcomes.stored(append_id).await;
        let mut end = Position::default();
        while end <= stored {
            end = consumer.next().await.unwrap().end;
        }
        consumer.commit(end, &mut Vec::new);
        if last.elapsed() < Duration::from_secs(4) {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        }
        // `late` has its own consumer name, so it finds no commit and starts at the first record.
        // Its startup fails once that record has been deleted. Each successful start delays the
        // deletion for a while, which is why the attempts are spaced out.
        let opened = open(&late).await;
        last = Instant::now();
        match opened {
            Ok(kafka) => stop(kafka).await,
            Err(error) => break error,
        }
        assert!(Instant::now() < deadline, "no record was deleted");
    };
    assert!(matches!(refused, StorageError::Damaged(_)), "{refused}");
    drop((consumer, log));
    stop(kafka).await;
    stop(open(&settings).await.unwrap()).await;
}

/// A joining node needs records that are already scheduled for deletion.
#[tokio::test]
async fn log_records_are_kept_for_a_node_that_joins_before_their_deletion() {
    let Some(mut settings) = settings() else { return };
    settings.log_retention = Duration::from_secs(12);
    let kafka = open(&settings).await.unwrap();
    let (_, mut consumer) = kafka.log().consumer(0);
    let mut members = kafka.peers().watch();
    // Each round waits for a heartbeat, so the node has time to schedule a deletion.
    for _ in 0..3 {
        let end = consumer.next().await.unwrap().end;
        consumer.commit(end, &mut Vec::new);
        let reported =
            members.wait_for(|members| members.get("node").unwrap().commit >= end.offset);
        assert!(tokio::time::timeout(TIMEOUT, reported).await.is_ok());
    }
    // With a consumer name of its own, a node starts at the first record.
    let from_start = |name: &str| KafkaSettings {
        node: name.into(),
        consumer_name: name.into(),
        ..settings.clone()
    };
    let other = open(&from_start("other")).await.unwrap();
    // Sleep until the deletion is overdue, because a skipped deletion has no event to wait for.
    tokio::time::sleep(settings.log_retention + Duration::from_secs(1)).await;
    let third = open(&from_start("third")).await.expect("the first record still exists");
    drop(consumer);
    for node in [third, other, kafka] {
        stop(node).await;
    }
}

/// STO-7: the error says that no Kafka broker is responding.
#[tokio::test]
async fn opening_storage_without_kafka_fails_with_a_clear_error() {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let settings = KafkaSettings::new(KafkaConfig {
        servers: free.to_string(),
        command_timeout: Duration::from_millis(500),
        ..KafkaConfig::default()
    });
    let error = open(&settings).await.unwrap_err();
    assert!(error.to_string().contains("no Kafka broker is responding"), "{error}");
}
