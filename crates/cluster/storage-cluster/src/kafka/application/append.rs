//! Appends messages to application logs.
//!
//! A Kafka that loses the tail of a topic gives the same offsets to later records, and a reader
//! would take those for delivered. Each record therefore names the lowest number at which it counts
//! (see [`pack::kafka_headers`]). If it gets a lower one, readers ignore it. The writer then fills
//! the lost numbers with empty records, and appends the messages again.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_queues::application::{Stored, TopicState};
use sluice_storage::{QueueEntry, StorageError};
use sluice_telemetry::clock;
use tokio::sync::Semaphore;

use super::delivery_state::DeliveryState;
use super::log::{ApplicationLog, WriteHealth};
use super::producer::{AppendResult, ApplicationProducer, LogRecord};
use super::registry::Registry;
use super::{pack, record};
use crate::kafka::health::KafkaHealth;

/// A message is dropped after its topic has rejected it this many times (IN-9).
const MAX_REJECTIONS: usize = 3;
/// While an append is unconfirmed, the node checks whether its topic still exists. The delay
/// between checks doubles up to the maximum.
const MIN_TOPIC_CHECK_DELAY: Duration = Duration::from_millis(500);
const MAX_TOPIC_CHECK_DELAY: Duration = Duration::from_secs(2);
/// A new owner prepares all its topics at once, and each takes a blocking thread.
const MAX_PREPARATIONS: usize = 64;

pub(super) struct Appender {
    preparations: Semaphore,
    registry: Arc<Registry>,
    producer: Arc<ApplicationProducer>,
    /// Writes to the topics whose last append failed. An error for one topic is fatal for a
    /// producer, so retries on the same producer would keep interrupting all other topics.
    retry_producer: Arc<ApplicationProducer>,
}

/// The outcome of a Kafka batch, unless it has to be retried.
enum Sent {
    Stored { last_record: u64 },
    Rejected,
    TopicDeleted,
}

impl Appender {
    pub(super) fn new(
        registry: Arc<Registry>,
        health: &Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        let config = registry.settings.application_producer();
        let producer =
            || ApplicationProducer::new(config.clone(), Arc::clone(health)).map(Arc::new);
        Ok(Self {
            preparations: Semaphore::new(MAX_PREPARATIONS),
            producer: producer()?,
            retry_producer: producer()?,
            registry,
        })
    }

    pub(super) fn producers(&self) -> [Arc<ApplicationProducer>; 2] {
        [&self.producer, &self.retry_producer].map(Arc::clone)
    }

    /// Appends as many entries as fit into one Kafka batch. If a second batch were enqueued for a
    /// log, librdkafka would spin until it could send that batch (see [`crate::kafka::flush`]).
    pub(super) async fn append(
        &self,
        topic: &TopicState,
        mut entries: &[QueueEntry],
    ) -> Result<Stored, StorageError> {
        let rejected = |entries, follows_loss| Stored {
            entries,
            are_rejected: true,
            follows_loss,
            end: topic.end,
        };
        let Some(log) = self.prepare(topic).await? else {
            return Ok(rejected(entries.len(), false));
        };
        let (mut rejections, mut follows_loss) = (0, false);
        loop {
            let first_record = topic.end.max(log.end_record());
            let (batch, count) = self.encode_batch(&log, first_record, entries);
            let end = first_record + batch.len() as u64;
            let bytes = batch.iter().map(|record| record.payload.len()).sum();
            match self.send(&log, batch).await? {
                Sent::Stored { last_record } if last_record + 1 < end => {
                    self.fill_lost_tail(&log, first_record).await?;
                    follows_loss = true;
                }
                Sent::Stored { last_record } => {
                    log.appended(&self.registry.consumers, last_record, count, bytes).await;
                    return Ok(Stored {
                        entries: count,
                        are_rejected: false,
                        follows_loss,
                        end: last_record + 1,
                    });
                }
                // Kafka rejects whole batches, so search for the offending message (IN-9).
                Sent::Rejected if count > 1 => entries = &entries[..count / 2],
                Sent::Rejected if rejections + 1 < MAX_REJECTIONS => rejections += 1,
                Sent::Rejected => {
                    log.warn_rejected(&entries[0]);
                    return Ok(rejected(1, follows_loss));
                }
                Sent::TopicDeleted => return Ok(rejected(entries.len(), follows_loss)),
            }
        }
    }

