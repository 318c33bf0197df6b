//! How topics are created, and the contract of `TableTopics` on a real Kafka.

use std::time::Duration;

use bytes::Bytes;
use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use sluice_cluster_services::{Layout, SavedRow, SavedTables};
use sluice_harness::services::services;
use sluice_harness::support::free_port;
use sluice_storage::{LogOffset, Row, StorageError, Table};
use sluice_storage_cluster::kafka::EarlierTopics;
use sluice_storage_cluster::{Kafka, KafkaConfig, KafkaSettings};

use crate::kafka_admin::{KafkaAdmin, Operation, Resource};
use crate::kafka_logs::{TIMEOUT, settings};

/// A position of 0 makes a deletion.
pub(crate) fn row(table: Table, key: u8, position: u64) -> SavedRow {
    let value = (position > 0).then(|| position.to_string().into());
    SavedRow {
        position: LogOffset::new(position),
        row: Row { table, key: vec![key].into(), value },
    }
}

async fn load(kafka: &Kafka) -> (Vec<SavedRow>, Option<Bytes>) {
    let SavedTables { state, rows, is_torn } = kafka.tables().load().await.unwrap();
    assert!(!is_torn);
    (rows, state)
}

/// STO-5, STO-6: deleted rows are not loaded from any partition.
#[tokio::test]
async fn a_table_is_loaded_from_all_partitions() {
    let mut settings = settings(services());
    settings.config.topics.sessions.properties = vec![("partitions".into(), "3".into())];
    let kafka = Kafka::open(settings.clone()).unwrap();
    assert_eq!(load(&kafka).await, (vec![], None));
    let (mut writer, state) = kafka.tables().take_over().await.unwrap();
    assert_eq!(state, None);
    let rows: Vec<_> = (0..40).map(|key| row(Table::Sessions, key, 7)).collect();
    writer.save(rows.clone(), "first".into()).await.unwrap();
    let deletions = (0..15).map(|key| row(Table::Sessions, key, 0)).collect();
    writer.save(deletions, "second".into()).await.unwrap();
    let other = Kafka::open(settings).unwrap();
    assert_eq!(load(&other).await, (rows[15..].to_vec(), Some("second".into())));
}

/// docs/decisions/019.
#[tokio::test]
async fn a_new_table_writer_fences_the_earlier_one() {
    let settings = settings(services());
    let kafka = Kafka::open(settings).unwrap();
    let (mut earlier, _) = kafka.tables().take_over().await.unwrap();
    earlier.save(vec![row(Table::Blocked, 1, 1)], "earlier".into()).await.unwrap();
    let (mut later, state) = kafka.tables().take_over().await.unwrap();
    assert_eq!(state.unwrap(), "earlier");
    for _ in 0..2 {
        earlier.save(vec![row(Table::Blocked, 1, 2)], "fenced".into()).await.unwrap_err();
    }
    later.save(Vec::new(), "later".into()).await.unwrap();
    assert_eq!(load(&kafka).await, (vec![row(Table::Blocked, 1, 1)], Some("later".into())));
}

#[tokio::test]
async fn a_load_sees_only_whole_saves() {
    let settings = settings(services());
    let kafka = Kafka::open(settings).unwrap();
    let (mut writer, _) = kafka.tables().take_over().await.unwrap();
    let rows = |position| Table::ALL.map(|table| row(table, 1, position)).to_vec();
    writer.save(rows(1), "1".into()).await.unwrap();
    let save = async {
        for position in 2..u64::MAX {
            writer.save(rows(position), position.to_string().into()).await.unwrap();
        }
    };
    let check = async {
        for _ in 0..3 {
            let (rows, state) = load(&kafka).await;
            assert_eq!(rows.len(), Table::ALL.len());
            assert!(rows.iter().all(|saved| saved.row.value == state), "{state:?}: {rows:?}");
        }
    };
    tokio::select! { () = save => {}, () = check => {} }
}

/// INV-2: if the transaction coordinator fails after it has confirmed a commit, consumers cannot
/// see the rows until its successor has finished the transaction. Here, an earlier transaction that
/// is still open hides the row in the same way.
#[tokio::test]
async fn a_starting_node_finds_a_row_that_is_committed_but_not_visible() {
    let settings = settings(services());
    let kafka = Kafka::open(settings.clone()).unwrap();
    let (mut writer, _) = kafka.tables().take_over().await.unwrap();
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

    let rows = vec![row(Table::Sessions, 1, 1)];
    let error = writer.save(rows.clone(), "state".into()).await.unwrap_err();
    assert!(error.to_string().contains("not readable yet"), "{error}");
    let (loaded, ()) = tokio::join!(load(&kafka), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        other.abort_transaction(TIMEOUT).unwrap();
    });
    assert_eq!(loaded, (rows, Some("state".into())));
}

