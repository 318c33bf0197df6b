//! Batches records into produce requests, like a database's group commit (docs/decisions/012).
//!
//! One request is in flight at a time. Once Kafka has responded, the next request is sent as soon
//! as it is large enough, or when the linger time has passed since the previous send. After an idle
//! period, a record is sent at once.
//!
//! librdkafka only gets records that it can send immediately. Otherwise, it would spin in a busy
//! loop until Kafka responds to the previous request (see [`super::flush`]).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::time::Instant;

/// A request of this size is sent before its linger time is over.
const FULL_REQUEST_BYTES: usize = 16 << 10;
/// If no record arrived while the last request was in flight, the MQTT clients are waiting for
/// acknowledgements before they publish more. Their next messages arrive within this time of
/// Kafka's response, so there is no point in lingering longer.
const CLIENT_RESPONSE_TIME: Duration = Duration::from_micros(500);
/// While this node's dispatcher lags behind the log, the linger time is multiplied by this number,
/// even for full requests. Sending sooner would not help: the records would just wait to be routed.
const BACKLOG_LINGER_FACTOR: u32 = 2;

/// Records waiting to be sent, in order. The accumulator has no limit of its own. Sessions limit
/// their pending messages, but table rows have no limit (an exception to INV-5).
pub(super) struct RecordAccumulator<T> {
    linger: Duration,
    max_request_bytes: usize,
    has_read_backlog: AtomicBool,
    inner: Mutex<Inner<T>>,
    wakeup: Condvar,
}

struct Inner<T> {
    /// Records with their sizes in bytes.
    records: Vec<(usize, T)>,
    /// The total size of `records`.
    bytes: usize,
    /// The number of records in the last request that still await a response.
    in_flight: usize,
    last_sent: Option<Instant>,
    /// When the last request was answered, if no record had arrived by then.
    idle_since: Option<Instant>,
    /// The sending thread, which calls `wait`, already knows that there are records to send.
    is_notified: bool,
    is_closed: bool,
}

impl<T> RecordAccumulator<T> {
    pub(super) fn new(linger: Duration, max_request_bytes: usize) -> Self {
        let inner = Inner {
            records: Vec::new(),
            bytes: 0,
            in_flight: 0,
            last_sent: None,
            idle_since: None,
            is_notified: false,
            is_closed: false,
        };
        Self {
            linger,
            max_request_bytes,
            has_read_backlog: AtomicBool::new(false),
            inner: Mutex::new(inner),
            wakeup: Condvar::new(),
        }
    }

    /// Sets whether this node has a backlog of records that it has read but not yet routed.
    pub(super) fn set_read_backlog(&self, has_backlog: bool) {
        self.has_read_backlog.store(has_backlog, Ordering::Relaxed);
    }

    pub(super) fn push(&self, record: T, bytes: usize) {
        let mut inner = self.inner.lock();
        let is_now_full =
            inner.bytes < FULL_REQUEST_BYTES && inner.bytes + bytes >= FULL_REQUEST_BYTES;
        inner.bytes += bytes;
        inner.records.push((bytes, record));
        if inner.in_flight == 0 {
            self.notify(&mut inner, is_now_full);
        }
    }

    /// Takes the records of the next request, with their sizes. Returns no records if the request
    /// must not be sent yet.
    pub(super) fn take_request(&self) -> Vec<(usize, T)> {
        let mut inner = self.inner.lock();
        let now = Instant::now();
        if inner.records.is_empty()
            || inner.in_flight > 0
            || self.remaining_linger(&inner, now).is_some()
        {
            return Vec::new();
        }
        let mut bytes = 0;
        let fitting = inner.records.iter().take_while(|(size, _)| {
            bytes += size;
            bytes <= self.max_request_bytes
        });
        // A single record may exceed the limit.
        let count = fitting.count().max(1);
        let request: Vec<_> = if count == inner.records.len() {
            std::mem::take(&mut inner.records)
        } else {
            inner.records.drain(..count).collect()
        };
        inner.bytes -= request.iter().map(|(size, _)| size).sum::<usize>();
        inner.in_flight = request.len();
        inner.last_sent = Some(now);
        request
    }