    /// Finds the end of a topic before the first append. Returns `None` if the topic was deleted.
    async fn prepare(
        &self,
        topic: &TopicState,
    ) -> Result<Option<Arc<ApplicationLog>>, StorageError> {
        let log = self.registry.register(&topic.queue, topic.incarnation)?;
        if *log.write_health.lock() == WriteHealth::Unknown {
            let _permit = self.preparations.acquire().await;
            let Some(bounds) = self.registry.bounds_or_create(topic).await? else {
                return Ok(None);
            };
            log.restore_message_counts(&DeliveryState::decode(&topic.delivery)?);
            log.set_bounds(&self.registry.consumers, bounds).await?;
            *log.write_health.lock() = WriteHealth::Working;
        }
        Ok(Some(log))
    }

    /// Encodes as many entries as fit into one Kafka batch. Returns the records, and the number of
    /// entries in them. For an integration, the batch is a single pack.
    ///
    /// An integration can be rewound to a point in time. A rewind searches by Kafka timestamp, so a
    /// pack is stamped with the time at which its newest message was received. Otherwise, a rewind
    /// could begin at a duplicate that another node has appended later. The integration would not
    /// recognize the duplicate, and would send it with a different message ID than the original.
    fn encode_batch(
        &self,
        log: &ApplicationLog,
        first_record: u64,
        entries: &[QueueEntry],
    ) -> (Vec<LogRecord>, usize) {
        if !log.queue.is_integration() {
            let single = |(number, entry)| LogRecord {
                payload: record::encode(entry),
                time_ms: None,
                headers: Some(pack::kafka_headers(number, None)),
            };
            let batch = self.producer.take_batch((first_record..).zip(entries).map(single));
            let count = batch.len();
            return (batch, count);
        }
        let end = log.counts.lock().end();
        let (payload, count) = pack::encode(end, entries, self.producer.max_payload_bytes());
        let times = entries[..count].iter().map(|entry| entry.message.batch().received_at_ms());
        // Kafka refuses a time in the future, which a clock may have shown before its correction.
        let time_ms =
            times.max().and_then(|newest| i64::try_from(newest.min(clock::wall_ms())).ok());
        let headers = Some(pack::kafka_headers(first_record, Some(end)));
        (vec![LogRecord { payload, time_ms, headers }], count)
    }

    /// Appends empty records until the next one gets at least the number `end`.
    async fn fill_lost_tail(&self, log: &ApplicationLog, end: u64) -> Result<(), StorageError> {
        let mut next = self.registry.bounds(&log.topic).await?.ok_or_else(|| log.deleted())?.end;
        tracing::error!(
            kafka_topic = log.topic,
            queue = %log.queue,
            "Kafka has lost the newest records of a topic; undelivered messages in them are lost"
        );
        while next < end {
            let batch = self.producer.take_batch((next..end).map(|_| LogRecord::default()));
            next += batch.len() as u64;
            if !matches!(self.send(log, batch).await?, Sent::Stored { .. }) {
                return Err(log.append_failed());
            }
        }
        Ok(())
    }

    async fn send(
        &self,
        log: &ApplicationLog,
        batch: Vec<LogRecord>,
    ) -> Result<Sent, StorageError> {
        let health = std::mem::replace(&mut *log.write_health.lock(), WriteHealth::Failing);
        let producer =
            if health == WriteHealth::Failing { &self.retry_producer } else { &self.producer };
        let result = tokio::select! {
            biased;
            result = producer.send(&log.topic, batch) => result,
            () = self.wait_until_deleted(log) => AppendResult::NoTopic,
        };
        match result {
            AppendResult::Stored { last_record } => {
                *log.write_health.lock() = WriteHealth::Working;
                Ok(Sent::Stored { last_record })
            }
            AppendResult::Rejected => Ok(Sent::Rejected),
            // A broker's metadata can be wrong, so Kafka's controller must confirm this.
            AppendResult::NoTopic if !self.registry.topic_exists(&log.topic).await? => {
                tracing::info!(
                    kafka_topic = log.topic,
                    "a topic was deleted, dropping messages for it"
                );
                self.registry.forget(&log.queue, log.incarnation);
                Ok(Sent::TopicDeleted)
            }
            AppendResult::NoTopic | AppendResult::Failed => Err(log.append_failed()),
            AppendResult::Denied => Err(log.append_denied()),
        }
    }

    /// Returns once Kafka's controller reports that the topic is gone. The producer needs 30
    /// seconds or more to give up on a deleted topic.
    async fn wait_until_deleted(&self, log: &ApplicationLog) {
        let mut delay = MIN_TOPIC_CHECK_DELAY;
        loop {
            tokio::time::sleep(delay).await;
            delay = (2 * delay).min(MAX_TOPIC_CHECK_DELAY);
            if matches!(self.registry.topic_exists(&log.topic).await, Ok(false)) {
                return;
            }
        }
    }
}
