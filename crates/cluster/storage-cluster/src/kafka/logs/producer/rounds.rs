//! Sends a backlog through librdkafka.
//!
//! One thread sends a *round* of requests, one for each log that has appends and no request in
//! flight, waits for their answers, and then pauses as [`Pace`] demands. Another thread completes
//! the appends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode;
use rdkafka::types::RDKafkaType::RD_KAFKA_PRODUCER;
use sluice_cluster_services::{LogId, Topic, WriteError};
use sluice_storage::StorageError;
use tokio::time::Instant;

use super::appends::Appends;
use super::backlog::{Backlog, log_refusal};
use super::pace::Pace;
use crate::kafka::health::KafkaHealth;
use crate::kafka::logs::client::{Event, LogClient};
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

pub(super) struct Rounds<'a> {
    pub(super) backlog: &'a Arc<Backlog>,
    pub(super) settings: &'a KafkaSettings,
    pub(super) topics: &'a [Topic],
    pub(super) health: &'a Arc<KafkaHealth>,
}

impl Rounds<'_> {
    /// Blocks until the backlog is stopped. Replaces librdkafka's producer after each fatal error.
    pub(super) fn run(&self) {
        while !self.backlog.is_stopped() {
            if let Err(error) = self.run_client() {
                tracing::warn!(%error, "cannot replace a Kafka producer; will retry");
                self.backlog.complete_after(Appends::give_up);
                std::thread::sleep(CHECK_INTERVAL);
            }
        }
    }

    fn run_client(&self) -> Result<(), StorageError> {
        let Self { backlog, settings, topics, health } = *self;
        let mut config = settings.log_producer();
        let linger_ms = config.get("linger.ms").and_then(|value| value.parse().ok());
        let mut pace = Pace::new(Duration::from_secs_f64(linger_ms.unwrap_or(0.0) / 1000.0));
        config.set("linger.ms", LINGER_UNTIL_FLUSH_MS);
        let client = Arc::new(LogClient::new(RD_KAFKA_PRODUCER, config, settings, topics, health)?);
        let is_retired = Arc::new(AtomicBool::new(false));
        let reports = spawn_thread("kafka reports", {
            let (backlog, client, is_retired) =
                (backlog.clone(), client.clone(), is_retired.clone());
            move || serve_reports(&backlog, &client, &is_retired)
        })?;
        loop {
            backlog.wait();
            let round = backlog.logs_where(Appends::can_send);
            if backlog.is_stopped() || client.fatal_error().is_some() {
                break;
            }
            let sizes: Vec<_> = round.iter().filter_map(|log| self.send(&client, *log)).collect();
            pace.charge(sizes);
            self.finish_round(&client, &round);
            std::thread::sleep(pace.pause());
        }
        is_retired.store(true, Ordering::Release);
        client.interrupt();
        // If the thread panicked, that has already been logged.
        drop(reports.join());
        if let Some((code, reason)) = client.fatal_error() {
            tracing::warn!(%code, reason, "replacing a failed producer");
            backlog.complete_after(Appends::forget_request);
        }
        Ok(())
    }

    /// Rounds must not overlap. If Kafka is busy, librdkafka picks the next partition regardless of
    /// how long it has waited, so the requests of later rounds would overtake again and again.
    fn finish_round(&self, client: &LogClient, round: &[LogId]) {
        let (mut unanswered, mut last_answer) = (round.len(), Instant::now());
        while unanswered > 0 && last_answer.elapsed() < ANSWER_TIMEOUT && !self.backlog.is_stopped()
        {
            client.flush(FLUSH_TIMEOUT);
            let in_flight = self.backlog.logs_where(Appends::is_in_flight);
            let left = round.iter().filter(|log| in_flight.contains(log)).count();
            if left < unanswered {
                (unanswered, last_answer) = (left, Instant::now());
            }
        }
    }

    /// Enqueues the next request of a log, and returns its size.
    fn send(&self, client: &LogClient, log: LogId) -> Option<usize> {
        let mut request = self.backlog.take(log)?;
        for (index, (writer, record)) in request.records.iter_mut().enumerate() {
            record.mark_if_late(Instant::now());
            if self.backlog.admit(log, index, writer, record) {
                let Err(error) = client.send(log, record, index) else { continue };
                log_refusal(log, &error);
                writer.fail();
                self.backlog.answer(log, [(index, Err(WriteError::NotStored))]);
            }
            client.interrupt();
        }
        Some(request.bytes)
    }
}

/// The thread that completes appends.
fn serve_reports(backlog: &Backlog, client: &LogClient, is_retired: &AtomicBool) {
    while !is_retired.load(Ordering::Acquire) {
        client.poll(CHECK_INTERVAL, |log, event| {
            let Event::Answer { tag, outcome } = event else { return };
            let outcome = outcome.inspect_err(|code| log_refusal(log, code));
            backlog.answer(log, [(tag, outcome.map_err(write_error))]);
        });
        backlog.complete_with_overdue();
        if client.fatal_error().is_some() {
            backlog.wake();
        }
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
