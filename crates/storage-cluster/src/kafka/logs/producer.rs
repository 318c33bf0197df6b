//! Writes to several logs through one librdkafka producer.
//!
//! One thread sends a *round* of requests, one for each log that has appends and no request in
//! flight, waits for their answers, and then pauses as [`Pace`] demands. Another thread completes
//! the appends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rdkafka::config::ClientConfig;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::types::RDKafkaType::RD_KAFKA_PRODUCER;
use sluice_cluster_services::{
    LogId, LogWriter, NewRecord, OnWritten, RecordNumber, Topic, WriteError, Written,
};
use sluice_storage::StorageError;
use sluice_telemetry::{Throttle, metrics};
use tokio::time::Instant;

use super::appends::{Appends, Completed, Request, WriterState};
use super::client::{Event, LogClient};
use super::pace::Pace;
use crate::kafka::health::{KafkaHealth, unavailable};
use crate::kafka::settings::KafkaSettings;
use crate::kafka::threads::spawn_thread;

/// How long a round waits for its next answer. A log without a leader delays the others once. A
/// busy Kafka must answer within this time, or rounds overlap.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Short, because a flush also waits for the overdue requests of earlier rounds.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(5);
/// librdkafka's `linger.ms`. It is longer than it takes to enqueue a round, so that no request is
/// split. It only expires if librdkafka's thread gets no CPU time during the flush.
const LINGER_UNTIL_FLUSH_MS: &str = "25";
/// How often idle threads look for overdue appends, or try to replace a producer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

static REFUSED: Throttle = Throttle::per_minute();

pub(super) struct Producer {
    settings: Arc<KafkaSettings>,
    config: ClientConfig,
    topics: &'static [Topic],
    health: Arc<KafkaHealth>,
    linger: Duration,
    max_request_bytes: usize,
    state: Mutex<State>,
    /// Wakes the sending thread.
    wakeup: Condvar,
}

#[derive(Default)]
struct State {
    logs: BTreeMap<LogId, Appends>,
    completed: Completed,
    /// The last record of each log that Kafka has confirmed.
    confirmed: BTreeMap<LogId, RecordNumber>,
    is_stopped: bool,
}

impl Producer {
    /// The configured `linger.ms` sets the [`Pace`], and `batch.size` the size of a request.
    pub(super) fn new(
        settings: Arc<KafkaSettings>,
        topics: &'static [Topic],
        health: Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        let mut config = settings.log_producer();
        // Let librdkafka validate `linger.ms` before the value is overwritten below.
        config
            .create_native_config()
            .map_err(|error| unavailable("cannot create a Kafka producer", &error))?;
        let number = |key| config.get(key).and_then(|value| value.parse::<f64>().ok());
        let linger = Duration::from_secs_f64(number("linger.ms").unwrap_or(0.0).max(0.0) / 1000.0);
        let batch_bytes = number("batch.size").unwrap_or(0.0) as usize;
        config.set("linger.ms", LINGER_UNTIL_FLUSH_MS);
        Ok(Self {
            max_request_bytes: batch_bytes.min(settings.max_log_record_bytes()),
            settings,
            config,
            topics,
            health,
            linger,
            state: Mutex::default(),
            wakeup: Condvar::new(),
        })
    }

    pub(super) fn writer(self: &Arc<Self>, log: LogId) -> Arc<dyn LogWriter> {
        Arc::new(Writer { producer: Arc::clone(self), log, state: Arc::default() })
    }

