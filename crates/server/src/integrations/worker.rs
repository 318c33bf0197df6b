//! Sends the messages of one integration to its target.
//!
//! The worker reads the durable queue in order, and distributes the messages among in-memory *send
//! queues* by publisher and topic. Each send queue has at most one request in progress. Messages
//! that the target has neither accepted nor rejected go to the front of the next batch, so messages
//! of one publisher and topic stay in order.
//!
//! The integration's *position* is the sequence number from which it resumes after a restart. It
//! advances only past *completed* messages: those that were delivered, skipped, or stored as dead
//! letters.
//!
//! Here, a *batch* holds the messages of one request. A *publisher's batch* holds messages that
//! were written to the log together. It stays in memory as long as any of them is referenced.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_integrations::{Message, MessageId, Outcome, Target, TemporaryError};
use sluice_session::IntegrationQueue;
use sluice_storage::{
    Incarnation, IntegrationQueues, MessageRef, Page, QueuedMessage, StorageError,
};
use sluice_telemetry::clock;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::settings::IntegrationSettings;
use super::status::{IntegrationState, SharedStatus};
use super::store::{DeadLetter, Store};

/// Limits how far the worker reads ahead of the integration's position: this many full batches,
/// multiplied by the number of send queues. A single send queue may use the whole limit.
const BATCHES_PER_SEND_QUEUE: usize = 2;
const PAGE_MESSAGES: usize = 1000;
/// How many pages fit into [`Worker::max_pending_bytes`].
const PENDING_PAGES: usize = 8;
/// The pause before an empty queue is read again. It doubles up to the maximum.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(50);
/// The bounds of the delay before a failed request is retried. The delay is partly random, and its
/// range doubles with each consecutive failure. A target can ask for a longer delay.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The delay before retrying a failed write of dead letters.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest pause that a target can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// State shared by all requests of one integration.
#[derive(Clone)]
pub(super) struct IntegrationSender {
    pub(super) id: Arc<str>,
    pub(super) target: Arc<dyn Target>,
    pub(super) store: Arc<Store>,
    pub(super) status: Arc<SharedStatus>,
    /// No request begins after this is cancelled.
    pub(super) stop: CancellationToken,
}

pub(super) struct Worker {
    sender: IntegrationSender,
    settings: IntegrationSettings,
    queues: Arc<dyn IntegrationQueues>,
    queue: IntegrationQueue,
    send_queues: Vec<SendQueue>,
    hasher: ahash::RandomState,
    pending: PendingMessages,
    /// The byte limit for messages that were read ahead of the position, across all send queues. It
    /// can be exceeded by one *page*, which is the result of one read from the durable queue.
    max_pending_bytes: usize,
    /// The requests in progress. Each returns the index of its send queue, and its result.
    requests: JoinSet<(usize, SendResult)>,
    /// Set if the next message is damaged. The worker fails once the earlier ones are completed.
    damage: Option<StorageError>,
}

/// Messages that wait to be sent. There is one send queue for each parallel request.
struct SendQueue {
    waiting: VecDeque<WaitingMessage>,
    waiting_bytes: usize,
    /// When the next batch is sent even if it is not full.
    due: Instant,
    /// No batch is sent before this time, even if it is full.
    retry_at: Instant,
    /// The number of consecutive attempts in which no message was completed.
    failures: u32,
    /// Whether the last attempt ended with an error.
    has_failed: bool,
    is_sending: bool,
}

struct WaitingMessage {
    seq: u64,
    stored: MessageRef,
    message: Message,
}

/// The result of one attempt to send a batch.
#[derive(Default)]
struct SendResult {
    /// The sequence numbers of the completed messages.
    completed: Vec<u64>,
    /// The messages to send again.
    unsent: Vec<WaitingMessage>,
    error: Option<TemporaryError>,
}

