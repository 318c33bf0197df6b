//! The log of one APPLICATION client, shared group or integration: a Kafka topic with its messages.
//!
//! The log keeps the client's delivery state in memory and saves it in Redis. Acknowledgements are
//! collected, and saved once per `SAVE_INTERVAL`. Received PUBRECs, reserved packet IDs and
//! removals are saved at once, because the caller waits for them.
//!
//! A *record number* is a Kafka offset plus 1. A *position* is the sequence number of the next
//! message to read. The two differ only for integrations, whose records can hold many messages (see
//! [`super::numbering`]). A *mark* holds the total number of messages and bytes before a record.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{
    AppendCallback, AppendOutcome, AtomicEpoch, Incarnation, PacketIdRange, Page, Position,
    QueueEntry, QueueKey, QueuedMessage, RetentionLimits, StorageError,
};
use sluice_telemetry::{Direction, DropReason, FullQueue, Throttle, record_dropped, task};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::consumer_pool::{ConsumerPool, LogStream, NextRecord};
use super::counts::MessageCounts;
use super::delivery_state::DeliveryState;
use super::duplicates::OtherWriters;
use super::numbering::Numbering;
use crate::redis::{DeliveryStateStore, SessionRef};

/// The interval between saves, unless a caller is waiting for one.
const SAVE_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between retries while Redis is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The minimum time between two commits to Kafka's consumer group, except when a connection ends.
const GROUP_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for Kafka to return records that are known to exist.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to poll a stream, in case a notification was missed.
const STREAM_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// If at least this many acknowledged records follow, the reader skips them by opening a new
/// stream. If there are fewer, it reads and discards them, because a new stream may have to wait
/// for its consumer's current fetch request.
const MIN_SEEK_RECORDS: u64 = 10_000;

static DAMAGED_BACKLOG_LOG: Throttle = Throttle::per_minute();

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
    /// A shared group removes messages out of order: it skips a message that no connected member
    /// is authorized to receive.
    fn discard_finished(&mut self, last_sent: u64, state: &DeliveryState) {
        self.messages.retain(|message| message.seq > last_sent && !state.is_acked(message.seq));
        self.last_sent = self.last_sent.max(last_sent);
    }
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
    pub(super) other_writers: Mutex<OtherWriters>,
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
    #[cfg(test)]
    pub(super) records_read: AtomicU64,
    /// For an integration, the retention limits that were last applied to the topic.
    pub(super) limits: Mutex<Option<RetentionLimits>>,
}

/// Resources shared by all logs on a node.
#[derive(Clone)]
pub(super) struct LogContext {
    pub(super) states: DeliveryStateStore,
    pub(super) consumers: Arc<ConsumerPool>,
    pub(super) runtime: tokio::runtime::Handle,
}

