//! Reads the commits, the tables and the log.
//!
//! The old log is the control log. A record of format 1 has its header in place of a key, and its
//! position in format 1 is its [`RecordNumber`].

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use sluice_cluster_services::{LogId, LogReader, Logs, Read, ReadFrom, Record, RecordNumber};
use sluice_storage::{LogOffset, StorageError, Table};
use sluice_storage_cluster::Kafka;
use sluice_storage_cluster::kafka::EarlierTopics;

use crate::format_1::commit::Commit;
use crate::format_1::record::OldRecord;

/// The key in the state topic which says that all steps are done.
const CONVERTED: &str = "converted/1";

/// The position and value of each key's newest row, including deletions.
pub(crate) type Rows = BTreeMap<Bytes, (LogOffset, Option<Bytes>)>;

pub(crate) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let joined = tokio::task::spawn_blocking(call).await;
    joined.map_err(|error| StorageError::Rejected(format!("the conversion has failed: {error}")))?
}

/// The commit at which the tail begins, or `None` if the cluster is converted.
pub(crate) async fn unconverted_commit(kafka: &Kafka) -> Result<Option<Commit>, StorageError> {
    let settings = kafka.settings();
    let prefix =
        format!("commit/{}/{}/0/", settings.consumer_name, settings.config.topics.log.name);
    let topics = EarlierTopics::new(settings);
    blocking(move || {
        let mut state = BTreeMap::new();
        topics.scan_state(&mut |key, _, value| {
            state.insert(String::from_utf8_lossy(key).into_owned(), value);
        })?;
        if state.contains_key(CONVERTED) {
            return Ok(None);
        }
        let mut commits = BTreeMap::new();
        for (key, value) in state {
            if let Some((node, value)) = key.strip_prefix(&prefix).zip(value) {
                commits.insert(node.to_owned(), Commit::decode(&value)?);
            }
        }
        Ok(Some(Commit::oldest(&commits)))
    })
    .await
}

pub(crate) async fn mark_converted(kafka: &Kafka) -> Result<(), StorageError> {
    let topics = EarlierTopics::new(kafka.settings());
    blocking(move || topics.mark(CONVERTED)).await
}

pub(crate) async fn rows(kafka: &Kafka, table: Table) -> Result<Rows, StorageError> {
    let topics = EarlierTopics::new(kafka.settings());
    blocking(move || {
        let mut rows = Rows::new();
        topics.scan_table(table, &mut |key, position, value| {
            let newest = rows.entry(Bytes::copy_from_slice(key)).or_default();
            if newest.0 <= position {
                *newest = (position, value);
            }
        })?;
        Ok(rows)
    })
    .await
}

/// Converts a position of the control log to one of format 1.
pub(crate) fn old_position(position: LogOffset) -> LogOffset {
    LogOffset::new(RecordNumber::at(position).get())
}

/// Returns `None` for a record of a later format.
pub(crate) fn decode_old(record: &Record) -> Result<Option<OldRecord>, StorageError> {
    let decoded = (!record.key.is_empty()).then(|| OldRecord::decode(&record.key, &record.value));
    decoded.transpose().map_err(|error| {
        let offset = old_position(record.position) - 1;
        StorageError::Damaged(format!("cannot convert the log record at offset {offset}: {error}"))
    })
}

pub(crate) struct OldLog {
    reader: Box<dyn LogReader>,
    records: VecDeque<Record>,
    /// The end of the log when it was opened or extended.
    end: RecordNumber,
}

impl OldLog {
    pub(crate) async fn open(logs: &dyn Logs, from: LogOffset) -> Result<Self, StorageError> {
        let (bounds, from) = (logs.bounds(LogId::CONTROL).await?, RecordNumber::new(from.get()));
        if from < bounds.first {
            // Another attempt succeeds if running nodes have only just deleted the records.
            return Err(StorageError::Unavailable(format!(
                "the log starts at position {}, but the previous release needs position {}: \
                 another program has deleted records",
                bounds.first.get(),
                from.get(),
            )));
        }
        // After a power cut, the log can end before the commit. The queues have its messages.
        let from = from.min(bounds.end);
        let reader = logs.reader(LogId::CONTROL, ReadFrom::Number(from));
        Ok(Self { reader, records: VecDeque::new(), end: bounds.end })
    }

    pub(crate) fn extend_to(&mut self, end: RecordNumber) {
        self.end = end;
    }

    /// Whether all records up to the known end have been returned.
    pub(crate) fn has_caught_up(&self) -> bool {
        let buffered = self.records.front().map(|record| RecordNumber::at(record.position));
        buffered.unwrap_or_else(|| self.reader.next_number()) >= self.end
    }

    /// Waits for a record. Returns `None` after passing records of another program.
    ///
    /// Cancel safe: yes.
    pub(crate) async fn next(&mut self) -> Result<Option<Record>, StorageError> {
        if self.records.is_empty() {
            let Read::Records(records) = self.reader.next().await? else {
                return Err(StorageError::Unavailable("records were removed from the log".into()));
            };
            self.records = records.into();
        }
        Ok(self.records.pop_front())
    }

    /// The next record and its position. Returns `None` at the seal, or at the end of the log.
    pub(crate) async fn next_old(
        &mut self,
    ) -> Result<Option<(LogOffset, OldRecord)>, StorageError> {
        while !self.has_caught_up() {
            // The caller's task also writes the converter's heartbeats.
            tokio::task::coop::consume_budget().await;
            if let Some(record) = self.next().await? {
                return Ok(decode_old(&record)?.map(|old| (old_position(record.position), old)));
            }
        }
        Ok(None)
    }
}
