//! The pending appends of one log, without I/O.
//!
//! A log has at most one request in flight. The next request is formed only when the outcome of the
//! last one is known, so it can leave out the writers that have failed (docs/decisions/020).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sluice_cluster_services::{NewRecord, OnWritten, WriteError, Written};
use tokio::time::Instant;

/// An upper bound for the bytes that a record adds to a request, besides its key and value.
const RECORD_OVERHEAD: usize = 128;

/// What the appends of one writer share.
#[derive(Default)]
pub(super) struct WriterState {
    has_failed: AtomicBool,
}

impl WriterState {
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    pub(super) fn fail(&self) {
        self.has_failed.store(true, Ordering::Release);
    }
}

struct Append {
    writer: Arc<WriterState>,
    on_written: OnWritten,
    since: Instant,
}

/// Callbacks to invoke, in order.
pub(super) type Completed = Vec<(OnWritten, Written)>;

pub(super) struct Request {
    pub(super) records: Vec<(Arc<WriterState>, NewRecord)>,
    pub(super) bytes: usize,
}

/// The callers limit the number of appends.
#[derive(Default)]
pub(super) struct Appends {
    waiting: VecDeque<(Append, NewRecord)>,
    /// The request in flight, with the outcomes so far. Empty if it was given up.
    sent: Vec<(Append, Written)>,
    unanswered: usize,
}

impl Appends {
    pub(super) fn push(&mut self, writer: Arc<WriterState>, record: NewRecord, done: OnWritten) {
        self.waiting
            .push_back((Append { writer, on_written: done, since: Instant::now() }, record));
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.unanswered > 0
    }

    pub(super) fn can_send(&self) -> bool {
        !self.is_in_flight() && !self.waiting.is_empty()
    }

    /// How long the oldest append has been pending.
    pub(super) fn age(&self) -> Option<Duration> {
        let sent = self.sent.first().map(|(append, _)| append);
        Some(sent.or(self.waiting.front().map(|(append, _)| append))?.since.elapsed())
    }

    /// Only a single record may exceed `max_bytes`. Each record needs an [answer](Self::answer).
    pub(super) fn take_request(&mut self, max_bytes: usize) -> Option<Request> {
        if !self.can_send() {
            return None;
        }
        let size = |record: &NewRecord| record.key.len() + record.value.len() + RECORD_OVERHEAD;
        let (mut records, mut bytes) = (Vec::new(), 0);
        while let Some((append, record)) =
            self.waiting.pop_front_if(|(_, next)| bytes == 0 || bytes + size(next) <= max_bytes)
        {
            bytes += size(&record);
            records.push((Arc::clone(&append.writer), record));
            self.sent.push((append, Err(WriteError::InDoubt)));
        }
        self.unanswered = records.len();
        Some(Request { records, bytes })
    }

    /// Sets the outcome of a record of the request. The last answer completes the whole request.
    pub(super) fn answer(&mut self, index: usize, written: Written, completed: &mut Completed) {
        if let Some((_, outcome)) = self.sent.get_mut(index) {
            *outcome = written;
        }
        self.unanswered -= 1;
        if self.unanswered == 0 {
            complete(self.sent.drain(..), completed);
        }
    }

    /// Completes the request in flight, because its producer is gone.
    pub(super) fn forget_request(&mut self, completed: &mut Completed) {
        self.unanswered = 0;
        complete(self.sent.drain(..), completed);
    }

    /// Fails all appends. The producer keeps retrying its request, which later ones wait for.
    ///
    /// Even unsent appends are in doubt: an outage is no reason to reject a message
    /// (docs/decisions/021).
    pub(super) fn give_up(&mut self, completed: &mut Completed) {
        let unsent = self.waiting.drain(..).map(|(append, _)| (append, Err(WriteError::InDoubt)));
        complete(self.sent.drain(..).chain(unsent), completed);
    }
}

fn complete(appends: impl Iterator<Item = (Append, Written)>, completed: &mut Completed) {
    for (append, written) in appends {
        if written.is_err() {
            append.writer.fail();
        }
        completed.push((append.on_written, written));
    }
}

#[cfg(test)]
mod tests {
    use sluice_cluster_services::RecordNumber;

    use super::*;

    const STORED: Written = Ok(RecordNumber::FIRST);

    fn push(appends: &mut Appends, bytes: usize) -> Arc<WriterState> {
        let writer = Arc::default();
        appends.push(Arc::clone(&writer), NewRecord::new(vec![0; bytes]), Box::new(drop));
        writer
    }

    /// INV-5.
    #[test]
    fn one_request_of_limited_size_is_in_flight() {
        let mut appends = Appends::default();
        for bytes in [300, 300, 300, 5000, 1] {
            push(&mut appends, bytes);
        }
        for count in [2, 1, 1, 1] {
            let mut completed = Completed::new();
            assert_eq!(appends.take_request(1000).unwrap().records.len(), count);
            for index in (0..count).rev() {
                assert!(!appends.can_send() && completed.is_empty());
                appends.answer(index, STORED, &mut completed);
            }
            assert_eq!(completed.len(), count);
        }
        assert_eq!(appends.age(), None);
    }

    #[test]
    fn a_late_answer_is_not_taken_for_that_of_a_newer_append() {
        let (mut appends, mut completed) = (Appends::default(), Completed::new());
        let sent = push(&mut appends, 1);
        appends.take_request(1000).unwrap();
        let unsent = push(&mut appends, 1);
        appends.give_up(&mut completed);
        let newer = push(&mut appends, 1);
        assert!(!appends.can_send());
        appends.answer(0, STORED, &mut completed);
        let outcomes: Vec<_> = completed.iter().map(|(_, written)| *written).collect();
        assert_eq!(outcomes, [Err(WriteError::InDoubt); 2]);
        assert!(sent.has_failed() && unsent.has_failed() && !newer.has_failed());
        assert!(appends.can_send());
    }
}
