//! Notices and reports records that Kafka has lost, as it can in a power cut.
//!
//! A run that has seen such records has a state that no other node can reach, so it must exit. A
//! run that only finds them missing reports that, and carries on.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_services::{
    LogId, LogReader, NewRecord, Read, ReadFrom, Record, RecordNumber, write,
};
use sluice_storage::{BoxFuture, LogOffset, StorageError};
use sluice_telemetry::clock::wall_ms;
use tokio::time::{sleep, timeout};

use crate::record::{Body, ControlRecord, Loss, encode};
use crate::run::Run;

const SEEN_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a run that must exit tries to tell the others.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the health check shows a loss.
const SHOWN_FOR_MS: u64 = 60 * 60 * 1000;

/// Notes in the control log how far this node's workers have read. A checkpoint can be much older,
/// and would not show that the records behind it are lost.
pub(crate) async fn note_seen(run: Arc<Run>) {
    loop {
        sleep(SEEN_INTERVAL).await;
        let newer = |log| {
            let read = *run.read.lock().get(&log)?;
            (read > run.state.lock().seen(log).0).then_some((log, read))
        };
        let seen: Vec<_> = run.logs_of(run.settings.run).into_iter().filter_map(newer).collect();
        if !seen.is_empty() {
            run.appender.announce(Body::Seen(seen));
        }
    }
}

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
             changes may be missing; the cause is a power cut or a damaged file (docs/cluster.md)"
        )
    })
}

/// Reports a record as lost if its log ends before it. A reader would notice that only at the next
/// append.
async fn check_end(run: Arc<Run>, log: LogId, (position, seen_by): (LogOffset, LogOffset)) {
    let bounds = run.services.logs.bounds(log).await;
    if bounds.is_ok_and(|bounds| bounds.end <= RecordNumber::at(position)) {
        report(&run, log, position, seen_by);
    }
}

/// A reader that handles [`Read::TailLost`] itself.
pub(crate) struct GuardedReader {
    run: Arc<Run>,
    log: LogId,
    reader: Box<dyn LogReader>,
    started_after: LogOffset,
    last_returned: Option<LogOffset>,
    /// A record ahead that a worker has seen, and the control position of that report.
    expected: Option<(LogOffset, LogOffset)>,
    must_exit: bool,
}

impl GuardedReader {
    pub(crate) fn new(run: &Arc<Run>, log: LogId, from: ReadFrom) -> Self {
        let started_after = match from {
            ReadFrom::After(position) => position,
            ReadFrom::Number(_) => LogOffset::ZERO,
        };
        let seen = run.state.lock().seen(log);
        let is_ahead = matches!(from, ReadFrom::After(start) if start < seen.0);
        if is_ahead {
            run.spawn("loss check", check_end(Arc::clone(run), log, seen));
        }
        let expected = is_ahead.then_some(seen);
        let (reader, run) = (run.services.logs.reader(log, from), Arc::clone(run));
        Self { run, log, reader, started_after, last_returned: None, expected, must_exit: false }
    }

    fn pass(&mut self, records: &[Record]) {
        let Some(last) = records.last().map(|record| record.position) else { return };
        self.last_returned = Some(last);
        self.run.read.lock().insert(self.log, last);
        if let Some((position, seen_by)) = self.expected.take_if(|(position, _)| *position <= last)
            && !records.iter().any(|record| record.position == position)
        {
            report(&self.run, self.log, position, seen_by);
        }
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
                Read::Records(records) => self.pass(records),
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
