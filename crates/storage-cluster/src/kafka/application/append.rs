//! Appends messages to the logs of APPLICATION clients, shared groups and integrations.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_storage::{
    Appended, Epoch, Incarnation, QueueAppend, QueueEntry, QueueKey, StorageError,
};
use tokio::time::Instant;

use super::consumer_pool::LogBounds;
use super::delivery_state::DeliveryState;
use super::log::{ApplicationLog, blocking};
use super::producer::{AppendResult, LogRecord, PendingDelivery};
use super::{Inner, pack, record};
use crate::redis::SessionRef;

/// A message is dropped after its topic has rejected it this many times (IN-9).
const MAX_REJECTIONS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// While an append is unconfirmed, the node checks whether its topic still exists. The delay
/// between checks doubles up to the maximum.
const MIN_TOPIC_CHECK_DELAY: Duration = Duration::from_millis(100);
const MAX_TOPIC_CHECK_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for a flush after its records are stored. It normally ends at once, but it also
/// waits for older records that are stuck because their topic was deleted.
const FLUSH_END_TIMEOUT: Duration = Duration::from_millis(5);

/// An append whose entries are not all stored yet.
struct PartialAppend<'a> {
    append: &'a QueueAppend,
    log: Arc<ApplicationLog>,
    /// The number of entries that were given to the producer, or skipped as duplicates.
    enqueued: usize,
    result: &'a mut Appended,
}

impl PartialAppend<'_> {
    fn has_unsent(&self) -> bool {
        self.enqueued < self.append.entries.len()
    }
}

enum BatchResult {
    /// All messages are stored, except those that Kafka will never accept.
    Done,
    /// The topic was deleted.
    NoTopic,
}

impl Inner {
    /// Returns the log of a session. Returns `None` if the session has ended: its topic no longer
    /// exists, or this node uses the log of a newer session.
    pub(super) async fn get_or_load_log(
        self: &Arc<Self>,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<Option<Arc<ApplicationLog>>, StorageError> {
        if let Some(log) = self.log(queue, incarnation) {
            return Ok(Some(log));
        }
        let Some((bounds, stored)) = self.load(queue, incarnation).await? else { return Ok(None) };
        let Some(log) = self.get_or_register_log(queue, incarnation) else { return Ok(None) };
        log.extend_to(bounds.end);
        // Unless a connection has opened the log here meanwhile, load the stored delivery state. It
        // is needed to count the unacknowledged messages.
        if let Some(stored) = stored
            && log.epoch.load(Ordering::Acquire) == Epoch::NONE
        {
            log.restore_message_counts(&stored);
            *log.state.lock() = stored;
        }
        Ok(Some(log))
    }

    /// Loads the log of an ended session without registering it, because a newer session may have
    /// taken its place. Returns `None` if its topic no longer exists.
    pub(super) async fn load_ended_log(
        self: &Arc<Self>,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<Option<Arc<ApplicationLog>>, StorageError> {
        let Some((bounds, stored)) = self.load(queue, incarnation).await? else { return Ok(None) };
        // The newer session may have overwritten the state in Redis.
        let mut state = stored.unwrap_or_else(DeliveryState::new);
        if !queue.is_integration() {
            state.discard_below(bounds.committed.min(bounds.end));
        }
        let topic = self.settings.topic_name(&self.topic_config(queue, incarnation));
        let log = Arc::new(ApplicationLog::new(queue.clone(), incarnation, topic));
        log.restore_message_counts(&state);
        log.set_bounds(&self.context.consumers, bounds).await?;
        *log.state.lock() = state;
        Ok(Some(log))
    }

    /// Returns the bounds of a log and its stored state, or `None` if its topic does not exist.
    async fn load(
        self: &Arc<Self>,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<Option<(LogBounds, Option<DeliveryState>)>, StorageError> {
        let topic = self.settings.topic_name(&self.topic_config(queue, incarnation));
        let inner = Arc::clone(self);
        let bounds = blocking(move || {
            let consumers = &inner.context.consumers;
            if !consumers.topic_exists(&topic)? && !inner.admin.topic_exists(&topic)? {
                return Ok(None);
            }
            // The topic can be deleted at any time. Only Kafka's controller can confirm that.
            let is_deleted = || matches!(inner.admin.topic_exists(&topic), Ok(false));
            consumers.bounds_unless_deleted(&topic, is_deleted)
        })
        .await?;
        let Some(bounds) = bounds else { return Ok(None) };
        // Reading ignores the epoch.
        let session = SessionRef { queue: queue.clone(), incarnation, epoch: Epoch::NONE };
        let stored = self.context.states.read(&session).await?;
        Ok(Some((bounds, stored.as_deref().map(DeliveryState::decode).transpose()?)))
    }

    /// Appends to all logs concurrently. Each log receives its messages in order.
    ///
    /// If one log fails, the caller repeats all appends, possibly for hours. After a failure, this
    /// method therefore retries the logs one at a time. Otherwise, every attempt would add
    /// duplicates to the working logs, until their retention limit deletes unread messages.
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
            let pending = PartialAppend { append, log, enqueued: 0, result };
            if failed_queues.contains(&append.queue) {
                self.append_in_rounds(vec![pending]).await?;
                self.failed_queues.lock().remove(&append.queue);
            } else {
                concurrent.push(pending);
            }
        }
        self.append_in_rounds(concurrent).await.inspect_err(|_| {
            let queues = appends.iter().map(|append| append.queue.clone());
            *self.failed_queues.lock() = queues.collect();
        })?;
        Ok(appended)
    }

    /// In each round, sends one Kafka batch to every log and waits for the results. If a second
    /// batch were enqueued for a log, librdkafka would spin in a busy loop until it could send that
    /// batch (see [`crate::kafka::flush`]).
    async fn append_in_rounds(
        self: &Arc<Self>,
        mut appends: Vec<PartialAppend<'_>>,
    ) -> Result<(), StorageError> {
        loop {
            let started = Instant::now();
            for pending in &mut appends {
                let unsent = &pending.append.entries[pending.enqueued..];
                let check = pending.log.count_duplicates(&self.context.consumers, unsent, started);
                pending.enqueued += tokio::select! {
                    biased;
                    duplicates = check => duplicates,
                    // `finish_batch` handles the deleted topic.
                    () = self.wait_until_deleted(&pending.log) => 0,
                };
                *pending.result = all_skipped(pending.append, &pending.log);
            }
            appends.retain(PartialAppend::has_unsent);
            if appends.is_empty() {
                return Ok(());
            }
            let batches: Vec<_> = appends.iter_mut().map(|next| self.enqueue_batch(next)).collect();
            let flush = self.producer.flush();
            for (pending, (entries, delivery)) in appends.iter_mut().zip(batches) {
                *pending.result = match self.finish_batch(entries, &pending.log, &delivery).await? {
                    BatchResult::Done => all_skipped(pending.append, &pending.log),
                    BatchResult::NoTopic => Appended::NoQueue,
                };
            }
            // A flush that is still running would send the first records of the next round early.
            drop(tokio::time::timeout(FLUSH_END_TIMEOUT, flush).await);
            appends.retain(|pending| pending.has_unsent() && *pending.result != Appended::NoQueue);
        }
    }

    /// Enqueues as many of the unsent entries as fit into one Kafka batch, and returns them.
    fn enqueue_batch<'a>(
        &self,
        pending: &mut PartialAppend<'a>,
    ) -> (&'a [QueueEntry], Arc<PendingDelivery>) {
        let unsent = &pending.append.entries[pending.enqueued..];
        let (batch, count) = self.encode_batch(&pending.log, unsent);
        pending.enqueued += count;
        (&unsent[..count], self.producer.enqueue(&pending.log.topic, &batch))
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
        entries: &[QueueEntry],
    ) -> (Vec<LogRecord>, usize) {
        if !log.queue.is_integration() {
            let single = |entry| LogRecord { payload: record::encode(entry), ..Default::default() };
            let batch = self.producer.take_batch(entries.iter().map(single));
            let count = batch.len();
            return (batch, count);
        }
        let end = log.counts.lock().end();
        let (payload, count) = pack::encode(end, entries, self.producer.max_payload_bytes());
        let times = entries[..count].iter().map(|entry| entry.message.batch().received_at_ms());
        let time_ms = times.max().and_then(|newest| i64::try_from(newest).ok());
        (vec![LogRecord { payload, time_ms, headers: Some(pack::kafka_headers(end)) }], count)
    }

