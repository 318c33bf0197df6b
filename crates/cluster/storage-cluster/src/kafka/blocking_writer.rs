//! Writes records to Kafka, optionally in a transaction, and waits until they are durable.
//!
//! Only one node at a time may copy rows to the table topics, but a node that has lost this role
//! may not know it yet. So rows are copied in transactions, and each new writer first fences all
//! earlier ones (docs/decisions/019).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::KafkaError;
use rdkafka::message::{DeliveryResult, Message};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, ProducerContext};
use sluice_outbound::kafka::Watched;
use sluice_storage::StorageError;
use sluice_telemetry::fail_point;
use tokio::time::Instant;

use super::format::{RecordHeader, RecordKind};
use super::health::{KafkaHealth, log_line, unavailable};

/// How often a write checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for Kafka to initialize transactions, to commit one, or to make one visible.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a write checks whether its transaction is visible, and the timeout of one check.
const VISIBILITY_CHECK_INTERVAL: Duration = Duration::from_millis(5);
const VISIBILITY_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The offset of the last delivered record, by topic and partition.
type LastOffsets = BTreeMap<(String, i32), i64>;

/// Collects the outcomes of a producer's records.
struct BlockingDeliveryReports {
    /// The number of records that were not delivered.
    failed: Arc<AtomicU64>,
    last_offsets: Mutex<LastOffsets>,
    health: Arc<KafkaHealth>,
}

impl ClientContext for BlockingDeliveryReports {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        log_line(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.health.client_error(&error, reason);
    }
}

impl ProducerContext for BlockingDeliveryReports {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        match result {
            Ok(record) => {
                let partition = (record.topic().to_owned(), record.partition());
                self.last_offsets.lock().insert(partition, record.offset());
                self.health.clear_problem();
            }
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
    producer: Option<Watched<BaseProducer<BlockingDeliveryReports>>>,
}

impl BlockingWriter {
    pub(super) fn new(config: ClientConfig, health: Arc<KafkaHealth>) -> Self {
        Self { config, health, failed: Arc::default(), producer: None }
    }

    fn producer(&mut self) -> Result<&BaseProducer<BlockingDeliveryReports>, StorageError> {
        if self.producer.is_none() {
            let failed = Arc::clone(&self.failed);
            let health = Arc::clone(&self.health);
            let reports =
                BlockingDeliveryReports { failed, last_offsets: Mutex::default(), health };
            let producer = Watched::with_context(&self.config, reports)
                .map_err(|error| unavailable("cannot create a Kafka producer", &error))?;
            self.producer = Some(producer);
        }
        self.producer.as_deref().ok_or_else(|| StorageError::Unavailable("no producer".into()))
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
    fn discard_producer(&mut self, context: &str, error: &KafkaError) -> StorageError {
        self.producer = None;
        unavailable(context, error)
    }

    /// Writes all records and waits until they are durable, or until `cancelled` returns true.
    /// A transaction also waits until consumers can read them.
    ///
    /// After an error some of them may still be stored, so the caller must write all of them again.
    pub(super) fn write(
        &mut self,
        records: &[OutgoingRecord],
        cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        self.begin()?;
        self.send(records, cancelled)?;
        self.commit(cancelled)
    }

    /// The first step of [`Self::write`].
    pub(super) fn begin(&mut self) -> Result<(), StorageError> {
        if self.is_transactional()
            && let Err(error) = self.producer()?.begin_transaction()
        {
            return Err(self.discard_producer("cannot write rows", &error));
        }
        Ok(())
    }

    /// The second step, which can be repeated. Returns the last offset of each partition that the
    /// transaction has written to.
    pub(super) fn send(
        &mut self,
        records: &[OutgoingRecord],
        cancelled: &dyn Fn() -> bool,
    ) -> Result<LastOffsets, StorageError> {
        let failed = Arc::clone(&self.failed);
        let failed_before = failed.load(Ordering::Relaxed);
        let is_transactional = self.is_transactional();
        let producer = self.producer()?;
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
                let context = format!("cannot write to topic {}", record.topic);
                send_error = Some(unavailable(&context, &error));
                break;
            }
        }
        if is_transactional
            && records.iter().any(|record| record.header.kind == RecordKind::TableRow)
        {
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
            return Ok(producer.client().context().last_offsets.lock().clone());
        }
        // A record may have been lost, so this producer must not be reused (docs/decisions/020).
        self.producer = None;
        Err(send_error
            .unwrap_or_else(|| StorageError::Unavailable("Kafka did not confirm records".into())))
    }

    /// The last step.
    pub(super) fn commit(&mut self, cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        if !self.is_transactional() {
            return Ok(());
        }
        if let Err(error) = self.producer()?.commit_transaction(TRANSACTION_TIMEOUT) {
            return Err(self.discard_producer("cannot write rows", &error));
        }
        wait_until_visible(self.producer()?, cancelled)
    }
}

/// Waits until consumers can read the records of the transaction that was just committed.
///
/// Kafka's transaction coordinator confirms a commit before it writes the commit markers to the
/// partitions. If it fails in between, the records stay hidden until its successor writes them.
fn wait_until_visible(
    producer: &BaseProducer<BlockingDeliveryReports>,
    cancelled: &dyn Fn() -> bool,
) -> Result<(), StorageError> {
    let client = producer.client();
    let deadline = Instant::now() + TRANSACTION_TIMEOUT;
    let last_offsets = std::mem::take(&mut *client.context().last_offsets.lock());
    for ((topic, partition), last_offset) in last_offsets {
        // librdkafka's default isolation level is `read_committed`, even for a producer. So `end`
        // is the last stable offset, at which consumers stop.
        let watermarks = || client.fetch_watermarks(&topic, partition, VISIBILITY_CHECK_TIMEOUT);
        while !watermarks().is_ok_and(|(_, end)| end > last_offset) {
            if cancelled() || Instant::now() > deadline {
                return Err(StorageError::Unavailable(format!(
                    "committed rows are not readable yet in topic {topic}, partition {partition}"
                )));
            }
            std::thread::sleep(VISIBILITY_CHECK_INTERVAL);
        }
    }
    Ok(())
}