    /// Makes [`Self::run`] return. Pending appends never complete, as after a crash.
    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.wakeup.notify_one();
    }

    /// The sending thread. It replaces librdkafka's producer after each fatal error.
    pub(super) fn run(self: &Arc<Self>) {
        while !self.state.lock().is_stopped {
            if let Err(error) = self.run_client() {
                tracing::warn!(%error, "cannot replace a Kafka producer; will retry");
                self.complete(Appends::give_up);
                std::thread::sleep(CHECK_INTERVAL);
            }
        }
        // A callback may own a writer, and would then keep this producer alive.
        let pending = std::mem::take(&mut self.state.lock().logs);
        drop(pending);
    }

    fn run_client(self: &Arc<Self>) -> Result<(), StorageError> {
        let Self { config, settings, topics, health, .. } = &**self;
        let client = Arc::new(LogClient::new(RD_KAFKA_PRODUCER, config, settings, topics, health)?);
        let is_retired = Arc::new(AtomicBool::new(false));
        let reports = spawn_thread("kafka reports", {
            let (this, client, is_retired) = (self.clone(), client.clone(), is_retired.clone());
            move || this.serve_reports(&client, &is_retired)
        })?;
        let mut pace = Pace::new(self.linger);
        while let Some(round) = self.next_round(&client) {
            pace.charge(round.iter().map(|(_, request)| request.bytes));
            let logs: Vec<LogId> = round.iter().map(|(log, _)| *log).collect();
            for (log, request) in round {
                self.send(&client, log, request);
            }
            self.finish_round(&client, &logs);
            std::thread::sleep(pace.pause());
        }
        is_retired.store(true, Ordering::Release);
        client.interrupt();
        // If the thread panicked, that has already been logged.
        drop(reports.join());
        if let Some((code, reason)) = client.fatal_error() {
            tracing::warn!(%code, reason, "replacing a failed producer");
            self.complete(Appends::forget_request);
        }
        Ok(())
    }

    /// Waits for requests. Returns `None` once this client must send no more.
    fn next_round(&self, client: &LogClient) -> Option<Vec<(LogId, Request)>> {
        let mut state = self.state.lock();
        while !state.is_stopped && client.fatal_error().is_none() {
            let request = |(log, appends): (&LogId, &mut Appends)| {
                Some((*log, appends.take_request(self.max_request_bytes)?))
            };
            let round: Vec<_> = state.logs.iter_mut().filter_map(request).collect();
            if !round.is_empty() {
                return Some(round);
            }
            self.wakeup.wait(&mut state);
        }
        None
    }

    /// Rounds must not overlap. If Kafka is busy, librdkafka picks the next partition regardless of
    /// how long it has waited, so the requests of later rounds would overtake again and again.
    fn finish_round(&self, client: &LogClient, round: &[LogId]) {
        let (mut unanswered, mut last_answer) = (round.len(), Instant::now());
        while unanswered > 0 && last_answer.elapsed() < ANSWER_TIMEOUT {
            client.flush(FLUSH_TIMEOUT);
            let State { logs, is_stopped: false, .. } = &*self.state.lock() else { return };
            let is_in_flight = |log: &&LogId| logs.get(log).is_some_and(Appends::is_in_flight);
            let left = round.iter().filter(is_in_flight).count();
            if left < unanswered {
                (unanswered, last_answer) = (left, Instant::now());
            }
        }
    }

    fn send(&self, client: &LogClient, log: LogId, request: Request) {
        for (index, (writer, record)) in request.records.iter().enumerate() {
            // Refuse an oversized record here, because a refusal by Kafka ends the producer.
            let bytes = record.key.len() + record.value.len();
            if writer.has_failed() {
                // The record would leave a gap.
            } else if bytes > self.settings.max_log_record_bytes() {
                log_refusal(log, &"the record is too large");
            } else if let Err(error) = client.send(log, record, index) {
                log_refusal(log, &error);
            } else {
                if log.topic == Topic::Publish {
                    metrics::LOG_APPENDED_BYTES.add(bytes as u64);
                }
                continue;
            }
            writer.fail();
            self.answer(log, index, Err(WriteError::NotStored));
            client.interrupt();
        }
    }

    /// The thread that completes appends.
    fn serve_reports(&self, client: &LogClient, is_retired: &AtomicBool) {
        while !is_retired.load(Ordering::Acquire) {
            client.poll(CHECK_INTERVAL, |log, event| {
                let Event::Answer { tag, outcome } = event else { return };
                let outcome = outcome.inspect_err(|code| log_refusal(log, code));
                self.answer(log, tag, outcome.map_err(write_error));
            });
            self.complete(|appends, completed| {
                if appends.age().is_some_and(|age| age >= self.settings.append_timeout) {
                    appends.give_up(completed);
                }
            });
            if client.fatal_error().is_some() {
                self.wakeup.notify_one();
            }
        }
    }

    fn answer(&self, log: LogId, index: usize, written: Written) {
        let State { logs, completed, confirmed, .. } = &mut *self.state.lock();
        // No reader notices a loss of records that it had not reached.
        if let Ok(number) = written
            && confirmed.insert(log, number) >= Some(number)
        {
            tracing::error!(%log, "Kafka has lost records that it had confirmed");
        }
        let Some(appends) = logs.get_mut(&log) else { return };
        if index == 0 && written.is_ok() {
            self.health.clear_problem();
            if let Some(age) = appends.age() {
                metrics::LOG_SYNC.observe(age);
            }
        }
        appends.answer(index, written, completed);
        if appends.can_send() {
            self.wakeup.notify_one();
        }
    }

    /// Applies `update` to every log, and then invokes the callbacks of all completed appends.
    /// They stay in order, because the sending thread calls this only while it is the only thread.
    fn complete(&self, update: impl Fn(&mut Appends, &mut Completed)) {
        let completed = {
            let State { logs, completed, .. } = &mut *self.state.lock();
            logs.values_mut().for_each(|appends| update(appends, completed));
            std::mem::take(completed)
        };
        for (on_written, written) in completed {
            on_written(written);
        }
    }
}

