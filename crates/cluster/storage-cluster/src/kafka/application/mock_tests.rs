//! Tests application logs with librdkafka's mock cluster.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use sluice_cluster_queues::application::TopicState;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    LogIncarnation, LogOffset, MessageRef, Page, Position, QueueEntry, QueueKey, SourceId,
    StorageError,
};
use sluice_storage_testing::contract::{FIRST, batch_of};
use sluice_storage_testing::slow_kafka::{ENDLESS_LINGER_MS, ROUND_TRIP, assert_no_busy_loop};

use super::ApplicationLogs;
use super::log::{ApplicationLog, WriteHealth};
use super::producer::LogRecord;
use crate::kafka::damaged_batch::{store_damaged_batch, store_wrong_version};
use crate::{KafkaConfig, KafkaSettings};

/// A mock Kafka cluster with one application log.
struct Fixture {
    log: Arc<ApplicationLog>,
    logs: ApplicationLogs,
    /// The last field, because it must outlive all clients.
    mock: MockCluster<'static, DefaultProducerContext>,
}

impl Fixture {
    fn new(configure: impl FnOnce(&mut KafkaSettings)) -> Self {
        Self::with_brokers(1, configure)
    }

    fn with_brokers(brokers: i32, configure: impl FnOnce(&mut KafkaSettings)) -> Self {
        let mock = MockCluster::new(brokers).expect("creates a mock cluster");
        let servers = mock.bootstrap_servers();
        let mut settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        configure(&mut settings);
        let runtime = tokio::runtime::Handle::current();
        let logs = ApplicationLogs::open(settings, runtime).expect("creates its clients");
        let queue = QueueKey::Application(ClientId::new("a"));
        let log = logs.registry.register(&queue, FIRST).expect("is the newest log");
        mock.create_topic(&log.topic, 1, 1).expect("creates a topic");
        Self { log, logs, mock }
    }

    fn topic(&self) -> TopicState {
        let (queue, end) = (self.log.queue.clone(), self.log.end());
        TopicState { queue, incarnation: FIRST, delivery: Vec::new(), end }
    }

    /// Appends `count` messages whose payloads have this size.
    async fn append(&self, count: u64, bytes: usize) -> Result<(), StorageError> {
        self.logs.append_unrouted(&self.log.queue, FIRST, &self.messages(count, bytes)).await
    }

