//! Scans a topic from an offset to its end, and classifies the errors of consumers.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::client::Client;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_cluster_services::REPAIR_ADVICE;
use sluice_outbound::kafka::Watched;
use sluice_storage::StorageError;
use tokio::time::Instant;

use super::format::RecordHeader;
use super::health::{HealthCallbacks, KafkaHealth, unavailable};

const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
/// A later answer is discarded, so a Kafka that is always slower lets no worker start.
const WATERMARKS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A record that Sluice has written.
pub(super) struct StoredRecord<'a> {
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) header: RecordHeader,
    pub(super) key: &'a [u8],
    pub(super) payload: Option<&'a [u8]>,
}

pub(super) fn unreadable(topic: &str, error: &KafkaError) -> StorageError {
    unavailable(&format!("cannot read topic {topic}"), error)
}

/// Reads the header of a record. Returns `None` for records of other programs, which are ignored.
pub(super) fn parse<'a>(
    topic: &str,
    message: &'a impl Message,
) -> Result<Option<StoredRecord<'a>>, StorageError> {
    let offset = u64::try_from(message.offset()).unwrap_or(0);
    let partition = message.partition();
    let header = RecordHeader::of(message).map_err(|error| match error {
        StorageError::Damaged(text) => StorageError::Damaged(format!(
            "topic {topic}, partition {partition}, offset {offset}: {text}"
        )),
        other => other,
    })?;
    let Some(header) = header else {
        tracing::warn!(topic, partition, offset, "ignoring a record that Sluice did not write");
        return Ok(None);
    };
    let key = message.key().unwrap_or_default();
    Ok(Some(StoredRecord {
        partition: partition as u32,
        offset,
        header,
        key,
        payload: message.payload(),
    }))
}

