//! Appends records to the log.
//!
//! Each node uses one idempotent producer for its messages and table rows. The producer never skips
//! a record, and is replaced after a fatal error (docs/decisions/020). Records first wait in a
//! [`RecordAccumulator`], which groups them into produce requests.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Message};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, ProducerContext, PurgeConfig};
use sluice_storage::{AppendCallback, AppendOutcome, Batch, RunId, StorageError};
use tokio::time::Instant;

use super::accumulator::RecordAccumulator;
use super::flush::{LINGER_UNTIL_FLUSH, flush};
use super::format::{RecordHeader, RecordKind};
use super::health::{KafkaHealth, log_line, unavailable};
use super::pending_appends::PendingAppends;
use super::position;

/// How often `serve_reports` checks whether it must stop, and whether the producer has had a fatal
/// error. `poll` rounds the remaining time down to whole milliseconds, sleeps that long, and spins
/// for the rest. With exactly 100 ms, it would sleep for 99 ms and spin for almost one.
const POLL_TIMEOUT: Duration = Duration::from_micros(100_100);
/// If more than this many bytes have been read from the log but not yet routed, the accumulator
/// waits longer before it sends a request. At its highest throughput, a node routes this much in a
/// few tens of milliseconds.
const READ_BACKLOG_BYTES: u64 = 2 << 20;
/// Estimated size of a record's header, key length and so on in a request.
const RECORD_OVERHEAD: usize = 128;
/// How long to wait for the last delivery reports of a producer that is being replaced.
const LAST_REPORTS_TIMEOUT: Duration = Duration::from_millis(500);

/// The appends that wait for their outcome, in one list for messages and one for table rows.
pub(super) struct AllPendingAppends {
    /// An append of messages completes when its delivery report arrives, or when the log reader
    /// reads the record back, whichever happens first. If its callback `waits_for_read_back`, a
    /// stored append completes only when it is read back.
    pub(super) messages: PendingAppends,
    /// An append of table rows completes when the log reader has applied the rows. The delivery
    /// report is used only to detect a failure.
    pub(super) rows: PendingAppends,
}

impl AllPendingAppends {
    fn list(&self, is_rows: bool) -> &PendingAppends {
        if is_rows { &self.rows } else { &self.messages }
    }

    fn set_all_outcomes(&self, outcome: AppendOutcome) {
        self.messages.set_all_outcomes(outcome);
        self.rows.set_all_outcomes(outcome);
    }

    fn run_callbacks(&self) {
        self.messages.run_callbacks();
        self.rows.run_callbacks();
    }
}

/// The key and the payload of a record.
pub(super) enum RecordContent {
    /// The payload is the body of the batch, and the key is its publisher's client ID.
    Batch(Arc<Batch>),
    Encoded {
        key: Vec<u8>,
        payload: Vec<u8>,
    },
}

impl RecordContent {
    fn key(&self) -> &[u8] {
        match self {
            Self::Batch(batch) => batch.publisher().client_id.as_str().as_bytes(),
            Self::Encoded { key, .. } => key,
        }
    }

    fn payload(&self) -> &[u8] {
        match self {
            Self::Batch(batch) => batch.body(),
            Self::Encoded { payload, .. } => payload,
        }
    }
}

/// A record that waits in the accumulator.
struct QueuedRecord {
    header: RecordHeader,
    is_rows: bool,
    content: RecordContent,
}

struct DeliveryReports {
    pending: Arc<AllPendingAppends>,
    accumulator: Arc<RecordAccumulator<QueuedRecord>>,
    health: Arc<KafkaHealth>,
}

impl ClientContext for DeliveryReports {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        log_line(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.health.client_error(&error, reason);
    }
}

/// Packs the number of an append, and whether it contains rows, into the value that librdkafka
/// returns with the delivery report.
fn pack_opaque(number: u64, is_rows: bool) -> usize {
    (number as usize) << 1 | usize::from(is_rows)
}

fn unpack_opaque(opaque: usize) -> (u64, bool) {
    ((opaque >> 1) as u64, opaque & 1 == 1)
}

