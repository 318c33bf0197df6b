//! Writes this run's control records. A record is complete once this node has applied it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_services::{LogId, LogWriter, Logs, NewRecord, WriteError, Written};
use sluice_storage::{
    AppendCallback, AppendOutcome, LogOffset, RunId, StorageError, pending_append,
};
use sluice_telemetry::clock::wall_ms;
use tokio::time::Instant;

use crate::record::{Body, ControlRecord, LEVEL, encode};
use crate::watched::Watched;

/// Further records are refused while this much waits.
const MAX_PENDING_BYTES: usize = 64 << 20;
/// A record that is not read back within this time is in doubt.
const READ_BACK_TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) struct Appender {
    logs: Arc<dyn Logs>,
    run: RunId,
    stream: Watched<Stream>,
    /// Held while callbacks run, so that they run in order.
    completing: Mutex<()>,
    /// This node has read every record that was stored before this time.
    current_at: Mutex<Instant>,
}

/// All numbers are sequence numbers of this run's records.
#[derive(Default)]
struct Stream {
    /// `None` when the run has ended.
    writer: Option<Arc<dyn LogWriter>>,
    appended: u64,
    read: u64,
    /// The position at which `read` was read.
    read_at: LogOffset,
    /// Somebody waits until this record is read, or a later one.
    awaited: u64,
    last_probe: u64,
    /// A record that is not read yet, and when it was appended.
    timed: Option<(u64, Instant)>,
    pending: BTreeMap<u64, Pending>,
    pending_bytes: usize,
}

struct Pending {
    callback: Arc<dyn AppendCallback>,
    append_id: u64,
    bytes: usize,
    since: Instant,
    outcome: Option<AppendOutcome>,
}

impl Appender {
    pub(crate) fn new(logs: Arc<dyn Logs>, run: RunId) -> Arc<Self> {
        let stream = Stream { writer: Some(logs.writer(LogId::CONTROL)), ..Stream::default() };
        let (completing, current_at) = (Mutex::new(()), Mutex::new(Instant::now()));
        Arc::new(Self { logs, run, stream: Watched::new(stream), completing, current_at })
    }

    /// Appends a record that the caller repeats until it sees the effect.
    pub(crate) fn announce(self: &Arc<Self>, body: Body) {
        self.append(&mut self.stream.borrow(), body);
    }

    /// The outcome is `NotStored` also if the record is in the log, but does not count.
    pub(crate) fn put(
        self: &Arc<Self>,
        body: Body,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let mut stream = self.stream.borrow();
        if stream.pending_bytes < MAX_PENDING_BYTES
            && let Some(bytes) = self.append(&mut stream, body)
        {
            let (sequence, since) = (stream.appended, Instant::now());
            let pending = Pending { callback, append_id, bytes, since, outcome: None };
            stream.pending.insert(sequence, pending);
            stream.pending_bytes += bytes;
        } else {
            drop(stream);
            callback.on_complete(append_id, AppendOutcome::NotStored);
        }
    }

    /// Appends a record, and waits until it has taken effect on this node.
    pub(crate) async fn submit(self: &Arc<Self>, body: Body) -> Result<(), StorageError> {
        let (callback, mut pending) = pending_append();
        self.put(body, callback, 0);
        match pending.outcome().await {
            AppendOutcome::Stored(_) => Ok(()),
            AppendOutcome::NotStored => Err(WriteError::NotStored.into()),
            AppendOutcome::InDoubt => Err(WriteError::InDoubt.into()),
        }
    }

    /// See [`Control::read_back`](crate::Control::read_back).
    pub(crate) fn read_back(
        self: &Arc<Self>,
    ) -> impl Future<Output = Result<LogOffset, StorageError>> + Send + use<> {
        let mut stream = self.stream.borrow();
        let awaited = stream.appended + 1;
        stream.awaited = awaited;
        self.probe_if_awaited(&mut stream);
        let outcome = move |stream: &Stream| match stream.writer {
            Some(_) => (stream.read >= awaited).then_some(Ok(stream.read_at)),
            None => Some(Err(StorageError::Fenced)),
        };
        let this = Arc::clone(self);
        async move { this.stream.wait_for(outcome).await }
    }