const DELETE_RETENTION: &str = "delete.retention.ms";

/// Returns the text of the error, which must be one that a starting node retries.
fn try_load(kafka: &Kafka) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    match runtime.block_on(async { kafka.tables().load().await }) {
        Ok(_) => Ok(()),
        Err(StorageError::Unavailable(text)) => Err(text),
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn a_read_that_may_have_missed_deletions_is_discarded_and_gets_more_time() {
    let settings = settings(services());
    let admin = KafkaAdmin::new(&settings.config.servers);
    let topic = format!("{}tbmq.client.credentials", settings.config.prefix);
    let kafka = Kafka::open(settings).unwrap();
    admin.await_setting(&topic, DELETE_RETENTION, "86400000");
    let convert: fn(&Kafka) -> Result<(), String> = |kafka| {
        let topics = EarlierTopics::new(kafka.settings());
        topics.scan_table(Table::Credentials, &mut |_, _, _| {}).map_err(|error| error.to_string())
    };
    for read in [convert, try_load] {
        admin.set(&topic, DELETE_RETENTION, "0");
        let error = read(&kafka).unwrap_err();
        assert!(error.contains(&format!("{DELETE_RETENTION} of {topic}, and")), "{error}");
        admin.await_setting(&topic, DELETE_RETENTION, "300000");
        read(&kafka).unwrap();
    }
}

#[test]
fn a_slow_load_names_the_remedy_if_it_may_not_change_the_topic() {
    let services = services();
    let admin = KafkaAdmin::new(services.kafka());
    let pair = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    let mut settings = settings(services);
    let [configured, denied] =
        ["session", "blocked"].map(|name| format!("{}tbmq.client.{name}", settings.config.prefix));
    settings.config.topics.sessions.properties = vec![pair((DELETE_RETENTION, "0"))];
    settings.config.servers = services.kafka_with_sasl().into();
    let login = [
        ("security.protocol", "SASL_PLAINTEXT"),
        ("sasl.mechanism", "PLAIN"),
        ("sasl.username", "sluice"),
        ("sasl.password", "secret"),
    ];
    settings.config.common = login.map(pair).into();
    let kafka = Kafka::open(settings).unwrap();
    for operation in [Operation::Read, Operation::DescribeConfigs] {
        admin.grant(Resource::Topic, &denied, operation);
    }
    admin.set(&denied, DELETE_RETENTION, "0");

    let error = try_load(&kafka).unwrap_err();
    for topic in [configured, denied] {
        let remedy = format!("--entity-name {topic} --add-config {DELETE_RETENTION}=300000");
        assert!(error.contains(&remedy), "{error}");
        admin.set(&topic, DELETE_RETENTION, "300000");
    }
    try_load(&kafka).unwrap();
}

#[test]
fn partitions_come_from_the_setting_or_the_existing_topics_or_the_default() {
    let mut settings = settings(services());
    let mut open = |publish, queue| {
        (settings.config.publish_partitions, settings.config.queue_partitions) = (publish, queue);
        Kafka::open(settings.clone()).map(|kafka| (kafka.layout(), kafka.incarnation()))
    };
    let first = open(None, Some(1)).unwrap();
    assert_eq!(first.0, Layout { publish: 12, queue: 1 });
    assert_eq!(open(None, None).unwrap(), first);
    let error = open(None, Some(2)).unwrap_err().to_string();
    assert!(error.contains("tbmq.msg.all.payload --partitions 2"), "{error}");
}

/// STO-7: the error says that no Kafka broker is responding.
#[test]
fn opening_storage_without_kafka_fails_with_a_clear_error() {
    let settings = KafkaSettings::new(KafkaConfig {
        servers: format!("127.0.0.1:{}", free_port()),
        command_timeout: Duration::from_millis(500),
        ..KafkaConfig::default()
    });
    let error = Kafka::open(settings).unwrap_err();
    assert!(error.to_string().contains("no Kafka broker is responding"), "{error}");
}
