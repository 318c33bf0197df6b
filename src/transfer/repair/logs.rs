//! Logs that consist of Kafka's readable records, followed by those that this process appends. The
//! appended ones go to a temporary file, and need 16 bytes of memory each.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::ready;
use sluice_cluster_control::Watched;
use sluice_cluster_services::{
    Bounds, LogId, LogReader, LogWriter, Logs, NewRecord, OnWritten, Read, ReadFrom, Record,
    RecordNumber, Topic,
};
use sluice_storage::{BoxFuture, LogOffset, StorageError};
use sluice_storage_cluster::kafka::DamagedKafka;
use sluice_telemetry::task;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

/// Appended records follow all of Kafka's. A split partition adds its parent's position to theirs.
const LOCAL_TERM: u32 = 1 << 19;
/// Above the largest MQTT packet, so that no copy is dropped as too large.
const MAX_RECORD_BYTES: usize = 1 << 30;
const EMPTY: Bounds = Bounds { first: RecordNumber::FIRST, end: RecordNumber::FIRST };

#[derive(Clone)]
pub(super) struct PrivateLogs(Arc<Shared>);

struct Shared {
    kafka: Arc<DamagedKafka>,
    /// What Kafka had at the start. A repair needs neither the downlink nor the history.
    stored: BTreeMap<LogId, Bounds>,
    file: Scratch,
    appended: Watched<Appended>,
    failure: Watched<Option<String>>,
}

/// A temporary file, which is encrypted if the backup is.
pub(super) type Scratch = Box<dyn FileExt + Send + Sync>;

#[derive(Default)]
struct Appended {
    file_bytes: u64,
    /// The offset and the length of each value in the file.
    records: BTreeMap<LogId, Vec<(u64, usize)>>,
    /// Each writer limits its own.
    to_complete: Vec<(OnWritten, RecordNumber)>,
}

impl PrivateLogs {
    /// Blocks.
    pub(super) fn open(kafka: &Arc<DamagedKafka>, file: Scratch) -> Result<Self, StorageError> {
        let mut stored = BTreeMap::new();
        for topic in Topic::ALL {
            if !matches!(topic, Topic::Downlink | Topic::History) {
                for log in (0..kafka.partitions(topic)?).map(|number| topic.partition(number)) {
                    stored.insert(log, kafka.bounds(log)?);
                }
            }
        }
        let (kafka, (appended, failure)) = (Arc::clone(kafka), Default::default());
        let logs = Self(Arc::new(Shared { kafka, stored, file, appended, failure }));
        task::spawn_essential("local appends", logs.clone().complete_appends());
        Ok(logs)
    }

    /// Waits until Kafka or the file has failed. Readers and writers then stand still, so that
    /// nobody takes the failure for damage, or retries forever. Cancel safe: yes.
    pub(super) async fn failed(&self) -> String {
        self.0.failure.wait_for(Clone::clone).await
    }

    /// Whether a node has written to the control log since the start. Blocks.
    pub(super) fn is_outdated(&self) -> Result<bool, StorageError> {
        Ok(self.0.kafka.bounds(LogId::CONTROL)?.end != self.stored(LogId::CONTROL).end)
    }

    fn fail(&self, reason: String) {
        self.0.failure.change(|first| _ = first.get_or_insert(reason));
    }

    fn stored(&self, log: LogId) -> Bounds {
        self.0.stored.get(&log).copied().unwrap_or(EMPTY)
    }

    fn end(&self, log: LogId, appended: &Appended) -> RecordNumber {
        let count = appended.records.get(&log).map_or(0, Vec::len);
        RecordNumber::new(self.stored(log).end.get() + count as u64)
    }

    async fn complete_appends(self) {
        loop {
            self.0.appended.wait_for(|appended| appended.to_complete.first().map(|_| ())).await;
            let due = std::mem::take(&mut self.0.appended.borrow().to_complete);
            due.into_iter().for_each(|(on_written, number)| on_written(Ok(number)));
        }
    }
}

fn file_failed(error: io::Error) -> String {
    format!("cannot use a temporary file: {error}")
}

