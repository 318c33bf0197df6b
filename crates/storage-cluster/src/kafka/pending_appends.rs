//! Appends whose callers do not know the outcome yet.
//!
//! The outcome comes from the producer's delivery report, or from the *reader*, the thread that
//! reads the log, when it reads the record back. Callbacks run in the order of the appends, with
//! one exception: if a callback [waits for the reader](AppendCallback::waits_for_read_back), later
//! callbacks may run before it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use sluice_storage::{AppendCallback, AppendOutcome, AtomicLogOffset, LogOffset};
use sluice_telemetry::metrics;
use tokio::time::Instant;

struct UnconfirmedAppend {
    callback: Arc<dyn AppendCallback>,
    append_id: u64,
    /// The size of the payload, or 0 for table rows.
    bytes: u64,
    started: Instant,
    outcome: Option<AppendOutcome>,
    /// The reader has read the record back.
    is_read: bool,
}

#[derive(Default)]
struct Inner {
    /// The number of the first append in `appends`.
    first_number: u64,
    appends: VecDeque<UnconfirmedAppend>,
    /// Bytes of stored records that the reader has not reached.
    unread_bytes: u64,
    /// Stored appends whose callbacks wait for the reader, with their numbers and outcomes.
    awaiting_reader: VecDeque<(u64, UnconfirmedAppend, AppendOutcome)>,
    /// One past the highest number that the reader has read back.
    read_below: u64,
}

/// Pending appends, numbered in order. The list has no limit of its own. The settings
/// `listener.read_ahead` and `listener.inbound_budget_bytes` limit the pending messages of
/// publishers. Pending table rows have no limit (an exception to INV-5).
#[derive(Default)]
pub(super) struct PendingAppends {
    inner: Mutex<Inner>,
    /// Held while callbacks run, so that outcomes stay in order across threads. [`Self::push`] does
    /// not take this lock.
    callback_order: Mutex<()>,
    /// One past the highest position of a stored append that has left `Inner::appends`.
    end: AtomicLogOffset,
}

impl PendingAppends {
    /// Assigns the next number and calls `send` with it, under one lock. If `send` fails, its error
    /// is the outcome, which the next [`Self::run_callbacks`] reports after those of earlier
    /// appends.
    pub(super) fn push(
        &self,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
        bytes: u64,
        send: impl FnOnce(u64) -> Result<(), AppendOutcome>,
    ) {
        let mut inner = self.inner.lock();
        let number = inner.first_number + inner.appends.len() as u64;
        let outcome = send(number).err();
        let started = Instant::now();
        inner.appends.push_back(UnconfirmedAppend {
            callback,
            append_id,
            bytes,
            started,
            outcome,
            is_read: false,
        });
    }

    /// Sets the outcome of an append, unless it is already known.
    pub(super) fn set_outcome(&self, number: u64, outcome: AppendOutcome) {
        let mut inner = self.inner.lock();
        if let Some(append) = inner.get_mut(number) {
            append.outcome.get_or_insert(outcome);
        }
    }

    /// Sets the outcome of an append that the reader has read back, replacing any earlier outcome.
    /// If [`Self::run_callbacks`] has already processed the append, its outcome does not change,
    /// and `bytes` is subtracted from the unread bytes instead.
    pub(super) fn set_read_outcome(&self, number: u64, bytes: u64, outcome: AppendOutcome) {
        let mut inner = self.inner.lock();
        inner.read_below = inner.read_below.max(number + 1);
        match inner.get_mut(number) {
            Some(append) => {
                append.outcome = Some(outcome);
                append.is_read = true;
            }
            None => inner.unread_bytes = inner.unread_bytes.saturating_sub(bytes),
        }
    }

    /// Sets the outcome of every append that does not have one yet.
    pub(super) fn set_all_outcomes(&self, outcome: AppendOutcome) {
        for append in &mut self.inner.lock().appends {
            append.outcome.get_or_insert(outcome);
        }
    }

    /// Goes through the appends in order, up to the first that has no outcome yet, and runs their
    /// callbacks. A stored append that must wait for the reader is set aside until it is read back.
    pub(super) fn run_callbacks(&self) {
        let _in_order = self.callback_order.lock();
        loop {
            let mut inner = self.inner.lock();
            if let Some((append, outcome)) = inner.pop_read_back() {
                drop(inner);
                append.callback.on_complete(append.append_id, outcome);
                continue;
            }
            let Some(outcome) = inner.appends.front().and_then(|append| append.outcome) else {
                return;
            };
            let Some(append) = inner.appends.pop_front() else { return };
            let number = inner.first_number;
            inner.first_number += 1;
            if let AppendOutcome::Stored(position) = outcome {
                if !append.is_read {
                    inner.unread_bytes += append.bytes;
                }
                self.end.fetch_max(position.offset.next(), Ordering::AcqRel);
                metrics::LOG_SYNC.observe(append.started.elapsed());
                metrics::LOG_APPENDED_BYTES.add(append.bytes);
                if !append.is_read && append.callback.waits_for_read_back() {
                    let (callback, append_id) = (Arc::clone(&append.callback), append.append_id);
                    inner.awaiting_reader.push_back((number, append, outcome));
                    drop(inner);
                    callback.on_awaiting_read_back(append_id);
                    continue;
                }
            }
            drop(inner);
            append.callback.on_complete(append.append_id, outcome);
        }
    }

