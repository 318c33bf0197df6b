//! Tests for appends during Kafka failures and for recovery at startup. They use librdkafka's mock
//! cluster. The contract tests run on a real Kafka (`tests/cluster`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::topic_partition_list::Offset;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use sluice_storage::cluster::{Members, MembershipRecord};
use sluice_storage::{
    AppendOutcome, BatchBuilder, Durability, LogConsumer, LogItem, LogOffset, MessageKind,
    MessageRef, MessageView, PublishLog, Row, RunId, Table,
};
use sluice_storage_testing::contract::{AppendOutcomes, batch_of, text};

use super::blocking_writer::{BlockingWriter, OutgoingRecord};
use super::checkpointer::commit_key_prefix;
use super::damaged_batch::{store_damaged_batch, store_wrong_version};
use super::format::{
    Commit, RecordHeader, RecordKind, decode_state, encode_publishes_with_retained, encode_rows,
    encode_state,
};
use super::scan::{StoredRecord, scan_topic};
use super::{Kafka, KafkaSettings};
use crate::KafkaConfig;

const TIMEOUT: Duration = Duration::from_secs(20);
/// An earlier run of the node that the fixture starts.
const EARLIER_RUN: RunId = RunId::new(99);

struct Fixture {
    mock: MockCluster<'static, DefaultProducerContext>,
    kafka: Kafka,
    log: Arc<dyn PublishLog>,
    outcomes: Arc<AppendOutcomes>,
    last_append_id: u64,
}

impl Fixture {
    async fn new() -> Self {
        Self::with_log(Vec::new()).await
    }

    /// Starts a node whose log already contains these records. A `State` record goes to the state
    /// topic instead. If its writer is [`EARLIER_RUN`], it is stored as this node's commit, and
    /// otherwise as the commit of node `a`.
    async fn with_log(records: Vec<(RecordHeader, Vec<u8>)>) -> Self {
        Self::start(records, |_| {}).await
    }

    /// Starts a node that writes only two records to the log: it joins, and sends one heartbeat.
    async fn with_two_records() -> Self {
        let fixture =
            Self::start(Vec::new(), |settings| settings.heartbeat_interval = Duration::MAX).await;
        fixture.wait_until_read(2).await;
        fixture
    }

