//! Reads application logs for the connections and integrations of this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_cluster_queues::application::{DeliveryStates, ReaderId, TopicReaders};
use sluice_storage::{
    AppendCallback, AppendOutcome, BoxFuture, Epoch, Incarnation, IntegrationProgress,
    IntegrationQueues, PacketIdRange, Page, QueueKey, QueueLifecycle, QueueReader, QueueState,
    RetentionLimits, SessionQueues, StorageError, pending_append,
};
use sluice_telemetry::Throttle;

use super::delivery_state::DeliveryState;
use super::expiry::remove_older_than;
use super::log::LogContext;
use super::numbering::Numbering;
use super::registry::Registry;
use crate::kafka::threads::blocking;

/// How long a new connection waits until the delivery state is saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

static EXPIRY_LOG: Throttle = Throttle::per_minute();

pub(super) struct Readers {
    registry: Arc<Registry>,
    context: LogContext,
}

impl Readers {
    pub(super) fn new(registry: Arc<Registry>, states: Arc<dyn DeliveryStates>) -> Self {
        let consumers = Arc::clone(&registry.consumers);
        let context = LogContext { states, consumers, runtime: registry.runtime.clone() };
        Self { registry, context }
    }

    /// Opens the log for the connection with this `epoch`: closes the previous connection's stream
    /// of Kafka records, claims the delivery state, and starts to read the topic.
    async fn open_log(
        &self,
        queue: QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> Result<QueueState, StorageError> {
        let log = self.registry.register(&queue, incarnation)?;
        blocking({
            let log = Arc::clone(&log);
            move || {
                log.set_stream(None);
                Ok(())
            }
        })
        .await?;
        if tokio::time::timeout(SAVE_TIMEOUT, log.saved()).await.is_err() {
            let text = "the state of the previous connection is not saved yet";
            return Err(StorageError::Unavailable(text.into()));
        }
        let topic = self.context.states.claim(&ReaderId { queue, incarnation, epoch }).await?;
        let mut state = DeliveryState::decode(&topic.delivery)?;
        let bounds = self.registry.bounds_or_create(&topic).await?.ok_or_else(|| log.deleted())?;
        log.restore_message_counts(&state);
        log.set_bounds(&self.context.consumers, bounds).await?;
        log.count_lost_to_retention(log.discard_below(&mut state, bounds.low));
        let from = log.numbering.record_of(state.acked_below());
        *log.state.lock() = state;
        log.epoch.store(epoch, Ordering::Release);
        log.reset_read_ahead().await;
        blocking({
            let consumers = Arc::clone(&self.context.consumers);
            let log = Arc::clone(&log);
            move || {
                let stream = if log.queue.is_integration() {
                    consumers.open_integration_stream(&log.topic, from)?
                } else {
                    consumers.open_stream(&log.topic, from)?
                };
                log.set_stream(Some(stream));
                Ok(())
            }
        })
        .await?;
        let queue_state = log.state.lock().queue_state(incarnation, log.end());
        // The previous connection saved how far it had sent, and marked this position as final. The
        // new connection can send further messages without another save, using packet IDs that are
        // already reserved. After a crash, those messages would be resent without DUP, so first
        // save that the position is no longer final. If no IDs are reserved, the first reservation
        // does this.
        if !queue_state.id_ranges.is_empty() && log.state.lock().take_send_position_final() {
            let save = self.flush_position(&log.queue, incarnation);
            let not_saved = |_| StorageError::Unavailable("cannot save the delivery state".into());
            let saved = tokio::time::timeout(SAVE_TIMEOUT, save).await;
            if let Err(error) = saved.map_err(not_saved).flatten() {
                // Nothing was sent, so mark the position as final again, and close the stream.
                self.close(&log.queue, incarnation, queue_state.sent_below);
                return Err(error);
            }
        }
        Ok(queue_state)
    }

    /// Applies the retention limits of an integration to its topic. Returns the topic's bounds and
    /// the integration's position in it.
    async fn limit_log(
        &self,
        queue: QueueKey,
        incarnation: Incarnation,
        limits: RetentionLimits,
    ) -> Result<IntegrationProgress, StorageError> {
        let log = self.registry.log(&queue, incarnation).ok_or(StorageError::Fenced)?;
        if *log.limits.lock() != Some(limits) {
            self.registry.set_retention(&log, limits).await?;
            *log.limits.lock() = Some(limits);
        }
        let bounds = self.registry.bounds(&log.topic).await?.ok_or_else(|| log.deleted())?;
        log.set_bounds(&self.context.consumers, bounds).await?;
        // The next call finds the new bounds. A failure must not stop the integration.
        if let Err(error) =
            remove_older_than(&self.registry, &log.topic, bounds, limits.max_age).await
            && EXPIRY_LOG.ready().is_some()
        {
            tracing::info!(%error, "cannot delete expired messages from Kafka; will retry");
        }
        let (position, saved_marks) = {
            let state = log.state.lock();
            (state.acked_below(), state.marks)
        };
        if saved_marks != log.marks_to_save(position) {
            log.save(&self.context, None);
        }
        let next_seq = log.end();
        let first_seq = log.numbering.start_of(bounds.low, position);
        if position < first_seq {
            // A worker whose target is down reads nothing, so no read would notice the loss.
            let removed = log.counts.lock().count_removed(position, first_seq);
            log.count_lost_to_retention(removed);
        }
        let position = position.max(first_seq).min(next_seq);
        Ok(IntegrationProgress {
            first_seq,
            position,
            next_seq,
            unsent_bytes: log.counts.lock().bytes_from(position),
            lost: log.lost_to_retention.load(Ordering::Relaxed),
        })
    }
}

/// Reports that a change was not stored, because this node does not have the log open.
fn refuse(callback: &Arc<dyn AppendCallback>, append_id: u64) {
    callback.on_complete(append_id, AppendOutcome::NotStored);
}

impl QueueLifecycle for Readers {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        Box::pin(self.open_log(queue.clone(), incarnation, epoch))
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        self.registry.forget(queue, incarnation);
        self.context.states.remove(queue, incarnation);
    }
}

