//! Appends messages to the logs of APPLICATION clients and groups.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_storage::{Appended, QueueAppend, QueueEntry, QueueKey, StorageError};

use super::delivery_state::DeliveryState;
use super::log::{ApplicationLog, blocking};
use super::producer::{AppendResult, LogRecord, PendingDelivery};
use super::{Inner, record};
use crate::redis::SessionRef;

/// A message is dropped after its topic has rejected it this many times (IN-9).
const MAX_REJECTIONS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// While an append is unconfirmed, the node checks at this interval whether its topic still exists.
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Inner {
    /// Returns the log of a session. Returns `None` if the session has ended: its topic no longer
    /// exists, or this node uses the log of a newer session.
    pub(super) async fn get_or_load_log(
        self: &Arc<Self>,
        queue: &QueueKey,
        incarnation: u64,
    ) -> Result<Option<Arc<ApplicationLog>>, StorageError> {
        if let Some(log) = self.log(queue, incarnation) {
            return Ok(Some(log));
        }
        let topic = self.settings.topic_name(&self.topic_config(queue, incarnation));
        let inner = Arc::clone(self);
        let bounds = blocking(move || {
            let consumers = &inner.context.consumers;
            if !consumers.topic_exists(&topic)? && !inner.admin.topic_exists(&topic)? {
                return Ok(None);
            }
            consumers.bounds(&topic).map(Some)
        })
        .await?;
        let Some(bounds) = bounds else { return Ok(None) };
        // Reading ignores the epoch.
        let session = SessionRef { queue: queue.clone(), incarnation, epoch: 0 };
        let stored = self.context.states.read(&session).await?;
        let Some(log) = self.get_or_register_log(queue, incarnation) else { return Ok(None) };
        log.extend_to(bounds.end);
        // Unless a connection has opened the log here meanwhile, load the stored delivery state. It
        // is needed to count the unacknowledged messages.
        if let Some(stored) = stored
            && log.epoch.load(Ordering::Acquire) == 0
        {
            *log.state.lock() = DeliveryState::decode(&stored)?;
        }
        Ok(Some(log))
    }

    /// Appends to all logs concurrently. Each log receives its messages in order.
    ///
    /// If one log fails, the caller repeats all appends, possibly for hours. So the logs of a
    /// failed request are tried one at a time. Otherwise, every attempt would add duplicates to the
    /// working logs, until their retention limit deletes unread messages.
    pub(super) async fn append(
        self: &Arc<Self>,
        appends: &[QueueAppend],
    ) -> Result<Vec<Appended>, StorageError> {
        let failed_queues = self.failed_queues.lock().clone();
        let mut appended = vec![Appended::NoQueue; appends.len()];
        let mut concurrent = Vec::with_capacity(appends.len());
        for (append, result) in appends.iter().zip(&mut appended) {
            let Some(log) = self.get_or_load_log(&append.queue, append.incarnation).await? else {
                continue;
            };
            if failed_queues.contains(&append.queue) {
                let delivery = self.send(append, &log);
                *result = self.finish_append(append, &log, &delivery).await?;
                self.failed_queues.lock().remove(&append.queue);
            } else {
                concurrent.push((append, log, result));
            }
        }
        let deliveries: Vec<_> =
            concurrent.iter().map(|(append, log, _)| self.send(append, log)).collect();
        for ((append, log, result), delivery) in concurrent.into_iter().zip(deliveries) {
            *result = self.finish_append(append, &log, &delivery).await.inspect_err(|_| {
                let queues = appends.iter().map(|append| append.queue.clone());
                *self.failed_queues.lock() = queues.collect();
            })?;
        }
        Ok(appended)
    }

    fn send(&self, append: &QueueAppend, log: &ApplicationLog) -> Arc<PendingDelivery> {
        let records: Vec<_> = append.entries.iter().map(|entry| log_record(log, entry)).collect();
        self.producer.send(&log.topic, &records)
    }

    async fn finish_append(
        self: &Arc<Self>,
        append: &QueueAppend,
        log: &Arc<ApplicationLog>,
        delivery: &PendingDelivery,
    ) -> Result<Appended, StorageError> {
        let result = tokio::select! {
            biased;
            result = self.producer.result(delivery) => result,
            () = self.wait_until_deleted(log) => AppendResult::NoTopic,
        };
        match result {
            AppendResult::Stored { last_seq } => {
                log.extend_to(last_seq + 1);
                Ok(all_skipped(append, log))
            }
            AppendResult::NoTopic => self.forget_if_deleted(log).await,
            AppendResult::Failed => Err(log.append_failed()),
            AppendResult::Denied => Err(log.append_denied()),
            AppendResult::Rejected => self.append_one_by_one(append, log).await,
        }
    }

    /// Returns once Kafka's controller reports that the topic is gone. The producer needs 30
    /// seconds or more to give up on a deleted topic, and all other logs would wait meanwhile.
    async fn wait_until_deleted(self: &Arc<Self>, log: &ApplicationLog) {
        loop {
            tokio::time::sleep(TOPIC_CHECK_INTERVAL).await;
            if matches!(self.topic_exists(log).await, Ok(false)) {
                return;
            }
        }
    }

    async fn topic_exists(self: &Arc<Self>, log: &ApplicationLog) -> Result<bool, StorageError> {
        let inner = Arc::clone(self);
        let topic = log.topic.clone();
        blocking(move || inner.admin.topic_exists(&topic)).await
    }

    /// Handles a topic that the producer cannot find. A broker's metadata can be wrong, so the
    /// append fails, and is retried, unless Kafka's controller confirms that the topic is gone.
    async fn forget_if_deleted(
        self: &Arc<Self>,
        log: &ApplicationLog,
    ) -> Result<Appended, StorageError> {
        if self.topic_exists(log).await? {
            return Err(log.append_failed());
        }
        tracing::info!(kafka_topic = log.topic, "a topic was deleted, dropping messages for it");
        self.forget(&log.queue, log.incarnation);
        Ok(Appended::NoQueue)
    }

    /// Kafka rejects whole batches, so this appends the messages one at a time to find the
    /// offending one. That message is dropped, and all others are stored (IN-9).
    async fn append_one_by_one(
        self: &Arc<Self>,
        append: &QueueAppend,
        log: &Arc<ApplicationLog>,
    ) -> Result<Appended, StorageError> {
        for entry in &append.entries {
            let record = [log_record(log, entry)];
            let mut rejections = 0;
            loop {
                let delivery = self.producer.send(&log.topic, &record);
                match self.producer.result(&delivery).await {
                    AppendResult::Stored { last_seq } => {
                        log.extend_to(last_seq + 1);
                        break;
                    }
                    AppendResult::NoTopic => return self.forget_if_deleted(log).await,
                    AppendResult::Failed => return Err(log.append_failed()),
                    AppendResult::Denied => return Err(log.append_denied()),
                    AppendResult::Rejected => rejections += 1,
                }
                if rejections == MAX_REJECTIONS {
                    log.drop_rejected(entry);
                    break;
                }
                // A rejection is a fatal error for the producer. Allow some time for its
                // replacement to start.
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        Ok(all_skipped(append, log))
    }
}

/// Encodes an entry as a Kafka record.
///
/// An integration can be rewound to a point in time. A rewind searches by Kafka timestamp, so the
/// records of an integration are stamped with the time at which the message was received.
/// Otherwise, a rewind could begin at a duplicate that another node has appended later. The
/// integration would not recognize the duplicate, and would send it with a different message ID
/// than the original.
fn log_record(log: &ApplicationLog, entry: &QueueEntry) -> LogRecord {
    let received_ms = i64::try_from(entry.message.batch().received_at_ms()).ok();
    let time_ms = received_ms.filter(|_| log.queue.is_integration());
    LogRecord { payload: record::encode(entry), time_ms }
}

/// Reports all messages as skipped, so that the caller does not pass them directly to the
/// connection. The connection reads them from the log instead.
fn all_skipped(append: &QueueAppend, log: &ApplicationLog) -> Appended {
    Appended::Added { first_seq: log.end(), skipped: append.entries.len() }
}