/// Tracks each message read from the queue until it and all earlier ones are completed.
struct PendingMessages {
    /// The last sequence number that was read.
    last_read_seq: u64,
    /// The sequence number after the queue's newest message, as of the last read.
    next_seq: u64,
    messages: VecDeque<PendingMessage>,
    /// The size of `messages`. Completed messages still count, because an earlier message may keep
    /// their publisher's batch in memory.
    bytes: usize,
}

struct PendingMessage {
    seq: u64,
    received_ms: u64,
    bytes: usize,
    is_completed: bool,
}

impl PendingMessages {
    fn complete(&mut self, seqs: &[u64]) {
        for seq in seqs {
            let at = self.messages.partition_point(|message| message.seq < *seq);
            if let Some(message) = self.messages.get_mut(at) {
                message.is_completed = true;
            }
        }
        while let Some(message) = self.messages.pop_front_if(|message| message.is_completed) {
            self.bytes -= message.bytes;
        }
    }

    /// All messages below this sequence number are completed.
    fn position(&self) -> u64 {
        self.messages.front().map_or(self.last_read_seq + 1, |first| first.seq)
    }
}

/// The size of a message, including its topic, client ID and properties.
pub(super) fn size(message: &Message) -> usize {
    // Count the pair itself, because even an empty user property uses memory.
    let user_property = |pair: &(String, String)| size_of_val(pair) + pair.0.len() + pair.1.len();
    message.topic.len()
        + message.payload.len()
        + message.client_id.len()
        + message.content_type.as_ref().map_or(0, String::len)
        + message.response_topic.as_ref().map_or(0, String::len)
        + message.correlation_data.as_ref().map_or(0, bytes::Bytes::len)
        + message.user_properties.iter().map(user_property).sum::<usize>()
}

fn sizes<'a>(
    messages: impl IntoIterator<Item = &'a WaitingMessage>,
) -> impl Iterator<Item = usize> {
    messages.into_iter().map(|waiting| size(&waiting.message))
}

/// Copies messages that are only a small part of their publisher's batch, as with a narrow topic
/// filter. They would otherwise keep the whole batch in memory until the target accepts them.
fn detach_from_large_batches(messages: &mut [QueuedMessage]) {
    for run in messages.chunk_by_mut(|a, b| Arc::ptr_eq(a.message.batch(), b.message.batch())) {
        let batch = run[0].message.batch();
        if run.len() == batch.len() {
            continue;
        }
        let used: usize =
            run.iter().map(|queued| batch.message_bytes(queued.message.index())).sum();
        if batch.is_much_larger_than(used) {
            for queued in run {
                queued.message = queued.message.detached();
            }
        }
    }
}

impl Worker {
    pub(super) fn new(
        sender: IntegrationSender,
        settings: IntegrationSettings,
        queues: Arc<dyn IntegrationQueues>,
        queue: IntegrationQueue,
        position: u64,
        max_pending_bytes: usize,
    ) -> Self {
        let now = Instant::now();
        let send_queue = |_| SendQueue {
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            due: now,
            retry_at: now,
            failures: 0,
            has_failed: false,
            is_sending: false,
        };
        let send_queues = (0..settings.parallel_requests).map(send_queue).collect();
        let last_read_seq = position.max(1) - 1;
        let pending =
            PendingMessages { last_read_seq, next_seq: 0, messages: VecDeque::new(), bytes: 0 };
        let hasher = ahash::RandomState::new();
        let requests = JoinSet::new();
        Self {
            sender,
            settings,
            queues,
            queue,
            send_queues,
            hasher,
            pending,
            requests,
            damage: None,
            max_pending_bytes,
        }
    }

