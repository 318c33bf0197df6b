//! A Kafka producer that many application logs share.
//!
//! It never leaves a gap in a log. After a fatal error it is replaced (docs/decisions/020), and the
//! callers append their messages again. Readers skip any resulting duplicates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Message, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, ProducerContext, PurgeConfig};
use sluice_outbound::kafka::Watched;
use sluice_storage::StorageError;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::kafka::flush::{LINGER_UNTIL_FLUSH, flush};
use crate::kafka::health::{KafkaHealth, log_line, unavailable};

/// How often `serve_reports` checks whether it must stop, and whether the producer has had a fatal
/// error. `poll` sleeps for the remaining time rounded down to whole milliseconds, and busy-polls
/// for the rest. With exactly 50 ms instead of 50.1, it would busy-poll for almost a millisecond.
const POLL_TIMEOUT: Duration = Duration::from_micros(50_100);
/// How long a replaced producer may take to report its last deliveries.
const LAST_REPORTS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a round waits for its flush, which also waits for the records of stalled topics.
const MAX_ROUND_TIME: Duration = Duration::from_millis(20);
/// An upper bound for the bytes that a record adds to its payload, including its Kafka headers.
const RECORD_OVERHEAD: usize = 72;
/// The size of the header of a Kafka batch.
const BATCH_OVERHEAD: usize = 61;

#[derive(Default)]
pub(super) struct LogRecord {
    pub(super) payload: Vec<u8>,
    /// The record's timestamp in Kafka, or `None` for the current time.
    pub(super) time_ms: Option<i64>,
    pub(super) headers: Option<OwnedHeaders>,
}

/// Collects Kafka's delivery reports for records that were sent together to one log.
#[derive(Debug)]
struct PendingDelivery {
    /// The number of records that still await a delivery report.
    pending: AtomicU64,
    /// The highest record number (Kafka offset plus 1) of the records stored so far.
    last_record: AtomicU64,
    has_failed: AtomicBool,
    topic_is_missing: AtomicBool,
    is_denied: AtomicBool,
    /// The generation of the producer that sends the records.
    generation: u64,
    all_reported: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AppendResult {
    Stored {
        last_record: u64,
    },
    /// The append failed and can be retried. Some of its records may have been stored.
    Failed,
    /// A Kafka ACL denies writes to the topic. The append can be retried, and succeeds once an
    /// operator has granted the permission.
    Denied,
    /// Kafka has permanently rejected a record, because it is too large or invalid (IN-9).
    Rejected,
    /// The topic does not exist.
    NoTopic,
}

impl PendingDelivery {
    fn new(records: &[LogRecord], generation: u64) -> Arc<Self> {
        Arc::new(Self {
            pending: AtomicU64::new(records.len() as u64),
            last_record: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            topic_is_missing: AtomicBool::new(false),
            is_denied: AtomicBool::new(false),
            generation,
            all_reported: Notify::new(),
        })
    }

    /// Counts this many records as reported, whether they were stored or not.
    fn complete(&self, records: u64) {
        if self.pending.fetch_sub(records, Ordering::AcqRel) == records {
            self.all_reported.notify_one();
        }
    }

    /// Waits for all delivery reports. Only one task may wait. Cancel safe: yes.
    async fn wait(&self) -> AppendResult {
        while self.pending.load(Ordering::Acquire) > 0 {
            self.all_reported.notified().await;
        }
        if self.topic_is_missing.load(Ordering::Acquire) {
            AppendResult::NoTopic
        } else if self.is_denied.load(Ordering::Acquire) {
            AppendResult::Denied
        } else if self.has_failed.load(Ordering::Acquire) {
            AppendResult::Failed
        } else {
            AppendResult::Stored { last_record: self.last_record.load(Ordering::Acquire) }
        }
    }

    fn fail(&self, error: &KafkaError) {
        match error.rdkafka_error_code() {
            Some(RDKafkaErrorCode::UnknownTopic | RDKafkaErrorCode::UnknownTopicOrPartition) => {
                self.topic_is_missing.store(true, Ordering::Release);
            }
            Some(RDKafkaErrorCode::TopicAuthorizationFailed) => {
                self.is_denied.store(true, Ordering::Release);
            }
            Some(_) | None => {}
        }
        self.has_failed.store(true, Ordering::Release);
    }
}

struct ApplicationDeliveryReports(Arc<KafkaHealth>);

impl ClientContext for ApplicationDeliveryReports {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        log_line(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.0.client_error(&error, reason);
    }
}

impl ProducerContext for ApplicationDeliveryReports {
    type DeliveryOpaque = Arc<PendingDelivery>;

