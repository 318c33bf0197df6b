//! Reads application logs: the Kafka topics of APPLICATION clients, shared groups and integrations.
//!
//! All logs of a node share a few consumers. Each log that is read has its own partition queue in
//! one of them. librdkafka fetches records into that queue until it is full, so fetching stops
//! while a client does not read.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_cluster_services::damaged;
use sluice_outbound::kafka::Watched;
use sluice_storage::StorageError;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pack::Record;
use crate::kafka::KafkaSettings;
use crate::kafka::health::{HealthCallbacks, KafkaHealth, unavailable};
use crate::kafka::scan::{is_unsupported, unreadable, watermarks, watermarks_or_give_up};

/// The indexes of the consumers that read the logs of clients.
const CLIENT_CONSUMERS: Range<usize> = 0..4;
/// Integrations have their own consumers, which prefetch more. There must be at least two, for
/// [`ConsumerPool::open_replacement`].
const INTEGRATION_CONSUMERS: Range<usize> = 4..6;
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);
/// The `fetch.wait.max.ms` of lookups. A lookup may have to wait for the previous one's last fetch.
const LOOKUP_FETCH_WAIT_MS: &str = "10";
const LOOKUP_POLL_INTERVAL: Duration = Duration::from_millis(1);

type SharedConsumer = BaseConsumer<HealthCallbacks>;

pub(super) struct ConsumerPool {
    consumers: Vec<Watched<Arc<SharedConsumer>>>,
    /// A separate consumer for metadata requests and offset commits. An offset commit in progress
    /// would delay the start of a [`LogStream`] on the same consumer.
    control: Watched<Arc<SharedConsumer>>,
    /// A separate consumer for [`Self::scan`]. The topic may already be assigned to one of
    /// `consumers`, and cannot be assigned to it twice.
    lookup: Watched<Arc<SharedConsumer>>,
    /// Held during a lookup.
    lookup_lock: Mutex<()>,
    /// Selects the consumer for the next stream of a client, round-robin.
    next_consumer: AtomicUsize,
    /// How long to wait for a new topic to become readable, or for the list of all topics.
    command_timeout: Duration,
}

/// The bounds of a log, as record numbers. A record's number is its Kafka offset plus 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogBounds {
    /// The first record that exists.
    pub(super) low: u64,
    /// One past the last record.
    pub(super) end: u64,
}

impl ConsumerPool {
    pub(super) fn new(
        settings: &KafkaSettings,
        health: &Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        let config = settings.application_consumer(&settings.config.topics.application);
        let new_consumer = |config: &ClientConfig| {
            let callbacks = HealthCallbacks(Arc::clone(health));
            Watched::open(config, |config| config.create_with_context(callbacks).map(Arc::new))
                .map_err(|error| unavailable("cannot create a Kafka consumer", &error))
        };
        let integration_config = settings.integration_consumer(&settings.config.topics.application);
        let for_clients = CLIENT_CONSUMERS.map(|_| new_consumer(&config));
        let for_integrations = INTEGRATION_CONSUMERS.map(|_| new_consumer(&integration_config));
        Ok(Self {
            consumers: for_clients.chain(for_integrations).collect::<Result<_, _>>()?,
            control: new_consumer(&config)?,
            lookup: new_consumer(config.clone().set("fetch.wait.max.ms", LOOKUP_FETCH_WAIT_MS))?,
            lookup_lock: Mutex::new(()),
            next_consumer: AtomicUsize::new(0),
            command_timeout: settings.config.command_timeout,
        })
    }

    /// Polls one consumer for errors and other events, and blocks until `stopped` returns `true`.
    /// `index` is below [`Self::consumer_count`]. Records bypass this loop and go to their log's
    /// queue.
    pub(super) fn serve(&self, index: usize, health: &KafkaHealth, stopped: &dyn Fn() -> bool) {
        let consumer = self.consumer(index);
        while !stopped() {
            if let Some(Err(error)) = consumer.poll(POLL_TIMEOUT) {
                health.client_error(&error, "");
            }
        }
    }

