//! Implements [`Logs`] on Kafka.
//!
//! The control log has a producer and a consumer of its own, so that heartbeats and claims never
//! wait behind messages. All other logs share a second pair, except that a third producer writes
//! payloads and checkpoints. Scans of the history have further consumers, which start when they are
//! first needed.
//!
//! A reader of the control log returns a record of data format 1 with its header as the key.
//!
//! | module | contents |
//! |---|---|
//! | `client` | the calls to librdkafka |
//! | `producer` | the thread that sends requests and completes appends |
//! | `consumer` | the thread that fetches logs into buffers |
//! | `cursor`, `reader` | turn a buffer into records with positions, and detect a lost tail |
//! | `extent` | the bounds of logs, and trimming |

mod client;
mod consumer;
mod cursor;
mod extent;
mod producer;
mod reader;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::types::RDKafkaType::RD_KAFKA_CONSUMER;
use sluice_cluster_services::{
    Bounds, LogId, LogReader, LogWriter, Logs, ReadFrom, RecordNumber, Topic,
};
use sluice_storage::{BoxFuture, StorageError};
use tokio::time::Instant;

use self::client::LogClient;
use self::consumer::{Consumer, Feed};
use self::extent::Extents;
pub(super) use self::producer::DirectFetches;
use self::producer::Producer;
use self::reader::Reader;
use super::duties::Duties;
use super::health::KafkaHealth;
use super::settings::KafkaSettings;
use super::threads::spawn_thread;

const DATA_TOPICS: &[Topic] = &[
    Topic::Publish,
    Topic::Retained,
    Topic::Queue,
    Topic::Downlink,
    Topic::Checkpoint,
    Topic::Payload,
    Topic::History,
];
/// A backlog writes much to these. In shared requests, it and live messages would slow each other.
const BULK_TOPICS: &[Topic] = &[Topic::Checkpoint, Topic::Payload];

pub(super) struct KafkaLogs {
    settings: Arc<KafkaSettings>,
    health: Arc<KafkaHealth>,
    control: Clients,
    data: Clients,
    bulk: Arc<Producer>,
    scanners: Consumers,
    extents: Arc<Extents>,
    /// `None` after [`Self::stop`].
    threads: Mutex<Option<Vec<JoinHandle<()>>>>,
}

/// The clients for some of the topics.
struct Clients {
    producer: Arc<Producer>,
    consumers: Consumers,
}

struct Consumers {
    topics: &'static [Topic],
    config: fn(&KafkaSettings) -> ClientConfig,
    /// As many as one log has ever had readers at the same time.
    running: Mutex<Vec<Arc<Consumer>>>,
}

impl KafkaLogs {
    /// Starts the threads, which run until [`Self::stop`]. Does not wait for Kafka.
    pub(super) fn start(
        settings: Arc<KafkaSettings>,
        duties: Arc<Duties>,
    ) -> Result<Self, StorageError> {
        let health = Arc::<KafkaHealth>::default();
        let producer = |topics| Producer::new(Arc::clone(&settings), topics, Arc::clone(&health));
        let clients = |topics| -> Result<_, StorageError> {
            let consumers = Consumers {
                topics,
                config: KafkaSettings::log_consumer,
                running: Mutex::default(),
            };
            Ok(Clients { producer: Arc::new(producer(topics)?), consumers })
        };
        let logs = Self {
            control: clients(&[Topic::Control])?,
            data: clients(DATA_TOPICS)?,
            bulk: Arc::new(producer(BULK_TOPICS)?),
            scanners: Consumers {
                topics: DATA_TOPICS,
                config: KafkaSettings::log_scanner,
                running: Mutex::default(),
            },
            extents: Arc::new(Extents::new(Arc::clone(&settings), duties)?),
            threads: Mutex::new(Some(Vec::new())),
            settings,
            health,
        };
        for producer in logs.producers().map(Arc::clone) {
            logs.spawn("kafka sender", move || producer.run())?;
        }
        for clients in [&logs.control, &logs.data] {
            logs.add_consumer(&clients.consumers)?;
        }
        Ok(logs)
    }

    /// Ends all threads, and discards the pending appends. Blocks, but does not wait for Kafka.
    pub(super) fn stop(&self) {
        let threads = self.threads.lock().take();
        for producer in self.producers() {
            producer.stop();
        }
        for consumers in [&self.control.consumers, &self.data.consumers, &self.scanners] {
            consumers.running.lock().iter().for_each(|consumer| consumer.stop());
        }
        // If a thread panicked, that has already been logged.
        threads.into_iter().flatten().for_each(|thread| drop(thread.join()));
    }

    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), StorageError> {
        if let Some(threads) = &mut *self.threads.lock() {
            threads.push(spawn_thread(name, run)?);
        }
        Ok(())
    }

    fn producers(&self) -> [&Arc<Producer>; 3] {
        [&self.control.producer, &self.data.producer, &self.bulk]
    }

    fn clients(&self, log: LogId) -> &Clients {
        if log == LogId::CONTROL { &self.control } else { &self.data }
    }

    fn add_consumer(&self, consumers: &Consumers) -> Result<(), StorageError> {
        let Self { settings, health, .. } = self;
        let config = (consumers.config)(settings);
        let client = LogClient::new(RD_KAFKA_CONSUMER, config, settings, consumers.topics, health)?;
        let consumer = Arc::new(Consumer::new(client));
        let running = Arc::clone(&consumer);
        // The lock keeps `stop` from finding the thread without its consumer.
        let mut consumers = consumers.running.lock();
        self.spawn("kafka reader", move || running.run())?;
        consumers.push(consumer);
        Ok(())
    }

    fn open(&self, consumers: &Consumers, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        let (topic, extents) = (self.settings.log_topic(log.topic), Arc::clone(&self.extents));
        Box::new(Reader::new(log, topic, from, extents, |number| self.feed(consumers, log, number)))
    }

    fn feed(
        &self,
        consumers: &Consumers,
        log: LogId,
        from: RecordNumber,
    ) -> Result<Feed, StorageError> {
        loop {
            if let Some(feed) = consumers.running.lock().iter().find_map(|c| c.feed(log, from)) {
                return Ok(feed);
            }
            self.add_consumer(consumers)?;
        }
    }
}

impl Drop for KafkaLogs {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Logs for KafkaLogs {
    fn writer(&self, log: LogId) -> Arc<dyn LogWriter> {
        match BULK_TOPICS.contains(&log.topic) {
            true => self.bulk.writer(log),
            false => self.clients(log).producer.writer(log),
        }
    }

    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        self.open(&self.clients(log).consumers, log, from)
    }

    fn scanner(&self, log: LogId, from: RecordNumber) -> Box<dyn LogReader> {
        self.open(&self.scanners, log, ReadFrom::Number(from))
    }

    fn bounds(&self, log: LogId) -> BoxFuture<'_, Result<Bounds, StorageError>> {
        Box::pin(Arc::clone(&self.extents).bounds(log))
    }

    fn trim(&self, log: LogId, below: RecordNumber) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(Arc::clone(&self.extents).trim(log, below))
    }

    fn max_record_bytes(&self) -> usize {
        self.settings.max_log_record_bytes()
    }

    fn problem(&self) -> Option<String> {
        self.health.problem()
    }

    fn throttled_until(&self) -> Option<Instant> {
        self.health.throttled_until()
    }
}
