//! Writes messages to durable queues that are stored by another process: Redis, or Kafka for
//! APPLICATION clients.
//!
//! The dispatcher sends its messages to the writer and continues. Each shard of the store (a Redis
//! master, or Kafka as a whole) has one task. While a request is in progress, new messages
//! accumulate for the next one, so requests grow with the round-trip time. No shard waits for
//! another, except when a shared group's message moves between queues, such as from the backlog to
//! a member. That write also waits until the message has been removed from the old queue.
//!
//! Messages of one queue are written in log order. A client that resumes its session waits only for
//! the pending writes to its own queue. The dispatcher's committed log position never passes a
//! message that is not stored yet.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{Appended, Batch, LogOffset, QueueAppend, QueueEntry, QueueKey, StorageError};
use sluice_telemetry::{Throttle, metrics, task};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::drops::count_unstored;
use super::failover::lost_queues::LostQueues;
use super::queue_write::QueueWrite;
use super::store::{QueueStore, offer_stored};
use crate::progress::Progress;
use crate::replay::Replay;

/// A request is full once it reaches one of these limits. The limits bound its duration, and ensure
/// that it fits into the buffer of the Kafka producer. A *copy* is one message for one queue.
const MAX_QUEUES_PER_REQUEST: usize = 512;
const MAX_COPIES_PER_REQUEST: usize = 4096;
const MAX_BYTES_PER_REQUEST: usize = 16 << 20;
/// Writes to one queue are merged up to this many copies, because Redis runs nothing else during an
/// append.
const MAX_COPIES_PER_QUEUE: usize = 512;
/// A request to Kafka takes several times as long as one to Redis, so more copies are merged.
const MAX_COPIES_PER_APPLICATION_QUEUE: usize = 2048;
/// Writes to one queue are merged up to this size, and larger ones are split. An append must
/// complete within one read timeout of Redis.
const MAX_BYTES_PER_QUEUE: usize = 4 << 20;
/// The buffer limit while the store is available. It is enough to keep the store busy, and more
/// would only add latency.
const NORMAL_BUFFER_BYTES: usize = 4 << 20;
/// Bytes of messages that are buffered for the queues while Redis is unavailable. Above this,
/// routing waits, and eventually publishers are paused.
const QUEUE_WRITER_BYTES: usize = 64 << 20;
/// Estimated memory of a copy, without the [`Batch`] that contains its message.
const COPY_OVERHEAD_BYTES: usize = 512;
/// How long the messages of integrations may wait for further ones. Most of the cost of writing
/// them is per request, and an integration sends in batches anyway (docs/decisions/032).
const INTEGRATION_LINGER: Duration = Duration::from_millis(10);
/// Lingering ends once this many bytes are buffered, which leaves room for the messages that arrive
/// during the request.
const MAX_LINGER_BYTES: usize = NORMAL_BUFFER_BYTES / 2;
/// Delay between retries; doubles up to the maximum.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);

static UNAVAILABLE: Throttle = Throttle::per_minute();

/// Buffers writes until they are stored. The limit is [`NORMAL_BUFFER_BYTES`], or
/// [`QUEUE_WRITER_BYTES`] while a shard is unavailable, and one call to `push` may exceed it. While
/// the buffer is full, the dispatcher waits, and eventually publishers are paused.
///
/// A single node stores its copies at once, so its writer stays empty.
pub struct QueueWriter {
    store: Arc<QueueStore>,
    lost_queues: LostQueues,
    progress: Arc<Progress>,
    replay: Replay,
    state: Mutex<WriterState>,
    space_available: Notify,
    /// Notified when a shard that lingers may have to send its request.
    check_linger: Notify,
    /// Number of shards that are unavailable.
    unavailable_shards: AtomicUsize,
}

#[derive(Default)]
struct WriterState {
    queues: HashMap<QueueKey, PendingWrites, ahash::RandomState>,
    /// Queues that have pending messages and no write in progress, by shard. A shard has an entry
    /// for as long as its task runs.
    shards: HashMap<usize, VecDeque<QueueKey>>,
    /// The oldest batch that is not completely stored, and all later ones.
    batches: VecDeque<PendingBatch>,
    /// Batches are numbered consecutively. This is the number of the oldest one in `batches`.
    first_number: u64,
    /// Estimated memory of `batches`.
    bytes: usize,
}

/// Messages that are not yet stored in one queue.
#[derive(Default)]
struct PendingWrites {
    /// The pending writes, each with the number of its batch.
    writes: VecDeque<(u64, QueueWrite)>,
    write_in_progress: bool,
    /// How many writes were added to `writes` so far.
    accepted: u64,
    /// How many of them are stored.
    stored: u64,
    /// The waiting tasks, each with the value of `stored` that it waits for.
    waiting: Vec<(u64, oneshot::Sender<()>)>,
}