    fn delivery(&self, result: &DeliveryResult<'_>, delivery: Arc<PendingDelivery>) {
        match result {
            Ok(message) => {
                self.0.clear_problem();
                let record = u64::try_from(message.offset()).map_or(0, |offset| offset + 1);
                delivery.last_record.fetch_max(record, Ordering::AcqRel);
            }
            Err((error, _)) => delivery.fail(error),
        }
        delivery.complete(1);
    }
}

/// Errors that mean a topic will never accept the record.
const REJECTIONS: [RDKafkaErrorCode; 3] = [
    RDKafkaErrorCode::MessageSizeTooLarge,
    RDKafkaErrorCode::MessageBatchTooLarge,
    RDKafkaErrorCode::InvalidRecord,
];

/// Whether the reason for a fatal error contains one of [`REJECTIONS`]. librdkafka reports the
/// reason only as a string.
fn is_rejection(reason: &str) -> bool {
    REJECTIONS.into_iter().any(|code| {
        // An error code is displayed as `Name (description)`.
        let text = code.to_string();
        let description = text.split_once('(').map(|(_, rest)| rest.trim_end_matches(')'));
        reason.contains(description.unwrap_or(&text))
    })
}

/// A Kafka batch that waits for the next round.
struct WaitingBatch {
    topic: String,
    records: Vec<LogRecord>,
    enqueued: oneshot::Sender<Arc<PendingDelivery>>,
}

type KafkaProducer = Watched<BaseProducer<ApplicationDeliveryReports>>;

pub(super) struct ApplicationProducer {
    config: ClientConfig,
    /// The producer's `batch.size`.
    max_batch_bytes: usize,
    health: Arc<KafkaHealth>,
    /// `None` after shutdown, and while a replacement cannot be created.
    producer: RwLock<Option<KafkaProducer>>,
    /// Increases each time the producer is replaced.
    generation: AtomicU64,
    /// The generation of the last producer that failed because a topic rejected a record, and the
    /// reason, which names the topic.
    rejection: Mutex<Option<(u64, String)>>,
    /// At most one for each log.
    waiting: Mutex<Vec<WaitingBatch>>,
    /// Held during a round.
    round: tokio::sync::Mutex<()>,
}

impl ApplicationProducer {
    pub(super) fn new(
        mut config: ClientConfig,
        health: Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        config.set("linger.ms", LINGER_UNTIL_FLUSH.as_millis().to_string());
        let max_batch_bytes = config.get("batch.size").and_then(|bytes| bytes.parse().ok());
        let producer = Self {
            config,
            max_batch_bytes: max_batch_bytes.unwrap_or(usize::MAX),
            health,
            producer: RwLock::new(None),
            generation: AtomicU64::new(0),
            rejection: Mutex::default(),
            waiting: Mutex::default(),
            round: tokio::sync::Mutex::default(),
        };
        *producer.producer.write() = Some(producer.create_producer()?);
        Ok(producer)
    }

    fn create_producer(&self) -> Result<KafkaProducer, StorageError> {
        let reports = ApplicationDeliveryReports(Arc::clone(&self.health));
        Watched::with_context(&self.config, reports)
            .map_err(|error| unavailable("cannot create a Kafka producer", &error))
    }

    #[cfg(test)]
    pub(super) fn set_linger(&self, linger_ms: &str) {
        let mut config = self.config.clone();
        let reports = ApplicationDeliveryReports(Arc::clone(&self.health));
        let producer = Watched::with_context(config.set("linger.ms", linger_ms), reports);
        *self.producer.write() = Some(producer.expect("creates a producer"));
    }

    /// The size of the largest payload that fits into a Kafka batch.
    pub(super) fn max_payload_bytes(&self) -> usize {
        self.max_batch_bytes.saturating_sub(BATCH_OVERHEAD + RECORD_OVERHEAD)
    }

    /// Takes records until a Kafka batch is full. The first one is taken whatever its size.
    pub(super) fn take_batch(&self, records: impl Iterator<Item = LogRecord>) -> Vec<LogRecord> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for record in records {
            bytes += record.payload.len() + RECORD_OVERHEAD;
            if bytes > self.max_batch_bytes && !batch.is_empty() {
                break;
            }
            batch.push(record);
        }
        batch
    }

    /// Sends one Kafka batch. Concurrent calls share a *round*: one of them enqueues all their
    /// records, and flushes the producer once.
    pub(super) async fn send(
        self: &Arc<Self>,
        topic: &str,
        records: Vec<LogRecord>,
    ) -> AppendResult {
        let (enqueued, delivery) = oneshot::channel();
        self.waiting.lock().push(WaitingBatch { topic: topic.to_owned(), records, enqueued });
        // Lets the other recipients of a message join the round.
        tokio::task::yield_now().await;
        let round = self.round.lock().await;
        if delivery.is_empty() {
            let waiting = std::mem::take(&mut *self.waiting.lock());
            for batch in waiting {
                drop(batch.enqueued.send(self.enqueue(&batch.topic, batch.records)));
            }
            // A flush that is still running would send the first records of the next round early.
            drop(tokio::time::timeout(MAX_ROUND_TIME, self.flush()).await);
        }
        drop(round);
        match delivery.await {
            Ok(delivery) => self.result(topic, &delivery).await,
            Err(_) => AppendResult::Failed,
        }
    }