impl Logs for PrivateLogs {
    fn writer(&self, log: LogId) -> Arc<dyn LogWriter> {
        Arc::new(Writer { logs: self.clone(), log })
    }

    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        let Bounds { first, end } = self.stored(log);
        let (after, next) = match from {
            ReadFrom::Number(number) => (LogOffset::ZERO, number),
            ReadFrom::After(after) => match RecordNumber::at(after) {
                last if last < first || last.in_term(LOCAL_TERM) == Some(after) => {
                    (after, last.next())
                }
                // Read this record again, to see whether Kafka has lost it.
                last if last < end => (after, last),
                _ => (after, first),
            },
        };
        let (logs, last, fetch) = (self.clone(), LogOffset::ZERO, None);
        Box::new(Reader { logs, log, after, next, last, has_read: false, fetch })
    }

    fn scanner(&self, log: LogId, from: RecordNumber) -> Box<dyn LogReader> {
        self.reader(log, ReadFrom::Number(from))
    }

    fn bounds(&self, log: LogId) -> BoxFuture<'_, Result<Bounds, StorageError>> {
        // A dispatcher would pass over deleted records by itself, and they would not be listed.
        let is_routed = matches!(log.topic, Topic::Publish | Topic::Retained);
        let first = if is_routed { RecordNumber::FIRST } else { self.stored(log).first };
        Box::pin(ready(Ok(Bounds { first, end: self.end(log, &self.0.appended.borrow()) })))
    }

    fn trim(&self, _: LogId, _: RecordNumber) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(ready(Ok(())))
    }

    fn max_record_bytes(&self) -> usize {
        MAX_RECORD_BYTES
    }

    fn problem(&self) -> Option<String> {
        None
    }

    fn throttled_until(&self) -> Option<Instant> {
        None
    }
}

struct Writer {
    logs: PrivateLogs,
    log: LogId,
}

impl LogWriter for Writer {
    /// Only queue owners write keys.
    fn append(&self, NewRecord { value, .. }: NewRecord, on_written: OnWritten) {
        let Self { logs, log } = self;
        let written = logs.0.appended.change(|appended| {
            logs.0.file.write_all_at(&value, appended.file_bytes)?;
            appended.to_complete.push((on_written, logs.end(*log, appended)));
            appended.records.entry(*log).or_default().push((appended.file_bytes, value.len()));
            appended.file_bytes += value.len() as u64;
            Ok(())
        });
        written.unwrap_or_else(|error| logs.fail(file_failed(error)));
    }

    fn has_failed(&self) -> bool {
        false
    }
}

type Page = (Vec<Record>, RecordNumber);

struct Reader {
    logs: PrivateLogs,
    log: LogId,
    /// Only records above this position are returned.
    after: LogOffset,
    next: RecordNumber,
    /// The position of the last record from Kafka.
    last: LogOffset,
    has_read: bool,
    /// Kept here, because the caller may cancel a read.
    fetch: Option<JoinHandle<Result<Page, StorageError>>>,
}

impl Reader {
    async fn read_stored(&mut self) -> Result<Vec<Record>, String> {
        let (log, from, bounds) = (self.log, self.next, self.logs.stored(self.log));
        let kafka = Arc::clone(&self.logs.0.kafka);
        let start = || spawn_blocking(move || kafka.read_log(log, from, bounds));
        let fetched = self.fetch.get_or_insert_with(start).await;
        self.fetch = None;
        let (mut records, next) =
            fetched.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let found = records.first().map(|record| record.position);
        let is_replaced = found.is_some_and(|found| {
            RecordNumber::at(found) == RecordNumber::at(self.after) && found != self.after
        });
        if !std::mem::replace(&mut self.has_read, true) && is_replaced {
            // Kafka has lost its tail, so later records can have lower numbers.
            self.next = bounds.first;
            return Ok(Vec::new());
        }
        for Record { position, .. } in &records {
            // Dispatchers' output for all later records would count as repeated.
            if std::mem::replace(&mut self.last, *position) > *position
                || Some(*position) >= RecordNumber::FIRST.in_term(LOCAL_TERM)
            {
                let offset = RecordNumber::at(*position).get() - 1;
                return Err(format!("the log {log} has a wrong leader epoch near offset {offset}"));
            }
        }
        self.next = next;
        records.retain(|record| record.position > self.after);
        Ok(records)
    }

    async fn read_appended(&mut self) -> Result<Vec<Record>, String> {
        tokio::task::coop::consume_budget().await;
        let (log, index) = (self.log, self.next.get() - self.logs.stored(self.log).end.get());
        let find = |appended: &Appended| appended.records.get(&log)?.get(index as usize).copied();
        let (offset, length) = self.logs.0.appended.wait_for(find).await;
        let mut value = vec![0; length];
        self.logs.0.file.read_exact_at(&mut value, offset).map_err(file_failed)?;
        let position = self.next.in_term(LOCAL_TERM).ok_or("a log has too many records")?;
        self.next = self.next.next();
        Ok(vec![Record { position, key: Bytes::new(), value: value.into() }])
    }
}

impl LogReader for Reader {
    fn next(&mut self) -> BoxFuture<'_, Result<Read, StorageError>> {
        Box::pin(async move {
            let read = match self.next < self.logs.stored(self.log).end {
                true => self.read_stored().await,
                false => self.read_appended().await,
            };
            match read {
                Ok(records) => return Ok(Read::Records(records)),
                Err(reason) => self.logs.fail(reason),
            }
            std::future::pending().await
        })
    }

    fn next_number(&self) -> RecordNumber {
        self.next
    }

    fn known_end(&self) -> RecordNumber {
        self.logs.stored(self.log).end.max(self.next)
    }
}
