//! The log of one APPLICATION client, shared group or integration: a Kafka topic with its messages.
//!
//! The log keeps the client's delivery state in memory and saves it in the queue log.
//! Acknowledgements are collected, and saved once per `SAVE_INTERVAL`. Received PUBRECs and reserved
//! packet IDs are saved at once, because the caller waits for them.
//!
//! A *record number* is a Kafka offset plus 1. A *position* is the sequence number of the next
//! message to read. The two differ only for integrations, whose records can hold many messages (see
//! [`super::numbering`]). A *mark* holds the total number of messages and bytes before a record.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_queues::application::{DeliveryStates, ReaderId};
use sluice_storage::{
    AppendCallback, AppendOutcome, AtomicEpoch, BoxFuture, Incarnation, PacketIdRange, Page,
    Position, QueueEntry, QueueKey, QueuedMessage, RetentionLimits, StorageError,
};
use sluice_telemetry::{Direction, DropReason, FullQueue, record_dropped, task};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::consumer_pool::{ConsumerPool, LogStream, NextRecord};
use super::counts::MessageCounts;
use super::delivery_state::DeliveryState;
use super::numbering::Numbering;
use crate::kafka::threads::blocking;

/// The interval between saves, unless a caller is waiting for one.
const SAVE_INTERVAL: Duration = Duration::from_millis(20);
/// The delay before a failed save is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The minimum time between two commits to Kafka's consumer group, except when a connection ends.
const GROUP_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for Kafka to return records that are known to exist.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to poll a stream, in case a notification was missed.
const STREAM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The callback and append ID of a caller that waits until a change is saved.
type Waiter = (Arc<dyn AppendCallback>, u64);

#[derive(Default)]
struct PendingSave {
    /// The delivery state has changed since the last save.
    is_changed: bool,
    waiters: Vec<Waiter>,
    /// The task that saves the state is running.
    is_running: bool,
    /// When the position was last committed to Kafka's consumer group.
    last_group_commit: Option<Instant>,
}

/// Messages that were read from Kafka and not yet sent to the client: at most a page and a record.
#[derive(Debug, Default)]
struct ReadAhead {
    messages: VecDeque<QueuedMessage>,
    /// The connection has sent everything up to and including this sequence number.
    last_sent: u64,
    /// The position from which the stream continues.
    next: u64,
}

impl ReadAhead {
    /// Discards the messages up to `last_sent`, and later ones that were removed from the queue.
    fn discard_finished(&mut self, last_sent: u64, state: &DeliveryState) {
        self.messages.retain(|message| message.seq > last_sent && !state.is_acked(message.seq));
        self.last_sent = self.last_sent.max(last_sent);
    }
}

/// How this node's last append to a topic ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WriteHealth {
    #[default]
    Unknown,
    Working,
    Failing,
}

pub(super) struct ApplicationLog {
    pub(super) queue: QueueKey,
    pub(super) incarnation: Incarnation,
    pub(super) topic: String,
    /// The epoch of the last connection that opened the log on this node, or 0 if none has.
    pub(super) epoch: AtomicEpoch,
    pub(super) numbering: Numbering,
    /// One past the number of the last record, as far as this node knows.
    end: AtomicU64,
    pub(super) state: Mutex<DeliveryState>,
    /// Used only for an integration. To hold both locks, take `state` first.
    pub(super) counts: Mutex<MessageCounts>,
    pub(super) write_health: Mutex<WriteHealth>,
    pending_save: Mutex<PendingSave>,
    /// Starts the next save at once.
    save_now: Notify,
    /// Notified after each save, and when the task that saves the state exits.
    save_done: Notify,
    /// Reads the topic for the client's current connection.
    stream: Mutex<Option<Arc<LogStream>>>,
    read_ahead: tokio::sync::Mutex<ReadAhead>,
    /// The number of messages that retention has removed before they were delivered.
    pub(super) lost_to_retention: AtomicU64,
    /// For an integration, the retention limits that were last applied to the topic.
    pub(super) limits: Mutex<Option<RetentionLimits>>,
}