    /// Sends messages until the integration is stopped. Then it waits for the requests in progress.
    pub(super) async fn run(mut self) -> Result<(), StorageError> {
        let stop = self.sender.stop.clone();
        let mut pause = POLL_MIN;
        let mut next_read = Instant::now();
        while !stop.is_cancelled() {
            if let Some(damage) = self.damage.take_if(|_| self.pending.messages.is_empty()) {
                return Err(damage);
            }
            if self.can_read_more() || Instant::now() >= next_read {
                let read = if self.has_capacity() { self.read().await? } else { 0 };
                pause = if read > 0 { POLL_MIN } else { (2 * pause).min(POLL_MAX) };
                next_read = Instant::now() + pause;
            }
            self.start_requests();
            tokio::select! {
                Some(joined) = self.requests.join_next() => {
                    self.finish_request(joined)?;
                    // Start the next request first, so that the target is busy during the read.
                    self.start_requests();
                    next_read = next_read.min(Instant::now() + POLL_MIN);
                }
                // Yield instead of sleeping: even the shortest sleep would take a millisecond for
                // each page.
                () = tokio::task::yield_now(), if self.can_read_more() => {}
                () = tokio::time::sleep_until(next_read) => {}
                () = stop.cancelled() => {}
            }
        }
        while let Some(joined) = self.requests.join_next().await {
            self.finish_request(joined)?;
        }
        Ok(())
    }

    /// Whether the queue is known to have unread messages and the worker has capacity for them.
    fn can_read_more(&self) -> bool {
        self.pending.last_read_seq + 1 < self.pending.next_seq && self.has_capacity()
    }

    fn has_capacity(&self) -> bool {
        let max = self.send_queues.len() * self.settings.batch_messages * BATCHES_PER_SEND_QUEUE;
        self.damage.is_none()
            && self.pending.messages.len() < max
            && self.pending.bytes < self.max_pending_bytes
    }

    /// Reads the next messages of the durable queue. Returns how many were read.
    async fn read(&mut self) -> Result<usize, StorageError> {
        let IntegrationQueue { key, incarnation, .. } = &self.queue;
        let after = self.pending.last_read_seq;
        let page_bytes = self.max_pending_bytes / PENDING_PAGES;
        let page = self.queues.read(key, *incarnation, after, PAGE_MESSAGES, page_bytes).await;
        if let Err(damage @ StorageError::Damaged(_)) = page {
            self.damage = Some(damage);
            return Ok(0);
        }
        let Page { mut messages, next_seq } = page?;
        detach_from_large_batches(&mut messages);
        self.pending.next_seq = next_seq;
        if messages.is_empty() {
            // The remaining sequence numbers have no messages, for example because storage skips
            // the duplicates that a failed node has written.
            self.pending.last_read_seq = after.max(next_seq.saturating_sub(1));
        }
        let read = messages.len();
        for queued in messages {
            self.pending.last_read_seq = queued.seq;
            let message = to_target_message(*incarnation, queued.seq, &queued.message);
            let seq = queued.seq;
            let received_ms = message.received_ms;
            let bytes = size(&message);
            self.pending.messages.push_back(PendingMessage {
                seq,
                received_ms,
                bytes,
                is_completed: false,
            });
            self.pending.bytes += bytes;
            let hash = self.hasher.hash_one((&message.client_id, &message.topic));
            let index = (hash % self.send_queues.len() as u64) as usize;
            let send_queue = &mut self.send_queues[index];
            if send_queue.waiting.is_empty() {
                send_queue.due = Instant::now() + self.settings.batch_wait;
            }
            send_queue.waiting_bytes += bytes;
            send_queue.waiting.push_back(WaitingMessage {
                seq: queued.seq,
                stored: queued.message,
                message,
            });
        }
        self.report_position();
        Ok(read)
    }

    fn report_position(&self) {
        let status = &self.sender.status;
        let unsent = self.pending.position()..self.pending.next_seq;
        status.set_unsent(&*self.queues, &self.queue, unsent);
        status.set_oldest(self.pending.messages.front().map(|first| first.received_ms));
    }