impl QueueReader for Readers {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        // Get the calling connection's stream of Kafka records now: another connection may have
        // opened the log by the time the future runs.
        let log = self.registry.log(queue, incarnation);
        let open_log = log.and_then(|log| log.stream().map(|stream| (log, stream)));
        Box::pin(async move {
            let (log, stream) = open_log.ok_or(StorageError::Fenced)?;
            let consumers = &self.context.consumers;
            log.read_page(consumers, stream, after, max_messages.max(1), max_bytes.max(1)).await
        })
    }
}

impl SessionQueues for Readers {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        let Some(log) = self.registry.log(queue, incarnation) else { return };
        log.ack(&self.context, seqs, sent_below);
    }

    fn sync_acks<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        self.flush_position(queue, incarnation)
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let Some(log) = self.registry.log(queue, incarnation) else { return };
        log.close(&self.context, sent_below);
        // Stop fetching until the next connection opens the log.
        let stream = log.stream();
        let close = move || stream.inspect(|stream| stream.close());
        self.context.runtime.spawn_blocking(close);
    }

    fn mark_sent(&self, _queue: &QueueKey, _incarnation: Incarnation, _sent_below: u64) {}

    fn message_limit(&self, _queue: &QueueKey) -> Option<u64> {
        None
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        match self.registry.log(queue, incarnation) {
            Some(log) => log.mark_received(&self.context, seqs, (callback, append_id)),
            None => refuse(&callback, append_id),
        }
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        match self.registry.log(queue, incarnation) {
            Some(log) => log.reserve_ids(&self.context, range, (callback, append_id)),
            None => refuse(&callback, append_id),
        }
    }
}

impl IntegrationQueues for Readers {
    fn apply_retention(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        Box::pin(self.limit_log(queue.clone(), incarnation, limits))
    }

    fn count_from(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) -> Option<u64> {
        Some(self.registry.log(queue, incarnation).map_or(0, |log| log.count_from(position)))
    }

    fn read_again(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        let topic = self.registry.topic_name(queue, incarnation);
        let numbering = Numbering::of(queue);
        let consumers = Arc::clone(&self.context.consumers);
        Box::pin(blocking(move || {
            let bounds = consumers.bounds(&topic)?;
            let (mut messages, mut bytes, mut position) = (Vec::new(), 0, after + 1);
            let records = numbering.record_of(position).max(bounds.low)..bounds.end;
            consumers.scan(&topic, records, |record| {
                bytes += record.summary().bytes;
                let found = record.read_from(numbering, &mut position);
                messages.extend(found.into_iter().map(|(_, message)| message));
                messages.is_empty() || (messages.len() < max_messages && bytes < max_bytes)
            })?;
            messages.truncate(max_messages);
            Ok(Page { messages, next_seq: numbering.end(bounds.end) })
        }))
    }

    fn set_position(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) {
        if let Some(log) = self.registry.log(queue, incarnation) {
            log.move_to(&self.context, position);
        }
    }

    fn flush_position(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        let log = self.registry.log(queue, incarnation);
        Box::pin(async move {
            let (callback, mut saved) = pending_append();
            log.ok_or(StorageError::Fenced)?.save(&self.context, Some((callback, 0)));
            match saved.outcome().await {
                AppendOutcome::Stored(_) => Ok(()),
                AppendOutcome::NotStored | AppendOutcome::InDoubt => Err(StorageError::Fenced),
            }
        })
    }

    fn find_by_time(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        let log = self.registry.log(queue, incarnation);
        Box::pin(async move {
            let log = log.ok_or(StorageError::Fenced)?;
            log.find_by_time(&self.context.consumers, received_ms).await
        })
    }
}

impl TopicReaders for Readers {
    fn extend_to(&self, queue: &QueueKey, incarnation: Incarnation, end: u64) {
        if let Some(log) = self.registry.log(queue, incarnation) {
            log.extend_to(end);
        }
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        self.registry.newest(queue).map_or(0, |log| log.depth())
    }

    fn delivery(&self, reader: &ReaderId) -> Option<Vec<u8>> {
        let log = self.registry.log(&reader.queue, reader.incarnation)?;
        (log.stream().is_some() && log.reader() == *reader).then(|| log.state.lock().encode())
    }
}
