//! The contract of `Logs` on a real Kafka.

use std::time::Duration;

use bytes::Bytes;
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use sluice_cluster_services::{
    Bounds, LogId, LogReader, Logs, NewRecord, Read, ReadFrom, Record, RecordNumber, Topic,
    WriteError, write,
};
use sluice_harness::services::{Services, services};
use sluice_storage::LogOffset;
use sluice_storage_cluster::{Kafka, KafkaConfig, KafkaSettings};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
pub(crate) const START: ReadFrom = ReadFrom::After(LogOffset::ZERO);
const LOG: LogId = Topic::Publish.partition(1);

/// The settings of a new cluster.
pub(crate) fn settings(services: &Services) -> KafkaSettings {
    KafkaSettings::new(KafkaConfig {
        servers: services.kafka().to_owned(),
        prefix: services.prefix(),
        publish_partitions: Some(2),
        queue_partitions: Some(1),
        ..KafkaConfig::default()
    })
}

fn open() -> Kafka {
    Kafka::open(settings(services())).unwrap()
}

/// Appends each character as a record. Returns the number of the last one.
pub(crate) async fn append(logs: &dyn Logs, log: LogId, text: &str) -> RecordNumber {
    let writer = logs.writer(log);
    let mut all: Vec<_> = text.bytes().map(|c| write(&*writer, NewRecord::new(vec![c]))).collect();
    drop(writer);
    all.pop().unwrap().await.unwrap()
}

pub(crate) async fn next(reader: &mut dyn LogReader) -> Read {
    tokio::time::timeout(TIMEOUT, reader.next()).await.unwrap().unwrap()
}

pub(crate) async fn read_through(reader: &mut dyn LogReader, last: RecordNumber) -> Vec<Record> {
    let mut all = Vec::new();
    while reader.next_number() <= last {
        match next(reader).await {
            Read::Records(records) => all.extend(records),
            other => panic!("{other:?}"),
        }
    }
    all
}

pub(crate) fn text(records: &[Record]) -> String {
    records.iter().map(|record| String::from_utf8_lossy(&record.value)).collect()
}

#[tokio::test]
async fn every_log_returns_its_records_in_order_from_any_place() {
    let kafka = open();
    let logs = kafka.logs();
    for log in Topic::ALL.map(|topic| kafka.layout().logs(topic).last().unwrap()) {
        let first = RecordNumber::FIRST;
        assert_eq!(logs.bounds(log).await.unwrap(), Bounds { first, end: first });
        if log.topic == Topic::Payload {
            continue;
        }
        let mut waiting = logs.reader(log, START);
        let last = append(&*logs, log, "abcd").await;
        assert_eq!(logs.bounds(log).await.unwrap(), Bounds { first, end: RecordNumber::new(5) });
        let records = read_through(&mut *waiting, last).await;
        assert_eq!((&*text(&records), waiting.known_end()), ("abcd", last.next()));
        assert!(records.iter().map(|record| RecordNumber::at(record.position).get()).eq(1..5));
        for from in [ReadFrom::After(records[1].position), ReadFrom::Number(RecordNumber::new(3))] {
            assert_eq!(read_through(&mut *logs.reader(log, from), last).await, records[2..]);
        }
    }
    assert_eq!(logs.problem(), None);
}

#[tokio::test]
async fn a_reader_notices_that_its_next_record_was_trimmed() {
    let kafka = open();
    let logs = kafka.logs();
    let last = append(&*logs, LOG, "abcd").await;
    let records = read_through(&mut *logs.reader(LOG, START), last).await;
    for below in [3, 2] {
        logs.trim(LOG, RecordNumber::new(below)).await.unwrap();
        assert_eq!(logs.bounds(LOG).await.unwrap().first.get(), 3);
    }
    let after = |index: usize| logs.reader(LOG, ReadFrom::After(records[index].position));
    assert_eq!(next(&mut *logs.reader(LOG, START)).await, Read::Trimmed);
    assert_eq!(next(&mut *after(0)).await, Read::Trimmed);
    assert_eq!(text(&read_through(&mut *after(1), last).await), "cd");
    assert_eq!(text(&read_through(&mut *after(2), last).await), "d");
}