    async fn wait_until_read(&self, records: u64) {
        let read = async {
            while self.kafka.log.queue.read_to().get() <= records {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, read).await.expect("the node reads the records");
    }

    async fn start(
        records: Vec<(RecordHeader, Vec<u8>)>,
        configure: fn(&mut KafkaSettings),
    ) -> Self {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        let mut config =
            KafkaConfig { servers: mock.bootstrap_servers(), ..KafkaConfig::default() };
        config.command_timeout = Duration::from_secs(10);
        let mut settings = KafkaSettings::new(config);
        settings.max_record_bytes = 1 << 16;
        configure(&mut settings);
        let topics = &settings.config.topics;
        let tables = Table::ALL.map(|table| settings.table_topic(table));
        for topic in tables.into_iter().chain([&topics.log, &topics.state]) {
            mock.create_topic(&settings.topic_name(topic), 1, 1).expect("creates a topic");
        }
        let open = move || {
            for (header, payload) in records {
                let topics = &settings.config.topics;
                let (topic, key) = if header.kind == RecordKind::State {
                    let node =
                        if header.writer == EARLIER_RUN { settings.node.as_str() } else { "a" };
                    (&topics.state, Bytes::from(format!("{}{node}", commit_key_prefix(&settings))))
                } else {
                    (&topics.log, Bytes::new())
                };
                let (topic, payload) = (settings.topic_name(topic), Some(payload));
                let record = OutgoingRecord { topic, partition: 0, key, payload, header };
                let mut writer = BlockingWriter::new(settings.state_producer(), Arc::default());
                writer.write(&[record], &|| false)?;
            }
            Kafka::open(settings)
        };
        let opened = tokio::task::spawn_blocking(open).await;
        let kafka = opened.expect("no panic").expect("opens");
        let log = kafka.log();
        Self { mock, kafka, log, outcomes: Arc::default(), last_append_id: 0 }
    }

    fn append(&mut self, text: &str) -> u64 {
        self.last_append_id += 1;
        let callback = Arc::<AppendOutcomes>::clone(&self.outcomes);
        let batch = batch_of("p", &[text], None);
        self.log.append(batch, Durability::Durable, callback, self.last_append_id);
        self.last_append_id
    }

    async fn stop(self) {
        let Self { mock, kafka, log, .. } = self;
        drop(log);
        let stopping = tokio::task::spawn_blocking(move || {
            let stopped = kafka.stop();
            drop(kafka);
            stopped
        });
        stopping.await.expect("no panic").expect("stops");
        // The mock cannot be sent to another thread, and must outlive all clients.
        drop(mock);
    }
}

async fn read_payloads(consumer: &mut dyn LogConsumer, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    let read = async {
        while found.len() < count {
            for (_, item) in consumer.next().await.expect("reads").items {
                let LogItem::Publishes(batch) = item else { continue };
                let messages = (0..batch.len()).map(|i| MessageRef::new(Arc::clone(&batch), i));
                found.extend(messages.map(|message| text(&message)));
            }
        }
    };
    tokio::time::timeout(TIMEOUT, read).await.expect("reads all stored messages");
    found
}

/// While Kafka is unavailable, nothing is acknowledged and the health check fails. Afterwards
/// everything is stored once and in order, without a restart.
#[tokio::test]
async fn appends_during_an_outage_are_stored_afterwards() {
    let mut fixture = Fixture::new().await;
    let (_, mut consumer) = fixture.log.consumer(0);
    let first = fixture.append("0");
    fixture.outcomes.stored(first).await;
    fixture.mock.broker_down(1).expect("goes down");
    let append_ids: Vec<u64> = (1..20).map(|n| fixture.append(&n.to_string())).collect();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while fixture.log.problem().is_none() {
        assert!(tokio::time::Instant::now() < deadline, "health check did not fail");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(fixture.outcomes.all().len(), 1, "nothing is acknowledged");
    fixture.mock.broker_up(1).expect("comes back");
    for append_id in &append_ids {
        fixture.outcomes.stored(*append_id).await;
    }
    let expected: Vec<String> = (0..20).map(|n| n.to_string()).collect();
    assert_eq!(read_payloads(&mut *consumer, 20).await, expected);
    while fixture.log.problem().is_some() {
        assert!(tokio::time::Instant::now() < deadline, "health check did not recover");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    drop(consumer);
    fixture.stop().await;
}

/// A connection that breaks during a request causes no duplicate (docs/decisions/020).
#[tokio::test]
async fn a_broken_connection_causes_no_duplicates() {
    let mut fixture = Fixture::new().await;
    let (_, mut consumer) = fixture.log.consumer(0);
    let connection_errors = [RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT; 3];
    fixture.mock.request_errors(RDKafkaApiKey::Produce, &connection_errors);
    let append_ids: Vec<u64> = (0..50).map(|n| fixture.append(&n.to_string())).collect();
    let mut last = None;
    for append_id in &append_ids {
        let position = fixture.outcomes.stored(*append_id).await;
        assert!(Some(position) > last, "positions are in the order of the calls");
        last = Some(position);
    }
    let expected: Vec<String> = (0..50).map(|n| n.to_string()).collect();
    assert_eq!(read_payloads(&mut *consumer, 50).await, expected);
    drop(consumer);
    fixture.stop().await;
}

/// After a fatal error, unconfirmed records are in doubt (docs/decisions/021), and later ones are
/// stored by a new producer (docs/decisions/020).
#[tokio::test]
async fn a_failed_producer_is_replaced() {
    let mut fixture = Fixture::new().await;
    let before = fixture.append("before");
    fixture.outcomes.stored(before).await;
    let refused = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED];
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        // The error may hit the checkpointer's producer first.
        fixture.mock.request_errors(RDKafkaApiKey::Produce, &refused);
        let next = fixture.append("in doubt");
        match fixture.outcomes.outcome(next).await {
            AppendOutcome::InDoubt => break,
            other => assert!(matches!(other, AppendOutcome::Stored(_)), "{other:?}"),
        }
        assert!(tokio::time::Instant::now() < deadline, "the log's producer got no error");
    }
    loop {
        let next = fixture.append("after");
        if let AppendOutcome::Stored(_) = fixture.outcomes.outcome(next).await {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "the producer was not replaced");
    }
    fixture.stop().await;
}

/// IN-2: a record that is too large for Kafka is rejected at once; others are stored.
#[tokio::test]
async fn only_the_record_that_is_too_large_is_rejected() {
    let mut fixture = Fixture::new().await;
    let before = fixture.append("before");
    // The fixture limits records to 64 KiB.
    let large = fixture.append(&"x".repeat(70_000));
    let after = fixture.append("after");
    fixture.outcomes.stored(before).await;
    assert_eq!(fixture.outcomes.outcome(large).await, AppendOutcome::NotStored);
    fixture.outcomes.stored(after).await;
    fixture.stop().await;
}

/// IN-8: a message carries the time of the node that received it. If that node's clock is behind,
/// the other nodes must not conclude that they are lagging.
#[tokio::test]
async fn the_lag_does_not_include_the_clock_error_of_another_node() {
    const DAY_MS: u64 = 86_400_000;
    let mut fixture = Fixture::new().await;
    // The fixture's messages claim to be from 1970.
    let append_id = fixture.append("text");
    fixture.outcomes.stored(append_id).await;
    let (bytes, age_ms) = fixture.log.lag();
    assert!(bytes > 0 && age_ms < DAY_MS, "{bytes} bytes, {age_ms} ms");
    fixture.stop().await;
}

/// A starting node must end up with the same retained messages as the nodes that are running.
#[tokio::test]
async fn a_starting_node_ignores_the_retained_will_of_a_dead_node() {
    let example = batch_of("p", &["text"], None);
    let record = |kind| {
        let mut batch = BatchBuilder::new(Arc::clone(example.publisher()), 1);
        batch.push(&MessageView { kind, retain: true, ..example.view(0) });
        // The writer, run 7, is not a member of the cluster.
        let header = RecordHeader {
            kind: RecordKind::PublishesWithRetained,
            writer: RunId::new(7),
            number: 0,
        };
        (header, encode_publishes_with_retained(&[0], &batch.finish()))
    };
    let fixture =
        Fixture::with_log(vec![record(MessageKind::Publish), record(MessageKind::Will)]).await;
    // After its next commit, the node would copy these rows to the topic of retained messages.
    let rows = fixture.kafka.log.tables.unwritten.lock().after_commit.clone();
    let positions: Vec<u64> = rows.iter().map(|(position, _)| position.get()).collect();
    assert_eq!(positions, [1], "the Will at position 2 has no effect");
    fixture.stop().await;
}

/// The table topics lag behind the commit, so a starting node also recovers rows that precede the
/// commit's position.
#[tokio::test]
async fn a_starting_node_ignores_the_rows_of_a_dead_node_below_its_commit() {
    const ALIVE: RunId = RunId::new(6);
    const FAILED: RunId = RunId::new(7);
    let header = |kind, writer| RecordHeader { kind, writer, number: 0 };
    let example = batch_of("p", &["text"], None);
    let retained = |kind, writer| {
        let mut batch = BatchBuilder::new(Arc::clone(example.publisher()), 1);
        batch.push(&MessageView { kind, retain: true, ..example.view(0) });
        let payload = encode_publishes_with_retained(&[0], &batch.finish());
        (header(RecordKind::PublishesWithRetained, writer), payload)
    };
    let mut members = Members::default();
    let mut membership = |position, writer, record: MembershipRecord| {
        members.apply(LogOffset::new(position), writer, &record);
        (header(RecordKind::Membership, writer), encode_state(&record))
    };
    let row = Row { table: Table::Subscriptions, key: Bytes::from("key"), value: None };
    let mut records = vec![
        membership(
            1,
            ALIVE,
            MembershipRecord::Joined { node: "a".into(), commit: LogOffset::new(1) },
        ),
        membership(
            2,
            FAILED,
            MembershipRecord::Joined { node: "b".into(), commit: LogOffset::new(1) },
        ),
        retained(MessageKind::Will, FAILED),
        membership(4, ALIVE, MembershipRecord::Failed { node: "b".into(), run: FAILED }),
        retained(MessageKind::Will, FAILED),
        (header(RecordKind::Rows, FAILED), encode_rows(&[row])),
        retained(MessageKind::Publish, FAILED),
        retained(MessageKind::Will, ALIVE),
    ];
    let commit = Commit {
        position: LogOffset::new(9),
        tables_written_below: LogOffset::new(1),
        members,
        state: Vec::new(),
    };
    records.push((header(RecordKind::State, ALIVE), encode_state(&commit)));
    let fixture = Fixture::with_log(records).await;
    let rows = fixture.kafka.log.tables.unwritten.lock().after_commit.clone();
    let positions: Vec<u64> = rows.iter().map(|(position, _)| position.get()).collect();
    assert_eq!(positions, [3, 7, 8], "the Will at 5 and the row at 6 have no effect");
    fixture.stop().await;
}

/// The commit of a former member is not always deleted. When that node joins again, other nodes
/// must not start from this commit, because the log may no longer contain its position.
#[tokio::test]
async fn a_returning_node_replaces_its_outdated_commit() {
    const OTHER_RUN: RunId = RunId::new(6);
    let header = |kind, writer| RecordHeader { kind, writer, number: 0 };
    let joined = MembershipRecord::Joined { node: "a".into(), commit: LogOffset::new(1) };
    let mut members = Members::default();
    members.apply(LogOffset::new(1), OTHER_RUN, &joined);
    let outdated = Commit {
        position: LogOffset::new(1),
        tables_written_below: LogOffset::new(1),
        ..Commit::default()
    };
    let newest = Commit {
        position: LogOffset::new(2),
        tables_written_below: LogOffset::new(2),
        members,
        state: Vec::new(),
    };
    let records = vec![
        (header(RecordKind::Membership, OTHER_RUN), encode_state(&joined)),
        (header(RecordKind::State, EARLIER_RUN), encode_state(&outdated)),
        (header(RecordKind::State, OTHER_RUN), encode_state(&newest)),
    ];
    let fixture = Fixture::with_log(records).await;
    let settings = &fixture.kafka.settings;
    let own_key = format!("{}{}", commit_key_prefix(settings), settings.node);
    let mut own_commit: Option<Commit> = None;
    let mut visit = |record: StoredRecord<'_>| {
        if record.key == own_key.as_bytes() {
            own_commit = record.payload.map(decode_state).transpose()?;
        }
        Ok(())
    };
    let state = &settings.config.topics.state;
    let (config, topic) = (settings.consumer(state), settings.topic_name(state));
    scan_topic(&config, &Arc::default(), &topic, 1, Offset::Beginning, TIMEOUT, &mut visit)
        .expect("reads the state topic");
    assert_eq!(own_commit, Some(newest));
    fixture.stop().await;
}