/// The result of [`ApplicationLog::fill`].
enum PageFillResult {
    /// The page is full, or no more records have been fetched.
    Done,
    /// Retention has removed the next records.
    Removed,
    /// Many acknowledged records follow. The stream should continue at [`ReadAhead::next`].
    Seek,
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
            other_writers: Mutex::default(),
            pending_save: Mutex::default(),
            save_now: Notify::new(),
            save_done: Notify::new(),
            stream: Mutex::new(None),
            read_ahead: tokio::sync::Mutex::default(),
            lost_to_retention: AtomicU64::new(0),
            #[cfg(test)]
            records_read: AtomicU64::new(0),
            limits: Mutex::default(),
        }
    }

    fn session(&self) -> SessionRef {
        let epoch = self.epoch.load(Ordering::Acquire);
        SessionRef { queue: self.queue.clone(), incarnation: self.incarnation, epoch }
    }

    /// The position after the last message.
    pub(super) fn end(&self) -> u64 {
        self.numbering.end(self.end.load(Ordering::Acquire))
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
        let after = after.max(self.state.lock().acked_below() - 1);
        let record_of = |seq| self.numbering.record_of(seq);
        // An integration skips unread records only if retention has removed them.
        let skips_removed =
            self.queue.is_integration() && record_of(after + 1) > record_of(read_ahead.next);
        if skips_removed {
            let removed = self.discard_below(&mut self.state.lock(), record_of(after + 1));
            self.count_lost_to_retention(removed);
        }
        let reads_again = after < read_ahead.last_sent;
        if reads_again || skips_removed {
            stream = self.reopen_stream(consumers, &stream, after + 1).await?;
            *read_ahead =
                ReadAhead { messages: VecDeque::new(), last_sent: after, next: after + 1 };
        }
        read_ahead.discard_finished(after, &self.state.lock());
        loop {
            match self.fill(&stream, &mut read_ahead, max_messages, max_bytes) {
                PageFillResult::Done => {}
                // The messages before the damaged record can still be delivered.
                PageFillResult::Damaged(_) if !read_ahead.messages.is_empty() => {}
                PageFillResult::Damaged(error) => {
                    // Clients and integrations report the error, but a shared group only retries.
                    if self.queue.group_filter().is_some() && DAMAGED_BACKLOG_LOG.ready().is_some()
                    {
                        let offset = record_of(read_ahead.next).saturating_sub(1);
                        let kafka_topic = &self.topic;
                        tracing::error!(kafka_topic, offset, %error, "cannot read a group's backlog");
                    }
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
                PageFillResult::Seek => {
                    stream = self.reopen_stream(consumers, &stream, read_ahead.next).await?;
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
                self.extend_to(record.number + 1);
            }
            #[cfg(test)]
            self.records_read.fetch_add(1, Ordering::Relaxed);
            let mut state = self.state.lock();
            for (source, mut message) in record.read_from(self.numbering, &mut read_ahead.next) {
                if let Some(has_pubrec) = state.register_record(message.seq, source) {
                    message.has_pubrec = has_pubrec;
                    bytes += size(&message);
                    read_ahead.messages.push_back(message);
                }
            }
            let next = state.next_to_read(read_ahead.next);
            if next - read_ahead.next >= MIN_SEEK_RECORDS {
                read_ahead.next = next;
                return PageFillResult::Seek;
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
        let mut removed = self.state.lock().mark_removed(read_ahead.next..low);
        if self.numbering == Numbering::Packed {
            removed = self.counts.lock().between(read_ahead.next, low);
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
            let limit = match self.queue.group_filter() {
                Some(_) => FullQueue::ApplicationGroup,
                None if self.queue.is_integration() => FullQueue::Integration,
                None => FullQueue::Application,
            };
            limit.warn(self.queue.name());
        }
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

    /// Drops a message that the topic will never accept (IN-9).
    pub(super) fn drop_rejected(&self, entry: &QueueEntry) {
        let view = entry.message.view();
        tracing::warn!(
            kafka_topic = self.topic,
            topic = view.topic,
            bytes = view.payload.len(),
            "Kafka rejected a message, dropping it"
        );
        let reason = DropReason::DeliveryFailed;
        record_dropped(reason, Direction::Outbound, self.queue.name(), view.topic, 1);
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
        self.save(context, None);
    }

    pub(super) fn remove_entries(
        self: &Arc<Self>,
        context: &LogContext,
        seqs: &[u64],
        waiter: Waiter,
    ) {
        self.state.lock().remove_entries(seqs);
        self.save(context, Some(waiter));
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
            self.follow_stored_position(&context).await;
            let (waiters, value, acked_below, is_final) = {
                let mut pending = self.pending_save.lock();
                if !pending.is_changed {
                    pending.is_running = false;
                    drop(pending);
                    self.save_done.notify_waiters();
                    return;
                }
                pending.is_changed = false;
                let mut state = self.state.lock();
                state.marks = self.marks_to_save(state.acked_below());
                (
                    std::mem::take(&mut pending.waiters),
                    state.encode(),
                    state.acked_below(),
                    state.is_send_position_final(),
                )
            };
            // Wait for a Redis replica only if a caller depends on this save.
            let durable = !waiters.is_empty();
            let written = context.states.write(&self.session(), &value, durable).await;
            let outcome = match written {
                Ok(()) => AppendOutcome::Stored(Position::default()),
                // The state in Redis belongs to a newer connection, or to another session.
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
            // If Redis has refused the state, this node's position may be far behind the client's.
            if matches!(outcome, AppendOutcome::Stored(_)) {
                self.commit_to_consumer_group(&context, acked_below, is_final);
            }
            self.save_done.notify_waiters();
            if self.pending_save.lock().waiters.is_empty() {
                drop(tokio::time::timeout(SAVE_INTERVAL, self.save_now.notified()).await);
            }
        }
    }

    /// Keeps the state of a group's backlog small. All nodes remove entries and save their state
    /// under the same key, but only the coordinator reads the log and can move its position past
    /// duplicates. Before saving, each node therefore advances to the position stored in Redis.
    async fn follow_stored_position(&self, context: &LogContext) {
        let is_needed = matches!(self.queue, QueueKey::ApplicationGroup(_))
            && self.state.lock().is_fragmented()
            && self.pending_save.lock().is_changed;
        // After an error, the next save tries again.
        if is_needed
            && let Ok(Some(stored)) = context.states.read(&self.session()).await
            && let Ok(stored) = DeliveryState::decode(&stored)
        {
            self.state.lock().advance_to(&stored);
        }
    }

    /// Commits the client's position to Kafka's consumer group. Lag monitoring tools can see it
    /// there, and the client resumes from it if Redis loses the delivery state.
    ///
    /// `acked_below` must be the position that was saved in Redis, not a newer one. Otherwise, the
    /// next node to open this log would skip the records between the two positions without reading
    /// them, and could not recognize duplicates of them.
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

/// Runs a blocking librdkafka call on Tokio's blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    tokio::task::spawn_blocking(call).await.map_err(|error| {
        StorageError::Unavailable(format!("a call to the Kafka client failed: {error}"))
    })?
}

#[cfg(test)]
mod tests {
    use rdkafka::config::ClientConfig;
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
    use sluice_mqtt::{ClientId, Delivery, QoS};
    use sluice_storage::{LogIncarnation, LogOffset, MessageRef, SourceId};
    use sluice_storage_testing::contract::batch_of;

    use super::*;
    use crate::KafkaConfig;
    use crate::kafka::KafkaSettings;
    use crate::kafka::application::record;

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

    fn append_messages(servers: &str, topic: &str, count: u64) {
        let producer: BaseProducer =
            ClientConfig::new().set("bootstrap.servers", servers).create().expect("a producer");
        for offset in 0..count {
            let position = Position { partition: 0, offset: LogOffset::new(offset) };
            let payload = record::encode(&QueueEntry {
                source: SourceId { incarnation: LogIncarnation::new(1), position, index: 0 },
                message: MessageRef::new(batch_of("publisher", &["text"], None), 0),
                delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
                subscription_ids: Arc::from([]),
                expires_at_ms: None,
                group: None,
            });
            let message = BaseRecord::<(), [u8]>::to(topic).partition(0).payload(&payload);
            assert!(producer.send(message).is_ok());
        }
        producer.flush(PAGE_TIMEOUT).expect("the messages are stored");
    }

    /// ACL-1: the first message stays in a group's backlog, because no connected member may receive
    /// it. Each read therefore starts at the beginning, and must still reach the later messages.
    #[tokio::test]
    async fn a_page_does_not_contain_messages_that_were_removed_after_an_earlier_read() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        let servers = mock.bootstrap_servers();
        append_messages(&servers, "log", 5);
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let pool = ConsumerPool::new(&settings, &Arc::default()).expect("creates its clients");
        let pool = Arc::new(pool);
        let queue = QueueKey::ApplicationGroup(Arc::from("$share/g/t"));
        let log = Arc::new(ApplicationLog::new(queue, Incarnation::new(1), "log".into()));
        let stream = pool.open_stream("log", 1).expect("opens a stream");
        let deadline = Instant::now() + PAGE_TIMEOUT;
        let mut moved: Vec<u64> = Vec::new();
        while moved.len() < 4 && Instant::now() < deadline {
            let page = log.read_page(&pool, Arc::clone(&stream), 0, 3, usize::MAX).await;
            let messages = page.expect("can be read").messages;
            moved.extend(messages.iter().map(|message| message.seq).filter(|seq| *seq > 1));
            log.state.lock().remove_entries(&moved);
            stream.wait(STREAM_POLL_INTERVAL).await;
        }
        stream.close();
        assert_eq!(moved, [2, 3, 4, 5]);
    }
}
