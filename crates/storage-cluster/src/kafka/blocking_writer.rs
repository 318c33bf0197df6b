//! Writes records to Kafka, optionally in a transaction, and waits until they are durable.
//!
//! The dispatcher's commits and the heartbeats need no transactions, because each node writes only
//! its own. Only one node at a time may copy rows to the table topics, but a node that has lost
//! this role may not know it yet. So rows are copied in transactions, and each new writer first
//! fences all earlier ones (docs/decisions/019).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::KafkaError;
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, ProducerContext};
use sluice_storage::StorageError;
use sluice_telemetry::fail_point;

use super::format::RecordHeader;
use super::health::{KafkaHealth, log_line, unavailable};

/// How often a write checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for Kafka to initialize transactions, or to commit one.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Counts records that were not delivered.
struct DeliveryFailureCounter {
    failed: Arc<AtomicU64>,
    health: Arc<KafkaHealth>,
}

impl ClientContext for DeliveryFailureCounter {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        log_line(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.health.client_error(&error, reason);
    }
}

impl ProducerContext for DeliveryFailureCounter {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        match result {
            Ok(_) => self.health.clear_problem(),
            Err((error, _)) => {
                tracing::debug!(%error, "a record was not delivered to Kafka");
                self.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// A record to write.
pub(super) struct OutgoingRecord {
    pub(super) topic: String,
    pub(super) partition: u32,
    pub(super) key: Bytes,
    /// `None` is a tombstone, which deletes the key from a compacted topic.
    pub(super) payload: Option<Vec<u8>>,
    pub(super) header: RecordHeader,
}

/// A producer for one thread. It uses transactions if its configuration has a `transactional.id`.
pub(super) struct BlockingWriter {
    config: ClientConfig,
    health: Arc<KafkaHealth>,
    failed: Arc<AtomicU64>,
    /// Created when it is needed, and again after each error.
    producer: Option<BaseProducer<DeliveryFailureCounter>>,
}

impl BlockingWriter {
    pub(super) fn new(config: ClientConfig, health: Arc<KafkaHealth>) -> Self {
        Self { config, health, failed: Arc::default(), producer: None }
    }

    fn producer(&mut self) -> Result<&BaseProducer<DeliveryFailureCounter>, StorageError> {
        if self.producer.is_none() {
            let failed = Arc::clone(&self.failed);
            let counter = DeliveryFailureCounter { failed, health: Arc::clone(&self.health) };
            let producer = BaseProducer::from_config_and_context(&self.config, counter)
                .map_err(|error| unavailable("cannot create a Kafka producer", &error))?;
            self.producer = Some(producer);
        }
        self.producer.as_ref().ok_or_else(|| StorageError::Unavailable("no producer".into()))
    }

    /// Fences all earlier writers with the same `transactional.id`. Does nothing and returns
    /// `false` if this writer has already done so and has had no error since.
    pub(super) fn fence_others(&mut self) -> Result<bool, StorageError> {
        if self.producer.is_some() {
            return Ok(false);
        }
        let initialized = self.producer()?.init_transactions(TRANSACTION_TIMEOUT);
        initialized.map_err(|error| {
            self.discard_producer("cannot initialize Kafka transactions", &error)
        })?;
        Ok(true)
    }

    fn is_transactional(&self) -> bool {
        self.config.get("transactional.id").is_some()
    }

    /// Drops the producer after an error, and converts the error. The next writer to call
    /// `fence_others` aborts any transaction left open.
    fn discard_producer(&mut self, what: &str, error: &KafkaError) -> StorageError {
        self.producer = None;
        unavailable(what, error)
    }

    /// Writes all records and waits until they are durable, or until `cancelled` returns true.
    /// After an error some of them may still be stored, so the caller must write all of them again.
    pub(super) fn write(
        &mut self,
        records: &[OutgoingRecord],
        cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        let failed = Arc::clone(&self.failed);
        let failed_before = failed.load(Ordering::Relaxed);
        let is_transactional = self.is_transactional();
        let producer = self.producer()?;
        if is_transactional && let Err(error) = producer.begin_transaction() {
            return Err(self.discard_producer("cannot write rows", &error));
        }
        let mut send_error = None;
        for record in records {
            let base_record: BaseRecord<'_, [u8], [u8]> = BaseRecord {
                topic: &record.topic,
                partition: Some(record.partition as i32),
                payload: record.payload.as_deref(),
                key: Some(&record.key),
                timestamp: None,
                headers: Some(record.header.to_headers()),
                delivery_opaque: (),
            };
            if let Err((error, _)) = producer.send(base_record) {
                let what = format!("cannot write to topic {}", record.topic);
                send_error = Some(unavailable(&what, &error));
                break;
            }
        }
        if is_transactional {
            fail_point::hit("rows.sent");
        }
        while producer.in_flight_count() > 0 && !cancelled() {
            // Sends lingering records at once. A timeout is not an error here.
            drop(producer.flush(CANCEL_CHECK_INTERVAL));
        }
        let is_complete = send_error.is_none()
            && failed.load(Ordering::Relaxed) == failed_before
            && producer.in_flight_count() == 0;
        if is_complete {
            if is_transactional && let Err(error) = producer.commit_transaction(TRANSACTION_TIMEOUT)
            {
                return Err(self.discard_producer("cannot write rows", &error));
            }
            return Ok(());
        }
        // A record may have been lost, so this producer must not be reused (docs/decisions/020).
        self.producer = None;
        Err(send_error
            .unwrap_or_else(|| StorageError::Unavailable("Kafka did not confirm records".into())))
    }
}