    /// Starts a request for every idle send queue whose next batch is due.
    fn start_requests(&mut self) {
        for (index, send_queue) in self.send_queues.iter_mut().enumerate() {
            let is_full = send_queue.waiting.len() >= self.settings.batch_messages
                || send_queue.waiting_bytes >= self.settings.batch_bytes
                || self.pending.bytes >= self.max_pending_bytes;
            let now = Instant::now();
            let is_due = (is_full || now >= send_queue.due) && now >= send_queue.retry_at;
            if send_queue.is_sending || send_queue.waiting.is_empty() || !is_due {
                continue;
            }
            let len = self.settings.batch_len(sizes(&send_queue.waiting));
            let batch: Vec<_> = send_queue.waiting.drain(..len).collect();
            send_queue.waiting_bytes -= sizes(&batch).sum::<usize>();
            send_queue.is_sending = true;
            let sender = self.sender.clone();
            self.requests.spawn(async move { (index, sender.send(batch).await) });
        }
    }

    fn finish_request(
        &mut self,
        joined: Result<(usize, SendResult), JoinError>,
    ) -> Result<(), StorageError> {
        let (index, SendResult { completed, unsent, error }) =
            joined.map_err(|error| match error.try_into_panic() {
                // `restart_on_failure` reports the panic, and delays the restart.
                Ok(payload) => std::panic::resume_unwind(payload),
                Err(error) => {
                    StorageError::Unavailable(format!("the integration's task failed: {error}"))
                }
            })?;
        let send_queue = &mut self.send_queues[index];
        send_queue.is_sending = false;
        send_queue.failures = if completed.is_empty() { send_queue.failures + 1 } else { 0 };
        send_queue.has_failed = error.is_some();
        send_queue.waiting_bytes += sizes(&unsent).sum::<usize>();
        unsent.into_iter().rev().for_each(|waiting| send_queue.waiting.push_front(waiting));
        if let Some(error) = error.filter(|_| !self.sender.stop.is_cancelled()) {
            self.schedule_retry(index, error);
        } else if !self.send_queues.iter().any(|send_queue| send_queue.has_failed) {
            self.sender.status.clear_send_failure();
        }
        let before = self.pending.position();
        self.pending.complete(&completed);
        let position = self.pending.position();
        if position > before {
            self.queues.set_position(&self.queue.key, self.queue.incarnation, position);
        }
        self.report_position();
        Ok(())
    }

    /// Delays the next request of the send queue at `index`. If the target has asked for a pause,
    /// the other send queues pause too.
    fn schedule_retry(&mut self, index: usize, error: TemporaryError) {
        let now = Instant::now();
        let requested_pause = error.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
        for send_queue in &mut self.send_queues {
            send_queue.retry_at = send_queue.retry_at.max(now + requested_pause);
        }
        let failed = &mut self.send_queues[index];
        failed.retry_at = failed.retry_at.max(now + backoff(failed.failures));
        failed.due = failed.retry_at;
        self.sender.report_retry(error.message, failed.retry_at - now);
    }
}

impl IntegrationSender {
    /// Makes one attempt to send the messages.
    async fn send(&self, batch: Vec<WaitingMessage>) -> SendResult {
        let (stored, messages): (Vec<(u64, MessageRef)>, Vec<Message>) = batch
            .into_iter()
            .map(|waiting| ((waiting.seq, waiting.stored), waiting.message))
            .unzip();
        let is_stopped = || self.stop.is_cancelled();
        let (mut outcomes, error) = match self.target.deliver_until(&messages, &is_stopped).await {
            Ok(outcomes) => (outcomes.into_iter().map(Some).collect(), None),
            Err(mut error) => (std::mem::take(&mut error.outcomes), Some(error)),
        };
        if self.record_outcomes(&stored, &outcomes).await.is_none() {
            outcomes.clear();
        }
        let mut result = SendResult { error, ..SendResult::default() };
        for (index, ((seq, stored), message)) in stored.into_iter().zip(messages).enumerate() {
            if outcomes.get(index).is_some_and(Option::is_some) {
                result.completed.push(seq);
            } else {
                result.unsent.push(WaitingMessage { seq, stored, message });
            }
        }
        result
    }

