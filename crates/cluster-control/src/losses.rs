//! Notices and reports records that Kafka has lost, as it can in a power cut.
//!
//! A run that has seen such records has a state that no other node can reach, so it must exit. A
//! run that only finds them missing reports that, and carries on.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_services::{LogId, LogReader, NewRecord, Read, ReadFrom, RecordNumber, write};
use sluice_storage::{BoxFuture, LogOffset, StorageError};
use sluice_telemetry::clock::wall_ms;
use tokio::time::{sleep, timeout};

use crate::record::{Body, ControlRecord, Loss, encode};
use crate::run::Run;

const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a run that must exit tries to tell the others.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the health check shows a loss.
const SHOWN_FOR_MS: u64 = 60 * 60 * 1000;

/// Reports a loss in the background. The arguments are those of a [`Loss`].
pub(crate) fn report(run: &Arc<Run>, log: LogId, position: LogOffset, seen_by: LogOffset) {
    if !run.state.lock().may_be_lost(log, position) {
        run.spawn("loss report", store_report(Arc::clone(run), log, position, seen_by));
    }
}

async fn store_report(run: Arc<Run>, log: LogId, position: LogOffset, seen_by: LogOffset) {
    let body = Body::Lost(Loss { log, position, seen_by, found_at_ms: wall_ms() });
    // This bypasses the appender, because this run may never read the control log again.
    let record =
        NewRecord::new(encode(&ControlRecord { run: run.settings.run, sequence: 0, body }));
    while write(&*run.services.logs.writer(LogId::CONTROL), record.clone()).await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
}

pub(crate) fn exit_reason(log: LogId) -> String {
    format!("Kafka has lost the newest records of the log {log}, and this node may have used them")
}

pub(crate) fn is_recent(loss: &Loss) -> bool {
    wall_ms().saturating_sub(loss.found_at_ms) < SHOWN_FOR_MS
}

/// Describes the recent losses, for the health check.
pub(crate) fn describe(run: &Run) -> Option<String> {
    let state = run.state.lock();
    let recent = state.losses().filter(|loss| is_recent(loss));
    let logs = recent.map(|loss| loss.log.to_string()).collect::<Vec<_>>().join(", ");
    (!logs.is_empty()).then(|| {
        format!(
            "Kafka has lost records that it had confirmed (logs: {logs}), so earlier messages or \
             changes may be missing; see docs/cluster.md for settings that survive a power cut"
        )
    })
}

/// A reader that handles [`Read::TailLost`] itself.
pub(crate) struct GuardedReader {
    run: Arc<Run>,
    log: LogId,
    reader: Box<dyn LogReader>,
    started_after: LogOffset,
    last_returned: Option<LogOffset>,
    must_exit: bool,
}

impl GuardedReader {
    pub(crate) fn new(run: &Arc<Run>, log: LogId, from: ReadFrom) -> Self {
        let started_after = match from {
            ReadFrom::After(position) => position,
            ReadFrom::Number(_) => LogOffset::ZERO,
        };
        let (reader, run) = (run.services.logs.reader(log, from), Arc::clone(run));
        Self { run, log, reader, started_after, last_returned: None, must_exit: false }
    }

    fn handle_lost_tail(&mut self) {
        let (run, log) = (Arc::clone(&self.run), self.log);
        let Some(position) = self.last_returned else {
            return report(&run, log, self.started_after, self.start_recorded_at());
        };
        self.must_exit = true;
        self.run.spawn("loss report", async move {
            let report = store_report(Arc::clone(&run), log, position, run.position());
            // Without the report, the next reader of this log makes one.
            timeout(LAST_REPORT_TIMEOUT, report).await.ok();
            run.fence(&exit_reason(log));
        });
    }

    /// The control position of the checkpoint that this reader started from, or zero. The lost
    /// records still existed then.
    fn start_recorded_at(&self) -> LogOffset {
        let state = self.run.state.lock();
        let mut all = state.checkpoints(self.log).into_iter().flat_map(|all| all.newest_first());
        let start = all.rfind(|checkpoint| checkpoint.stored.position == self.started_after);
        start.map_or(LogOffset::ZERO, |checkpoint| checkpoint.recorded)
    }
}

impl LogReader for GuardedReader {
    fn next(&mut self) -> BoxFuture<'_, Result<Read, StorageError>> {
        Box::pin(async move {
            if self.must_exit {
                return std::future::pending().await;
            }
            let read = self.reader.next().await?;
            match &read {
                Read::Records(records) => {
                    let last = records.last().map(|record| record.position);
                    self.last_returned = last.or(self.last_returned);
                }
                Read::TailLost => {
                    self.handle_lost_tail();
                    return Ok(Read::Records(Vec::new()));
                }
                Read::Trimmed => {}
            }
            Ok(read)
        })
    }

    fn next_number(&self) -> RecordNumber {
        self.reader.next_number()
    }

    fn known_end(&self) -> RecordNumber {
        self.reader.known_end()
    }
}