impl ProducerContext for DeliveryReports {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        let (number, is_rows) = unpack_opaque(opaque);
        let appends = self.pending.list(is_rows);
        match result {
            Ok(message) => {
                self.health.clear_problem();
                // If the report has no offset, the append completes when the reader sees the
                // record.
                if !is_rows && let Ok(offset) = u64::try_from(message.offset()) {
                    appends.set_outcome(number, AppendOutcome::Stored(position(offset)));
                }
            }
            Err((error, _)) => appends.set_outcome(number, outcome_of(error)),
        }
        appends.run_callbacks();
        self.accumulator.answered();
    }
}

/// The outcome of an append whose delivery failed. The record is known not to be stored only if the
/// broker rejected the record itself. After any other error, an earlier attempt may have succeeded
/// and its response been lost.
fn outcome_of(error: &KafkaError) -> AppendOutcome {
    match error.rdkafka_error_code() {
        Some(
            RDKafkaErrorCode::MessageSizeTooLarge
            | RDKafkaErrorCode::MessageBatchTooLarge
            | RDKafkaErrorCode::InvalidRecord
            | RDKafkaErrorCode::PolicyViolation,
        ) => AppendOutcome::NotStored,
        Some(_) | None => AppendOutcome::InDoubt,
    }
}

pub(super) struct LogWriter {
    config: ClientConfig,
    topic: String,
    /// Identifies this run of the node process. The reader uses it to recognize this node's
    /// records.
    pub(super) run: RunId,
    pub(super) pending: Arc<AllPendingAppends>,
    accumulator: Arc<RecordAccumulator<QueuedRecord>>,
    health: Arc<KafkaHealth>,
    max_record_bytes: usize,
    /// `None` after [`Self::abort`], and while a failed producer cannot be replaced.
    producer: RwLock<Option<BaseProducer<DeliveryReports>>>,
}

impl LogWriter {
    /// The `linger.ms` and `batch.size` values in `config` configure the accumulator.
    pub(super) fn new(
        mut config: ClientConfig,
        topic: String,
        run: RunId,
        max_record_bytes: usize,
        health: Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        // Let librdkafka validate `linger.ms` before the value is overwritten below.
        config
            .create_native_config()
            .map_err(|error| unavailable("cannot create a Kafka producer", &error))?;
        let number = |key| config.get(key).and_then(|value| value.parse::<f64>().ok());
        let linger = Duration::from_secs_f64(number("linger.ms").unwrap_or(0.0).max(0.0) / 1000.0);
        let max_request_bytes = number("batch.size").unwrap_or(0.0).max(1.0) as usize;
        config.set("linger.ms", LINGER_UNTIL_FLUSH.as_millis().to_string());
        let writer = Self {
            config,
            topic,
            run,
            pending: Arc::new(AllPendingAppends {
                messages: PendingAppends::default(),
                rows: PendingAppends::default(),
            }),
            accumulator: Arc::new(RecordAccumulator::new(linger, max_request_bytes)),
            health,
            max_record_bytes,
            producer: RwLock::new(None),
        };
        *writer.producer.write() = Some(writer.create_producer()?);
        Ok(writer)
    }

    fn create_producer(&self) -> Result<BaseProducer<DeliveryReports>, StorageError> {
        let reports = DeliveryReports {
            pending: Arc::clone(&self.pending),
            accumulator: Arc::clone(&self.accumulator),
            health: Arc::clone(&self.health),
        };
        BaseProducer::from_config_and_context(&self.config, reports)
            .map_err(|error| unavailable("cannot create a Kafka producer", &error))
    }

