//! Appends the batches of this node's publishers to one partition.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_cluster_services::{LogId, LogWriter, Logs, NewRecord, WriteError, Written};

/// Replaces a failed writer, but only after all its appends have completed. Otherwise, a client's
/// next message could be stored before its connection learns that the previous one is in doubt,
/// and overtake the retransmission.
pub(super) struct PartitionWriter {
    logs: Arc<dyn Logs>,
    log: LogId,
    writer: Mutex<Arc<dyn LogWriter>>,
    /// Each pending append holds a clone.
    pending: Arc<()>,
}

impl PartitionWriter {
    pub(super) fn new(logs: &Arc<dyn Logs>, log: LogId) -> Self {
        let writer = Mutex::new(logs.writer(log));
        Self { logs: Arc::clone(logs), log, writer, pending: Arc::default() }
    }

    pub(super) fn append(
        &self,
        record: NewRecord,
        on_written: impl FnOnce(Written) + Send + 'static,
    ) {
        let mut writer = self.writer.lock();
        if writer.has_failed() && Arc::strong_count(&self.pending) == 1 {
            *writer = self.logs.writer(self.log);
        }
        // A record that is too large would also fail the appends of other clients.
        if writer.has_failed() || record.value.len() > self.logs.max_record_bytes() {
            drop(writer);
            return on_written(Err(WriteError::NotStored));
        }
        let pending = Arc::clone(&self.pending);
        let complete = move |written| {
            on_written(written);
            drop(pending);
        };
        writer.append(record, Box::new(complete));
    }
}