    /// Indexes all consumers in this order: `consumers`, `lookup`, `control`.
    fn consumer(&self, index: usize) -> &Arc<SharedConsumer> {
        self.consumers.iter().chain([&self.lookup]).nth(index).unwrap_or(&self.control)
    }

    /// The number of consumers, including `lookup` and `control`.
    pub(super) fn consumer_count(&self) -> usize {
        self.consumers.len() + 2
    }

    /// Returns whether the topic appears in Kafka's metadata. Blocks.
    pub(super) fn topic_exists(&self, topic: &str) -> Result<bool, StorageError> {
        let metadata = self
            .control
            .fetch_metadata(Some(topic), METADATA_TIMEOUT)
            .map_err(|error| unavailable(&format!("cannot look up topic {topic}"), &error))?;
        Ok(metadata.topics().iter().any(|found| {
            found.name() == topic && found.error().is_none() && !found.partitions().is_empty()
        }))
    }

    /// Returns the bounds of a topic. Blocks until the topic can be read, or until a timeout.
    pub(super) fn bounds(&self, topic: &str) -> Result<LogBounds, StorageError> {
        let (low, end) = watermarks(self.control.client(), topic, 0, self.command_timeout)?;
        Ok(LogBounds { low: low + 1, end: end + 1 })
    }

    /// Like [`Self::bounds`], but returns `None` if the topic is deleted. A new topic can look like
    /// a deleted one for some seconds, so `is_deleted` must confirm the deletion.
    pub(super) fn bounds_unless_deleted(
        &self,
        topic: &str,
        is_deleted: impl Fn() -> bool,
    ) -> Result<Option<LogBounds>, StorageError> {
        let mut is_confirmed = false;
        let mut confirm = || {
            is_confirmed = is_deleted();
            is_confirmed
        };
        let client = self.control.client();
        let offsets = watermarks_or_give_up(client, topic, 0, self.command_timeout, &mut confirm);
        if is_confirmed {
            return Ok(None);
        }
        let (low, end) = offsets?;
        Ok(Some(LogBounds { low: low + 1, end: end + 1 }))
    }

    /// The number of the first record whose timestamp is `time_ms` or later. Blocks.
    pub(super) fn first_since(
        &self,
        topic: &str,
        time_ms: u64,
    ) -> Result<Option<u64>, StorageError> {
        let failed = |error| unavailable(&format!("cannot search topic {topic}"), &error);
        let mut list = TopicPartitionList::new();
        let time = Offset::Offset(i64::try_from(time_ms).unwrap_or(i64::MAX));
        list.add_partition_offset(topic, 0, time).map_err(failed)?;
        let found = self.control.offsets_for_times(list, METADATA_TIMEOUT).map_err(failed)?;
        found.elements().iter().try_for_each(|partition| partition.error()).map_err(failed)?;
        match found.elements().first().map(|partition| partition.offset()) {
            Some(Offset::Offset(offset)) => Ok(Some(u64::try_from(offset).unwrap_or(0) + 1)),
            Some(_) | None => Ok(None),
        }
    }

    /// Reads the existing records with these numbers, and applies `extract` to each. Stops early at
    /// a record that is damaged or was just removed. Blocks.
    pub(super) fn look_up<T>(
        &self,
        topic: &str,
        numbers: Range<u64>,
        extract: impl Fn(Record) -> T,
    ) -> Result<Vec<T>, StorageError> {
        let (low, end) = watermarks(self.lookup.client(), topic, 0, METADATA_TIMEOUT)?;
        let existing = numbers.start.max(low + 1)..numbers.end.min(end + 1);
        let mut found = Vec::new();
        let scanned = self.scan(topic, existing, |record| {
            found.push(extract(record));
            true
        });
        match scanned {
            Ok(()) | Err(StorageError::Damaged(_)) => Ok(found),
            Err(error) => Err(error),
        }
    }

