//! Implements the queue traits with `Queues`, the write-ahead log and the database.

use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{
    AppendCallback, AppendOutcome, Appended, BoxFuture, Durability, Epoch, Incarnation,
    IntegrationProgress, IntegrationQueues, LogBatch, OwnLimits, PacketIdRange, Page, QueueAppend,
    QueueAppender, QueueInspector, QueueKey, QueueLifecycle, QueuePointer, QueueReader, QueueState,
    QueueSummary, QueuedMessage, RetentionLimits, SessionQueues, StorageError, TenantStorage,
    pending_append,
};
use sluice_storage_io::Database;
use sluice_telemetry::{clock, running_time};
use tokio::sync::Semaphore;

use crate::checkpoint::trigger::CheckpointTrigger;
use crate::checkpoint::{CheckpointKind, Checkpointer};
use crate::chunks::cold_read::{PageRead, PageRequest, SharedFrames, read_cold};
use crate::damage::Damage;
use crate::driver::Driver;
use crate::format::{id_range_frame, pubrec_frame, queue_frame};
use crate::queues::log::{log_range, submit_removal};
use crate::queues::{PagePlan, Queues};
use crate::wal::{Frame, FrameKind, Wal};

/// How many pages are read from disk at the same time. Further clients wait. Each read needs a
/// thread and memory for about two pages.
pub(crate) const PAGE_READS: usize = 4;
/// How many times a page is read again before missing entries count as lost.
const REREADS: usize = 2;
/// The page size for finding the messages that are older than an integration's age limit.
const AGE_PAGE_MESSAGES: usize = 4096;
const AGE_PAGE_BYTES: usize = 1 << 20;
/// The `sent_to` argument of [`EmbeddedQueues::page`] when the reader is not a client connection.
/// Such a reader does not know whether the entries trimmed from a full queue were already sent to
/// the client, so it must not count them as dropped.
const ALL_SENT: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct EmbeddedQueues {
    pub(crate) queues: Arc<Queues>,
    pub(crate) wal: Wal,
    pub(crate) database: Arc<dyn Database>,
    pub(crate) driver: Driver,
    pub(crate) checkpointer: Arc<Checkpointer>,
    pub(crate) checkpoint_trigger: Arc<CheckpointTrigger>,
    /// Limits the reads from disk to [`PAGE_READS`].
    pub(crate) reads: Semaphore,
    pub(crate) damage: Arc<Damage>,
    pub(crate) shared_frames: Arc<SharedFrames>,
}

impl EmbeddedQueues {
    fn submit(
        &self,
        kind: FrameKind,
        metadata: Bytes,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let frame = Frame { kind, metadata, body: Bytes::new(), decoded: None };
        self.wal.submit(frame, Durability::Durable, callback, append_id);
    }

    async fn open_queue(
        &self,
        key: QueueKey,
        incarnation: Incarnation,
    ) -> Result<QueueState, StorageError> {
        if let Some(state) = self.queues.attach(&key, incarnation) {
            return Ok(state);
        }
        let (callback, mut opened) = pending_append();
        self.submit(FrameKind::QueueOpen, queue_frame(&key, incarnation), callback, 0);
        match opened.outcome().await {
            AppendOutcome::Stored(_) => {
                self.queues.attach(&key, incarnation).ok_or(StorageError::Fenced)
            }
            AppendOutcome::NotStored | AppendOutcome::InDoubt => {
                Err(StorageError::Unavailable("cannot open the queue".into()))
            }
        }
    }