    fn messages(&self, count: u64, bytes: usize) -> Vec<QueueEntry> {
        let batch = batch_of("p", &[&"x".repeat(bytes)], None);
        let entry = |offset| QueueEntry {
            source: SourceId {
                incarnation: LogIncarnation::new(1),
                position: Position { partition: 0, offset: LogOffset::new(offset) },
                index: 0,
            },
            message: MessageRef::new(Arc::clone(&batch), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let end = self.log.end();
        (end..end + count).map(entry).collect()
    }

    /// Repeats an append until it succeeds, as the owner of a queue does.
    async fn append_with_retry(&self) {
        let retry = async {
            while self.append(1, 1).await.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), retry).await.expect("appends");
    }

    /// The number of records in the log's topic, including duplicates.
    fn records(&self, log: &ApplicationLog) -> u64 {
        // `end` is a record number, not a Kafka offset. Record numbers start at 1.
        self.logs.registry.consumers.bounds(&log.topic).expect("can be read").end - 1
    }

    fn open_stream(&self) {
        let stream = self.logs.registry.consumers.open_stream(&self.log.topic, 1);
        self.log.set_stream(Some(stream.expect("opens a stream")));
    }

    async fn read(&self, after: u64) -> Result<Page, StorageError> {
        let stream = self.log.stream().expect("is open");
        self.log.read_page(&self.logs.registry.consumers, stream, after, 256, 1 << 20).await
    }

    /// Returns the sequence numbers of all unacknowledged messages.
    async fn read_all(&self) -> Vec<u64> {
        let mut seqs: Vec<u64> = Vec::new();
        loop {
            let after = seqs.last().copied().unwrap_or(0);
            let page = self.read(after).await.expect("reads");
            if page.messages.is_empty() {
                return seqs;
            }
            seqs.extend(page.messages.iter().map(|message| message.seq));
        }
    }
}

#[tokio::test]
async fn an_append_of_several_kafka_batches_keeps_its_order_and_needs_no_busy_loop() {
    // `assert_no_busy_loop` needs a broker ID that no other test uses.
    const LEADER: i32 = 8;
    let fixture = Fixture::with_brokers(LEADER, |settings| {
        settings.config.producer.push(("batch.size".into(), "100000".into()));
    });
    fixture.mock.partition_leader(&fixture.log.topic, 0, Some(LEADER)).expect("sets the leader");
    // Connects to the leader.
    fixture.append(1, 1).await.expect("appends");
    fixture.mock.broker_round_trip_time(LEADER, ROUND_TRIP).expect("slows the broker down");
    fixture.append(150, 1000).await.expect("appends");
    assert_no_busy_loop(LEADER);
    assert_eq!(fixture.log.end(), 152);

    fixture.mock.broker_round_trip_time(LEADER, Duration::ZERO).expect("speeds the broker up");
    fixture.open_stream();
    // The reader would treat an out-of-order message as a duplicate, and skip it.
    assert_eq!(fixture.read_all().await, Vec::from_iter(1..=151));
    fixture.log.set_stream(None);
}

/// Without a flush, each append would wait for `linger.ms`.
#[tokio::test]
async fn an_append_is_flushed() {
    let fixture = Fixture::new(|_| {});
    for producer in fixture.logs.appender.producers() {
        producer.set_linger(ENDLESS_LINGER_MS);
    }
    // The first flushes can end before the producer has connected.
    for _ in 0..60 {
        if let Ok(appended) = tokio::time::timeout(ROUND_TRIP, fixture.append(1, 1)).await {
            appended.expect("appends");
            return;
        }
    }
    panic!("no append was sent");
}

/// Kafka's metadata lacks the topic. The mock cluster has no controller that could confirm this,
/// so the caller must keep the message and try again.
#[tokio::test]
async fn an_append_fails_unless_the_controller_confirms_that_the_topic_is_missing() {
    let fixture = Fixture::new(|settings| {
        settings.config.command_timeout = Duration::from_secs(1);
        settings.config.producer.push(("topic.metadata.propagation.max.ms".into(), "0".into()));
    });
    *fixture.log.write_health.lock() = WriteHealth::Working;
    let unknown = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART;
    fixture.mock.topic_error(&fixture.log.topic, unknown).expect("hides the topic");
    let appended = fixture.append(1, 1).await;
    assert_matches!(appended, Err(StorageError::Unavailable(_)));
    assert!(
        fixture.logs.registry.log(&fixture.log.queue, FIRST).is_some(),
        "the log is still in use"
    );
}

const DENIED: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED;

/// STO-7: Kafka's ACLs allow the node to describe the topic, but not to write to it.
#[tokio::test]
async fn a_message_that_an_acl_denies_is_not_dropped() {
    let fixture = Fixture::new(|settings| settings.config.command_timeout = Duration::from_secs(5));
    fixture.mock.request_errors(RDKafkaApiKey::Produce, &[DENIED; 8]);
    let error = fixture.append(1, 1).await.expect_err("is denied");
    let text = error.to_string();
    assert!(text.contains("permission") && text.contains(&fixture.log.topic), "{text}");

    fixture.mock.clear_request_errors(RDKafkaApiKey::Produce);
    fixture.append_with_retry().await;
    assert_eq!(fixture.records(&fixture.log), 1);
}

/// Duplicates count towards a topic's retention limit, so they could make Kafka delete unread
/// messages.
#[tokio::test]
async fn retries_for_a_denied_topic_do_not_fill_other_topics_with_duplicates() {
    let fixture = Fixture::new(|settings| settings.config.command_timeout = Duration::from_secs(5));
    let queue = QueueKey::Application(ClientId::new("other"));
    let other = fixture.logs.registry.register(&queue, FIRST).expect("is the newest log");
    fixture.mock.create_topic(&other.topic, 1, 1).expect("creates a topic");
    *fixture.log.write_health.lock() = WriteHealth::Working;
    fixture.mock.topic_error(&fixture.log.topic, DENIED).expect("denies the topic");
    fixture.append(1, 1).await.expect_err("is denied");
    for entry in fixture.messages(6, 1).chunks(1) {
        let (denied, stored) =
            tokio::join!(fixture.append(1, 1), fixture.logs.append_unrouted(&queue, FIRST, entry));
        assert!(denied.is_err() && stored.is_ok(), "{denied:?}, {stored:?}");
    }
    assert_eq!(fixture.records(&other), 6);

    let allowed = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR;
    fixture.mock.topic_error(&fixture.log.topic, allowed).expect("allows the topic");
    fixture.append_with_retry().await;
    assert_eq!(fixture.records(&fixture.log), 1);
}

/// The message was accepted by another node, or before the packet limit was lowered.
#[tokio::test]
async fn a_message_above_the_packet_limit_of_this_node_is_stored() {
    let fixture = Fixture::new(|settings| settings.max_record_bytes = 1 << 16);
    fixture.append(1, 500_000).await.expect("appends");
    assert_eq!(fixture.log.end(), 2);
}

/// APP-3: the client does not acknowledge message 1, so it stays in the backlog until retention
/// removes it. Of the ten messages, only message 2 is delivered, so each of the other nine is
/// either counted as lost or still in the backlog.
#[tokio::test]
async fn an_unacknowledged_message_that_retention_has_removed_is_counted_once() {
    let fixture = Fixture::new(|_| {});
    fixture.append(2, 1).await.expect("appends");
    fixture.open_stream();
    assert_eq!(fixture.read_all().await, [1, 2]);
    fixture.log.state.lock().remove_entries(&[2]);
    // The mock cluster keeps 5 MiB of each partition.
    fixture.append(8, 900_000).await.expect("appends");
    for _ in 0..2 {
        let remaining = fixture.read_all().await.len() as u64;
        assert!(remaining < 8, "retention has removed messages");
        assert_eq!(fixture.log.lost_to_retention.load(Ordering::Relaxed), 9 - remaining);
        assert_eq!(fixture.log.depth(), remaining);
    }
    fixture.log.set_stream(None);
}

/// INV-2: Kafka has lost the records 3 to 9. The client has acknowledged most of them.
#[tokio::test]
async fn messages_after_a_lost_tail_are_delivered() {
    for count in [1, 20] {
        let fixture = Fixture::new(|_| {});
        fixture.append(2, 1).await.expect("appends");
        fixture.log.state.lock().remove_entries(&[1, 3, 4, 6, 9]);
        let topic = TopicState { end: 10, ..fixture.topic() };
        let stored = fixture.logs.topics().append(&topic, &fixture.messages(count, 1)).await;
        assert!(stored.expect("appends").follows_loss);
        fixture.open_stream();
        let seqs = fixture.read_all().await;
        assert!(seqs.len() as u64 == 1 + count && seqs[0] == 2 && seqs[1] >= 10, "{seqs:?}");
        fixture.log.set_stream(None);
    }
}

#[tokio::test]
async fn pages_for_a_group_or_backup_skip_duplicates_and_end_at_a_lost_tail() {
    let fixture = Fixture::new(|_| {});
    let entries = fixture.messages(6, 100);
    for part in [&entries[..4], &entries[1..]] {
        fixture.logs.append_unrouted(&fixture.log.queue, FIRST, part).await.expect("appends");
    }
    let mut topic = TopicState { end: 20, ..fixture.topic() };
    let (mut seqs, mut next) = (Vec::new(), 1);
    while next < topic.end {
        let page = fixture.logs.topics().read(&topic, 300).await.expect("reads");
        assert!(page.next > next && page.messages.len() <= 2);
        seqs.extend(page.messages.iter().map(|(message, _)| message.seq));
        (topic.delivery, next) = (page.delivery, page.next);
    }
    assert_eq!(seqs, [1, 2, 3, 4, 8, 9]);
}

/// Stores a message, a damaged record and another message, and checks that reading stops at the
/// damaged record until retention removes it.
async fn assert_reading_stops_at(store_damage: impl AsyncFnOnce(&Fixture)) {
    let fixture = Fixture::new(|_| {});
    fixture.append(1, 1).await.expect("appends");
    store_damage(&fixture).await;
    fixture.append(1, 1).await.expect("appends");
    fixture.open_stream();
    let read = |after| fixture.read(after);
    // Reading repeatedly gives the stream time to fetch the damaged record.
    for _ in 0..20 {
        assert_eq!(read(0).await.expect("the first message is intact").messages.len(), 1);
        fixture.log.stream().expect("is open").wait(Duration::from_millis(20)).await;
    }
    for _ in 0..3 {
        let page = read(1).await;
        assert_matches!(page, Err(StorageError::Damaged(_)));
    }
    // The mock cluster keeps 5 MiB of each partition.
    fixture.append(8, 900_000).await.expect("appends");
    // The first read can still find the damaged record among the fetched ones.
    drop(read(1).await);
    let first = read(1).await.expect("the damaged record is gone").messages[0].seq;
    assert_eq!(fixture.log.lost_to_retention.load(Ordering::Relaxed), first - 2);
    fixture.log.set_stream(None);
}

/// INV-2: librdkafka reports a wrong checksum, and continues with the next batch.
#[tokio::test]
async fn a_batch_with_a_wrong_checksum_is_not_skipped() {
    assert_reading_stops_at(async |fixture| {
        store_damaged_batch(&fixture.mock.bootstrap_servers(), &fixture.log.topic);
    })
    .await;
}

/// INV-2: librdkafka also skips a batch in an unknown format, but reports a different error.
#[tokio::test]
async fn a_batch_in_an_unknown_format_is_not_skipped() {
    assert_reading_stops_at(async |fixture| {
        store_wrong_version(&fixture.mock.bootstrap_servers(), &fixture.log.topic, 3, 1);
    })
    .await;
}

/// INV-2.
#[tokio::test]
async fn a_record_that_cannot_be_decoded_is_not_skipped() {
    assert_reading_stops_at(async |fixture| {
        let producer = &fixture.logs.appender.producers()[0];
        let record = LogRecord { payload: vec![0xFF], ..Default::default() };
        producer.send(&fixture.log.topic, vec![record]).await;
    })
    .await;
}