/// Visits Sluice's records from `from` up to the current end of the topic. Blocks.
/// Fails if Kafka does not answer for `timeout`.
pub(super) fn scan_topic(
    config: &ClientConfig,
    health: &Arc<KafkaHealth>,
    topic: &str,
    partitions: u32,
    from: Offset,
    timeout: Duration,
    visit: &mut dyn FnMut(StoredRecord<'_>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let from = vec![from; partitions as usize];
    scan_partitions(config, health, topic, &from, timeout, visit).map(drop)
}

/// Like [`scan_topic`], with a start for each partition. Returns the offset of each partition below
/// which all records were visited. An open transaction ends a partition.
pub(super) fn scan_partitions(
    config: &ClientConfig,
    health: &Arc<KafkaHealth>,
    topic: &str,
    from: &[Offset],
    timeout: Duration,
    visit: &mut dyn FnMut(StoredRecord<'_>) -> Result<(), StorageError>,
) -> Result<Vec<u64>, StorageError> {
    let failed = |error: KafkaError| unreadable(topic, &error);
    let mut config = config.clone();
    // librdkafka reports the end of a partition when a fetch returns no records. A short wait time
    // makes such a fetch return almost at once.
    config.set("fetch.wait.max.ms", "10");
    let callbacks = HealthCallbacks(Arc::clone(health));
    let consumer: Watched<BaseConsumer<HealthCallbacks>> =
        Watched::with_context(&config, callbacks).map_err(failed)?;
    let mut assignment = TopicPartitionList::new();
    let (mut end_offsets, mut is_done) = (Vec::new(), Vec::new());
    // Look up the leaders first: if one is unknown, librdkafka pauses for up to half a second.
    consumer.fetch_metadata(Some(topic), METADATA_TIMEOUT).ok();
    for (partition, from) in (0..).zip(from) {
        let (first, end) = watermarks(consumer.client(), topic, partition, timeout)?;
        let from = if *from == Offset::Beginning { Offset::Offset(first as i64) } else { *from };
        assignment.add_partition_offset(topic, partition, from).map_err(failed)?;
        end_offsets.push(end);
        is_done.push(from == Offset::Offset(end as i64));
    }
    consumer.assign(&assignment).map_err(failed)?;
    let mut last_answer = Instant::now();
    while is_done.contains(&false) {
        match consumer.poll(POLL_TIMEOUT) {
            Some(Ok(message)) => {
                last_answer = Instant::now();
                let (partition, offset) = (message.partition() as usize, message.offset() as u64);
                if offset < end_offsets[partition]
                    && let Some(record) = parse(topic, &message)?
                {
                    visit(record)?;
                }
                // Under steady traffic, there may never be an end-of-partition event.
                is_done[partition] |= offset + 1 >= end_offsets[partition];
            }
            Some(Err(KafkaError::PartitionEOF(partition))) => {
                last_answer = Instant::now();
                if let Some(is_done) = is_done.get_mut(partition as usize) {
                    *is_done = true;
                }
            }
            Some(Err(error)) if is_permanent(&error) || is_unsupported(&error) => {
                return Err(unreadable(topic, &error));
            }
            Some(Err(error)) if may_have_skipped(&error) => return Err(incomplete_read(topic)),
            Some(Err(_)) | None if last_answer.elapsed() > timeout => {
                let text = format!("cannot read topic {topic}: no response for {timeout:?}");
                return Err(StorageError::Unavailable(text));
            }
            Some(Err(_)) | None => {}
        }
    }
    Ok(end_offsets)
}

/// Returns the first offset of a partition, and the offset of its next record. Waits until the
/// partition can be read: a busy Kafka may take seconds to show a new topic to its clients. Blocks.
pub(super) fn watermarks(
    client: &Client<HealthCallbacks>,
    topic: &str,
    partition: i32,
    timeout: Duration,
) -> Result<(u64, u64), StorageError> {
    watermarks_or_give_up(client, topic, partition, timeout, &mut || false)
}

/// Like [`watermarks`], but calls `give_up` whenever Kafka reports the topic as unknown, and fails
/// at once if it returns `true`.
pub(super) fn watermarks_or_give_up(
    client: &Client<HealthCallbacks>,
    topic: &str,
    partition: i32,
    timeout: Duration,
    give_up: &mut dyn FnMut() -> bool,
) -> Result<(u64, u64), StorageError> {
    let deadline = Instant::now() + timeout;
    loop {
        // A request can outlast the deadline. It must not be the last: its leader may be frozen.
        let is_last = Instant::now() > deadline;
        match client.fetch_watermarks(topic, partition, WATERMARKS_TIMEOUT) {
            Ok((low, end)) => {
                return Ok((u64::try_from(low).unwrap_or(0), u64::try_from(end).unwrap_or(0)));
            }
            Err(error) if is_permanent(&error) || is_last => return Err(unreadable(topic, &error)),
            Err(error) if is_missing(&error) && give_up() => return Err(unreadable(topic, &error)),
            // librdkafka remembers a topic as missing until its metadata is requested again.
            Err(_) => {
                drop(client.fetch_metadata(Some(topic), METADATA_TIMEOUT));
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }
}

/// Whether an error persists until an operator fixes its cause.
pub(super) fn is_permanent(error: &KafkaError) -> bool {
    is_out_of_range(error)
        || matches!(
            error.rdkafka_error_code(),
            Some(
                RDKafkaErrorCode::TopicAuthorizationFailed
                    | RDKafkaErrorCode::GroupAuthorizationFailed
            )
        )
}

/// Whether the partition does not contain the consumer's next offset. librdkafka reports this once,
/// and then stops fetching.
pub(super) fn is_out_of_range(error: &KafkaError) -> bool {
    matches!(
        error.rdkafka_error_code(),
        Some(RDKafkaErrorCode::AutoOffsetReset | RDKafkaErrorCode::OffsetOutOfRange)
    )
}

/// Whether librdkafka may have skipped a batch of records because its checksum is wrong. A
/// malformed response skips nothing, but makes `BaseConsumer::poll` return the same error.
pub(super) fn may_have_skipped(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(RDKafkaErrorCode::BadMessage)
}

/// Whether librdkafka has skipped a batch because it does not support its format version or its
/// compression. The checksum does not cover the version, so the batch may also be damaged.
pub(super) fn is_unsupported(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(RDKafkaErrorCode::NotImplemented)
}

/// The error for [`may_have_skipped`]. It is not `Damaged`, because another attempt may succeed.
pub(super) fn incomplete_read(topic: &str) -> StorageError {
    StorageError::Unavailable(format!(
        "cannot read topic {topic}: a record has a wrong checksum, or a response is malformed; if \
         this persists, {REPAIR_ADVICE}"
    ))
}

/// Whether Kafka reports the topic as unknown. It also does so for a new topic until the metadata
/// has reached all brokers.
pub(super) fn is_missing(error: &KafkaError) -> bool {
    matches!(
        error.rdkafka_error_code(),
        Some(
            RDKafkaErrorCode::UnknownTopicOrPartition
                | RDKafkaErrorCode::UnknownPartition
                | RDKafkaErrorCode::UnknownTopic
        )
    )
}

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::DefaultProducerContext;

    use super::*;
    use crate::KafkaConfig;
    use crate::kafka::KafkaSettings;
    use crate::kafka::admin::TopicAdmin;
    use crate::kafka::damaged_batch::store_damaged_batch;

    const FROZEN: Duration = Duration::from_mins(10);

    #[test]
    fn a_scan_fails_after_a_checksum_error() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        store_damaged_batch(&mock.bootstrap_servers(), "log");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let config = settings.consumer(&settings.config.topics.log);
        let (from, timeout) = (Offset::Offset(0), Duration::from_secs(20));
        let scanned =
            scan_topic(&config, &Arc::default(), "log", 1, from, timeout, &mut |_| Ok(()));
        let error = scanned.expect_err("records may be missing");
        assert!(error.to_string().contains("checksum"), "{error}");
    }

    /// Two brokers, and a client with a short timeout that knows the first as the leader of `log`.
    fn connected() -> (MockCluster<'static, DefaultProducerContext>, TopicAdmin) {
        let mock = MockCluster::new(2).expect("creates a mock cluster");
        mock.create_topic("log", 1, 2).expect("creates a topic");
        mock.partition_leader("log", 0, Some(1)).expect("sets the leader");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let admin = TopicAdmin::new(&settings, Arc::default()).expect("creates a client");
        admin.watermarks("log").expect("connects");
        (mock, admin.with_short_timeout())
    }

    #[test]
    fn a_slow_kafka_still_tells_the_end_of_a_partition() {
        let (mock, admin) = connected();
        mock.broker_round_trip_time(1, Duration::from_millis(2500)).expect("slows the broker");
        assert_eq!(admin.watermarks("log").expect("waits"), (0, 0));
    }

    #[test]
    fn a_request_that_has_timed_out_is_sent_again() {
        let (mock, admin) = connected();
        mock.broker_round_trip_time(1, FROZEN).expect("freezes the broker");
        std::thread::scope(|scope| {
            let answer = scope.spawn(|| admin.watermarks("log"));
            std::thread::sleep(WATERMARKS_TIMEOUT + Duration::from_millis(500));
            mock.broker_round_trip_time(1, Duration::ZERO).expect("thaws the broker");
            assert_eq!(answer.join().expect("returns").expect("asks again"), (0, 0));
        });
    }

    #[test]
    fn the_successor_of_a_frozen_leader_is_asked() {
        let (mock, admin) = connected();
        mock.broker_round_trip_time(1, FROZEN).expect("freezes the broker");
        mock.partition_leader("log", 0, Some(2)).expect("moves the partition");
        // A lookup of the leader can go to the frozen broker too.
        assert_eq!((0..3).find_map(|_| admin.watermarks("log").ok()), Some((0, 0)));
    }
}
