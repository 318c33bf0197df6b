//! Writers that append all the time, and the oracle that compares their outcomes with Kafka's logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_services::{
    LogId, LogWriter, NewRecord, ReadFrom, Record, RecordNumber, WriteError, Written,
};
use sluice_storage_cluster::Kafka;
use tokio::runtime::Runtime;

use super::{wait_for, wait_until};
use crate::kafka_logs::read_through;

/// For each log. They take turns, so append `n` belongs to writer `n % WRITERS`.
const WRITERS: usize = 3;
/// For each log.
const MAX_PENDING: usize = 20;
const INTERVAL: Duration = Duration::from_millis(10);
pub(super) const RECORD_BYTES: usize = 200;

/// The appends to one log.
struct Appends {
    log: LogId,
    writers: [Arc<dyn LogWriter>; WRITERS],
    started: AtomicUsize,
    /// The index and outcome of each append, in the order of the callbacks.
    outcomes: Mutex<Vec<(usize, Written)>>,
}

impl Appends {
    fn value(&self, index: usize) -> String {
        format!("{:RECORD_BYTES$}", format!("{index} {}", self.log))
    }

    fn started(&self) -> usize {
        self.started.load(Ordering::Relaxed)
    }

    fn completed(&self) -> usize {
        self.outcomes.lock().len()
    }

    fn append(self: &Arc<Self>) {
        let (index, this) = (self.started.fetch_add(1, Ordering::Relaxed), Arc::clone(self));
        let on_written = Box::new(move |written| this.outcomes.lock().push((index, written)));
        self.writers[index % WRITERS].append(NewRecord::new(self.value(index)), on_written);
    }

    fn check(&self, records: &[Record]) {
        let (log, mut stored) = (self.log, BTreeMap::new());
        let mut next: [usize; WRITERS] = std::array::from_fn(|writer| writer);
        for record in records {
            let value = std::str::from_utf8(&record.value).unwrap();
            let index: usize = value.split(' ').next().unwrap().parse().unwrap();
            assert_eq!(value, self.value(index));
            assert_eq!(index, next[index % WRITERS], "{log} has a gap or a duplicate");
            next[index % WRITERS] += WRITERS;
            stored.insert(index, RecordNumber::at(record.position));
        }
        let mut has_failed = [false; WRITERS];
        for (turn, &(index, written)) in self.outcomes.lock().iter().enumerate() {
            assert_eq!(index, turn, "the callbacks of {log} are out of order");
            if written != Err(WriteError::InDoubt) {
                assert_eq!(stored.get(&index).copied(), written.ok(), "append {index} to {log}");
            }
            let had_failed = std::mem::replace(&mut has_failed[index % WRITERS], written.is_err());
            assert!(!had_failed || written.is_err(), "a failed writer of {log} continued");
        }
        assert_eq!(self.writers.each_ref().map(|writer| writer.has_failed()), has_failed, "{log}");
    }
}

pub(super) struct Load {
    logs: Vec<Arc<Appends>>,
    /// Dropping it ends the thread.
    running: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(kafka: &Kafka, logs: &[LogId]) -> Self {
        let appends = |&log: &LogId| {
            let writers = std::array::from_fn(|_| kafka.logs().writer(log));
            Arc::new(Appends { log, writers, started: 0.into(), outcomes: Mutex::default() })
        };
        let logs: Vec<_> = logs.iter().map(appends).collect();
        let (all, (running, stop)) = (logs.clone(), sync_channel(0));
        let thread = std::thread::spawn(move || {
            while stop.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let ready = all.iter().filter(|log| log.started() < log.completed() + MAX_PENDING);
                ready.for_each(Appends::append);
            }
        });
        Self { logs, running, thread }
    }

    /// Waits until every log has completed appends that began after this call, in several requests.
    #[track_caller]
    pub(super) fn advance(&self) {
        let goals: Vec<_> = self.logs.iter().map(|log| log.started() + MAX_PENDING).collect();
        for (appends, goal) in self.logs.iter().zip(goals) {
            wait_until(&format!("{} continues", appends.log), || appends.completed() > goal);
        }
    }

    pub(super) fn completed(&self) -> usize {
        self.logs.iter().map(|log| log.completed()).sum()
    }
}

/// Reads the logs through connections of its own.
pub(super) struct Oracle {
    kafka: Kafka,
    /// The first record of each log that no check has covered.
    unchecked: Mutex<BTreeMap<LogId, RecordNumber>>,
    runtime: Runtime,
}

impl Oracle {
    pub(super) fn new(kafka: Kafka) -> Self {
        Self { kafka, unchecked: Mutex::default(), runtime: Runtime::new().unwrap() }
    }

    /// Ends the load, checks the contract of `LogWriter`, and returns the failed appends.
    pub(super) fn check(&self, load: Load) -> Vec<(LogId, WriteError)> {
        drop(load.running);
        load.thread.join().unwrap();
        let mut failed = Vec::new();
        for appends in load.logs {
            wait_until("all appends complete", || appends.completed() == appends.started());
            let (log, end) = (appends.log, self.end(appends.log));
            let first = self.unchecked.lock().insert(log, end).unwrap_or(RecordNumber::FIRST);
            appends.check(&self.runtime.block_on(async {
                // A scanner starts sooner, but the control log has none.
                let mut reader = match log {
                    LogId::CONTROL => self.kafka.logs().reader(log, ReadFrom::Number(first)),
                    _ => self.kafka.logs().scanner(log, first),
                };
                read_through(&mut *reader, RecordNumber::new(end.get() - 1)).await
            }));
            failed.extend(appends.outcomes.lock().iter().filter_map(|it| Some((log, it.1.err()?))));
        }
        failed
    }

    /// Like [`Self::check`], for a load that must continue without any failure.
    #[track_caller]
    pub(super) fn expect_all_stored(&self, load: Load) {
        load.advance();
        assert_eq!(self.check(load).first(), None, "an append failed");
    }

    /// Waits until Kafka has stored a record whose append is still pending.
    pub(super) fn await_unconfirmed(&self, load: &Load) {
        wait_until("a record is stored, but not confirmed", || {
            load.logs.iter().any(|appends| {
                let first = self.unchecked.lock()[&appends.log];
                self.end(appends.log).get() - first.get() > appends.completed() as u64
            })
        });
    }

    pub(super) fn delete_records(&self, log: LogId) {
        let (logs, end) = (self.kafka.logs(), self.end(log));
        wait_for("the records are deleted", || self.runtime.block_on(logs.trim(log, end)).ok());
    }

    fn end(&self, log: LogId) -> RecordNumber {
        wait_for("the bounds", || self.runtime.block_on(self.kafka.logs().bounds(log)).ok()).end
    }
}