fn log_refusal(log: LogId, error: &dyn std::fmt::Display) {
    if let Some(suppressed) = REFUSED.ready() {
        tracing::warn!(%log, %error, suppressed, "cannot write a record to Kafka");
    }
}

/// A record is known not to be stored only if the broker rejected the record itself. After any
/// other error, an earlier attempt may have succeeded and its response been lost.
fn write_error(code: RDKafkaErrorCode) -> WriteError {
    match code {
        RDKafkaErrorCode::MessageSizeTooLarge
        | RDKafkaErrorCode::MessageBatchTooLarge
        | RDKafkaErrorCode::InvalidRecord
        | RDKafkaErrorCode::PolicyViolation => WriteError::NotStored,
        _ => WriteError::InDoubt,
    }
}

struct Writer {
    producer: Arc<Producer>,
    log: LogId,
    state: Arc<WriterState>,
}

impl LogWriter for Writer {
    fn append(&self, record: NewRecord, on_written: OnWritten) {
        let mut state = self.producer.state.lock();
        if state.is_stopped {
            return;
        }
        let appends = state.logs.entry(self.log).or_default();
        appends.push(Arc::clone(&self.state), record, on_written);
        if appends.can_send() {
            self.producer.wakeup.notify_one();
        }
    }

    fn has_failed(&self) -> bool {
        self.state.has_failed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KafkaConfig;

    /// Sluice may reject a PUBLISH only if it is known not to be stored (docs/decisions/021).
    #[test]
    fn only_a_rejected_record_is_certainly_not_stored() {
        assert_eq!(write_error(RDKafkaErrorCode::MessageSizeTooLarge), WriteError::NotStored);
        for code in [
            RDKafkaErrorCode::PurgeQueue,
            RDKafkaErrorCode::PurgeInflight,
            RDKafkaErrorCode::Fatal,
            RDKafkaErrorCode::MessageTimedOut,
            RDKafkaErrorCode::OutOfOrderSequenceNumber,
            RDKafkaErrorCode::TopicAuthorizationFailed,
        ] {
            assert_eq!(write_error(code), WriteError::InDoubt, "{code:?}");
        }
    }

    #[test]
    fn an_invalid_linger_time_is_rejected() {
        for invalid in ["soon", "-1", "1e300", "inf"] {
            let common = vec![("linger.ms".into(), invalid.into())];
            let settings = KafkaSettings::new(KafkaConfig { common, ..KafkaConfig::default() });
            let producer = Producer::new(Arc::new(settings), &[], Arc::default());
            let text = producer.err().expect(invalid).to_string();
            assert!(text.contains("linger.ms"), "{invalid}: {text}");
        }
    }
}