    /// Reads a page of messages with sequence numbers above `after`. The connection has sent
    /// nothing above `sent_to`. If entries above `sent_to` were trimmed because the queue was full,
    /// this counts them as dropped.
    async fn page(
        &self,
        key: QueueKey,
        incarnation: Incarnation,
        after: u64,
        sent_to: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Result<Page, StorageError> {
        let mut rereads = 0;
        loop {
            let max_messages = max_messages.max(1);
            let plan = self.queues.locate_page(
                &key,
                incarnation,
                after,
                sent_to,
                max_messages,
                max_bytes,
            )?;
            let (queue_number, seqs, sources, next_seq) = match plan {
                PagePlan::Hot(messages, next_seq) => return Ok(Page { messages, next_seq }),
                PagePlan::Cold { queue_number, seqs, sources, next_seq } => {
                    (queue_number, seqs, sources, next_seq)
                }
            };
            // The semaphore is never closed.
            let _permit = self.reads.acquire().await;
            let wal = self.wal.clone();
            let database = Arc::clone(&self.database);
            let queues = Arc::clone(&self.queues);
            let shared_frames = Arc::clone(&self.shared_frames);
            let queue_key = key.clone();
            let (messages, lost, damage) = self
                .driver
                .run_blocking(move || {
                    let page = PageRequest { queue_number, seqs: &seqs, sources, max_bytes };
                    let PageRead { found, end, damage } =
                        read_cold(&wal, &*database, &shared_frames, &page)?;
                    let unacked = queues.finish_page(&queue_key, queue_number, &seqs, sent_to);
                    let (messages, lost) =
                        unacknowledged(unacked.ok_or(StorageError::Fenced)?, found, end);
                    Ok((messages, lost, damage))
                })
                .await?;
            if !lost.is_empty() {
                // A checkpoint may have moved the entries after `locate_page` found them.
                if rereads < REREADS {
                    rereads += 1;
                    continue;
                }
                self.remove_unreadable(&key, queue_number, &lost, &damage);
                rereads = 0;
            }
            // All entries of the page may have been removed in the meantime. An empty page would
            // mean that nothing follows, although there may be further entries.
            if !messages.is_empty() {
                return Ok(Page { messages, next_seq });
            }
        }
    }

    /// Returns the time at which the broker received the first message at or above `seq`, or `None`
    /// if there is no such message.
    async fn received_ms(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        seq: u64,
    ) -> Result<Option<u64>, StorageError> {
        let after = seq.saturating_sub(1);
        // A page contains at least one message, whatever its size.
        let (max_messages, max_bytes) = (1, 1);
        let page = self.page(key.clone(), incarnation, after, ALL_SENT, max_messages, max_bytes);
        let first = page.await?.messages.pop();
        Ok(first.map(|first| first.message.batch().received_at_ms()))
    }

    /// Returns the sequence number of the first message received at or after `since_ms`. A binary
    /// search is accurate enough, because messages are stored almost in the order of receipt.
    async fn first_received_since(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        since_ms: u64,
    ) -> Result<u64, StorageError> {
        let IntegrationProgress { first_seq, next_seq, .. } =
            self.queues.progress(key, incarnation)?;
        let (mut from, mut to) = (first_seq, next_seq);
        while from < to {
            let middle = from + (to - from) / 2;
            match self.received_ms(key, incarnation, middle).await? {
                Some(received_ms) if received_ms < since_ms => from = middle + 1,
                Some(_) | None => to = middle,
            }
        }
        Ok(from)
    }

    /// Removes the oldest messages, up to the first one received at or after `since_ms`. This reads
    /// every message that it removes: if the clock was set back for a while, a binary search could
    /// remove messages that are not old enough.
    async fn remove_received_before(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        since_ms: u64,
    ) -> Result<(), StorageError> {
        // Read only one message at first, because usually there is nothing to remove.
        let mut max_messages = 1;
        loop {
            let page =
                self.page(key.clone(), incarnation, 0, ALL_SENT, max_messages, AGE_PAGE_BYTES);
            let messages = page.await?.messages;
            let old_count = messages
                .iter()
                .take_while(|queued| queued.message.batch().received_at_ms() < since_ms)
                .count();
            let Some(last) = messages[..old_count].last() else { return Ok(()) };
            self.queues.remove_below(key, incarnation, last.seq + 1);
            max_messages = AGE_PAGE_MESSAGES;
        }
    }

    /// Removes entries that cannot be read, so that the client receives all others.
    fn remove_unreadable(
        &self,
        key: &QueueKey,
        queue_number: u64,
        seqs: &[u64],
        damage: &[String],
    ) {
        damage.iter().for_each(|description| self.damage.report(description));
        if damage.is_empty() {
            let first = seqs.first().copied().unwrap_or_default();
            self.damage.report(&format!("queue of {key}: message {first} is missing"));
        }
        self.queues.remove_unreadable(key, queue_number, seqs);
    }
}

/// Returns the found messages that are still unacknowledged, and the sequence numbers of
/// unacknowledged entries below `end` that were not found.
fn unacknowledged(
    unacked: Vec<(u64, bool)>,
    found: Vec<QueuedMessage>,
    end: u64,
) -> (Vec<QueuedMessage>, Vec<u64>) {
    let mut found = found.into_iter().peekable();
    let mut page = Vec::new();
    let mut lost = Vec::new();
    for (seq, has_pubrec) in unacked.into_iter().take_while(|(seq, _)| *seq < end) {
        while found.next_if(|message| message.seq < seq).is_some() {}
        match found.next_if(|message| message.seq == seq) {
            Some(message) => page.push(QueuedMessage { has_pubrec, ..message }),
            None => lost.push(seq),
        }
    }
    (page, lost)
}

impl QueueLifecycle for EmbeddedQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        _epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        Box::pin(self.open_queue(queue.clone(), incarnation))
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        self.queues.mark_removal_pending(queue, incarnation);
        submit_removal(&self.wal, &self.queues, queue.clone(), incarnation);
    }
}