/// The writes of one call to [`QueueWriter::push`]. This is not the same as a [`Batch`], which
/// holds the messages of one publisher.
struct PendingBatch {
    /// Everything below this log offset had been routed before this batch.
    log_offset: LogOffset,
    accepted_at: Instant,
    unstored_writes: usize,
    bytes: usize,
}

/// A request contains at most one write for each queue of the shard.
#[derive(Default)]
struct ShardRequest {
    writes: Vec<QueueWrite>,
    /// For each write, the numbers of the batches that it contains.
    batches: Vec<Vec<u64>>,
    copies: usize,
    bytes: usize,
}

impl QueueWriter {
    pub(crate) fn new(
        store: Arc<QueueStore>,
        lost_queues: LostQueues,
        progress: Arc<Progress>,
        replay: Replay,
    ) -> Self {
        Self {
            store,
            lost_queues,
            progress,
            replay,
            state: Mutex::default(),
            space_available: Notify::new(),
            check_linger: Notify::new(),
            unavailable_shards: AtomicUsize::new(0),
        }
    }

    /// Records that everything below `offset` has been routed.
    pub(crate) fn mark_routed(&self, offset: LogOffset) {
        let state = self.state.lock();
        self.progress.set_routed(offset);
        self.progress.set_stored(state.stored_below(offset));
    }

    /// Accepts messages, waiting while the buffer is full.
    pub(crate) async fn push(self: &Arc<Self>, writes: Vec<QueueWrite>) {
        if writes.is_empty() {
            return;
        }
        loop {
            let space_available = self.space_available.notified();
            if self.state.lock().bytes < self.buffer_limit() {
                break;
            }
            space_available.await;
        }
        let writes = split_large(writes);
        let bytes = memory_used(writes.iter().flat_map(|write| &write.append.entries));
        let mut state = self.state.lock();
        let number = state.first_number + state.batches.len() as u64;
        let log_offset = self.progress.routed_offset();
        let accepted_at = Instant::now();
        let unstored_writes = writes.len();
        state.batches.push_back(PendingBatch { log_offset, accepted_at, unstored_writes, bytes });
        state.add_bytes(bytes as isize);
        let is_for_integration = |write: &QueueWrite| write.append.queue.is_integration();
        if state.bytes >= MAX_LINGER_BYTES || !writes.iter().all(is_for_integration) {
            self.check_linger.notify_waiters();
        }
        for write in writes {
            let queue = write.append.queue.clone();
            let pending = state.queues.entry(queue.clone()).or_default();
            let was_idle = pending.writes.is_empty() && !pending.write_in_progress;
            pending.writes.push_back((number, write));
            pending.accepted += 1;
            if was_idle {
                let shard = self.store.shard(&queue);
                if state.schedule(shard, queue) {
                    let writer = Arc::clone(self);
                    task::spawn_essential("queue writer", async move {
                        writer.write_shard(shard).await;
                    });
                }
            }
        }
    }

    fn buffer_limit(&self) -> usize {
        if self.has_unavailable_shard() { QUEUE_WRITER_BYTES } else { NORMAL_BUFFER_BYTES }
    }

    /// Waits until all messages accepted so far for this queue are stored. Cancel safe: yes.
    pub async fn wait_stored(&self, queue: &QueueKey) {
        let stored = {
            let mut state = self.state.lock();
            let Some(pending) = state.queues.get_mut(queue) else { return };
            let (sender, stored) = oneshot::channel();
            pending.waiting.retain(|(_, waiting)| !waiting.is_closed());
            pending.waiting.push((pending.accepted, sender));
            stored
        };
        if stored.await.is_err() {
            // Unreachable: while this task waits, its sender is removed only to wake it.
            std::future::pending::<()>().await;
        }
    }

    /// How long the oldest message has been waiting to be stored.
    pub fn age(&self) -> Duration {
        let state = self.state.lock();
        state.batches.front().map_or(Duration::ZERO, |oldest| oldest.accepted_at.elapsed())
    }

    /// Like [`Self::age`], but zero while a shard is unavailable. A high lag pauses publishers,
    /// but during an outage they should be able to continue until the buffer is full.
    pub fn lag(&self) -> Duration {
        if self.has_unavailable_shard() { Duration::ZERO } else { self.age() }
    }

    pub fn has_unavailable_shard(&self) -> bool {
        self.unavailable_shards.load(Ordering::Relaxed) > 0
    }