    /// Queues one record. The callback gets the outcome.
    pub(super) fn append(
        &self,
        kind: RecordKind,
        content: RecordContent,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let is_rows = matches!(kind, RecordKind::Rows | RecordKind::UnsyncedRows);
        let length = content.payload().len();
        let message_bytes = if is_rows { 0 } else { length as u64 };
        // Always lock the producer before the pending appends: `replace_producer` holds the
        // producer lock while it waits for the last delivery reports, which lock the pending
        // appends.
        let producer = self.producer.read();
        self.pending.list(is_rows).push(callback, append_id, message_bytes, |number| {
            // Reject an oversized record here, because a rejection by Kafka is fatal for the
            // producer.
            if producer.is_none() || length > self.max_record_bytes {
                return Err(AppendOutcome::NotStored);
            }
            let size = length + content.key().len() + RECORD_OVERHEAD;
            let header = RecordHeader { kind, writer: self.run, number };
            self.accumulator.push(QueuedRecord { header, is_rows, content }, size);
            Ok(())
        });
    }

    /// Sends produce requests until [`Self::stop_sending`] is called; runs on its own thread.
    pub(super) fn send_requests(&self) {
        while self.accumulator.wait() {
            // Lock the producer before taking the request, so that a new producer never sends
            // records that were queued for the one it replaced.
            let producer = self.producer.read();
            if let Some(producer) = &*producer {
                self.send_request(producer);
            }
        }
    }

    fn send_request(&self, producer: &BaseProducer<DeliveryReports>) {
        let request = self.accumulator.take_request();
        if request.is_empty() {
            return;
        }
        for (_, record) in request {
            let number = record.header.number;
            let opaque = pack_opaque(number, record.is_rows);
            let sent = producer.send(
                BaseRecord::with_opaque_to(&self.topic, opaque)
                    .partition(0)
                    .key(record.content.key())
                    .payload(record.content.payload())
                    .headers(record.header.to_headers()),
            );
            if let Err((error, _)) = sent {
                tracing::debug!(%error, topic = self.topic, "the producer rejected a record");
                self.pending.list(record.is_rows).set_outcome(number, AppendOutcome::NotStored);
                self.accumulator.answered();
            }
        }
        flush(producer);
    }

    /// Sets the number of bytes that have been read but not yet routed.
    pub(super) fn set_unrouted_bytes(&self, bytes: u64) {
        self.accumulator.set_read_backlog(bytes > READ_BACKLOG_BYTES);
    }

    pub(super) fn stop_sending(&self) {
        self.accumulator.close();
    }

    /// Handles delivery reports until `stopped` returns true; runs on its own thread.
    pub(super) fn serve_reports(&self, stopped: &dyn Fn() -> bool) {
        while !stopped() {
            let fatal_error = {
                let producer = self.producer.read();
                let Some(producer) = &*producer else {
                    drop(producer);
                    self.replace_producer();
                    std::thread::sleep(POLL_TIMEOUT);
                    continue;
                };
                producer.poll(POLL_TIMEOUT);
                producer.client().fatal_error()
            };
            // Run the callbacks of the appends that `append` has rejected. They get no delivery
            // report.
            self.pending.run_callbacks();
            if let Some((code, reason)) = fatal_error {
                tracing::warn!(topic = self.topic, %code, reason, "replacing a failed producer");
                self.replace_producer();
            }
        }
    }

    /// Replaces the producer after a fatal error. No record of the old producer may be sent again
    /// (docs/decisions/020). Unconfirmed records are in doubt, and are reported before anything new
    /// is sent.
    fn replace_producer(&self) {
        let mut producer = self.producer.write();
        if let Some(old) = producer.take() {
            old.purge(PurgeConfig::default().queue().inflight());
            if let Err(error) = old.flush(LAST_REPORTS_TIMEOUT) {
                tracing::debug!(%error, "a replaced producer did not report all deliveries");
            }
        }
        self.accumulator.clear();
        self.pending.set_all_outcomes(AppendOutcome::InDoubt);
        self.pending.run_callbacks();
        match self.create_producer() {
            Ok(new) => *producer = Some(new),
            Err(error) => tracing::warn!(%error, "cannot replace the producer; will retry"),
        }
    }

    /// Discards all undelivered records, as a crash would.
    pub(super) fn abort(&self) {
        drop(self.producer.write().take());
    }

