//! Faults that only librdkafka's mock cluster can inject. `tests/cluster` uses a real Kafka.

use std::assert_matches;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr as Code};
use sluice_cluster_services::{
    LogId, LogWriter, Logs, NewRecord, Read, ReadFrom, RecordNumber, Topic, WriteError, Written,
    write,
};
use sluice_storage::StorageError;
use sluice_storage_testing::slow_kafka::{ROUND_TRIP, assert_no_busy_loop};
use tokio::time::timeout;

use super::KafkaLogs;
use crate::kafka::damaged_batch::{store_damaged_batch, store_wrong_version};
use crate::{KafkaConfig, KafkaSettings};

const TIMEOUT: Duration = Duration::from_mins(1);
const PARTITIONS: u32 = 12;
const LOG: LogId = Topic::Publish.partition(0);
const TOPIC: &str = "tbmq.msg.all.publish";

struct Fixture {
    logs: KafkaLogs,
    mock: MockCluster<'static, DefaultProducerContext>,
}

impl Fixture {
    /// The leader of [`LOG`] is set before any client connects, because the mock crashes on a
    /// request for a partition without a leader.
    fn new(leader: Option<i32>, append_timeout: Duration) -> Self {
        Self::with(leader, append_timeout, Vec::new())
    }

    fn with(
        leader: Option<i32>,
        append_timeout: Duration,
        producer: Vec<(String, String)>,
    ) -> Self {
        let mock = MockCluster::new(leader.unwrap_or(1)).unwrap();
        let config =
            KafkaConfig { servers: mock.bootstrap_servers(), producer, ..KafkaConfig::default() };
        let settings = KafkaSettings { append_timeout, ..KafkaSettings::new(config) };
        for topic in Topic::ALL {
            mock.create_topic(&settings.log_topic(topic), PARTITIONS as i32, 1).unwrap();
        }
        mock.partition_leader(TOPIC, 0, leader).unwrap();
        Self { logs: KafkaLogs::start(Arc::new(settings), Arc::default()).unwrap(), mock }
    }

    /// The values of a log, up to the record `last`.
    async fn read(&self, log: LogId, last: Written) -> Result<String, StorageError> {
        let mut reader = self.logs.reader(log, ReadFrom::Number(RecordNumber::FIRST));
        let mut text = String::new();
        while reader.next_number() <= last.unwrap() {
            let read = timeout(TIMEOUT, reader.next()).await.unwrap()?;
            let Read::Records(records) = read else { panic!("{read:?}") };
            text.extend(records.iter().map(|record| String::from_utf8_lossy(&record.value)));
        }
        Ok(text)
    }
}

/// Appends each character at once, and returns the outcome of the last one.
fn append(writer: &dyn LogWriter, text: &str) -> impl Future<Output = Written> + use<> {
    let mut writes: Vec<_> = text.bytes().map(|c| write(writer, NewRecord::new(vec![c]))).collect();
    writes.pop().unwrap()
}

/// STO-7.
#[tokio::test]
async fn appends_during_an_outage_are_stored_afterwards() {
    let kafka = Fixture::new(Some(1), TIMEOUT);
    let writer = kafka.logs.writer(LOG);
    append(&*writer, "a").await.unwrap();
    kafka.mock.broker_down(1).unwrap();
    let last = append(&*writer, "bcd");
    let noticed = async {
        while kafka.logs.problem().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, noticed).await.unwrap();
    kafka.mock.broker_up(1).unwrap();
    assert_eq!(kafka.read(LOG, last.await).await.unwrap(), "abcd");
}

#[tokio::test]
async fn a_broken_connection_causes_no_duplicates() {
    let kafka = Fixture::new(Some(1), TIMEOUT);
    kafka.mock.request_errors(RDKafkaApiKey::Produce, &[Code::RD_KAFKA_RESP_ERR__TRANSPORT; 2]);
    let last = append(&*kafka.logs.writer(LOG), "abcd").await;
    assert_eq!(kafka.read(LOG, last).await.unwrap(), "abcd");
}

/// docs/decisions/020.
#[tokio::test]
async fn a_refused_batch_fails_only_its_writers() {
    refuse_a_batch(&Fixture::new(Some(1), TIMEOUT)).await;
}

#[tokio::test]
async fn a_forgotten_producer_id_fails_no_append() {
    let kafka = Fixture::new(Some(1), TIMEOUT);
    let writer = kafka.logs.writer(LOG);
    append(&*writer, "a").await.unwrap();
    kafka
        .mock
        .request_errors(RDKafkaApiKey::Produce, &[Code::RD_KAFKA_RESP_ERR_UNKNOWN_PRODUCER_ID]);
    assert_eq!(kafka.read(LOG, append(&*writer, "bc").await).await.unwrap(), "abc");
}