    /// Visits the records with these numbers, while `visit` returns `true`. Stops early at a record
    /// that was just removed. Blocks.
    pub(super) fn scan(
        &self,
        topic: &str,
        mut unread: Range<u64>,
        mut visit: impl FnMut(Record) -> bool,
    ) -> Result<(), StorageError> {
        if unread.is_empty() {
            return Ok(());
        }
        let _guard = self.lookup_lock.lock();
        let stream = self.open_stream_on(self.consumers.len(), topic, unread.start)?;
        let deadline = Instant::now() + METADATA_TIMEOUT;
        let scanned = loop {
            match stream.next() {
                Ok(NextRecord::Record(record)) if record.number == unread.start => {
                    unread.start += 1;
                    if !visit(record) || unread.is_empty() {
                        break Ok(());
                    }
                }
                Ok(NextRecord::Removed | NextRecord::Closed) => break Ok(()),
                Err(error) => break Err(error),
                Ok(NextRecord::Record(_) | NextRecord::None) if Instant::now() > deadline => {
                    break Err(StorageError::Unavailable(format!(
                        "timed out reading topic {topic}"
                    )));
                }
                // The record was fetched for an earlier lookup.
                Ok(NextRecord::Record(_)) => {}
                Ok(NextRecord::None) => std::thread::sleep(LOOKUP_POLL_INTERVAL),
            }
        };
        stream.close();
        scanned
    }

    /// The position that the consumer group has committed, as a record number. Returns 1 if there
    /// is none, or if it cannot be read.
    pub(super) fn committed(&self, topic: &str) -> u64 {
        let mut list = TopicPartitionList::new();
        list.add_partition(topic, 0);
        match self.control.committed_offsets(list, METADATA_TIMEOUT) {
            Ok(committed) => match committed.elements().first().map(|partition| partition.offset())
            {
                Some(Offset::Offset(offset)) => u64::try_from(offset).unwrap_or(0) + 1,
                Some(_) | None => 1,
            },
            Err(error) => {
                tracing::info!(topic, %error, "cannot read the committed offset of a topic");
                1
            }
        }
    }

    /// The names of all topics in Kafka. Blocks.
    pub(super) fn topics(&self) -> Result<Vec<String>, StorageError> {
        let metadata = self
            .control
            .fetch_metadata(None, self.command_timeout)
            .map_err(|error| unavailable("no Kafka broker is responding", &error))?;
        Ok(metadata.topics().iter().map(|topic| topic.name().to_owned()).collect())
    }

    /// Commits a client's position to the consumer group. Does not wait.
    pub(super) fn commit(&self, topic: &str, acked_below: u64) {
        let list = partition_at(topic, acked_below);
        if let Err(error) = self.control.commit(&list, CommitMode::Async) {
            tracing::debug!(topic, %error, "cannot commit an offset to the consumer group");
        }
    }

    /// Starts reading a log at a record number. Blocks, because it waits for librdkafka's thread.
    pub(super) fn open_stream(
        &self,
        topic: &str,
        from_record: u64,
    ) -> Result<Arc<LogStream>, StorageError> {
        let index = self.next_consumer.fetch_add(1, Ordering::Relaxed) % CLIENT_CONSUMERS.len();
        self.open_stream_on(index, topic, from_record)
    }

    /// Like [`Self::open_stream`], for the log of an integration. These streams all start on one
    /// consumer to reduce the load on Kafka: every consumer with an open stream keeps sending fetch
    /// requests, even if its logs are idle.
    pub(super) fn open_integration_stream(
        &self,
        topic: &str,
        from_record: u64,
    ) -> Result<Arc<LogStream>, StorageError> {
        self.open_stream_on(INTEGRATION_CONSUMERS.start, topic, from_record)
    }

    /// Opens a stream that will replace `old`. It uses another consumer, because a partition cannot
    /// be assigned to the same consumer twice. Blocks.
    pub(super) fn open_replacement(
        &self,
        old: &LogStream,
        from_record: u64,
    ) -> Result<Arc<LogStream>, StorageError> {
        let indexes = if CLIENT_CONSUMERS.contains(&old.index) {
            CLIENT_CONSUMERS
        } else {
            INTEGRATION_CONSUMERS
        };
        let next = if old.index + 1 < indexes.end { old.index + 1 } else { indexes.start };
        self.open_stream_on(next, &old.topic, from_record)
    }

