//! The queues of the in-memory engine.

use std::sync::Arc;

use sluice_storage::{
    AppendCallback, AppendOutcome, Appended, BoxFuture, Durability, Epoch, Incarnation,
    IntegrationProgress, IntegrationQueues, LogBatch, PacketIdRange, Page, QueueAppend,
    QueueAppender, QueueInspector, QueueKey, QueueLifecycle, QueuePointer, QueueReader, QueueState,
    QueueSummary, RetentionLimits, SessionQueues, StorageError, pending_append,
};

use super::engine::{Engine, MemoryRecord};

#[derive(Debug)]
pub(super) struct MemoryQueues {
    pub(super) engine: Arc<Engine>,
}

fn unavailable(reason: &str) -> StorageError {
    StorageError::Unavailable(reason.into())
}

pub(super) fn no_integrations() -> StorageError {
    StorageError::Rejected("this storage engine does not support integrations".into())
}

impl MemoryQueues {
    fn attach(&self, key: &QueueKey, incarnation: Incarnation) -> Option<QueueState> {
        let mut state = self.engine.state.lock();
        let queue = state.queue(key, incarnation).filter(|queue| !queue.removal_pending)?;
        Some(queue.attach())
    }

    async fn open_queue(
        &self,
        key: QueueKey,
        incarnation: Incarnation,
    ) -> Result<QueueState, StorageError> {
        if let Some(state) = self.attach(&key, incarnation) {
            return Ok(state);
        }
        let (callback, mut pending) = pending_append();
        let record = MemoryRecord::Open(key.clone(), incarnation);
        self.engine.submit(record, Durability::Durable, callback, 0);
        match pending.outcome().await {
            AppendOutcome::Stored(_) => self.attach(&key, incarnation).ok_or(StorageError::Fenced),
            AppendOutcome::NotStored | AppendOutcome::InDoubt => {
                Err(unavailable("cannot open the queue"))
            }
        }
    }

    fn check_running(&self) -> Result<(), StorageError> {
        match self.engine.state.lock().stopped {
            true => Err(unavailable("the engine was stopped")),
            false => Ok(()),
        }
    }
}

impl QueueLifecycle for MemoryQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        _epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        let queue = queue.clone();
        Box::pin(async move {
            self.check_running()?;
            self.open_queue(queue, incarnation).await
        })
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        if let Some(found) = self.engine.state.lock().queue(queue, incarnation) {
            found.removal_pending = true;
        }
        let record = MemoryRecord::Remove(queue.clone(), incarnation);
        let (callback, _) = pending_append();
        self.engine.submit(record, Durability::Durable, callback, 0);
    }
}

impl QueueReader for MemoryQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        let queue = queue.clone();
        Box::pin(async move {
            self.check_running()?;
            let mut state = self.engine.state.lock();
            let queue = state.queue(&queue, incarnation).ok_or(StorageError::Fenced)?;
            Ok(queue.page(after, max_messages, max_bytes))
        })
    }
}

impl QueueAppender for MemoryQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        Box::pin(async move {
            self.check_running()?;
            let mut state = self.engine.state.lock();
            let (limit, ttl_ms) = (state.limit, state.ttl_ms);
            let mut results = Vec::with_capacity(appends.len());
            for QueueAppend { queue, incarnation, mut entries } in appends {
                for entry in &mut entries {
                    let received = entry.message.batch().received_at_ms();
                    let default_expiry = Some(received.saturating_add(ttl_ms));
                    entry.expires_at_ms = entry.expires_at_ms.or(default_expiry);
                }
                let limit = if queue.is_application() { u64::MAX } else { limit };
                let found = state.queue(&queue, incarnation);
                results.push(match found {
                    Some(queue) => queue.append(entries, limit),
                    None => Appended::NoQueue,
                });
            }
            Ok(results)
        })
    }

    /// These queues store whole messages.
    fn try_append_pointers(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _batch: &LogBatch,
        _pointers: &[QueuePointer],
    ) -> bool {
        false
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        if let Some(queue) = self.engine.state.lock().queue(queue, incarnation) {
            queue.remove_entries(seqs);
        }
        Box::pin(async { Ok(()) })
    }
}

impl SessionQueues for MemoryQueues {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        if let Some(queue) = self.engine.state.lock().queue(queue, incarnation) {
            queue.ack(seqs, sent_below);
        }
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        if let Some(queue) = self.engine.state.lock().queue(queue, incarnation) {
            queue.close(sent_below);
        }
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        if let Some(queue) = self.engine.state.lock().queue(queue, incarnation) {
            queue.mark_sent(sent_below);
        }
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        (!queue.is_application()).then(|| self.engine.state.lock().limit)
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let record = MemoryRecord::Received(queue.clone(), incarnation, seqs.to_vec());
        self.engine.submit(record, Durability::Durable, callback, append_id);
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let record = MemoryRecord::PacketIdRange(queue.clone(), incarnation, range);
        self.engine.submit(record, Durability::Durable, callback, append_id);
    }
}

/// An integration can read its queue, but positions and retention are not simulated.
impl IntegrationQueues for MemoryQueues {
    fn apply_retention(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        _limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        let exists = self.engine.state.lock().queue(queue, incarnation).is_some();
        Box::pin(async move { exists.then(Default::default).ok_or(StorageError::Fenced) })
    }

    fn count_from(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _position: u64,
    ) -> Option<u64> {
        None
    }

    fn set_position(&self, _queue: &QueueKey, _incarnation: Incarnation, _position: u64) {}

    fn flush_position(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async { Err(no_integrations()) })
    }

    fn find_by_time(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        Box::pin(async { Err(no_integrations()) })
    }
}

impl QueueInspector for MemoryQueues {
    /// This engine does not report queues without an owner.
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        Vec::new()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        self.engine.state.lock().queues.get(queue).map_or(0, |queue| queue.depth())
    }

    fn peek<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Page, StorageError>> {
        let mut state = self.engine.state.lock();
        let queue = state.queue(queue, incarnation);
        let page = queue.map(|queue| queue.peek(after, max_messages, max_bytes));
        Box::pin(async move { page.ok_or(StorageError::Fenced) })
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        let mut state = self.engine.state.lock();
        let summary = state.queue(queue, incarnation).map(|queue| queue.summary());
        Box::pin(async move { summary.ok_or(StorageError::Fenced) })
    }
}
