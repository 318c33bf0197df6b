//! Implements [`Logs`] on librdkafka.
//!
//! The control log has a producer and a consumer of its own, so that heartbeats and claims never
//! wait behind messages. All other logs share a second pair.
//!
//! A reader of the control log returns a record of data format 1 with its header as the key.
//!
//! | module | contents |
//! |---|---|
//! | `client` | the calls to librdkafka |
//! | `appends`, `pace` | which records form the next requests, and when these are sent |
//! | `producer` | the threads that send requests and complete appends |
//! | `consumer` | the thread that fetches logs into buffers |
//! | `cursor`, `reader` | turn a buffer into records with positions, and detect a lost tail |
//! | `extent` | the bounds of logs, and trimming |

mod appends;
mod client;
mod consumer;
mod cursor;
mod extent;
mod pace;
mod producer;
mod reader;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rdkafka::types::RDKafkaType::RD_KAFKA_CONSUMER;
use sluice_cluster_services::{
    Bounds, LogId, LogReader, LogWriter, Logs, ReadFrom, RecordNumber, Topic,
};
use sluice_storage::{BoxFuture, StorageError};

use self::client::LogClient;
use self::consumer::{Consumer, Feed};
use self::extent::Extents;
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
];

pub(super) struct KafkaLogs {
    settings: Arc<KafkaSettings>,
    health: Arc<KafkaHealth>,
    control: Clients,
    data: Clients,
    extents: Arc<Extents>,
    /// `None` after [`Self::stop`].
    threads: Mutex<Option<Vec<JoinHandle<()>>>>,
}

/// The clients for some of the topics.
struct Clients {
    topics: &'static [Topic],
    producer: Arc<Producer>,
    /// As many as one log has ever had readers at the same time.
    consumers: Mutex<Vec<Arc<Consumer>>>,
}

impl KafkaLogs {
    /// Starts the threads, which run until [`Self::stop`]. Does not wait for Kafka.
    pub(super) fn start(
        settings: Arc<KafkaSettings>,
        duties: Arc<Duties>,
    ) -> Result<Self, StorageError> {
        let health = Arc::<KafkaHealth>::default();
        let clients = |topics| -> Result<_, StorageError> {
            let producer = Producer::new(Arc::clone(&settings), topics, Arc::clone(&health))?;
            Ok(Clients { topics, producer: Arc::new(producer), consumers: Mutex::default() })
        };
        let logs = Self {
            control: clients(&[Topic::Control])?,
            data: clients(DATA_TOPICS)?,
            extents: Arc::new(Extents::new(Arc::clone(&settings), duties)?),
            threads: Mutex::new(Some(Vec::new())),
            settings,
            health,
        };
        for clients in [&logs.control, &logs.data] {
            let producer = Arc::clone(&clients.producer);
            logs.spawn("kafka sender", move || producer.run())?;
            logs.add_consumer(clients)?;
        }
        Ok(logs)
    }

    /// Ends all threads, and discards the pending appends. Blocks, but does not wait for Kafka.
    pub(super) fn stop(&self) {
        let threads = self.threads.lock().take();
        for clients in [&self.control, &self.data] {
            clients.producer.stop();
            clients.consumers.lock().iter().for_each(|consumer| consumer.stop());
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

    fn clients(&self, log: LogId) -> &Clients {
        if log == LogId::CONTROL { &self.control } else { &self.data }
    }

    fn add_consumer(&self, clients: &Clients) -> Result<(), StorageError> {
        let Self { settings, health, .. } = self;
        let config = settings.log_consumer();
        let client = LogClient::new(RD_KAFKA_CONSUMER, &config, settings, clients.topics, health)?;
        let consumer = Arc::new(Consumer::new(client));
        let running = Arc::clone(&consumer);
        // The lock keeps `stop` from finding the thread without its consumer.
        let mut consumers = clients.consumers.lock();
        self.spawn("kafka reader", move || running.run())?;
        consumers.push(consumer);
        Ok(())
    }

    fn feed(&self, log: LogId, from: RecordNumber) -> Result<Feed, StorageError> {
        let clients = self.clients(log);
        loop {
            if let Some(feed) = clients.consumers.lock().iter().find_map(|c| c.feed(log, from)) {
                return Ok(feed);
            }
            self.add_consumer(clients)?;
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
        self.clients(log).producer.writer(log)
    }

    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        let (topic, extents) = (self.settings.log_topic(log.topic), Arc::clone(&self.extents));
        Box::new(Reader::new(log, topic, from, extents, |number| self.feed(log, number)))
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
}