/// Resources shared by all logs on a node.
#[derive(Clone)]
pub(super) struct LogContext {
    pub(super) states: Arc<dyn DeliveryStates>,
    pub(super) consumers: Arc<ConsumerPool>,
    pub(super) runtime: tokio::runtime::Handle,
}

/// The result of [`ApplicationLog::fill`].
enum PageFillResult {
    /// The page is full, or no more records have been fetched.
    Done,
    /// Retention has removed the next records.
    Removed,
    /// The next record cannot be read.
    Damaged(StorageError),
    Closed,
}

impl ApplicationLog {
    pub(super) fn new(queue: QueueKey, incarnation: Incarnation, topic: String) -> Self {
        Self {
            numbering: Numbering::of(&queue),
            counts: Mutex::new(MessageCounts::new()),
            queue,
            incarnation,
            topic,
            epoch: AtomicEpoch::default(),
            end: AtomicU64::new(1),
            state: Mutex::new(DeliveryState::new()),
            write_health: Mutex::default(),
            pending_save: Mutex::default(),
            save_now: Notify::new(),
            save_done: Notify::new(),
            stream: Mutex::new(None),
            read_ahead: tokio::sync::Mutex::default(),
            lost_to_retention: AtomicU64::new(0),
            limits: Mutex::default(),
        }
    }

    pub(super) fn reader(&self) -> ReaderId {
        let epoch = self.epoch.load(Ordering::Acquire);
        ReaderId { queue: self.queue.clone(), incarnation: self.incarnation, epoch }
    }

    /// The position after the last message.
    pub(super) fn end(&self) -> u64 {
        self.numbering.end(self.end_record())
    }