    /// Writes the pending messages of one shard, then returns.
    async fn write_shard(&self, shard: usize) {
        loop {
            self.linger(shard).await;
            let Some(request) = self.state.lock().next_request(shard) else { return };
            // Append the messages, then remove the moved ones from their old queues. Retry these
            // steps separately, because a repeated append would store the messages in Kafka twice.
            let stored = self.retry(|| self.append(&request.writes)).await;
            self.retry(|| self.store.remove_moved(&request.writes)).await;
            let ShardRequest { writes, batches, .. } = request;
            let queues = writes.iter().map(|write| write.append.queue.clone());
            let written: Vec<_> = queues.zip(batches).collect();
            // Shared-group copies need no return here: the session returns them when it ends, or
            // the output does when it reads their log records.
            for append in offer_stored(writes, stored).await {
                count_unstored(self.replay, &append.queue, &append.entries);
            }
            let mut state = self.state.lock();
            for (queue, batches) in &written {
                state.mark_stored(queue, batches, shard);
            }
            let routed = self.progress.routed_offset();
            self.progress.set_stored(state.stored_below(routed));
            drop(state);
            self.space_available.notify_one();
        }
    }

    /// Makes one attempt to store the writes in their queues. The results are in the same order.
    async fn append(&self, writes: &[QueueWrite]) -> Result<Vec<Appended>, StorageError> {
        let mut answered = self.store.append(writes).await?;
        self.lost_queues.recreate(writes, answered.results_mut()).await?;
        self.store.finish_append(writes, answered)
    }

    /// Delays a shard's next request by up to [`INTEGRATION_LINGER`] if all of its messages are for
    /// integrations. Ends early at [`MAX_LINGER_BYTES`], or if a task waits for the messages.
    async fn linger(&self, shard: usize) {
        loop {
            let check = self.check_linger.notified();
            let Some(deadline) = self.state.lock().linger_deadline(shard) else { return };
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline) => return,
                () = self.progress.wait_for_store_waiter() => return,
                () = check => {}
            }
        }
    }

    /// Repeats a request until it succeeds. Meanwhile, its shard counts as unavailable.
    async fn retry<T, F>(&self, request: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        let mut unavailable_since: Option<Instant> = None;
        let mut delay = RETRY_MIN;
        let result = loop {
            let error = match request().await {
                Ok(result) => break result,
                Err(error) => error,
            };
            if unavailable_since.is_none() {
                unavailable_since = Some(Instant::now());
                self.unavailable_shards.fetch_add(1, Ordering::Relaxed);
                // The buffer limit is higher during an outage, so wake the dispatcher.
                self.space_available.notify_one();
            }
            if let Some(suppressed) = UNAVAILABLE.ready() {
                tracing::warn!(
                    %error,
                    suppressed,
                    "queues are unavailable; holding messages until they recover"
                );
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_MAX);
        };
        if let Some(since) = unavailable_since {
            self.unavailable_shards.fetch_sub(1, Ordering::Relaxed);
            let seconds = since.elapsed().as_secs_f64();
            tracing::info!(seconds, "queues are available again");
        }
        result
    }
}

impl WriterState {
    /// The offset below which every message is stored, given that everything below `routed` has
    /// been routed.
    fn stored_below(&self, routed: LogOffset) -> LogOffset {
        self.batches.front().map_or(routed, |oldest| oldest.log_offset)
    }

    fn add_bytes(&mut self, bytes: isize) {
        self.bytes = self.bytes.saturating_add_signed(bytes);
        metrics::QUEUE_BACKLOG_BYTES.set(self.bytes as i64);
    }

    /// Schedules a queue for writing. Returns `true` if a task must be started for its shard.
    fn schedule(&mut self, shard: usize, queue: QueueKey) -> bool {
        let is_idle = !self.shards.contains_key(&shard);
        self.shards.entry(shard).or_default().push_back(queue);
        is_idle
    }

    /// When a shard's next request is due, or `None` if it must not be delayed.
    fn linger_deadline(&self, shard: usize) -> Option<Instant> {
        let queues = self.shards.get(&shard).filter(|queues| !queues.is_empty())?;
        if self.bytes >= MAX_LINGER_BYTES || !queues.iter().all(QueueKey::is_integration) {
            return None;
        }
        Some(self.batches.front()?.accepted_at + INTEGRATION_LINGER)
    }

    /// Returns the next request to a shard, or `None` if nothing is pending. In that case, the
    /// shard's task must end.
    fn next_request(&mut self, shard: usize) -> Option<ShardRequest> {
        let mut request = ShardRequest::default();
        let queues = self.shards.get_mut(&shard)?;
        while request.writes.len() < MAX_QUEUES_PER_REQUEST
            && request.copies < MAX_COPIES_PER_REQUEST
            && request.bytes < MAX_BYTES_PER_REQUEST
        {
            let Some(queue) = queues.pop_front() else { break };
            let Some(pending) = self.queues.get_mut(&queue) else { continue };
            if let Some((write, batches)) = pending.take_merged() {
                request.copies += write.append.entries.len();
                request.bytes += write_bytes(&write.append.entries);
                request.writes.push(write);
                request.batches.push(batches);
            }
        }
        if request.writes.is_empty() {
            self.shards.remove(&shard);
            return None;
        }
        Some(request)
    }