/// IN-2.
#[tokio::test]
async fn only_the_record_that_is_too_large_and_its_successors_are_rejected() {
    let kafka = open();
    let logs = kafka.logs();
    let max = logs.max_record_bytes();
    for log in [LogId::CONTROL, LOG] {
        let writer = logs.writer(log);
        let [small, largest, too_large, later] =
            [1, max, max + 1, 1].map(|bytes| write(&*writer, NewRecord::new(vec![0; bytes])));
        assert!(small.await.is_ok() && largest.await.is_ok());
        assert_eq!([too_large.await, later.await], [Err(WriteError::NotStored); 2]);
        assert!(writer.has_failed());
        let last = append(&*logs, log, "a").await;
        let records = read_through(&mut *logs.reader(log, START), last).await;
        assert!(records.iter().map(|record| record.value.len()).eq([1, max, 1]));
    }
}

/// INV-5: the log is several times as large as a reader's buffer.
#[tokio::test]
async fn a_slow_reader_holds_up_no_other_and_misses_nothing() {
    let kafka = open();
    let (logs, other) = (kafka.logs(), Topic::Publish.partition(0));
    let (mut slow, mut fast) = (logs.reader(LOG, START), logs.reader(other, START));
    let writer = logs.writer(LOG);
    for index in 0..60 {
        write(&*writer, NewRecord::new(vec![index; 256 << 10])).await.unwrap();
        let last = append(&*logs, other, "a").await;
        assert_eq!(text(&read_through(&mut *fast, last).await), "a");
    }
    assert!(slow.known_end().get() < 40, "the slow reader's log is still being fetched");
    let mut values = Vec::new();
    let read_and_cancel = async {
        while values.len() < 60 {
            if let Ok(read) = tokio::time::timeout(Duration::from_millis(1), slow.next()).await {
                let Ok(Read::Records(records)) = read else { panic!("{read:?}") };
                values.extend(records.iter().map(|record| record.value[0]));
            }
        }
    };
    tokio::time::timeout(TIMEOUT, read_and_cancel).await.unwrap();
    assert!(values.into_iter().eq(0..60));
}

#[tokio::test]
async fn a_reader_passes_the_records_that_compaction_has_removed() {
    let services = services();
    let mut settings = settings(services);
    settings.config.topics.log.properties = vec![("segment.ms".into(), "1".into())];
    let kafka = Kafka::open(settings).unwrap();
    let (logs, log) = (kafka.logs(), Topic::Payload.partition(0));
    let put = async |key: &'static str, value: &'static str| {
        let record = NewRecord::with_key(Bytes::from(key), Bytes::from(value));
        write(&*logs.writer(log), record).await.unwrap()
    };
    put("deleted", "a").await;
    put("kept", "b").await;
    put("deleted", "").await;
    let compacted = async {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            // This begins a new segment, so that Kafka can compact the earlier ones.
            let last = put("other", "").await;
            let mut reader = logs.reader(log, ReadFrom::Number(RecordNumber::FIRST));
            let records = read_through(&mut *reader, last).await;
            if text(&records) != "ab" {
                return records;
            }
        }
    };
    let records = tokio::time::timeout(TIMEOUT, compacted).await.unwrap();
    assert_eq!((&records[0].key[..], &*text(&records)), (&b"kept"[..], "b"));
}

/// TBMQ uses a topic with the name of the control log.
#[tokio::test]
async fn records_of_other_programs_in_the_control_log_are_skipped() {
    let kafka = open();
    let (logs, topic) = (kafka.logs(), kafka.settings().log_topic(Topic::Control));
    let servers = &kafka.settings().config.servers;
    let other: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", servers).create().unwrap();
    assert!(other.send(BaseRecord::to(&topic).key("key").payload("value")).is_ok());
    other.flush(TIMEOUT).unwrap();
    let mut reader = logs.reader(LogId::CONTROL, START);
    assert_eq!(read_through(&mut *reader, RecordNumber::FIRST).await, []);
    let last = append(&*logs, LogId::CONTROL, "a").await;
    assert_eq!(text(&read_through(&mut *reader, last).await), "a");
}
