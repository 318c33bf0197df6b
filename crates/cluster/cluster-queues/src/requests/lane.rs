//! The requests of one node to one partition, until they are stored and answered.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sluice_storage::{AppendOutcome, MessageRef, StorageError};
use tokio::time::Instant;

/// Requests share a record up to this size. A larger request has a record of its own.
const RECORD_BYTES: usize = 128 << 10;
/// With this much waiting for Kafka, new questions fail. Other requests are still accepted, because
/// each settles a message, a connection or a session that exists already.
const FULL_BYTES: usize = 16 << 20;
/// Owners report lost answers, so this only covers the loss of such a report.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

pub(crate) type OnStored = Box<dyn FnOnce(AppendOutcome) + Send>;
pub(super) type Answer<'a> = Result<(&'a [u8], Vec<MessageRef>), StorageError>;
pub(super) type OnAnswer = Box<dyn FnOnce(Answer<'_>) + Send>;

/// The requests of one record.
pub(super) struct Unstored {
    pub serial: u64,
    /// The time in its header, unless that is the time of writing.
    pub now_ms: Option<u64>,
    pub body: Vec<u8>,
    pub callbacks: Vec<OnStored>,
}

struct Question {
    request: Vec<u8>,
    /// The newest record with this request.
    serial: u64,
    repeat_at: Instant,
    deadline: Instant,
    on_answer: OnAnswer,
}

#[derive(Default)]
pub(super) struct Lane {
    records: VecDeque<Unstored>,
    bytes: usize,
    last_serial: u64,
    /// Kafka may have the records up to this one, so they must not change any more.
    sealed_serial: u64,
    /// Somebody waits for a record that is not sealed.
    is_urgent: bool,
    is_closed: bool,
    questions: BTreeMap<u64, Question>,
}

impl Lane {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES
    }

    pub(super) fn has_room_for_bulk(&self) -> bool {
        self.bytes < FULL_BYTES / 8
    }

    pub(super) fn push(&mut self, request: &[u8], is_urgent: bool, on_stored: Option<OnStored>) {
        self.add(request, None, is_urgent, on_stored);
    }

    pub(super) fn push_as_of(&mut self, request: &[u8], now_ms: u64) {
        self.add(request, Some(now_ms), true, None);
    }

    fn add(
        &mut self,
        request: &[u8],
        now_ms: Option<u64>,
        is_urgent: bool,
        on_stored: Option<OnStored>,
    ) {
        if self.is_closed {
            return;
        }
        self.bytes += request.len();
        self.is_urgent |= is_urgent;
        match self.records.back_mut().filter(|last| last.serial > self.sealed_serial) {
            Some(last)
                if last.now_ms == now_ms && last.body.len() + request.len() <= RECORD_BYTES =>
            {
                last.body.extend_from_slice(request);
                last.callbacks.extend(on_stored);
            }
            Some(_) | None => {
                self.last_serial += 1;
                let (serial, callbacks) = (self.last_serial, Vec::from_iter(on_stored));
                self.records.push_back(Unstored {
                    serial,
                    now_ms,
                    body: request.to_vec(),
                    callbacks,
                });
            }
        }
    }

    /// The records to write, including those whose last write has failed.
    pub(super) fn seal(&mut self) -> impl Iterator<Item = &Unstored> {
        (self.sealed_serial, self.is_urgent) = (self.last_serial, false);
        self.records.iter()
    }

    /// Kafka has stored the oldest record.
    pub(super) fn stored(&mut self) -> Vec<OnStored> {
        let Some(record) = self.records.pop_front() else { return Vec::new() };
        self.bytes -= record.body.len();
        record.callbacks
    }

    /// Removes the callbacks of all records. The records are still written.
    pub(super) fn take_callbacks(&mut self) -> Vec<OnStored> {
        self.records.iter_mut().flat_map(|record| record.callbacks.drain(..)).collect()
    }

    pub(super) fn ask(
        &mut self,
        number: u64,
        request: Vec<u8>,
        wait: Duration,
        on_answer: OnAnswer,
    ) {
        self.push(&request, true, None);
        let (serial, now) = (self.last_serial, Instant::now());
        let (repeat_at, deadline) = (now + REPEAT_AFTER, now + wait);
        self.questions.insert(number, Question { request, serial, repeat_at, deadline, on_answer });
    }

    pub(super) fn end_question(&mut self, number: u64) -> Option<OnAnswer> {
        Some(self.questions.remove(&number)?.on_answer)
    }

    /// Repeats the questions that Kafka may have: all, or only those that have waited for long.
    pub(super) fn repeat_questions(&mut self, all: bool) {
        let (now, mut questions) = (Instant::now(), std::mem::take(&mut self.questions));
        for question in questions.values_mut() {
            if question.serial <= self.sealed_serial && (all || question.repeat_at <= now) {
                self.push(&question.request, true, None);
                (question.serial, question.repeat_at) = (self.last_serial, now + REPEAT_AFTER);
            }
        }
        self.questions = questions;
    }

    pub(super) fn take_overdue(&mut self) -> Vec<OnAnswer> {
        let (now, is_closed) = (Instant::now(), self.is_closed);
        let overdue = self.questions.extract_if(.., |_, asked| is_closed || asked.deadline <= now);
        overdue.map(|(_, question)| question.on_answer).collect()
    }

    /// The node has stopped. All questions are overdue from now on.
    pub(super) fn close(&mut self) -> Vec<OnStored> {
        let callbacks = self.take_callbacks();
        (self.records, self.bytes, self.is_closed) = (VecDeque::new(), 0, true);
        callbacks
    }
}
