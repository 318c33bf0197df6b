//! *Application logs*: one Kafka topic for each APPLICATION session, each integration, and each
//! shared group that has overflowed (docs/decisions/009).
//!
//! The owner of a queue's partition appends to the topic. The node of the client reads it in pages,
//! and saves the client's acknowledgements in the queue log.
//!
//! A topic belongs to one session and has its incarnation in the name, so a new session never finds
//! messages of an earlier one, even if the old topic is deleted late. After a failover, another
//! node may append some messages again; readers skip such duplicates ([`DeliveryState`]).
//!
//! In an integration's log, one Kafka record holds many messages. To count them, the log keeps
//! *marks*, each of which states how many messages precede a record (see the `counts` module).
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | app reports | 2 threads | handle the delivery reports of one producer each |
//! | app reader | 8 threads | run one Kafka consumer each: four read APPLICATION queues, two read the queues of integrations, one looks up single records, and one commits offsets and requests metadata |
//! | application log | 1 per APPLICATION client whose delivery state has unsaved changes | saves the client's acknowledgements |

mod append;
mod consumer_pool;
mod counts;
mod delivery_state;
mod expiry;
mod log;
#[cfg(test)]
mod mock_tests;
mod names;
mod numbering;
mod orphans;
mod pack;
mod positions;
mod producer;
mod readers;
mod record;
mod registry;
mod reload;
mod salvage;
mod topics;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use sluice_cluster_queues::application::{TopicState, Topics};
use sluice_storage::{ApplicationTopics, Incarnation, QueueEntry, QueueKey, StorageError};
use sluice_telemetry::{Direction, DropReason, record_dropped};

use self::append::Appender;
use self::delivery_state::DeliveryState;
use self::orphans::KafkaApplicationTopics;
pub(super) use self::orphans::config_of_topic;
use self::registry::Registry;
pub use self::reload::{LiveTopics, LogsOf};
pub(super) use self::salvage::read_undelivered;
use self::topics::KafkaTopics;
use super::KafkaSettings;
use super::health::KafkaHealth;
use super::threads::{blocking, spawn_thread};

/// The application logs on one node. Dropping it without [`ApplicationLogs::stop`] is equivalent to
/// a crash.
pub struct ApplicationLogs {
    registry: Arc<Registry>,
    appender: Arc<Appender>,
    is_stopped: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl ApplicationLogs {
    /// Creates the Kafka clients and starts their threads. Blocks.
    pub fn open(
        settings: KafkaSettings,
        runtime: tokio::runtime::Handle,
    ) -> Result<Self, StorageError> {
        let health = Arc::<KafkaHealth>::default();
        let registry = Arc::new(Registry::new(settings, &health, runtime)?);
        let appender = Arc::new(Appender::new(Arc::clone(&registry), &health)?);
        let mut logs = Self { registry, appender, is_stopped: Arc::default(), threads: Vec::new() };
        for producer in logs.appender.producers() {
            let is_stopped = Arc::clone(&logs.is_stopped);
            logs.threads.push(spawn_thread("app reports", move || {
                producer.serve_reports(&|| is_stopped.load(Ordering::Acquire));
            })?);
        }
        for index in 0..logs.registry.consumers.consumer_count() {
            let consumers = Arc::clone(&logs.registry.consumers);
            let health = Arc::clone(&health);
            let is_stopped = Arc::clone(&logs.is_stopped);
            logs.threads.push(spawn_thread(&format!("app reader {index}"), move || {
                consumers.serve(index, &health, &|| is_stopped.load(Ordering::Acquire));
            })?);
        }
        Ok(logs)
    }

    pub fn topics(&self) -> Arc<dyn Topics> {
        Arc::new(KafkaTopics::new(Arc::clone(&self.registry), Arc::clone(&self.appender)))
    }

    pub fn live_topics(&self) -> LiveTopics {
        LiveTopics(Arc::clone(&self.registry))
    }

    /// Finds and deletes the topics that ended sessions have left behind.
    pub fn orphans(&self) -> Arc<dyn ApplicationTopics> {
        Arc::new(KafkaApplicationTopics(Arc::clone(&self.registry)))
    }

    /// The [`TopicState::end`] of a topic that an earlier release has written, if it exists.
    pub async fn end(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<Option<u64>, StorageError> {
        let bounds = self.registry.bounds(&self.registry.topic_name(queue, incarnation)).await?;
        Ok(bounds.map(|bounds| bounds.end))
    }

    /// Earlier releases kept the delivery state in Redis. If Redis has lost it, or has returned to
    /// an older one, this advances it to the offset that was committed to Kafka.
    pub async fn resume_at_commit(&self, topic: &mut TopicState) -> Result<(), StorageError> {
        // A rewind can move the position of an integration to before the committed offset.
        if topic.queue.is_integration() && !topic.delivery.is_empty() {
            return Ok(());
        }
        let log = self.registry.detached(topic)?;
        let (consumers, name) = (Arc::clone(&self.registry.consumers), log.topic.clone());
        let committed = blocking(move || Ok(consumers.committed(&name))).await?.min(topic.end);
        log.load_mark(&self.registry.consumers, committed).await?;
        let mut state = log.state.lock();
        state.discard_below(committed);
        state.marks = log.marks_to_save(state.acked_below());
        topic.delivery = state.encode();
        Ok(())
    }

    /// Appends copies that an earlier release may not have stored before it stopped. They keep
    /// their sources, so readers skip those that the topic already has.
    pub async fn append_unrouted(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        mut entries: &[QueueEntry],
    ) -> Result<(), StorageError> {
        let topic = TopicState { queue: queue.clone(), incarnation, delivery: Vec::new(), end: 1 };
        while !entries.is_empty() {
            let stored = self.appender.append(&topic, entries).await?;
            if stored.are_rejected {
                let (reason, count) = (DropReason::DeliveryFailed, stored.entries as u64);
                record_dropped(reason, Direction::Outbound, queue.name(), "", count);
            }
            entries = &entries[stored.entries..];
        }
        Ok(())
    }

    /// Removes the messages with these sequence numbers from a [`TopicState::delivery`].
    pub fn state_without(delivery: &[u8], seqs: &[u64]) -> Result<Vec<u8>, StorageError> {
        let mut state = DeliveryState::decode(delivery)?;
        state.remove_entries(seqs);
        Ok(state.encode())
    }

    /// Saves the delivery state of all clients, within the timeout, and stops the threads.
    pub async fn stop(self, timeout: Duration) -> Result<(), StorageError> {
        let logs = self.registry.all();
        let save_all = async {
            for log in &logs {
                log.saved().await;
            }
        };
        let timed_out = tokio::time::timeout(timeout, save_all).await.is_err();
        blocking(move || {
            drop(self);
            Ok(())
        })
        .await?;
        if timed_out {
            let text = "could not save the state of all APPLICATION clients before shutdown";
            return Err(StorageError::Unavailable(text.into()));
        }
        Ok(())
    }
}

impl Drop for ApplicationLogs {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Release);
        for thread in self.threads.drain(..) {
            // If the thread panicked, that has already been logged.
            drop(thread.join());
        }
    }
}
