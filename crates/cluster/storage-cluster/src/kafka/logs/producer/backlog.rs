//! The pending appends of a producer's logs, between the writers and the sender.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use sluice_cluster_services::{
    LogId, LogWriter, NewRecord, OnWritten, RecordNumber, Topic, WriteError, Written,
};
use sluice_telemetry::{Throttle, metrics};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::appends::{Appends, Completed, Request, WriterState};
use crate::kafka::health::KafkaHealth;
use crate::kafka::settings::KafkaSettings;

static REFUSED: Throttle = Throttle::per_minute();

pub(super) struct Backlog {
    max_record_bytes: usize,
    max_batch_bytes: usize,
    append_timeout: Duration,
    health: Arc<KafkaHealth>,
    state: Mutex<State>,
    waiting_tasks: Notify,
    waiting_thread: Condvar,
}

#[derive(Default)]
struct State {
    logs: BTreeMap<LogId, Appends>,
    completed: Completed,
    /// The last record of each log that Kafka has confirmed.
    confirmed: BTreeMap<LogId, RecordNumber>,
    is_stopped: bool,
}

impl Backlog {
    pub(super) fn new(
        settings: &KafkaSettings,
        batch_bytes: usize,
        health: Arc<KafkaHealth>,
    ) -> Self {
        Self {
            max_record_bytes: settings.max_log_record_bytes(),
            max_batch_bytes: batch_bytes.min(settings.max_log_record_bytes()),
            append_timeout: settings.append_timeout,
            health,
            state: Mutex::default(),
            waiting_tasks: Notify::new(),
            waiting_thread: Condvar::new(),
        }
    }

    pub(super) fn writer(self: &Arc<Self>, log: LogId) -> Arc<dyn LogWriter> {
        Arc::new(Writer { backlog: Arc::clone(self), log, state: Arc::default() })
    }

    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.wake();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped
    }

    /// Drops all callbacks. One may own a writer, and would then keep this backlog alive.
    pub(super) fn discard(&self) {
        let stopped = State { is_stopped: true, ..State::default() };
        let pending = std::mem::replace(&mut *self.state.lock(), stopped);
        drop(pending);
    }

    /// Makes the sender look for records again.
    pub(super) fn wake(&self) {
        self.waiting_tasks.notify_waiters();
        self.waiting_thread.notify_one();
    }

    /// Completes at the first [`Self::wake`] after this call.
    pub(super) fn woken(&self) -> Notified<'_> {
        self.waiting_tasks.notified()
    }

    /// Blocks until the next [`Self::wake`], unless there is something to do.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        if !state.is_stopped && !state.logs.values().any(Appends::can_send) {
            self.waiting_thread.wait(&mut state);
        }
    }

    pub(super) fn logs_where(&self, is_wanted: impl Fn(&Appends) -> bool) -> Vec<LogId> {
        let state = self.state.lock();
        state.logs.iter().filter(|(_, appends)| is_wanted(appends)).map(|(log, _)| *log).collect()
    }

    /// Takes the next records of a log. Each needs [`Self::admit`], and then [`Self::answer`].
    pub(super) fn take(&self, log: LogId) -> Option<Request> {
        self.state.lock().logs.get_mut(&log)?.take_request(self.max_batch_bytes)
    }

    /// Returns whether a record may be sent. If not, this has answered it.
    pub(super) fn admit(
        &self,
        log: LogId,
        index: usize,
        writer: &WriterState,
        record: &NewRecord,
    ) -> bool {
        let bytes = record.key.len() + record.value.len();
        if writer.has_failed() {
            // The record would leave a gap.
        } else if bytes > self.max_record_bytes {
            log_refusal(log, &"the record is too large");
        } else {
            if log.topic == Topic::Publish {
                metrics::LOG_APPENDED_BYTES.add(bytes as u64);
            }
            return true;
        }
        writer.fail();
        self.answer(log, [(index, Err(WriteError::NotStored))]);
        false
    }

    /// Sets the outcomes of records, by their index in the log's request.
    pub(super) fn answer(&self, log: LogId, outcomes: impl IntoIterator<Item = (usize, Written)>) {
        let State { logs, completed, confirmed, .. } = &mut *self.state.lock();
        let Some(appends) = logs.get_mut(&log) else { return };
        for (index, written) in outcomes {
            // No reader notices a loss of records that it had not reached.
            if let Ok(number) = written
                && confirmed.insert(log, number) >= Some(number)
            {
                tracing::error!(%log, "Kafka has lost records that it had confirmed");
            }
            if index == 0 && written.is_ok() {
                self.health.clear_problem();
                if let Some(age) = appends.age() {
                    metrics::LOG_SYNC.observe(age);
                }
            }
            appends.answer(index, written, completed);
        }
        if appends.can_send() {
            self.wake();
        }
    }

    /// Invokes the callbacks of the answered appends. To keep them in order, only one thread at a
    /// time may complete appends.
    pub(super) fn complete(&self) {
        let completed = std::mem::take(&mut self.state.lock().completed);
        for (on_written, written) in completed {
            on_written(written);
        }
    }

    /// Applies `update` to every log first.
    pub(super) fn complete_after(&self, update: impl Fn(&mut Appends, &mut Completed)) {
        {
            let State { logs, completed, .. } = &mut *self.state.lock();
            logs.values_mut().for_each(|appends| update(appends, completed));
        }
        self.complete();
    }

    /// Also fails the appends of the logs that have waited too long.
    pub(super) fn complete_with_overdue(&self) {
        self.complete_after(|appends, completed| {
            if appends.age() >= Some(self.append_timeout) {
                appends.give_up(completed);
            }
        });
    }
}

pub(super) fn log_refusal(log: LogId, error: &dyn Display) {
    if let Some(suppressed) = REFUSED.ready() {
        tracing::warn!(%log, %error, suppressed, "cannot write a record to Kafka");
    }
}

struct Writer {
    backlog: Arc<Backlog>,
    log: LogId,
    state: Arc<WriterState>,
}

impl LogWriter for Writer {
    fn append(&self, record: NewRecord, on_written: OnWritten) {
        let mut state = self.backlog.state.lock();
        if state.is_stopped {
            return;
        }
        let appends = state.logs.entry(self.log).or_default();
        let is_first = !appends.can_send() && !appends.is_in_flight();
        appends.push(Arc::clone(&self.state), record, on_written);
        drop(state);
        if is_first {
            self.backlog.wake();
        }
    }

    fn has_failed(&self) -> bool {
        self.state.has_failed()
    }
}
