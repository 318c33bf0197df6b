//! The messages that wait for one of an integration's parallel requests.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::backoff::Backoff;
use super::held::{Attempts, HeldStreams};
use super::message::{WaitingMessage, size, sizes};
use super::pending::PendingMessages;
use super::sender::{Blame, SendResult};
use crate::integrations::settings::IntegrationSettings;
use crate::integrations::status::MAX_REJECTIONS_IN_A_ROW;

/// Other streams overtake a held one, and a broken connection looks like a refused message. So a
/// sequential integration retries a suspect alone this often before it holds its stream.
const LONE_RETRIES: u32 = 3;
const LONE_RETRY_DELAY: Duration = Duration::from_millis(150);
/// When deferred messages are offered again, together with newer ones.
const DEFERRAL: Duration = Duration::from_millis(20);

pub(super) struct SendQueue {
    is_sequential: bool,
    /// The [`LONE_RETRIES`] since the target last accepted a waiting message.
    lone_retries: u32,
    /// Limits a batch. It doubles after a lone retry has succeeded, to close in on a later culprit.
    max_len: usize,
    waiting: VecDeque<WaitingMessage>,
    waiting_bytes: usize,
    /// When the next batch is sent even if it is not full.
    due: Instant,
    backoff: Backoff,
    /// Whether waiting messages have failed in their last attempt.
    has_failed: bool,
    held: HeldStreams,
    /// The held stream that the current or last attempt has retried, if any.
    retried_stream: Option<u64>,
    is_sending: bool,
}

/// The state of the whole worker, as far as it affects the next batch.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    pub(super) attempts: Attempts,
    /// The worker has no memory for more messages.
    pub(super) is_full: bool,
    pub(super) is_rejecting: bool,
}

pub(super) struct Request {
    pub(super) batch: Vec<WaitingMessage>,
    pub(super) blame: Blame,
    /// Set if probes should follow a failure of the batch. Contains the held ones.
    pub(super) probes: Option<Vec<WaitingMessage>>,
}

impl SendQueue {
    pub(super) fn new(is_sequential: bool) -> Self {
        Self {
            is_sequential,
            lone_retries: 0,
            max_len: usize::MAX,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            due: Instant::now(),
            backoff: Backoff::new(),
            has_failed: false,
            held: HeldStreams::new(),
            retried_stream: None,
            is_sending: false,
        }
    }

    pub(super) fn is_failing(&self) -> bool {
        self.has_failed || !self.held.is_empty()
    }

    /// Whether a sequential integration has given up its order for this stream.
    pub(super) fn lets_others_pass(&self, stream: u64) -> bool {
        self.is_sequential && self.held.contains(stream)
    }

    pub(super) fn next_retry(&self) -> Instant {
        self.held.next_retry().filter(|_| !self.has_failed).unwrap_or(self.backoff.until())
    }

    /// Call this when the target has accepted a message from any send queue.
    pub(super) fn target_works(&mut self) {
        self.held.reset_backoff();
    }

    pub(super) fn retry_now(&mut self) {
        self.backoff.wait(Duration::ZERO);
    }

    pub(super) fn push(
        &mut self,
        waiting: WaitingMessage,
        batch_wait: Duration,
        pending: &mut PendingMessages,
        attempts: Attempts,
    ) {
        if self.held.contains(waiting.stream) {
            return self.hold(waiting, pending, attempts);
        }
        if self.waiting.is_empty() {
            self.due = Instant::now() + batch_wait;
        }
        self.waiting_bytes += size(&waiting.message);
        self.waiting.push_back(waiting);
    }

    fn hold(
        &mut self,
        mut waiting: WaitingMessage,
        pending: &mut PendingMessages,
        attempts: Attempts,
    ) {
        if pending.hold(waiting.seq) {
            waiting.detach();
        }
        self.held.push(waiting, attempts);
    }