/// The node that writes the table topics also deletes the commits of former members. If such a
/// member is rejoining at that moment, it can lose the commit that it wrote at startup.
#[tokio::test]
async fn a_deleted_start_commit_is_written_again() {
    let fixture = Fixture::new().await;
    let settings = &fixture.kafka.settings;
    let key = Bytes::from(format!("{}{}", commit_key_prefix(settings), settings.node));
    let state = &settings.config.topics.state;
    let (config, topic) = (settings.consumer(state), settings.topic_name(state));
    let header = RecordHeader { kind: RecordKind::State, writer: RunId::new(6), number: 0 };
    let tombstone = OutgoingRecord {
        topic: topic.clone(),
        partition: 0,
        key: key.clone(),
        payload: None,
        header,
    };
    BlockingWriter::new(settings.state_producer(), Arc::default())
        .write(&[tombstone], &|| false)
        .expect("deletes the commit");
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let (mut was_deleted, mut exists) = (false, false);
        let mut visit = |record: StoredRecord<'_>| {
            if key == record.key {
                exists = record.payload.is_some();
                was_deleted |= !exists;
            }
            Ok(())
        };
        scan_topic(&config, &Arc::default(), &topic, 1, Offset::Beginning, TIMEOUT, &mut visit)
            .expect("reads the state topic");
        if was_deleted && exists {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "the node has no commit");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    fixture.stop().await;
}