    fn open_stream_on(
        &self,
        index: usize,
        topic: &str,
        from_record: u64,
    ) -> Result<Arc<LogStream>, StorageError> {
        let consumer = Arc::clone(self.consumer(index));
        // Create the queue before the topic is assigned. Otherwise, the first records would go to
        // the consumer's common queue.
        let mut queue = consumer.split_partition_queue(topic, 0).ok_or_else(|| {
            StorageError::Unavailable(format!("cannot create a queue for topic {topic}"))
        })?;
        let has_records = Arc::new(Notify::new());
        queue.set_nonempty_callback({
            let has_records = Arc::clone(&has_records);
            move || has_records.notify_one()
        });
        consumer
            .incremental_assign(&partition_at(topic, from_record))
            .map_err(|error| unreadable(topic, &error))?;
        let topic = topic.to_owned();
        Ok(Arc::new(LogStream {
            consumer,
            index,
            topic,
            queue: Mutex::new(Some(queue)),
            has_records,
            is_out_of_range: AtomicBool::new(false),
            damage: OnceLock::new(),
        }))
    }
}

/// The single partition of a log, at a record number.
fn partition_at(topic: &str, record: u64) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    let offset = Offset::Offset(i64::try_from(record.saturating_sub(1)).unwrap_or(i64::MAX));
    // Fails only for negative offsets.
    list.add_partition_offset(topic, 0, offset).ok();
    list
}

/// The records of one log, for one connection.
pub(super) struct LogStream {
    consumer: Arc<SharedConsumer>,
    /// The position of the consumer in the pool.
    index: usize,
    topic: String,
    /// `None` once the stream is closed.
    queue: Mutex<Option<PartitionQueue<HealthCallbacks>>>,
    has_records: Arc<Notify>,
    /// librdkafka reports a missing offset only once, and then stops fetching.
    is_out_of_range: AtomicBool,
    /// Why the next record cannot be read. The queue has already moved past that record.
    damage: OnceLock<String>,
}

/// The result of [`LogStream::next`].
pub(super) enum NextRecord {
    Record(Record),
    /// No record has been fetched yet.
    None,
    /// Retention has removed the next record.
    Removed,
    /// The stream is closed.
    Closed,
}

impl LogStream {
    /// Returns the next record that was fetched. After a damaged record, every call fails.
    pub(super) fn next(&self) -> Result<NextRecord, StorageError> {
        let queue = self.queue.lock();
        let Some(queue) = &*queue else { return Ok(NextRecord::Closed) };
        if self.is_out_of_range.load(Ordering::Relaxed) {
            return Ok(NextRecord::Removed);
        }
        if let Some(damage) = self.damage.get() {
            return Err(StorageError::Damaged(damage.clone()));
        }
        let next = self.poll(queue);
        if let Err(StorageError::Damaged(damage)) = &next {
            self.damage.get_or_init(|| damage.clone());
        }
        next
    }

    fn poll(&self, queue: &PartitionQueue<HealthCallbacks>) -> Result<NextRecord, StorageError> {
        loop {
            let error = match queue.poll(Duration::ZERO) {
                None => return Ok(NextRecord::None),
                Some(Ok(message)) => return Record::from_kafka(&message).map(NextRecord::Record),
                Some(Err(KafkaError::PartitionEOF(_))) => continue,
                Some(Err(error)) => error,
            };
            return match error.rdkafka_error_code() {
                Some(RDKafkaErrorCode::AutoOffsetReset | RDKafkaErrorCode::OffsetOutOfRange) => {
                    self.is_out_of_range.store(true, Ordering::Relaxed);
                    Ok(NextRecord::Removed)
                }
                // librdkafka has skipped the batch. Connection errors with the same code do not
                // reach a partition queue.
                Some(RDKafkaErrorCode::BadMessage) => {
                    Err(damaged(format!("a record of topic {} has a wrong checksum", self.topic)))
                }
                Some(_) if is_unsupported(&error) => Err(damaged(format!(
                    "a record of topic {} has an unsupported format or compression",
                    self.topic
                ))),
                // librdkafka retries by itself, for example if the topic is new or its leader
                // moves.
                Some(_) | None => {
                    tracing::debug!(topic = self.topic, %error, "cannot read an application log");
                    Ok(NextRecord::None)
                }
            };
        }
    }

