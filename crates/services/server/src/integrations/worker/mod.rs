//! Sends the messages of one integration to its target.
//!
//! A *stream* consists of the messages that must stay in order: those of one publisher and topic.
//! The worker reads the durable queue in order, and distributes the streams among in-memory *send
//! queues*. Each send queue has at most one request in progress. Messages that the target has
//! neither accepted nor rejected go to the front of the next batch. A bridge has only one send
//! queue, and pipelines the messages of each batch on its connection.
//!
//! If it is unclear whether a message or the target is at fault, the message's stream is [`held`],
//! and the other streams continue. That happens to the *suspect* of an error such as HTTP status
//! 500, and after many rejections in a row.
//!
//! The integration's *position* is the sequence number from which it resumes after a restart. It
//! advances only past *completed* messages: those that were delivered, skipped, stored as dead
//! letters, or removed by the retention limits.
//!
//! Here, a *batch* holds the messages of one request. A *publisher's batch* holds messages that
//! were written to the log together. It stays in memory as long as any of them is referenced.

mod backoff;
mod held;
mod message;
mod pending;
mod probe;
mod send_queue;
mod sender;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_payloads::QueuedBirths;
use sluice_session::IntegrationQueue;
use sluice_storage::{IntegrationQueues, Page, StorageError};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use self::held::Attempts;
use self::message::{WaitingMessage, detach_from_large_batches};
pub(super) use self::message::{set_decoded, size, to_target_message};
use self::pending::PendingMessages;
use self::probe::Prober;
use self::send_queue::{Conditions, Request, SendQueue};
pub(super) use self::sender::IntegrationSender;
use self::sender::SendResult;
use super::handover::Handover;
use super::public_errors::HOLDING;
use super::settings::IntegrationSettings;

/// Limits how far the worker reads ahead of the oldest unsent message that is not held: this many
/// full batches for each send queue. A single send queue may use the whole limit.
const BATCHES_PER_SEND_QUEUE: usize = 2;
const PAGE_MESSAGES: usize = 1000;
/// How many pages fit into [`Worker::max_pending_bytes`].
const PENDING_PAGES: usize = 8;
/// The pause before an empty queue is read again. It doubles up to the maximum.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(50);
/// The longest pause that a target can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);
const PASSED: &str = "; other topics now pass it, even those of its publisher";

pub(super) struct Worker {
    sender: IntegrationSender,
    settings: IntegrationSettings,
    queues: Arc<dyn IntegrationQueues>,
    queue: IntegrationQueue,
    births: QueuedBirths,
    send_queues: Vec<SendQueue>,
    hasher: ahash::RandomState,
    last_read_seq: u64,
    /// The sequence number after the queue's newest message, as of the last read.
    next_seq: u64,
    pending: PendingMessages,
    handover: Handover,
    /// The byte limit for messages that were read ahead of the position, across all send queues. It
    /// can be exceeded by one *page*, which is the result of one read from the durable queue.
    max_pending_bytes: usize,
    /// The requests in progress.
    requests: JoinSet<Finished>,
    attempts: Attempts,
    prober: Arc<Prober>,
    /// The end of the pause that the target has asked for.
    paused_until: Instant,
    /// Set if the next message is damaged. The worker fails once the earlier ones are completed.
    damage: Option<StorageError>,
}

