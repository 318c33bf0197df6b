//! Reads ranges of old records, with a limited number of Kafka consumers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::Control;
use sluice_cluster_services::{LogId, LogReader, Logs, Read, Record, RecordNumber};
use sluice_storage::{HistoryError, StorageError};
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use crate::meter::KEPT_TOPICS;

/// One consumer serves one scan of every log, so this is the number of consumers. Further scans
/// wait.
const SCANS_PER_LOG: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The number of a record, and an index among the messages that were routed with it.
pub(crate) type Place = (RecordNumber, u32);

/// Limits a step that would otherwise wait through an outage.
pub(crate) async fn in_time<T>(
    log: LogId,
    step: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let timed_out = |_| StorageError::Unavailable(format!("timed out waiting for the log {log}"));
    tokio::time::timeout(TIMEOUT, step).await.map_err(timed_out)?
}

pub(crate) struct Scans {
    logs: Arc<dyn Logs>,
    permits: BTreeMap<LogId, Semaphore>,
    /// Kafka answers a node's queries in order. Behind a burst of them, the query by which the node
    /// checks its connection would time out, and the node would give up its clients.
    querying: Mutex<()>,
}

impl Scans {
    pub(crate) fn new(control: &Control) -> Self {
        let kept = KEPT_TOPICS.into_iter().flat_map(|topic| control.layout().logs(topic));
        Self {
            logs: Arc::clone(&control.services().logs),
            permits: kept.map(|log| (log, Semaphore::new(SCANS_PER_LOG))).collect(),
            querying: Mutex::new(()),
        }
    }

    pub(crate) async fn bounds(&self, log: LogId) -> Result<Range<RecordNumber>, StorageError> {
        let query = async {
            let _turn = self.querying.lock().await;
            self.logs.bounds(log).await
        };
        let bounds = in_time(log, query).await?;
        Ok(bounds.first..bounds.end)
    }

    pub(crate) async fn ends(&self, logs: Vec<LogId>) -> Result<Vec<RecordNumber>, StorageError> {
        let mut ends = Vec::new();
        for log in logs {
            ends.push(self.bounds(log).await?.end);
        }
        Ok(ends)
    }

    /// Drop one scan before opening the next, or two callers could wait for each other.
    pub(crate) async fn open(&self, log: LogId, numbers: Range<RecordNumber>) -> Scan<'_> {
        let _permit = self.permits[&log].acquire().await.expect("the semaphore is never closed");
        let reader = (!numbers.is_empty()).then(|| self.logs.scanner(log, numbers.start));
        Scan { log, reader, end: numbers.end, records: Vec::new().into_iter(), _permit }
    }

    /// Includes every record that was stored before the call.
    pub(crate) async fn open_from(
        &self,
        log: LogId,
        from: RecordNumber,
    ) -> Result<Scan<'_>, StorageError> {
        Ok(self.open(log, from..self.bounds(log).await?.end).await)
    }
}

pub(crate) struct Scan<'a> {
    log: LogId,
    reader: Option<Box<dyn LogReader>>,
    end: RecordNumber,
    records: std::vec::IntoIter<Record>,
    _permit: SemaphorePermit<'a>,
}

impl Scan<'_> {
    pub(crate) async fn next(&mut self) -> Result<Option<Record>, HistoryError> {
        loop {
            if let Some(record) = self.records.next() {
                return Ok((RecordNumber::at(record.position) < self.end).then_some(record));
            }
            self.reader.take_if(|reader| reader.next_number() >= self.end);
            let Some(reader) = &mut self.reader else { return Ok(None) };
            // A long scan must not hold up the others.
            tokio::task::yield_now().await;
            match in_time(self.log, reader.next()).await? {
                Read::Records(records) => self.records = records.into_iter(),
                Read::Trimmed | Read::TailLost => return Err(HistoryError::Gone),
            }
        }
    }
}