    /// Waits until the outcomes of all appends are known. Stored messages may still wait for the
    /// reader, so their callbacks may not have run. Returns `false` after the timeout.
    pub(super) fn drain(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while !(self.pending.messages.is_empty() && self.pending.rows.is_empty()) {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::mocking::MockCluster;
    use sluice_storage_testing::contract::{AppendOutcomes, batch_of};
    use sluice_storage_testing::slow_kafka::{ENDLESS_LINGER_MS, ROUND_TRIP, assert_no_busy_loop};

    use super::*;
    use crate::{KafkaConfig, KafkaSettings};

    #[test]
    fn a_request_of_many_records_waits_for_kafka_without_a_busy_loop() {
        // `assert_no_busy_loop` needs a broker ID that no other test uses.
        const LEADER: i32 = 7;
        let mock = MockCluster::new(LEADER).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        mock.partition_leader("log", 0, Some(LEADER)).expect("sets the leader");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let writer = LogWriter::new(
            settings.log_producer(),
            "log".into(),
            RunId::new(1),
            1000,
            Arc::default(),
        );
        let writer = writer.expect("creates a producer");
        let write = |records: u64| {
            let outcomes = Arc::<AppendOutcomes>::default();
            for append_id in 0..records {
                let content = RecordContent::Batch(batch_of("p", &["text"], None));
                let callback = Arc::<AppendOutcomes>::clone(&outcomes);
                writer.append(RecordKind::Publishes, content, callback, append_id);
            }
            assert!(writer.accumulator.wait());
            let producer = writer.producer.read();
            let producer = producer.as_ref().expect("has a producer");
            writer.send_request(producer);
            producer.flush(60 * ROUND_TRIP).expect("Kafka answers");
            assert_eq!(outcomes.all().len() as u64, records);
        };
        // Connects to the leader.
        write(1);
        mock.broker_round_trip_time(LEADER, ROUND_TRIP).expect("slows the broker down");
        write(2000);
        assert_no_busy_loop(LEADER);
    }

    /// IN-6: without a flush, each request would wait for `linger.ms`.
    #[test]
    fn a_request_is_flushed() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        let servers = mock.bootstrap_servers();
        let settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        let writer = LogWriter::new(
            settings.log_producer(),
            "log".into(),
            RunId::new(1),
            1000,
            Arc::default(),
        );
        let mut writer = writer.expect("creates a producer");
        writer.config.set("linger.ms", ENDLESS_LINGER_MS);
        let producer = writer.create_producer().expect("creates a producer");
        let outcomes = Arc::<AppendOutcomes>::default();
        // The first flushes can end before the producer has connected.
        let is_sent = (0..600).any(|append_id| {
            let content = RecordContent::Batch(batch_of("p", &["text"], None));
            let callback = Arc::<AppendOutcomes>::clone(&outcomes);
            writer.append(RecordKind::Publishes, content, callback, append_id);
            writer.send_request(&producer);
            producer.poll(Duration::ZERO);
            // Allow the next request, even if this one is unanswered.
            writer.accumulator.clear();
            !outcomes.all().is_empty()
        });
        assert!(is_sent);
    }

    /// Sluice may reject a PUBLISH only if it is known not to be stored (docs/decisions/021).
    #[test]
    fn only_a_rejected_record_is_certainly_not_stored() {
        let outcome = |code| outcome_of(&KafkaError::MessageProduction(code));
        assert_eq!(outcome(RDKafkaErrorCode::MessageSizeTooLarge), AppendOutcome::NotStored);
        for code in [
            RDKafkaErrorCode::PurgeQueue,
            RDKafkaErrorCode::PurgeInflight,
            RDKafkaErrorCode::Fatal,
            RDKafkaErrorCode::MessageTimedOut,
            RDKafkaErrorCode::OutOfOrderSequenceNumber,
            RDKafkaErrorCode::TopicAuthorizationFailed,
        ] {
            assert_eq!(outcome(code), AppendOutcome::InDoubt, "{code:?}");
        }
    }
}