    /// Enqueues records for a topic. Call [`Self::flush`] to send them.
    fn enqueue(&self, topic: &str, records: Vec<LogRecord>) -> Arc<PendingDelivery> {
        let producer = self.producer.read();
        let delivery = PendingDelivery::new(&records, self.generation.load(Ordering::Acquire));
        let count = records.len();
        for (index, LogRecord { payload, time_ms, headers }) in records.into_iter().enumerate() {
            let record = BaseRecord::<(), [u8], _>::with_opaque_to(topic, Arc::clone(&delivery));
            let record = BaseRecord { timestamp: time_ms, headers, ..record };
            let sent = producer.as_ref().map(|producer| {
                producer.send(record.partition(0).payload(&payload)).map_err(|(error, _)| error)
            });
            match sent {
                Some(Ok(())) => continue,
                Some(Err(error)) => {
                    tracing::debug!(topic, %error, "the producer rejected a record");
                    delivery.fail(&error);
                }
                None => delivery.has_failed.store(true, Ordering::Release),
            }
            // Fail the remaining records too, so that the log has no gap.
            delivery.complete((count - index) as u64);
            break;
        }
        delivery
    }

    /// Starts sending the enqueued records. The returned task ends when the flush is complete.
    fn flush(self: &Arc<Self>) -> JoinHandle<()> {
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            if let Some(producer) = &*this.producer.read() {
                flush(producer);
            }
        })
    }

    /// Waits until the records are stored or have failed. Cancel safe: yes.
    ///
    /// If a topic rejects one record, librdkafka reports the same error for all records in flight.
    /// The reason is known only when the producer is replaced, so after a failure this method also
    /// waits for the replacement.
    async fn result(&self, topic: &str, delivery: &PendingDelivery) -> AppendResult {
        let result = delivery.wait().await;
        if result != AppendResult::Failed {
            return result;
        }
        // Allow a few polls for `serve_reports` to notice the fatal error.
        let deadline = Instant::now() + LAST_REPORTS_TIMEOUT + 4 * POLL_TIMEOUT;
        while self.generation.load(Ordering::Acquire) == delivery.generation
            && Instant::now() < deadline
        {
            tokio::time::sleep(POLL_TIMEOUT).await;
        }
        let is_rejected = self.rejection.lock().as_ref().is_some_and(|(generation, reason)| {
            *generation == delivery.generation && reason.contains(&format!(" {topic} ["))
        });
        if is_rejected { AppendResult::Rejected } else { AppendResult::Failed }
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
            if let Some((code, reason)) = fatal_error {
                tracing::info!(%code, reason, "replacing the failed producer of application logs");
                if is_rejection(&reason) {
                    let generation = self.generation.load(Ordering::Acquire);
                    *self.rejection.lock() = Some((generation, reason));
                }
                self.replace_producer();
            }
        }
        drop(self.producer.write().take());
    }

    /// Replaces the producer. The old producer's unsent records are discarded, so that they cannot
    /// arrive after records of the new one.
    fn replace_producer(&self) {
        let mut producer = self.producer.write();
        if let Some(old) = producer.take() {
            old.purge(PurgeConfig::default().queue().inflight());
            if let Err(error) = old.flush(LAST_REPORTS_TIMEOUT) {
                tracing::debug!(%error, "a replaced producer did not report all deliveries");
            }
        }
        self.generation.fetch_add(1, Ordering::AcqRel);
        match self.create_producer() {
            Ok(new) => *producer = Some(new),
            Err(error) => tracing::warn!(%error, "cannot replace the producer; will retry"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// IN-9: the strings are librdkafka's error messages.
    #[test]
    fn a_rejected_record_is_recognized_by_the_reason_of_the_fatal_error() {
        assert!(is_rejection(
            "ProduceRequest for t [0] with 1 message(s) failed: Broker: Message size too large \
             (broker 1): unable to satisfy gap-less guarantee"
        ));
        assert!(is_rejection(
            "ProduceRequest for t [0] with 1 message(s) failed: Broker: Message batch larger than \
             configured server segment size (broker 1): unable to satisfy gap-less guarantee"
        ));
        assert!(!is_rejection(
            "failed: Local: Timed out (broker 1): unable to satisfy gap-less guarantee"
        ));
    }
}