impl QueueReader for EmbeddedQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        Box::pin(self.page(queue.clone(), incarnation, after, after, max_messages, max_bytes))
    }
}

impl QueueAppender for EmbeddedQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        Box::pin(async move {
            let log_range = log_range(&self.wal);
            let now_ms = clock::wall_ms();
            let append = |append| self.queues.append(append, &log_range, now_ms);
            let results = appends.into_iter().map(append).collect();
            if self.queues.has_too_many_unstored_chunks() {
                self.checkpoint_trigger.request_now();
            } else if self.queues.has_pending_expiry_scans() {
                self.checkpoint_trigger.request_soon();
            }
            Ok(results)
        })
    }

    fn try_append_pointers(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        batch: &LogBatch,
        pointers: &[QueuePointer],
    ) -> bool {
        let log_range = log_range(&self.wal);
        let added = self.queues.append_pointers(queue, incarnation, batch, pointers, &log_range);
        if self.queues.has_too_many_unstored_chunks() {
            self.checkpoint_trigger.request_now();
        }
        added.is_some()
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        self.queues.remove_entries(queue, incarnation, seqs);
        Box::pin(async { Ok(()) })
    }
}

impl SessionQueues for EmbeddedQueues {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        if self.queues.ack(queue, incarnation, seqs, sent_below) {
            self.checkpoint_trigger.request_soon();
        }
    }

    fn sync_acks<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        self.flush_position(queue, incarnation)
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.queues.close(queue, incarnation, sent_below);
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.queues.mark_sent(queue, incarnation, sent_below);
    }

    fn tenant_storage(&self) -> Option<&Arc<TenantStorage>> {
        Some(self.queues.tenants())
    }

    fn own_limits(&self) -> Option<&OwnLimits> {
        Some(self.queues.own_limits())
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        self.queues.message_limit(queue)
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let metadata = pubrec_frame(queue, incarnation, seqs);
        self.submit(FrameKind::Pubrec, metadata, callback, append_id);
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.submit(
            FrameKind::PacketIdRange,
            id_range_frame(queue, incarnation, &range),
            callback,
            append_id,
        );
    }
}

impl IntegrationQueues for EmbeddedQueues {
    fn apply_retention(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>> {
        let queue = queue.clone();
        Box::pin(async move {
            self.queues.set_retention_bytes(&queue, incarnation, limits.max_bytes);
            let max_age_ms = u64::try_from(limits.max_age.as_millis()).unwrap_or(u64::MAX);
            let since_ms = running_time::expiry_ms(max_age_ms).saturating_sub(max_age_ms);
            self.remove_received_before(&queue, incarnation, since_ms).await?;
            self.queues.progress(&queue, incarnation)
        })
    }

    /// The sequence numbers are consecutive.
    fn count_from(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _position: u64,
    ) -> Option<u64> {
        None
    }

    fn read_again(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        Box::pin(self.page(queue.clone(), incarnation, after, ALL_SENT, max_messages, max_bytes))
    }

    fn set_position(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) {
        if self.queues.set_position(queue, incarnation, position, &log_range(&self.wal)) {
            self.checkpoint_trigger.request_soon();
        }
    }

    fn flush_position(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        // An integration's position is not written to the log, so only a checkpoint stores it.
        let checkpointer = Arc::clone(&self.checkpointer);
        Box::pin(self.driver.run_blocking(move || {
            checkpointer.write(CheckpointKind::Early)?;
            checkpointer.database.sync()
        }))
    }

    fn find_by_time(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>> {
        let queue = queue.clone();
        Box::pin(async move { self.first_received_since(&queue, incarnation, received_ms).await })
    }
}

impl QueueInspector for EmbeddedQueues {
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        self.queues.list()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        self.queues.depth(queue)
    }

    fn peek<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Page, StorageError>> {
        // An integration's queue also has the messages that it has sent.
        let progress = queue.is_integration().then(|| self.queues.progress(queue, incarnation));
        let position = progress.and_then(Result::ok).map_or(0, |progress| progress.position);
        let after = after.max(position.saturating_sub(1));
        Box::pin(self.page(queue.clone(), incarnation, after, ALL_SENT, max_messages, max_bytes))
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        let queue = queue.clone();
        Box::pin(async move {
            let messages = self.queues.depth(&queue);
            let oldest_ms = self.received_ms(&queue, incarnation, 0).await?;
            Ok(QueueSummary { messages, oldest_ms })
        })
    }
}