async fn refuse_a_batch(kafka: &Fixture) {
    let (failing, idle) = (kafka.logs.writer(LOG), kafka.logs.writer(LOG));
    append(&*failing, "a").await.unwrap();
    kafka.mock.request_errors(RDKafkaApiKey::Produce, &[Code::RD_KAFKA_RESP_ERR_INVALID_RECORD]);
    assert!(append(&*failing, "bc").await.is_err() && failing.has_failed());
    assert_eq!(append(&*failing, "d").await, Err(WriteError::NotStored));
    let last = append(&*idle, "ef").await;
    assert_eq!(kafka.read(LOG, last).await.unwrap(), "aef");
}

#[tokio::test]
async fn a_log_without_a_leader_holds_up_no_other() {
    let kafka = Fixture::new(None, TIMEOUT);
    let _waiting = kafka.logs.reader(LOG, ReadFrom::Number(RecordNumber::FIRST));
    let stalled = append(&*kafka.logs.writer(LOG), "ab");
    let other = Topic::Publish.partition(1);
    let last = append(&*kafka.logs.writer(other), "xyz").await;
    assert_eq!(kafka.read(other, last).await.unwrap(), "xyz");
    kafka.mock.partition_leader(TOPIC, 0, Some(1)).unwrap();
    assert_eq!(kafka.read(LOG, stalled.await).await.unwrap(), "ab");
}

#[tokio::test]
async fn the_logs_take_turns_while_kafka_is_slow() {
    let kafka = Fixture::new(Some(1), TIMEOUT);
    let logs =
        (0..PARTITIONS).flat_map(|at| [Topic::Publish, Topic::Queue].map(|it| it.partition(at)));
    let writers: Vec<_> = logs.map(|log| kafka.logs.writer(log)).collect();
    join_all(writers.iter().map(|writer| append(&**writer, "a"))).await;
    kafka.mock.broker_round_trip_time(1, Duration::from_millis(150)).unwrap();
    let stored = &vec![Cell::new(0); writers.len()];
    let turns = writers.iter().zip(stored).map(|(writer, own)| async move {
        while stored.iter().any(|count| count.get() < 2) {
            let before = stored.clone();
            append(&**writer, "b").await.unwrap();
            own.set(own.get() + 1);
            let overtaken = stored.iter().zip(before).map(|(now, then)| now.get() - then.get());
            assert!(overtaken.max() <= Some(4), "{stored:?}");
        }
    });
    join_all(turns).await;
}

#[tokio::test]
async fn appends_fail_after_their_time_limit() {
    let kafka = Fixture::new(Some(1), Duration::from_millis(100));
    kafka.mock.broker_down(1).unwrap();
    let writer = kafka.logs.writer(LOG);
    assert_eq!(timeout(TIMEOUT, append(&*writer, "a")).await.unwrap(), Err(WriteError::InDoubt));
    assert!(writer.has_failed());
}

#[tokio::test]
async fn librdkafka_serves_other_security_settings_without_gaps_or_a_busy_loop() {
    // `assert_no_busy_loop` needs a broker ID that no other test uses.
    const LEADER: i32 = 7;
    let kafka = Fixture::with(
        Some(LEADER),
        TIMEOUT,
        vec![("sasl.kerberos.principal".into(), "sluice".into())],
    );
    refuse_a_batch(&kafka).await;
    let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let mut names = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("comm")));
    assert!(names.any(|name| name == "kafka reports\n"), "librdkafka is not in use");
    let writer = kafka.logs.writer(LOG);
    append(&*writer, "a").await.unwrap();
    kafka.mock.broker_round_trip_time(LEADER, ROUND_TRIP).unwrap();
    append(&*writer, &"b".repeat(200)).await.unwrap();
    assert_no_busy_loop(LEADER);
}

/// INV-2: librdkafka skips such a batch, and returns the records after it.
#[tokio::test]
async fn a_reader_stops_at_a_damaged_batch() {
    for (version, reason) in
        [(None, "wrong checksum"), (Some(0), "wrong checksum"), (Some(3), "unsupported format")]
    {
        let kafka = Fixture::new(Some(1), TIMEOUT);
        append(&*kafka.logs.writer(LOG), "ab").await.unwrap();
        let broker = kafka.mock.bootstrap_servers();
        match version {
            None => store_damaged_batch(&broker, TOPIC),
            Some(version) => store_wrong_version(&broker, TOPIC, version, 3),
        }
        let error = kafka.read(LOG, Ok(RecordNumber::new(3))).await.unwrap_err();
        assert_matches!(&error, StorageError::Damaged(text) if text.contains(reason), "{error}");
    }
}

/// A malformed response causes the same error as a wrong checksum, but only once.
#[test]
fn invalid_data_is_fetched_again() {
    use super::consumer::Fetched;
    use super::cursor::{Cursor, Step};

    let mut cursor = Cursor::new(ReadFrom::Number(RecordNumber::FIRST), false);
    for number in (1..100).map(RecordNumber::new) {
        let invalid = Fetched::Error(Code::RD_KAFKA_RESP_ERR__BAD_MSG.into());
        assert_matches!(cursor.advance(invalid), Step::Refetch);
        assert_eq!(cursor.fetch_from(), number);
        cursor.advance(Fetched::Record { number, term: 0, content: None });
    }
}
