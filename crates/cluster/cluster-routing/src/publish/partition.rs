//! Appends the batches of this node's publishers to one partition.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_cluster_services::{LogId, LogWriter, Logs, NewRecord, OnWritten, WriteError, Written};

/// Replaces a failed writer, but only after all its appends have completed. Otherwise, a client's
/// next message could be stored before its connection learns that the previous one is in doubt,
/// and overtake the retransmission.
///
/// The appends behind one that is in doubt count as in doubt too, which closes their connections.
/// After a rejection, these would continue, although the client may never have received it.
pub(super) struct PartitionWriter {
    logs: Arc<dyn Logs>,
    log: LogId,
    writer: Mutex<Arc<dyn LogWriter>>,
    pending: Arc<Mutex<Pending>>,
}

/// The appends of the current writer.
#[derive(Default)]
struct Pending {
    count: usize,
    has_doubt: bool,
    /// These came after a failure, and fail together with the last counted append.
    late: Vec<OnWritten>,
}

impl Pending {
    fn outcome(&mut self, written: Written) -> Written {
        self.has_doubt |= written == Err(WriteError::InDoubt);
        written.map_err(|error| if self.has_doubt { WriteError::InDoubt } else { error })
    }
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
        // A record that is too large would also fail the appends of other clients.
        if record.value.len() > self.logs.max_record_bytes() {
            return on_written(Err(WriteError::NotStored));
        }
        let (mut writer, mut pending) = (self.writer.lock(), self.pending.lock());
        if writer.has_failed() {
            if pending.count > 0 {
                return pending.late.push(Box::new(on_written));
            }
            (*writer, pending.has_doubt) = (self.logs.writer(self.log), false);
        }
        pending.count += 1;
        drop(pending);
        let pending = Arc::clone(&self.pending);
        let complete = move |written| {
            let written = pending.lock().outcome(written);
            on_written(written);
            finish_one(&pending);
        };
        writer.append(record, Box::new(complete));
    }
}

fn finish_one(pending: &Mutex<Pending>) {
    loop {
        let mut state = pending.lock();
        if state.count > 1 || state.late.is_empty() {
            state.count -= 1;
            return;
        }
        let failure = state.outcome(Err(WriteError::NotStored));
        let late = std::mem::take(&mut state.late);
        drop(state);
        late.into_iter().for_each(|on_written| on_written(failure));
    }
}