    /// At most one probe is on its way. If it is lost, the next heartbeat takes its place.
    fn probe_if_awaited(self: &Arc<Self>, stream: &mut Stream) {
        if stream.awaited > stream.appended && stream.read >= stream.last_probe {
            self.append(stream, Body::Probe);
            stream.last_probe = stream.appended;
        }
    }

    /// Returns the size of the record, or `None` if it is too large or the run has ended.
    fn append(self: &Arc<Self>, stream: &mut Stream, body: Body) -> Option<usize> {
        let writer = stream.writer.as_mut()?;
        let sequence = stream.appended + 1;
        let value = encode(&(ControlRecord { run: self.run, sequence, body }, wall_ms(), LEVEL));
        let bytes = Some(value.len()).filter(|bytes| *bytes <= self.logs.max_record_bytes())?;
        if writer.has_failed() {
            *writer = self.logs.writer(LogId::CONTROL);
        }
        let this = Arc::downgrade(self);
        let on_written = move |written: Written| {
            let outcome = match written {
                Ok(_) => return,
                Err(WriteError::NotStored) => AppendOutcome::NotStored,
                Err(WriteError::InDoubt) => AppendOutcome::InDoubt,
            };
            if let Some(this) = this.upgrade() {
                this.complete(sequence, outcome);
            }
        };
        stream.timed.get_or_insert_with(|| (sequence, Instant::now()));
        writer.append(NewRecord::new(value), Box::new(on_written));
        stream.appended = sequence;
        Some(bytes)
    }

    /// The sequence number of the last record that was appended.
    pub(crate) fn appended(&self) -> u64 {
        self.stream.borrow().appended
    }

    /// The highest sequence number that was read back.
    pub(crate) fn read(&self) -> u64 {
        self.stream.borrow().read
    }

    pub(crate) fn current_at(&self) -> Instant {
        *self.current_at.lock()
    }

    /// This node has applied the log up to `position`, including its own record `sequence`.
    pub(crate) fn set_read(self: &Arc<Self>, sequence: u64, position: LogOffset) {
        self.stream.change(|stream| {
            (stream.read, stream.read_at) = (stream.read.max(sequence), position);
            if let Some((_, appended)) = stream.timed.take_if(|(timed, _)| *timed <= sequence) {
                *self.current_at.lock() = appended;
            }
            self.probe_if_awaited(stream);
        });
    }

    pub(crate) fn complete(&self, sequence: u64, outcome: AppendOutcome) {
        if let Some(pending) = self.stream.borrow().pending.get_mut(&sequence) {
            pending.outcome.get_or_insert(outcome);
        }
        self.run_callbacks();
    }

    /// Completes the oldest records that have an outcome, or have waited for too long.
    pub(crate) fn run_callbacks(&self) {
        let _in_order = self.completing.lock();
        while let Some(Pending { callback, append_id, outcome, .. }) = self.pop_finished() {
            callback.on_complete(append_id, outcome.unwrap_or(AppendOutcome::InDoubt));
        }
    }

    fn pop_finished(&self) -> Option<Pending> {
        let stream = &mut *self.stream.borrow();
        let oldest = stream.pending.first_entry()?;
        let Pending { outcome, since, bytes, .. } = oldest.get();
        if outcome.is_none() && stream.writer.is_some() && since.elapsed() < READ_BACK_TIMEOUT {
            return None;
        }
        stream.pending_bytes -= bytes;
        Some(oldest.remove())
    }

    pub(crate) fn close(&self) {
        self.stream.change(|stream| stream.writer.take());
        self.run_callbacks();
    }
}