    /// How long the next request must still wait, or `None` if it is due.
    fn remaining_linger(&self, inner: &Inner<T>, now: Instant) -> Option<Duration> {
        let last_sent = inner.last_sent?;
        let mut due = last_sent + self.linger;
        if self.has_read_backlog.load(Ordering::Relaxed) {
            due = last_sent + self.linger * BACKLOG_LINGER_FACTOR;
        } else if inner.bytes >= FULL_REQUEST_BYTES {
            return None;
        } else if let Some(idle_since) = inner.idle_since {
            due = due.min(idle_since + CLIENT_RESPONSE_TIME);
        }
        let remaining = due.saturating_duration_since(now);
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Call this once for each record of the last request, when Kafka has responded to it or it
    /// could not be sent.
    pub(super) fn answered(&self) {
        let mut inner = self.inner.lock();
        inner.in_flight = inner.in_flight.saturating_sub(1);
        if inner.in_flight > 0 {
            return;
        }
        if inner.records.is_empty() {
            inner.idle_since = Some(Instant::now());
        } else {
            inner.idle_since = None;
            self.notify(&mut inner, false);
        }
    }

    /// Wakes the sending thread if it has not been notified yet, or if `force` is set.
    fn notify(&self, inner: &mut Inner<T>, force: bool) {
        let was_notified = std::mem::replace(&mut inner.is_notified, true);
        if !was_notified || force {
            self.wakeup.notify_one();
        }
    }

    /// Waits until a request can be sent. Returns `false` when the accumulator is closed. Only one
    /// thread may wait.
    pub(super) fn wait(&self) -> bool {
        let mut inner = self.inner.lock();
        while !inner.is_closed {
            inner.is_notified = !inner.records.is_empty() && inner.in_flight == 0;
            if !inner.is_notified {
                self.wakeup.wait(&mut inner);
                continue;
            }
            let Some(remaining) = self.remaining_linger(&inner, Instant::now()) else {
                return true;
            };
            self.wakeup.wait_for(&mut inner, remaining);
        }
        false
    }

    /// Discards all records, and stops waiting for the response to the last request.
    pub(super) fn clear(&self) {
        let mut inner = self.inner.lock();
        inner.records.clear();
        inner.bytes = 0;
        inner.in_flight = 0;
        inner.last_sent = None;
        inner.idle_since = None;
    }

    pub(super) fn close(&self) {
        self.inner.lock().is_closed = true;
        self.wakeup.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    fn take(accumulator: &RecordAccumulator<u8>) -> Vec<u8> {
        accumulator.take_request().into_iter().map(|(_, record)| record).collect()
    }

    /// One request is in flight at a time, and no record overtakes another (docs/decisions/012).
    #[test]
    fn only_one_request_is_in_flight() {
        let accumulator = RecordAccumulator::new(Duration::ZERO, 100);
        accumulator.push(1, 10);
        assert_eq!(take(&accumulator), [1], "the first record is sent at once");
        accumulator.push(2, 10);
        accumulator.push(3, 10);
        assert!(take(&accumulator).is_empty());
        accumulator.answered();
        assert_eq!(take(&accumulator), [2, 3]);
        accumulator.answered();
        accumulator.push(4, 10);
        assert!(take(&accumulator).is_empty(), "one of two records is still in flight");
        accumulator.answered();
        assert!(accumulator.wait());
        assert_eq!(take(&accumulator), [4]);
    }

    #[test]
    fn a_small_request_lingers_until_it_is_full() {
        let accumulator = RecordAccumulator::new(LONG, 10 * FULL_REQUEST_BYTES);
        accumulator.push(1, 10);
        assert_eq!(take(&accumulator), [1]);
        accumulator.push(2, 10);
        accumulator.answered();
        assert!(take(&accumulator).is_empty());
        accumulator.push(3, FULL_REQUEST_BYTES);
        assert!(accumulator.wait());
        assert_eq!(take(&accumulator), [2, 3]);
    }

    /// A client that waits for each acknowledgement does not have to wait for the linger time, too.
    #[test]
    fn records_do_not_linger_when_clients_wait_for_answers() {
        let accumulator = RecordAccumulator::new(LONG, 100);
        for record in 1..4 {
            accumulator.push(record, 10);
            assert!(accumulator.wait());
            assert_eq!(take(&accumulator), [record]);
            accumulator.answered();
        }
    }

    #[test]
    fn a_read_backlog_delays_even_full_requests() {
        let accumulator = RecordAccumulator::new(LONG, 10 * FULL_REQUEST_BYTES);
        accumulator.push(1, 10);
        assert_eq!(take(&accumulator), [1]);
        accumulator.push(2, FULL_REQUEST_BYTES);
        accumulator.answered();
        accumulator.set_read_backlog(true);
        assert!(take(&accumulator).is_empty());
        accumulator.set_read_backlog(false);
        assert_eq!(take(&accumulator), [2]);
    }

    /// INV-5: the size of a request is limited; a larger record is sent alone.
    #[test]
    fn requests_have_a_maximum_size() {
        let accumulator = RecordAccumulator::new(Duration::ZERO, 100);
        for (record, bytes) in [(1, 60), (2, 40), (3, 1), (4, 500), (5, 1)] {
            accumulator.push(record, bytes);
        }
        for request in [&[1, 2][..], &[3], &[4], &[5]] {
            assert_eq!(take(&accumulator), request);
            request.iter().for_each(|_| accumulator.answered());
        }
    }

    /// After `clear`, a new producer does not wait for responses to the old producer's requests.
    /// After `close`, `wait` returns `false`.
    #[test]
    fn after_clear_the_next_record_is_sent_at_once() {
        let accumulator = RecordAccumulator::new(LONG, 100);
        accumulator.push(1, 10);
        assert_eq!(take(&accumulator), [1]);
        accumulator.push(2, 10);
        accumulator.clear();
        accumulator.push(3, 10);
        assert_eq!(take(&accumulator), [3]);
        accumulator.close();
        assert!(!accumulator.wait());
    }
}