/// INV-2: librdkafka skips a batch with a wrong checksum. The node must not continue after it.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_checksum_in_the_log_stops_the_node() {
    let fixture = Fixture::new().await;
    let topic = KafkaConfig::default().topics.log.name;
    store_damaged_batch(&fixture.mock.bootstrap_servers(), &topic);
    let peers = fixture.kafka.peers();
    let fenced = tokio::time::timeout(TIMEOUT, peers.fenced()).await;
    let reason = fenced.expect("the node is fenced");
    assert!(reason.contains("wrong checksum"), "{reason}");
}

/// INV-2: librdkafka reports a wrong checksum for a batch changed to version 0, and skips it.
#[tokio::test(flavor = "multi_thread")]
async fn a_gap_after_invalid_data_stops_the_node() {
    let fixture = Fixture::with_two_records().await;
    let topic = KafkaConfig::default().topics.log.name;
    // The node expects offset 2, but the valid batch after the invalid one has offset 3.
    store_wrong_version(&fixture.mock.bootstrap_servers(), &topic, 0, 3);
    let peers = fixture.kafka.peers();
    let reason = tokio::time::timeout(TIMEOUT, peers.fenced()).await.expect("the node is fenced");
    assert!(reason.contains("a record before offset 3"), "{reason}");
}