    pub(super) fn end(&self) -> LogOffset {
        self.end.load(Ordering::Acquire)
    }

    pub(super) fn unread_bytes(&self) -> u64 {
        self.inner.lock().unread_bytes
    }

    /// Whether all outcomes are known. Stored appends may still wait for the reader.
    pub(super) fn is_empty(&self) -> bool {
        self.inner.lock().appends.is_empty()
    }
}

impl Inner {
    /// Removes the oldest append that waits for the reader, if the reader has reached it.
    fn pop_read_back(&mut self) -> Option<(UnconfirmedAppend, AppendOutcome)> {
        if self.awaiting_reader.front()?.0 >= self.read_below {
            return None;
        }
        self.awaiting_reader.pop_front().map(|(_, append, outcome)| (append, outcome))
    }

    fn get_mut(&mut self, number: u64) -> Option<&mut UnconfirmedAppend> {
        let index = number.checked_sub(self.first_number)?;
        self.appends.get_mut(usize::try_from(index).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::Position;
    use sluice_storage_testing::contract::AppendOutcomes;

    use super::*;

    fn stored(offset: u64) -> AppendOutcome {
        AppendOutcome::Stored(Position { partition: 0, offset: LogOffset::new(offset) })
    }

    /// IN-2: each caller is told one outcome, in the order of the appends.
    #[test]
    fn outcomes_are_reported_once_and_in_order() {
        let appends = PendingAppends::default();
        let outcomes = Arc::new(AppendOutcomes::default());
        for append_id in 0..4 {
            let callback = Arc::<AppendOutcomes>::clone(&outcomes);
            let is_refused = append_id == 2;
            appends.push(callback, append_id, 10, |_| {
                if is_refused { Err(AppendOutcome::NotStored) } else { Ok(()) }
            });
        }
        appends.set_outcome(1, stored(8));
        appends.run_callbacks();
        assert!(outcomes.all().is_empty(), "the first append is still pending");
        appends.set_read_outcome(0, 10, stored(7));
        appends.set_outcome(0, AppendOutcome::InDoubt);
        appends.run_callbacks();
        let expected = [(0, stored(7)), (1, stored(8)), (2, AppendOutcome::NotStored)];
        assert_eq!(outcomes.all(), expected);
        assert_eq!(appends.unread_bytes(), 10, "the reader has not reached the second record");
        appends.set_read_outcome(1, 10, stored(8));
        assert_eq!(appends.unread_bytes(), 0);
        appends.set_all_outcomes(AppendOutcome::InDoubt);
        appends.run_callbacks();
        assert!(appends.is_empty());
        assert_eq!(outcomes.all().len(), 4);
    }

    struct AfterReadBack(Arc<AppendOutcomes>);

    impl AppendCallback for AfterReadBack {
        fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
            self.0.on_complete(append_id, outcome);
        }

        fn waits_for_read_back(&self) -> bool {
            true
        }
    }

    #[derive(Default)]
    struct AwaitingReader(Mutex<Vec<u64>>);

    impl AppendCallback for AwaitingReader {
        fn on_complete(&self, _append_id: u64, _outcome: AppendOutcome) {}

        fn waits_for_read_back(&self) -> bool {
            true
        }

        fn on_awaiting_read_back(&self, append_id: u64) {
            self.0.lock().push(append_id);
        }
    }

    #[test]
    fn only_a_stored_append_is_reported_as_awaiting_the_reader() {
        let appends = PendingAppends::default();
        let awaiting = Arc::new(AwaitingReader::default());
        for append_id in 10..13 {
            appends.push(Arc::<AwaitingReader>::clone(&awaiting), append_id, 10, |_| Ok(()));
        }
        appends.set_outcome(0, AppendOutcome::InDoubt);
        appends.set_outcome(1, stored(7));
        appends.run_callbacks();
        assert_eq!(*awaiting.0.lock(), [11]);
    }

    #[test]
    fn an_append_that_waits_for_the_reader_does_not_hold_up_others() {
        let appends = PendingAppends::default();
        let outcomes = Arc::new(AppendOutcomes::default());
        appends.push(Arc::new(AfterReadBack(Arc::clone(&outcomes))), 0, 10, |_| Ok(()));
        appends.push(Arc::<AppendOutcomes>::clone(&outcomes), 1, 10, |_| Ok(()));
        appends.push(Arc::new(AfterReadBack(Arc::clone(&outcomes))), 2, 10, |_| Ok(()));
        appends.set_outcome(0, stored(7));
        appends.set_outcome(1, stored(8));
        appends.run_callbacks();
        assert_eq!(outcomes.all(), [(1, stored(8))]);
        // The last record is read back before its delivery report arrives.
        for number in 0..3 {
            appends.set_read_outcome(number, 10, stored(7 + number));
            appends.run_callbacks();
        }
        assert_eq!(outcomes.all(), [(1, stored(8)), (0, stored(7)), (2, stored(9))]);
        assert_eq!(appends.unread_bytes(), 0);
    }
}