    /// Stores rejected messages as dead letters, and counts the outcomes. Returns `None` if the
    /// integration stops before the dead letters are stored. All of `messages`, even the delivered
    /// ones, are then sent again when it resumes.
    async fn record_outcomes(
        &self,
        messages: &[(u64, MessageRef)],
        outcomes: &[Option<Outcome>],
    ) -> Option<()> {
        let mut sent = 0;
        let mut skipped = 0;
        let mut rejected = Vec::new();
        for ((seq, message), outcome) in messages.iter().zip(outcomes) {
            match outcome {
                None => {}
                Some(Outcome::Delivered) => sent += 1,
                Some(Outcome::Skipped) => skipped += 1,
                Some(Outcome::Rejected(reason)) => rejected.push(DeadLetter {
                    number: *seq,
                    reason: reason.clone(),
                    failed_ms: clock::wall_ms(),
                    // Copy the message out of its batch. Otherwise, the whole batch would count
                    // towards the size limit of the dead letters.
                    message: message.detached(),
                }),
            }
        }
        while !rejected.is_empty()
            && let Err(error) = self.store.add_dead_letters(&self.id, &rejected).await
        {
            tracing::warn!(
                integration = %self.id, %error, "cannot store dead letters; will retry"
            );
            tokio::select! {
                () = tokio::time::sleep(STORE_RETRY_DELAY) => {}
                () = self.stop.cancelled() => return None,
            }
        }
        self.status.sent.fetch_add(sent, Ordering::Relaxed);
        self.status.skipped.fetch_add(skipped, Ordering::Relaxed);
        self.status.rejected.fetch_add(rejected.len() as u64, Ordering::Relaxed);
        Some(())
    }

    /// Shows the error and the time of the next attempt in the status.
    fn report_retry(&self, message: String, pause: Duration) {
        let next_ms = clock::wall_ms() + pause.as_millis() as u64;
        tracing::debug!(
            integration = %self.id, error = message, ?pause, "request failed; will retry"
        );
        self.status.set_state(IntegrationState::Retrying { error: message, next_ms });
        self.status.retries.fetch_add(1, Ordering::Relaxed);
    }
}

/// The pause after this many consecutive failures.
fn backoff(failures: u32) -> Duration {
    let longest = RETRY_MIN.saturating_mul(1 << failures.clamp(1, 20)).min(RETRY_MAX);
    // Wait between half and all of that time. Without this jitter, all integrations would retry at
    // the same moment.
    let jitter = ahash::RandomState::new().hash_one(failures) % 512;
    longest / 2 + longest * jitter as u32 / 1024
}