/// A malformed response causes the same error as a wrong checksum, but no record is skipped.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_data_without_a_gap_does_not_stop_the_node() {
    let fixture = Fixture::with_two_records().await;
    let topic = KafkaConfig::default().topics.log.name;
    // Simulate a malformed response: an invalid batch, then a valid one with the expected offset 2.
    store_wrong_version(&fixture.mock.bootstrap_servers(), &topic, 0, 2);
    fixture.wait_until_read(3).await;
    assert!(!fixture.kafka.peers().is_fenced());
    fixture.stop().await;
}

/// INV-2: librdkafka also skips a batch in an unknown format, but reports a different error.
#[tokio::test(flavor = "multi_thread")]
async fn a_batch_in_an_unknown_format_stops_the_node_and_fails_a_scan() {
    let fixture = Fixture::with_two_records().await;
    let log = KafkaConfig::default().topics.log;
    store_wrong_version(&fixture.mock.bootstrap_servers(), &log.name, 3, 2);
    let (config, from) = (fixture.kafka.settings.consumer(&log), Offset::Beginning);
    let scanned =
        scan_topic(&config, &Arc::default(), &log.name, 1, from, TIMEOUT, &mut |_| Ok(()));
    let peers = fixture.kafka.peers();
    let reason = tokio::time::timeout(TIMEOUT, peers.fenced()).await;
    assert!(scanned.is_err() && reason.is_ok(), "{scanned:?}, {reason:?}");
    assert!(reason.is_ok_and(|reason| reason.contains("unsupported format")));
}