    /// Returns the next request if one is due. Waiting messages and held streams take turns.
    pub(super) fn start(
        &mut self,
        settings: &IntegrationSettings,
        conditions: Conditions,
    ) -> Option<Request> {
        if self.is_sending {
            return None;
        }
        let Conditions { attempts, is_full, is_rejecting } = conditions;
        let now = Instant::now();
        let is_ready = is_full
            || self.waiting.len() >= settings.batch_messages
            || self.waiting_bytes >= settings.batch_bytes
            || now >= self.due;
        let is_batch_due = !self.waiting.is_empty() && is_ready && now >= self.backoff.until();
        let is_retry_due = self.held.next_retry().is_some_and(|due| now >= due);
        let request = if is_retry_due && !(is_batch_due && self.retried_stream.is_some()) {
            let (batch, blame) = self.held.take_batch(settings, attempts)?;
            let stream = *self.retried_stream.insert(batch[0].stream);
            let probes = if is_rejecting && blame == Blame::FewRejections {
                Some(self.held.take_probes(stream))
            } else {
                (is_full && self.held.has_waited_long(stream)).then(Vec::new)
            };
            Request { batch, blame, probes }
        } else if is_batch_due {
            // If the target recovers within a batch, the start of the batch becomes dead letters.
            let max_len = if is_rejecting { MAX_REJECTIONS_IN_A_ROW } else { usize::MAX };
            let len = settings.batch_len(sizes(&self.waiting).take(max_len.min(self.max_len)));
            let batch: Vec<_> = self.waiting.drain(..len).collect();
            self.waiting_bytes -= sizes(&batch).sum::<usize>();
            self.retried_stream = None;
            Request { batch, blame: Blame::FewRejections, probes: None }
        } else {
            return None;
        };
        self.is_sending = true;
        Some(request)
    }

    /// Ends the request, and takes back its unsent messages.
    pub(super) fn finish(
        &mut self,
        result: &mut SendResult,
        pending: &mut PendingMessages,
        attempts: Attempts,
    ) {
        self.is_sending = false;
        if !result.completed.is_empty() {
            self.backoff = Backoff::new();
        }
        if let Some(stream) = self.retried_stream {
            let released = self.held.finish(stream, result, attempts);
            return self.put_first(released);
        }
        self.put_first(std::mem::take(&mut result.unsent));
        let suspect = self.suspect_to_hold(result);
        let failed: HashSet<_> = result.failed_streams.iter().chain(&suspect).collect();
        if !failed.is_empty() {
            for waiting in std::mem::take(&mut self.waiting) {
                if failed.contains(&waiting.stream) {
                    self.waiting_bytes -= size(&waiting.message);
                    self.hold(waiting, pending, attempts);
                } else {
                    self.waiting.push_back(waiting);
                }
            }
        }
        self.has_failed = result.error.is_some() && !self.waiting.is_empty();
        match &result.error {
            Some(_) if suspect != result.suspect_stream => self.backoff.wait(LONE_RETRY_DELAY),
            Some(error) if error.suspect.is_some() => self.backoff.fail_for_one_message(),
            Some(_) => self.backoff.fail(),
            None if result.is_deferred => self.backoff.wait(DEFERRAL),
            None => {}
        }
    }

    /// Returns the stream of the suspect, unless that message gets another attempt first.
    fn suspect_to_hold(&mut self, result: &SendResult) -> Option<u64> {
        if result.has_delivered {
            self.lone_retries = 0;
        }
        if result.error.is_none() {
            self.max_len = self.max_len.saturating_mul(2);
        }
        let stream = result.suspect_stream?;
        if !self.is_sequential || (self.lone_retries >= LONE_RETRIES && self.max_len == 1) {
            // One full batch settles many denied topics. Alone, each would wait for a backoff.
            self.max_len = usize::MAX;
            return Some(stream);
        }
        self.lone_retries += 1;
        self.max_len = 1;
        None
    }

    fn put_first(&mut self, messages: Vec<WaitingMessage>) {
        if !messages.is_empty() {
            self.due = Instant::now();
        }
        self.waiting_bytes += sizes(&messages).sum::<usize>();
        messages.into_iter().rev().for_each(|waiting| self.waiting.push_front(waiting));
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> &VecDeque<WaitingMessage> {
        &self.waiting
    }
}