    /// One past the number of the last record.
    pub(super) fn end_record(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// Advances the known end of the log to `end`, which is one past its last record number.
    pub(super) fn extend_to(&self, end: u64) {
        self.end.fetch_max(end, Ordering::AcqRel);
    }

    pub(super) fn depth(&self) -> u64 {
        let state = self.state.lock();
        match self.numbering {
            Numbering::Consecutive => state.depth(self.end()),
            Numbering::Packed => self.count_from(state.acked_below()),
        }
    }

    // === reading ===

    pub(super) fn stream(&self) -> Option<Arc<LogStream>> {
        self.stream.lock().clone()
    }

    /// Sets the stream, and closes the previous one. Blocks.
    pub(super) fn set_stream(&self, stream: Option<Arc<LogStream>>) {
        let previous = std::mem::replace(&mut *self.stream.lock(), stream);
        if let Some(previous) = previous {
            previous.close();
        }
    }

    /// Discards what the previous connection has read ahead.
    pub(super) async fn reset_read_ahead(&self) {
        let mut read_ahead = self.read_ahead.lock().await;
        let next = self.state.lock().acked_below();
        *read_ahead = ReadAhead { messages: VecDeque::new(), last_sent: next - 1, next };
    }

    /// Reads a page of messages above `after`, for the connection that owns the stream.
    pub(super) async fn read_page(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        mut stream: Arc<LogStream>,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Result<Page, StorageError> {
        let deadline = Instant::now() + PAGE_TIMEOUT;
        let mut read_ahead = self.read_ahead.lock().await;
        if self.queue.is_integration() {
            // Its worker and its search for probes take turns, and each can replace the stream.
            stream = self.stream().ok_or(StorageError::Fenced)?;
        }
        let after = after.max(self.state.lock().acked_below() - 1);
        let record_of = |seq| self.numbering.record_of(seq);
        let jumps_ahead =
            self.queue.is_integration() && record_of(after + 1) > record_of(read_ahead.next);
        // Only a jump to the start of the topic, as Kafka has reported it, is caused by retention.
        // After any other jump, the integration comes back for the messages in between.
        let low = self.counts.lock().low.record;
        if jumps_ahead && after + 1 == self.numbering.start_of(low, after + 1) {
            let removed = self.discard_below(&mut self.state.lock(), low);
            self.count_lost_to_retention(removed);
        }
        let reads_again = after < read_ahead.last_sent;
        if reads_again || jumps_ahead {
            // The state must see every record: it never delivers one that the stream has skipped.
            let next = (after + 1).min(self.state.lock().read_below());
            stream = self.reopen_stream(consumers, &stream, next).await?;
            *read_ahead = ReadAhead { messages: VecDeque::new(), last_sent: after, next };
        }
        read_ahead.discard_finished(after, &self.state.lock());
        loop {
            match self.fill(&stream, &mut read_ahead, max_messages, max_bytes) {
                PageFillResult::Done => {}
                // The messages before the damaged record can still be delivered.
                PageFillResult::Damaged(_) if !read_ahead.messages.is_empty() => {}
                PageFillResult::Damaged(error) => {
                    // Fetch the record again for the next read. Another replica may have an intact
                    // copy, or retention may remove the record.
                    self.reopen_stream(consumers, &stream, read_ahead.next).await?;
                    return Err(error);
                }
                PageFillResult::Closed => return Err(StorageError::Fenced),
                PageFillResult::Removed => {
                    stream = self.skip_removed(consumers, &stream, &mut read_ahead).await?;
                    continue;
                }
            }
            let end = self.end().max(read_ahead.next);
            if !read_ahead.messages.is_empty() || record_of(read_ahead.next) >= record_of(end) {
                // The messages stay in `read_ahead` until the next call shows how many were sent.
                let messages = read_ahead.messages.iter().take(max_messages).cloned().collect();
                return Ok(Page { messages, next_seq: end });
            }
            if Instant::now() > deadline {
                let text = format!("timed out reading topic {}", self.topic);
                return Err(StorageError::Unavailable(text));
            }
            stream.wait(STREAM_POLL_INTERVAL).await;
        }
    }

    /// Moves the records that librdkafka has fetched into `read_ahead`, until it holds one page.
    fn fill(
        &self,
        stream: &LogStream,
        read_ahead: &mut ReadAhead,
        max_messages: usize,
        max_bytes: usize,
    ) -> PageFillResult {
        let size =
            |queued: &QueuedMessage| queued.message.batch().message_bytes(queued.message.index());
        let mut bytes: usize = read_ahead.messages.iter().map(size).sum();
        while read_ahead.messages.len() < max_messages && bytes < max_bytes {
            let record = match stream.next() {
                Ok(NextRecord::Record(record)) => record,
                Ok(NextRecord::None) => break,
                Ok(NextRecord::Closed) => return PageFillResult::Closed,
                Ok(NextRecord::Removed) => return PageFillResult::Removed,
                Err(error) => return PageFillResult::Damaged(error),
            };
            if self.numbering == Numbering::Packed {
                self.counts.lock().register(record.summary());
            }
            self.extend_to(record.number + 1);
            let mut state = self.state.lock();
            for (source, mut message) in record.read_from(self.numbering, &mut read_ahead.next) {
                if let Some(has_pubrec) = state.register_record(message.seq, source)
                    && message.seq > read_ahead.last_sent
                {
                    message.has_pubrec = has_pubrec;
                    bytes += size(&message);
                    read_ahead.messages.push_back(message);
                }
            }
        }
        PageFillResult::Done
    }

    /// Opens a stream at another position, for the same connection.
    async fn reopen_stream(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        stream: &Arc<LogStream>,
        from: u64,
    ) -> Result<Arc<LogStream>, StorageError> {
        let log = Arc::clone(self);
        let consumers = Arc::clone(consumers);
        let stream = Arc::clone(stream);
        blocking(move || {
            let new = consumers.open_replacement(&stream, log.numbering.record_of(from))?;
            let mut current = log.stream.lock();
            let is_current = current.as_ref().is_some_and(|current| Arc::ptr_eq(current, &stream));
            if is_current {
                *current = Some(Arc::clone(&new));
            }
            drop(current);
            stream.close();
            if is_current {
                return Ok(new);
            }
            // Another connection has opened the log meanwhile.
            new.close();
            Err(StorageError::Fenced)
        })
        .await
    }

    /// Continues after records that retention has removed before the client got them (APP-3).
    async fn skip_removed(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        stream: &Arc<LogStream>,
        read_ahead: &mut ReadAhead,
    ) -> Result<Arc<LogStream>, StorageError> {
        let bounds = blocking({
            let consumers = Arc::clone(consumers);
            let topic = self.topic.clone();
            move || consumers.bounds(&topic)
        })
        .await?;
        self.set_bounds(consumers, bounds).await?;
        self.load_mark(consumers, bounds.low).await?;
        let low = self.numbering.start_of(bounds.low, read_ahead.next).max(read_ahead.next);
        let position = self.state.lock().acked_below();
        let mut removed = self.state.lock().mark_removed(read_ahead.next..low);
        if self.numbering == Numbering::Packed {
            removed = self.counts.lock().count_removed(position, low);
        }
        self.count_lost_to_retention(removed);
        read_ahead.next = low;
        self.reopen_stream(consumers, stream, low).await
    }

    /// Counts messages that retention has removed before they were delivered.
    pub(super) fn count_lost_to_retention(&self, count: u64) {
        self.lost_to_retention.fetch_add(count, Ordering::Relaxed);
        let reason = DropReason::QueueLimitExceeded;
        record_dropped(reason, Direction::Outbound, self.queue.name(), "", count);
        if count > 0 {
            let limit = if self.queue.is_integration() {
                FullQueue::Integration
            } else {
                FullQueue::Application
            };
            limit.warn(self.queue.name());
        }
    }

    pub(super) fn deleted(&self) -> StorageError {
        StorageError::Unavailable(format!("topic {} was deleted", self.topic))
    }

    // === appending ===

    /// The error to return when the topic cannot accept messages at the moment.
    pub(super) fn append_failed(&self) -> StorageError {
        StorageError::Unavailable(format!("topic {} is not accepting messages", self.topic))
    }

    /// The error to return while a Kafka ACL denies writes to the topic.
    pub(super) fn append_denied(&self) -> StorageError {
        StorageError::Unavailable(format!("no permission to write to Kafka topic {}", self.topic))
    }

    /// Reports a message that the topic will never accept (IN-9).
    pub(super) fn warn_rejected(&self, entry: &QueueEntry) {
        let view = entry.message.view();
        tracing::warn!(
            kafka_topic = self.topic,
            topic = view.topic,
            bytes = view.payload.len(),
            "Kafka rejected a message, dropping it"
        );
    }

    // === saving the delivery state ===

    /// Sets the position of an integration, which continues to read at `seq`.
    pub(super) fn move_to(self: &Arc<Self>, context: &LogContext, seq: u64) {
        self.state.lock().move_to(seq);
        self.counts.lock().forget_below(self.numbering.record_of(seq));
        self.save(context, None);
    }

    pub(super) fn ack(self: &Arc<Self>, context: &LogContext, seqs: &[u64], sent_below: u64) {
        self.state.lock().ack(seqs, sent_below);
        self.save(context, None);
    }

    pub(super) fn close(self: &Arc<Self>, context: &LogContext, sent_below: u64) {
        self.state.lock().close(sent_below);
        // Do not wait for a running save: the client may be about to connect to another node.
        drop(self.start_save(context, &mut self.state.lock()));
        self.save(context, None);
    }

    pub(super) fn mark_received(
        self: &Arc<Self>,
        context: &LogContext,
        seqs: &[u64],
        waiter: Waiter,
    ) {
        self.state.lock().mark_received(seqs);
        self.save(context, Some(waiter));
    }

    pub(super) fn reserve_ids(
        self: &Arc<Self>,
        context: &LogContext,
        range: PacketIdRange,
        waiter: Waiter,
    ) {
        self.state.lock().reserve_ids(range);
        self.save(context, Some(waiter));
    }

    /// Requests a save, and starts [`Self::save_changes`] if it is not running.
    pub(super) fn save(self: &Arc<Self>, context: &LogContext, waiter: Option<Waiter>) {
        let mut pending = self.pending_save.lock();
        pending.is_changed = true;
        if let Some(waiter) = waiter {
            pending.waiters.push(waiter);
            self.save_now.notify_one();
        }
        if !pending.is_running {
            pending.is_running = true;
            let save_changes = Arc::clone(self).save_changes(context.clone());
            task::spawn_on(&context.runtime, "application log", save_changes);
        }
    }

    /// Saves the state until there are no more changes.
    async fn save_changes(self: Arc<Self>, context: LogContext) {
        // After a panic, `is_running` would stay set, so the state would never be saved again.
        let _essential = task::ExitOnPanic("application log");
        loop {
            let (waiters, written, acked_below, is_final) = {
                let mut pending = self.pending_save.lock();
                if !pending.is_changed {
                    pending.is_running = false;
                    drop(pending);
                    self.save_done.notify_waiters();
                    return;
                }
                pending.is_changed = false;
                let mut state = self.state.lock();
                (
                    std::mem::take(&mut pending.waiters),
                    self.start_save(&context, &mut state),
                    state.acked_below(),
                    state.is_send_position_final(),
                )
            };
            let outcome = match written.await {
                Ok(()) => AppendOutcome::Stored(Position::default()),
                // The saved state belongs to a newer connection, or to another session.
                Err(StorageError::Fenced) => AppendOutcome::NotStored,
                Err(error) => {
                    tracing::debug!(kafka_topic = self.topic, %error, "cannot save delivery state");
                    {
                        let mut pending = self.pending_save.lock();
                        pending.is_changed = true;
                        pending.waiters.splice(0..0, waiters);
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            for (callback, append_id) in waiters {
                callback.on_complete(append_id, outcome);
            }
            // If the state was refused, this node's position may be far behind the client's.
            if matches!(outcome, AppendOutcome::Stored(_)) {
                self.commit_to_consumer_group(&context, acked_below, is_final);
            }
            self.save_done.notify_waiters();
            if self.pending_save.lock().waiters.is_empty() {
                drop(tokio::time::timeout(SAVE_INTERVAL, self.save_now.notified()).await);
            }
        }
    }

    fn start_save(
        &self,
        context: &LogContext,
        state: &mut DeliveryState,
    ) -> BoxFuture<'static, Result<(), StorageError>> {
        state.marks = self.marks_to_save(state.acked_below());
        context.states.save(&self.reader(), state.encode(), self.end_record())
    }

    /// Commits the client's position to Kafka's consumer group, for tools that monitor lag.
    fn commit_to_consumer_group(&self, context: &LogContext, acked_below: u64, is_final: bool) {
        let mut pending = self.pending_save.lock();
        let is_recent =
            pending.last_group_commit.is_some_and(|time| time.elapsed() < GROUP_COMMIT_INTERVAL);
        // Always commit the final position of a connection.
        if is_recent && !is_final {
            return;
        }
        pending.last_group_commit = Some(Instant::now());
        drop(pending);
        context.consumers.commit(&self.topic, self.first_unfinished_record(acked_below));
    }

    /// Waits until all changes are saved. Cancel safe: yes.
    pub(super) async fn saved(&self) {
        loop {
            let save_done = self.save_done.notified();
            tokio::pin!(save_done);
            save_done.as_mut().enable();
            if !self.pending_save.lock().is_running {
                return;
            }
            self.save_now.notify_one();
            save_done.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;
    use sluice_mqtt::ClientId;

    use super::*;
    use crate::KafkaConfig;
    use crate::kafka::KafkaSettings;

    #[tokio::test]
    async fn a_stream_can_be_reopened_whichever_consumer_the_pool_picks_next() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        for topic in ["log", "other"] {
            mock.create_topic(topic, 1, 1).expect("creates a topic");
        }
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let pool = ConsumerPool::new(&settings, &Arc::default()).expect("creates its clients");
        let pool = Arc::new(pool);
        let queue = QueueKey::of(&ClientId::new("a"), true);
        let log = Arc::new(ApplicationLog::new(queue, Incarnation::new(1), "log".into()));
        for others in 0..pool.consumer_count() {
            let stream = pool.open_stream("log", 1).expect("opens a stream");
            log.set_stream(Some(Arc::clone(&stream)));
            for _ in 0..others {
                pool.open_stream("other", 1).expect("opens a stream").close();
            }
            let reopened = log.reopen_stream(&pool, &stream, 1).await.map(drop);
            log.set_stream(None);
            assert!(reopened.is_ok(), "after {others} other streams: {reopened:?}");
        }
    }
}