    /// Waits until there may be a record, or until the timeout. Cancel safe: yes.
    pub(super) async fn wait(&self, timeout: Duration) {
        drop(tokio::time::timeout(timeout, self.has_records.notified()).await);
    }

    /// Stops fetching. Blocks, because it waits for librdkafka's thread.
    pub(super) fn close(&self) {
        if self.queue.lock().take().is_none() {
            return;
        }
        self.has_records.notify_one();
        // The offset is ignored here.
        if let Err(error) = self.consumer.incremental_unassign(&partition_at(&self.topic, 1)) {
            tracing::debug!(topic = self.topic, %error, "cannot stop reading an application log");
        }
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::KafkaConfig;
    use crate::kafka::damaged_batch::store_damaged_batch;

    /// APP-1: a new topic can take several seconds to appear in the metadata of Kafka's brokers.
    #[test]
    fn bounds_waits_until_a_new_topic_is_visible() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let pool = ConsumerPool::new(&settings, &Arc::default()).expect("creates its clients");
        let bounds = std::thread::scope(|scope| {
            let bounds = scope.spawn(|| pool.bounds("new"));
            std::thread::sleep(METADATA_TIMEOUT + Duration::from_secs(1));
            mock.create_topic("new", 1, 1).expect("creates a topic");
            bounds.join().expect("no panic")
        });
        let expected = LogBounds { low: 1, end: 1 };
        assert_eq!(bounds.expect("can be read"), expected);
    }

    #[test]
    fn a_missing_topic_counts_as_deleted_only_if_that_is_confirmed() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let pool = ConsumerPool::new(&settings, &Arc::default()).expect("creates its clients");
        assert_eq!(pool.bounds_unless_deleted("deleted", || true).expect("does not wait"), None);

        let created = std::sync::Once::new();
        let bounds = pool.bounds_unless_deleted("new", || {
            created.call_once(|| mock.create_topic("new", 1, 1).expect("creates a topic"));
            false
        });
        let expected = LogBounds { low: 1, end: 1 };
        assert_eq!(bounds.expect("can be read"), Some(expected));
    }

    #[test]
    fn a_stream_reports_a_checksum_error() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        store_damaged_batch(&mock.bootstrap_servers(), "log");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let pool = ConsumerPool::new(&settings, &Arc::default()).expect("creates its clients");
        let stream = pool.open_stream("log", 1).expect("opens a stream");
        let is_reported = (0..300).any(|_| {
            std::thread::sleep(POLL_TIMEOUT);
            matches!(stream.next(), Err(StorageError::Damaged(_)))
        });
        stream.close();
        assert!(is_reported);
    }

    /// APP-3: after `Removed`, the reader asks Kafka for the first remaining record. If that
    /// request fails, the next read must return `Removed` again, so that the reader retries.
    #[test]
    fn a_stream_reports_removed_records_until_it_is_closed() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let pool = ConsumerPool::new(&settings, &Arc::default()).expect("creates its clients");
        // Kafka answers in the same way for all offsets that are outside the log.
        let stream = pool.open_stream("log", 100).expect("opens a stream");
        let is_removed = || matches!(stream.next(), Ok(NextRecord::Removed));
        let first = (0..300).any(|_| {
            std::thread::sleep(POLL_TIMEOUT);
            is_removed()
        });
        let second = is_removed();
        stream.close();
        assert_eq!((first, second), (true, true));
        assert!(matches!(stream.next(), Ok(NextRecord::Closed)));
    }
}