    fn mark_stored(&mut self, queue: &QueueKey, batches: &[u64], shard: usize) {
        if let Some(pending) = self.queues.get_mut(queue) {
            pending.stored += batches.len() as u64;
            pending.write_in_progress = false;
            let stored = pending.stored;
            for (_, waiting) in pending.waiting.extract_if(.., |(until, _)| *until <= stored) {
                // The waiting task may have been cancelled.
                waiting.send(()).ok();
            }
            if pending.writes.is_empty() {
                self.queues.remove(queue);
            } else {
                // The caller is the shard's task, so no new task is needed.
                self.shards.entry(shard).or_default().push_back(queue.clone());
            }
        }
        for number in batches {
            let index = (number - self.first_number) as usize;
            let Some(batch) = self.batches.get_mut(index) else { continue };
            batch.unstored_writes -= 1;
            if batch.unstored_writes == 0 {
                // Release the bytes now rather than when the batch is removed, because earlier
                // batches may still be waiting for an unavailable shard.
                let bytes = std::mem::take(&mut batch.bytes);
                self.add_bytes(-(bytes as isize));
            }
        }
        while self.batches.pop_front_if(|oldest| oldest.unstored_writes == 0).is_some() {
            self.first_number += 1;
        }
    }
}

impl PendingWrites {
    /// Takes the next writes, merged into one. Also returns the numbers of their batches.
    fn take_merged(&mut self) -> Option<(QueueWrite, Vec<u64>)> {
        let (number, mut write) = self.writes.pop_front()?;
        let mut batches = vec![number];
        let max_copies = match write.append.queue.is_application() {
            true => MAX_COPIES_PER_APPLICATION_QUEUE,
            false => MAX_COPIES_PER_QUEUE,
        };
        let mut bytes = write_bytes(&write.append.entries);
        let mut fits = |write: &QueueWrite, next: &QueueWrite| {
            bytes += write_bytes(&next.append.entries);
            let copies = write.append.entries.len() + next.append.entries.len();
            copies <= max_copies && bytes <= MAX_BYTES_PER_QUEUE && write.can_merge(next)
        };
        while let Some((number, next)) = self.writes.pop_front_if(|next| fits(&write, &next.1)) {
            write.append.entries.extend(next.append.entries);
            write.removals.extend(next.removals);
            batches.push(number);
        }
        self.write_in_progress = true;
        Some((write, batches))
    }
}

/// Splits writes into parts of about [`MAX_BYTES_PER_QUEUE`]. The last part keeps the removals,
/// because moved messages must stay in their old queues until all copies are stored.
fn split_large(writes: Vec<QueueWrite>) -> Vec<QueueWrite> {
    let mut parts = Vec::with_capacity(writes.len());
    for mut write in writes {
        if write_bytes(&write.append.entries) > MAX_BYTES_PER_QUEUE {
            let entries = std::mem::take(&mut write.append.entries);
            let mut bytes = 0;
            // Copies of one message stay together, or the queue would skip some as duplicates.
            for copies in entries.chunk_by(|a, b| a.source == b.source) {
                if bytes >= MAX_BYTES_PER_QUEUE {
                    let entries = std::mem::take(&mut write.append.entries);
                    let append = QueueAppend { entries, ..write.append.clone() };
                    let handle = write.handle.clone();
                    let live = write.live;
                    parts.push(QueueWrite { append, handle, live, removals: Vec::new() });
                    bytes = 0;
                }
                bytes += write_bytes(copies);
                write.append.entries.extend_from_slice(copies);
            }
        }
        parts.push(write);
    }
    parts
}

/// The estimated size of these copies in a request, where each copy includes its whole message.
fn write_bytes(copies: &[QueueEntry]) -> usize {
    let message_bytes =
        |copy: &QueueEntry| copy.message.batch().message_bytes(copy.message.index());
    copies.iter().map(|copy| message_bytes(copy) + COPY_OVERHEAD_BYTES).sum()
}

/// Memory used by these copies. A copy keeps its whole [`Batch`] in memory, so each `Batch` counts
/// once.
fn memory_used<'a>(copies: impl Iterator<Item = &'a QueueEntry>) -> usize {
    let mut batches: HashSet<*const Batch, ahash::RandomState> = HashSet::default();
    let mut last = std::ptr::null();
    let mut bytes = 0;
    for copy in copies {
        let batch = Arc::as_ptr(copy.message.batch());
        if batch != last && batches.insert(batch) {
            bytes += copy.message.batch().memory();
        }
        last = batch;
        bytes += COPY_OVERHEAD_BYTES;
    }
    bytes
}
