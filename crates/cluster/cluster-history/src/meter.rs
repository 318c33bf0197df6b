//! Counts what this node adds to the logs, because Kafka tells its clients no sizes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sluice_cluster_services::{
    Bounds, LogId, LogReader, LogWriter, Logs, NewRecord, OnWritten, ReadFrom, RecordNumber, Topic,
};
use sluice_storage::{BoxFuture, StorageError};

/// What Kafka adds to a record that is alone in its batch.
const OVERHEAD_BYTES: usize = 70;

/// The topics whose records the history keeps.
pub(crate) const KEPT_TOPICS: [Topic; 5] =
    [Topic::Publish, Topic::Retained, Topic::Queue, Topic::Checkpoint, Topic::History];

/// All parts of a node must write through this.
pub struct MeteredLogs {
    logs: Arc<dyn Logs>,
    bytes: Arc<AtomicUsize>,
}

impl MeteredLogs {
    pub fn new(logs: Arc<dyn Logs>) -> Self {
        Self { logs, bytes: Arc::default() }
    }

    /// The growth of the [`KEPT_TOPICS`] since the last call.
    pub(crate) fn take_bytes(&self) -> u64 {
        self.bytes.swap(0, Ordering::Relaxed) as u64
    }
}

impl Logs for MeteredLogs {
    fn writer(&self, log: LogId) -> Arc<dyn LogWriter> {
        let writer = self.logs.writer(log);
        if !KEPT_TOPICS.contains(&log.topic) {
            return writer;
        }
        Arc::new(MeteredWriter { writer, bytes: Arc::clone(&self.bytes) })
    }

    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        self.logs.reader(log, from)
    }

    fn scanner(&self, log: LogId, from: RecordNumber) -> Box<dyn LogReader> {
        self.logs.scanner(log, from)
    }

    fn bounds(&self, log: LogId) -> BoxFuture<'_, Result<Bounds, StorageError>> {
        self.logs.bounds(log)
    }

    fn trim(&self, log: LogId, below: RecordNumber) -> BoxFuture<'_, Result<(), StorageError>> {
        self.logs.trim(log, below)
    }

    fn max_record_bytes(&self) -> usize {
        self.logs.max_record_bytes()
    }

    fn problem(&self) -> Option<String> {
        self.logs.problem()
    }

    fn throttled_until(&self) -> Option<tokio::time::Instant> {
        self.logs.throttled_until()
    }
}

struct MeteredWriter {
    writer: Arc<dyn LogWriter>,
    bytes: Arc<AtomicUsize>,
}

impl LogWriter for MeteredWriter {
    fn append(&self, record: NewRecord, on_written: OnWritten) {
        self.bytes.fetch_add(record.value.len() + OVERHEAD_BYTES, Ordering::Relaxed);
        self.writer.append(record, on_written);
    }

    fn has_failed(&self) -> bool {
        self.writer.has_failed()
    }
}