/// Converts a stored message for a target.
pub(super) fn to_target_message(
    incarnation: Incarnation,
    seq: u64,
    stored: &MessageRef,
) -> Message {
    let batch = stored.batch();
    let view = stored.view();
    let mut message = Message {
        id: MessageId { incarnation: incarnation.get(), seq, received_ms: batch.received_at_ms() },
        topic: view.topic.to_owned(),
        payload: batch.payload(stored.index()),
        qos: view.qos.bits(),
        retain: view.retain,
        client_id: Arc::from(batch.publisher().client_id.as_str()),
        received_ms: batch.received_at_ms(),
        expires_at_ms: stored.expires_at_ms(),
        payload_is_text: false,
        content_type: None,
        response_topic: None,
        correlation_data: None,
        user_properties: Vec::new(),
    };
    message.add_properties(view.properties);
    message
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use sluice_integrations::{TargetRestrictions, open};
    use sluice_mqtt::{ClientId, Delivery, QoS};
    use sluice_storage::{
        Batch, IntegrationProgress, LogIncarnation, Position, QueueAppend, QueueEntry, QueueKey,
        SourceId,
    };
    use sluice_storage_testing::contract::batch_of;
    use sluice_storage_testing::{Faults, Memory, MemoryConfig};
    use sluice_telemetry::task;

    use super::*;

    /// One batch of messages that are not JSON objects.
    fn waiting_messages(count: usize) -> Vec<WaitingMessage> {
        let batch = batch_of("publisher", &vec!["x".repeat(100).as_str(); count], None);
        let waiting = |index: usize| {
            let (seq, stored) = (index as u64 + 1, MessageRef::new(Arc::clone(&batch), index));
            WaitingMessage {
                seq,
                message: to_target_message(Incarnation::new(1), seq, &stored),
                stored,
            }
        };
        (0..count).map(waiting).collect()
    }

    fn rejecting_sender(storage: &Memory) -> IntegrationSender {
        // The field `*` needs a payload that is a JSON object, so the target rejects the message
        // without sending anything.
        let configuration = json!({
            "fields": { "*": "payload" },
            "clientConfiguration": { "restEndpointUrl": "http://127.0.0.1:1/" },
        });
        IntegrationSender {
            id: Arc::from("id"),
            target: open("HTTP", &configuration, &TargetRestrictions::default())
                .expect("valid settings"),
            store: Store::load(storage.stores().tables).expect("an empty table"),
            status: Arc::default(),
            stop: CancellationToken::new(),
        }
    }

    /// A worker that has read the first `count` messages of `batch` from its queue.
    async fn worker_after_read(storage: &Memory, batch: &Arc<Batch>, count: u32) -> Worker {
        let queues = storage.stores().queues;
        let key = QueueKey::Application(ClientId::new("id"));
        let state =
            queues.integration.open(&key, Incarnation::new(1)).await.expect("the queue opens");
        let entry = |index: u32| QueueEntry {
            source: SourceId {
                incarnation: LogIncarnation::new(1),
                position: Position::default(),
                index,
            },
            message: MessageRef::new(Arc::clone(batch), index as usize),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([1_u32]),
            expires_at_ms: None,
            group: None,
        };
        let entries = (0..count).map(entry).collect();
        let append = QueueAppend { queue: key.clone(), incarnation: Incarnation::new(1), entries };
        queues.append.append(vec![append]).await.expect("the messages are added");
        let publisher = batch.publisher().as_ref().clone();
        let queue = IntegrationQueue { key, incarnation: Incarnation::new(1), state, publisher };
        let settings = IntegrationSettings::read("HTTP", &json!({ "topicFilters": ["a/#"] }))
            .expect("valid settings");
        let mut worker = Worker::new(
            rejecting_sender(storage),
            settings,
            queues.integration,
            queue,
            1,
            32 << 20,
        );
        assert_eq!(worker.read().await.expect("the queue can be read"), count as usize);
        worker
    }

    /// INV-5: the byte limit counts only the messages, so they must not keep much larger batches in
    /// memory.
    #[tokio::test]
    async fn waiting_messages_share_their_batch_only_if_they_are_a_large_part_of_it() {
        let payload = "x".repeat(100);
        let batch = batch_of("publisher", &[payload.as_str(); 100], None);
        for (count, is_shared) in [(1, false), (10, false), (50, true), (100, true)] {
            let storage = Memory::new(MemoryConfig::default());
            let worker = worker_after_read(&storage, &batch, count).await;
            for waiting in worker.send_queues.iter().flat_map(|queue| &queue.waiting) {
                assert_eq!(Arc::ptr_eq(waiting.stored.batch(), &batch), is_shared, "{count}");
                let start = waiting.message.payload.as_ptr();
                assert_eq!(batch.body().as_ptr_range().contains(&start), is_shared, "{count}");
                assert_eq!(waiting.message.payload, payload);
            }
        }
    }

    #[tokio::test]
    async fn completed_messages_count_while_an_earlier_one_holds_their_batch() {
        let storage = Memory::new(MemoryConfig::default());
        let batch = batch_of("publisher", &["a", "b"], None);
        let mut worker = worker_after_read(&storage, &batch, 2).await;
        let bytes = worker.pending.bytes;
        worker.pending.complete(&[2]);
        assert_eq!(worker.pending.bytes, bytes);
        worker.pending.complete(&[1]);
        assert_eq!(worker.pending.bytes, 0);
    }

    /// A worker with one message that is ready to be sent. Also returns the index of an empty send
    /// queue.
    async fn worker_with_one_message(storage: &Memory) -> (Worker, usize) {
        let worker = worker_after_read(storage, &batch_of("publisher", &["x"], None), 1).await;
        let empty = worker.send_queues.iter().position(|queue| queue.waiting.is_empty());
        (worker, empty.expect("there are several send queues"))
    }

    fn failure(retry_after: Option<Duration>) -> SendResult {
        let error = TemporaryError { retry_after, ..TemporaryError::default() };
        SendResult { error: Some(error), ..SendResult::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_does_not_hide_that_another_request_is_still_failing() {
        let storage = Memory::new(MemoryConfig::default());
        let (mut worker, failing) = worker_with_one_message(&storage).await;
        let state = |worker: &Worker| worker.sender.status.view(&worker.settings).unwrap().state;
        worker.finish_request(Ok((failing, failure(None)))).unwrap();
        worker.start_requests();
        let success = worker.requests.join_next().await.expect("a request has started");
        worker.finish_request(success).unwrap();
        assert!(matches!(state(&worker), IntegrationState::Retrying { .. }));
        worker.finish_request(Ok((failing, SendResult::default()))).unwrap();
        assert_eq!(state(&worker), IntegrationState::Running);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_after_delays_all_requests() {
        let storage = Memory::new(MemoryConfig::default());
        let (mut worker, failing) = worker_with_one_message(&storage).await;
        worker.finish_request(Ok((failing, failure(Some(Duration::from_secs(60)))))).unwrap();
        for (seconds, requests) in [(59, 0), (1, 1)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            worker.start_requests();
            assert_eq!(worker.requests.len(), requests);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_has_reached_its_byte_limit_does_not_wait() {
        let storage = Memory::new(MemoryConfig::default());
        let (mut worker, _) = worker_with_one_message(&storage).await;
        worker.send_queues.iter_mut().for_each(|queue| queue.due += Duration::from_secs(60));
        for (batch_bytes, requests) in [(1000, 0), (10, 1)] {
            worker.settings.batch_bytes = batch_bytes;
            worker.start_requests();
            assert_eq!(worker.requests.len(), requests);
        }
    }

    /// INT-3: the 500 messages share one batch of more than 50 KB. If each dead letter had the size
    /// of that batch, they would exceed the limit of 16 MiB, and the oldest would be deleted.
    #[tokio::test]
    async fn the_size_of_a_dead_letter_excludes_its_batch() {
        let storage = Memory::new(MemoryConfig::default());
        let sender = rejecting_sender(&storage);
        sender.send(waiting_messages(500)).await;
        assert_eq!(sender.store.dead_letter_count("id"), 500);
    }

    /// INT-3: an integration can stop even if its dead letters cannot be stored. It resends those
    /// messages when it resumes.
    #[tokio::test]
    async fn stopping_does_not_wait_for_storage() {
        let storage = Memory::new(MemoryConfig::default());
        let sender = rejecting_sender(&storage);
        let send = || {
            let sender = sender.clone();
            task::spawn("test", async move { sender.send(waiting_messages(1)).await.completed })
        };
        storage.set_faults(Faults { not_stored_per_mille: 1000, ..Faults::default() });
        let sending = send();
        sender.stop.cancel();
        assert_eq!(sending.await.expect("no panic"), Vec::<u64>::new());
        assert_eq!(sender.store.dead_letter_count("id"), 0);

        storage.set_faults(Faults::default());
        assert_eq!(send().await.expect("no panic"), [1]);
        assert_eq!(sender.store.dead_letter_count("id"), 1);
    }

    #[tokio::test]
    async fn the_lag_excludes_messages_that_the_retention_limits_have_dropped() {
        let storage = Memory::new(MemoryConfig::default());
        let batch = batch_of("publisher", &["x"; 10], None);
        let worker = worker_after_read(&storage, &batch, 10).await;
        let status = &worker.sender.status;
        status.set_state(IntegrationState::Running);
        status.set_progress(IntegrationProgress {
            position: 7,
            next_seq: 11,
            ..Default::default()
        });
        worker.report_position();
        assert_eq!(status.view(&worker.settings).expect("it has a state").lag_messages, 4);
    }
}