    async fn finish_batch(
        self: &Arc<Self>,
        entries: &[QueueEntry],
        log: &Arc<ApplicationLog>,
        delivery: &PendingDelivery,
    ) -> Result<BatchResult, StorageError> {
        let result = tokio::select! {
            biased;
            result = self.producer.result(delivery) => result,
            () = self.wait_until_deleted(log) => AppendResult::NoTopic,
        };
        match result {
            AppendResult::Stored { last_record } => {
                let bytes = delivery.payload_bytes;
                log.appended(&self.context.consumers, last_record, entries, bytes).await;
                Ok(BatchResult::Done)
            }
            AppendResult::NoTopic => self.forget_if_deleted(log).await,
            AppendResult::Failed => Err(log.append_failed()),
            AppendResult::Denied => Err(log.append_denied()),
            AppendResult::Rejected => self.append_one_by_one(entries, log).await,
        }
    }

    /// Returns once Kafka's controller reports that the topic is gone. The producer needs 30
    /// seconds or more to give up on a deleted topic, and all other logs would wait meanwhile.
    async fn wait_until_deleted(self: &Arc<Self>, log: &ApplicationLog) {
        let mut delay = MIN_TOPIC_CHECK_DELAY;
        loop {
            tokio::time::sleep(delay).await;
            delay = (2 * delay).min(MAX_TOPIC_CHECK_DELAY);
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
    ) -> Result<BatchResult, StorageError> {
        if self.topic_exists(log).await? {
            return Err(log.append_failed());
        }
        tracing::info!(kafka_topic = log.topic, "a topic was deleted, dropping messages for it");
        if let Some(log) = self.forget(&log.queue, log.incarnation) {
            self.context.runtime.spawn_blocking(move || log.set_stream(None));
        }
        Ok(BatchResult::NoTopic)
    }

    /// Kafka rejects whole batches, so this appends the messages one at a time to find the
    /// offending one. That message is dropped, and all others are stored (IN-9).
    async fn append_one_by_one(
        self: &Arc<Self>,
        entries: &[QueueEntry],
        log: &Arc<ApplicationLog>,
    ) -> Result<BatchResult, StorageError> {
        for entry in entries {
            let single = std::slice::from_ref(entry);
            let (record, _) = self.encode_batch(log, single);
            let mut rejections = 0;
            loop {
                let delivery = self.producer.enqueue(&log.topic, &record);
                self.producer.flush();
                match self.producer.result(&delivery).await {
                    AppendResult::Stored { last_record } => {
                        let bytes = delivery.payload_bytes;
                        log.appended(&self.context.consumers, last_record, single, bytes).await;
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
        Ok(BatchResult::Done)
    }
}

/// Reports all messages as skipped, so that the caller does not pass them directly to the
/// connection. The connection reads them from the log instead.
fn all_skipped(append: &QueueAppend, log: &ApplicationLog) -> Appended {
    Appended::Added { first_seq: log.end(), skipped: append.entries.len() }
}