/// A request that has ended.
#[derive(Default)]
struct Finished {
    /// The index of its send queue.
    index: usize,
    attempt: u64,
    result: SendResult,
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
        let count = if settings.is_sequential { 1 } else { settings.parallel_requests };
        let handover = std::mem::take(&mut *sender.status.handover.lock());
        Self {
            prober: Arc::new(Prober::new(sender.clone(), Arc::clone(&queues), queue.clone())),
            births: QueuedBirths::new(
                Arc::clone(&queues),
                (queue.key.clone(), queue.incarnation),
                settings.filters.clone(),
            ),
            send_queues: (0..count).map(|_| SendQueue::new(settings.is_sequential)).collect(),
            sender,
            settings,
            queues,
            queue,
            hasher: ahash::RandomState::new(),
            last_read_seq: position.max(1) - 1,
            next_seq: 0,
            pending: PendingMessages::default(),
            handover,
            max_pending_bytes,
            requests: JoinSet::new(),
            attempts: Attempts::default(),
            paused_until: Instant::now(),
            damage: None,
        }
    }

    /// Sends messages until the integration is stopped. Then it waits for the requests in progress.
    pub(super) async fn run(mut self) -> Result<(), StorageError> {
        let (stop, status) = (self.sender.stop.clone(), Arc::clone(&self.sender.status));
        let mut pause = POLL_MIN;
        let mut next_read = Instant::now();
        while !stop.is_cancelled() {
            if let Some(damage) = self.damage.take_if(|_| self.pending.oldest().is_none()) {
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
                () = status.has_connected.notified() => {
                    self.send_queues.iter_mut().for_each(SendQueue::retry_now);
                }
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
        self.last_read_seq + 1 < self.next_seq && self.has_capacity()
    }

    fn has_capacity(&self) -> bool {
        let max = self.send_queues.len() * self.settings.batch_messages * BATCHES_PER_SEND_QUEUE;
        self.damage.is_none()
            && self.pending.window_len() < max
            && self.pending.bytes() < self.max_pending_bytes
    }

    /// Reads the next messages of the durable queue. Returns how many were read.
    async fn read(&mut self) -> Result<usize, StorageError> {
        let IntegrationQueue { key, incarnation, .. } = &self.queue;
        let after = self.last_read_seq;
        let page_bytes = self.max_pending_bytes / PENDING_PAGES;
        let page = self.queues.read(key, *incarnation, after, PAGE_MESSAGES, page_bytes).await;
        if let Err(damage @ StorageError::Damaged(_)) = page {
            self.damage = Some(damage);
            return Ok(0);
        }
        let Page { mut messages, next_seq } = page?;
        let mut decoded = Vec::new().into_iter();
        if let Some(payloads) = &self.sender.payloads {
            decoded = payloads.decode_queued(&messages, &mut self.births).await?.into_iter();
            messages.truncate(decoded.len());
        }
        detach_from_large_batches(&mut messages);
        self.next_seq = next_seq;
        if messages.is_empty() {
            // The remaining sequence numbers have no messages, for example because storage skips
            // the duplicates that a failed node has written.
            self.last_read_seq = after.max(next_seq.saturating_sub(1));
        }
        let (read, before) = (messages.len(), self.position());
        for queued in messages {
            let seq = queued.seq;
            let mut message =
                to_target_message(*incarnation, seq, &queued.message, &self.sender.rules);
            set_decoded(&mut message, self.sender.payloads.as_ref(), decoded.next().flatten());
            self.pending.add(seq, message.received_ms, size(&message));
            self.last_read_seq = seq;
            if self.handover.take(seq) {
                self.pending.complete(&[seq]);
                continue;
            }
            let topic = message.stream_topic();
            let publisher = (self.settings.orders_by_publisher || topic.is_none())
                .then_some(&message.client_id);
            let stream = self.hasher.hash_one((publisher, topic));
            let index = (stream % self.send_queues.len() as u64) as usize;
            let waiting = WaitingMessage { seq, stream, stored: queued.message, message };
            let batch_wait = self.settings.batch_wait;
            self.send_queues[index].push(waiting, batch_wait, &mut self.pending, self.attempts);
        }
        self.handover.reach(self.last_read_seq + 1);
        self.save_position(before);
        self.report_position();
        Ok(read)
    }

    /// All messages below this sequence number are completed.
    fn position(&self) -> u64 {
        self.pending.oldest().map_or(self.last_read_seq + 1, |oldest| oldest.seq)
    }

    /// Stores the position if it has moved on from `before`.
    fn save_position(&self, before: u64) {
        if self.position() > before {
            self.queues.set_position(&self.queue.key, self.queue.incarnation, self.position());
            self.sender.journal.touch();
        }
    }

    fn report_position(&self) {
        let status = &self.sender.status;
        let completed = self.pending.completed_early() + self.handover.remaining();
        status.set_completed_early(self.position(), completed);
        status.set_unsent(&*self.queues, &self.queue, self.position()..self.next_seq);
        status.set_oldest(self.pending.oldest().map(|oldest| oldest.received_ms));
    }

    /// Starts a request for every idle send queue whose next batch is due.
    fn start_requests(&mut self) {
        if Instant::now() < self.paused_until {
            return;
        }
        let conditions = Conditions {
            attempts: self.attempts,
            is_full: self.pending.bytes() >= self.max_pending_bytes,
            is_rejecting: self.sender.status.is_rejecting(),
        };
        let unread = conditions.is_full.then_some(self.last_read_seq);
        for (index, send_queue) in self.send_queues.iter_mut().enumerate() {
            let Some(request) = send_queue.start(&self.settings, conditions) else { continue };
            self.attempts.last_started += 1;
            let attempt = self.attempts.last_started;
            let (sender, prober) = (self.sender.clone(), Arc::clone(&self.prober));
            self.requests.spawn(async move {
                let Request { batch, blame, probes } = request;
                let mut result = sender.send(batch, blame).await;
                if let Some(probes) = probes.filter(|_| result.can_use_probes()) {
                    result.accepted_probe = prober.find_accepted(probes, unread).await;
                }
                Finished { index, attempt, result }
            });
        }
    }

    fn finish_request(&mut self, joined: Result<Finished, JoinError>) -> Result<(), StorageError> {
        let Finished { index, mut attempt, mut result } =
            joined.map_err(|error| match error.try_into_panic() {
                // `restart_on_failure` reports the panic, and delays the restart.
                Ok(payload) => std::panic::resume_unwind(payload),
                Err(error) => {
                    StorageError::Unavailable(format!("the integration's task failed: {error}"))
                }
            })?;
        let before = self.position();
        self.send_queues[index].finish(&mut result, &mut self.pending, self.attempts);
        if let Some(seq) = result.completed_probe {
            self.sender.status.sent.fetch_add(1, Ordering::Relaxed);
            result.completed.push(seq);
        }
        self.pending.complete(&result.completed);
        let finished = result.completed.len() - result.removed;
        self.sender.status.spared.lock().add_finished(finished as u64);
        if result.accepted_probe.is_some() {
            // The probe has followed the failure of the batch, so it is an attempt of its own.
            self.attempts.last_started += 1;
            attempt = self.attempts.last_started;
            self.sender.status.reset_rejections();
        }
        if result.has_delivered || result.accepted_probe.is_some() {
            self.attempts.last_accepted = self.attempts.last_accepted.max(attempt);
            self.send_queues.iter_mut().for_each(SendQueue::target_works);
        }
        if let Some(pause) = result.error.as_ref().and_then(|error| error.retry_after) {
            self.paused_until = self.paused_until.max(Instant::now() + pause.min(RETRY_AFTER_MAX));
        }
        self.report_result(index, result);
        self.save_position(before);
        self.report_position();
        Ok(())
    }

    fn report_result(&self, index: usize, result: SendResult) {
        let rejection = result.rejection.map(|reason| format!("{HOLDING}: {reason}"));
        let is_passed = |stream| self.send_queues[index].lets_others_pass(stream);
        let note = if result.suspect_stream.is_some_and(is_passed) { PASSED } else { "" };
        let error = result.error.map(|error| error.message + note).or(rejection);
        if let Some(error) = error.filter(|_| !self.sender.stop.is_cancelled()) {
            let next = self.send_queues[index].next_retry().max(self.paused_until);
            self.sender.report_retry(error, next - Instant::now());
        } else if !self.send_queues.iter().any(SendQueue::is_failing) {
            self.sender.status.clear_send_failure();
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let (next_seq, completed) = (self.last_read_seq + 1, self.pending.completed_early());
        self.handover.add(next_seq, self.pending.unfinished(), completed);
        *self.sender.status.handover.lock() = std::mem::take(&mut self.handover);
    }
}
