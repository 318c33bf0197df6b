//! Kafka accepts the batches of each codec, and librdkafka reads them.

use sluice_cluster_services::{NewRecord, Topic, write};
use sluice_harness::services::services;
use sluice_storage_cluster::Kafka;

use crate::kafka_logs::{START, read_through, settings};

/// The lowest three bits of this byte of a batch are the number of its codec.
const ATTRIBUTES: usize = 22;

#[tokio::test]
async fn every_codec_is_stored_and_read_back() {
    let services = services();
    let mut settings = settings(services);
    settings.config.publish_partitions = Some(5);
    // The first value fills several blocks of each codec.
    let values = [50_000, 0, 1, 100].map(|end| (0..end).map(|n| n.to_string()).collect::<String>());
    for (number, codec) in (0..).zip(["none", "gzip", "snappy", "lz4", "zstd"]) {
        let key = if number % 2 == 0 { "compression.type" } else { "compression.codec" };
        settings.config.producer = vec![(key.into(), codec.into())];
        let kafka = Kafka::open(settings.clone()).unwrap();
        let (logs, log) = (kafka.logs(), Topic::Publish.partition(number));
        let writer = logs.writer(log);
        let [.., last] = values.clone().map(|value| write(&*writer, NewRecord::new(value)));
        let records = read_through(&mut *logs.reader(log, START), last.await.expect(codec)).await;
        let read = records.iter().map(|record| &record.value[..]);
        assert!(read.eq(values.iter().map(String::as_bytes)), "{codec}");

        let segment = format!("kafka1/{}-{number}/{:020}.log", settings.log_topic(log.topic), 0);
        let stored = std::fs::read(services.folder().join(segment)).unwrap();
        assert_eq!(u32::from(stored[ATTRIBUTES] & 7), number, "{codec}");
    }
}
