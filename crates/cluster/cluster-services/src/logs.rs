//! Ordered, durable records.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{BoxFuture, LogOffset, StorageError};
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::layout::LogId;
use crate::position::RecordNumber;

/// The logs of a cluster. A log that is unavailable, or whose reader is slow, delays no other.
pub trait Logs: Send + Sync {
    /// Writers are cheap: those of a node share their requests to Kafka.
    fn writer(&self, log: LogId) -> Arc<dyn LogWriter>;

    /// A node can have several readers of one log, but only the first is cheap.
    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader>;

    /// A short-lived reader of old records. It starts quickly, and delays no [`Self::reader`].
    fn scanner(&self, log: LogId, from: RecordNumber) -> Box<dyn LogReader>;

    /// Covers every record that was reported as stored before this call.
    fn bounds(&self, log: LogId) -> BoxFuture<'_, Result<Bounds, StorageError>>;

    /// Deletes the records below a number. Keep the record at every position that somebody may
    /// [read after](ReadFrom::After).
    fn trim(&self, log: LogId, below: RecordNumber) -> BoxFuture<'_, Result<(), StorageError>>;

    /// The limit for a record's key and value together.
    fn max_record_bytes(&self) -> usize;

    /// Why records cannot be stored or read, or `None` if they can.
    fn problem(&self) -> Option<String>;

    /// The end of the latest noticeable delay that Kafka has imposed because of a quota.
    fn throttled_until(&self) -> Option<Instant>;
}

/// The log has the records `first..end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub first: RecordNumber,
    pub end: RecordNumber,
}

/// Appends to one log, in order and without gaps: **what is stored is a prefix of the appends.**
/// After one append has failed, all later ones fail, and the caller needs a new writer.
///
/// Appends complete in order, within a time limit, even if the writer was dropped. A record that is
/// in doubt can be stored much later, behind those of a new writer.
pub trait LogWriter: Send + Sync {
    /// Never blocks, so the caller must limit its pending appends.
    fn append(&self, record: NewRecord, on_written: OnWritten);

    /// Becomes `true` before the first failure is reported.
    fn has_failed(&self) -> bool;
}

/// Runs on any thread, but never inside [`LogWriter::append`]. It may append, but must not block.
pub type OnWritten = Box<dyn FnOnce(Written) + Send>;

pub type Written = Result<RecordNumber, WriteError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteError {
    NotStored,
    InDoubt,
}

impl From<WriteError> for StorageError {
    fn from(error: WriteError) -> Self {
        Self::Unavailable(match error {
            WriteError::NotStored => "Kafka did not store a record".into(),
            WriteError::InDoubt => "Kafka did not confirm a record".into(),
        })
    }
}

/// Appends at once. The future only waits for the outcome.
pub fn write(writer: &dyn LogWriter, record: NewRecord) -> impl Future<Output = Written> + use<> {
    let (sender, receiver) = oneshot::channel();
    // If the future was dropped, nobody needs the outcome.
    writer.append(record, Box::new(move |written| _ = sender.send(written).ok()));
    async { receiver.await.unwrap_or(Err(WriteError::InDoubt)) }
}

/// Appends the records, and returns the number of the first one once all are stored. After an error,
/// some of them may be stored.
pub async fn write_all(
    writer: &dyn LogWriter,
    records: impl IntoIterator<Item = NewRecord>,
) -> Result<Option<RecordNumber>, WriteError> {
    let outcomes: Vec<_> = records.into_iter().map(|record| write(writer, record)).collect();
    let mut first = None;
    for outcome in outcomes {
        // Thousands of outcomes would use up Tokio's budget again and again, and stall all other
        // work of the task.
        first.get_or_insert(unconstrained(outcome).await?);
    }
    Ok(first)
}

/// Only a compacted log has keys. There, an empty value deletes the key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewRecord {
    pub key: Bytes,
    pub value: Bytes,
    /// From this time on, a writer sends the value with a last byte of 1, also in a retry.
    pub late_from: Option<Instant>,
}

impl NewRecord {
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self::with_key(Bytes::new(), value)
    }

    pub fn with_key(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into(), late_from: None }
    }

    /// A writer calls this whenever it sends the record. Returns whether the value has changed.
    pub fn mark_if_late(&mut self, now: Instant) -> bool {
        let is_late = self.late_from.take_if(|from| *from <= now).is_some();
        if let Some((_, start)) = self.value.split_last().filter(|_| is_late) {
            self.value = [start, &[1]].concat().into();
        }
        is_late
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Above zero, and above the position of every earlier record, even of a lost one.
    pub position: LogOffset,
    pub key: Bytes,
    pub value: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    /// All records above this position, which is zero or that of a record. Not for a compacted log.
    After(LogOffset),
    /// The records from this number on, which is within the [`Bounds`] or at their end.
    Number(RecordNumber),
}

pub trait LogReader: Send {
    /// Waits for records, also through an outage. Reads ahead by a few MiB at most. An error is
    /// final: [`StorageError::Damaged`] or [`StorageError::Rejected`].
    ///
    /// Cancel safe: yes.
    fn next(&mut self) -> BoxFuture<'_, Result<Read, StorageError>>;

    /// The number of the next record to return. In a compacted log, it also passes removed records.
    fn next_number(&self) -> RecordNumber;

    /// The end of the log, as Kafka last reported it. At least [`Self::next_number`].
    fn known_end(&self) -> RecordNumber;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Read {
    /// In order. Empty only if [`LogReader::next_number`] has passed removed records.
    Records(Vec<Record>),
    /// The log has lost its tail, including the last record that this reader returned, or the one
    /// that it started after. The reader continues with the records at higher positions, which are
    /// exactly those that were stored after the loss.
    TailLost,
    /// The next record was [deleted](Logs::trim). The reader is of no more use.
    Trimmed,
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;
    use std::task::{Context, Poll, Waker};

    use super::*;

    struct Held(mpsc::SyncSender<OnWritten>);

    impl LogWriter for Held {
        fn append(&self, _: NewRecord, on_written: OnWritten) {
            self.0.try_send(on_written).unwrap();
        }

        fn has_failed(&self) -> bool {
            false
        }
    }

    #[tokio::test]
    async fn many_writes_complete_with_the_last_one_in_a_single_poll() {
        const RECORDS: usize = 4096;
        let context = &mut Context::from_waker(Waker::noop());
        for last in [Ok(RecordNumber::new(9000)), Err(WriteError::InDoubt)] {
            let (sender, appends) = mpsc::sync_channel(RECORDS);
            let writer = Held(sender);
            let mut all = pin!(write_all(&writer, vec![NewRecord::default(); RECORDS]));
            assert!(all.as_mut().poll(context).is_pending());
            for (on_written, number) in appends.try_iter().take(RECORDS - 1).zip(7..) {
                on_written(Ok(RecordNumber::new(number)));
            }
            assert!(all.as_mut().poll(context).is_pending());
            appends.try_recv().unwrap()(last);
            assert_eq!(all.poll(context), Poll::Ready(last.map(|_| Some(RecordNumber::new(7)))));
        }
    }
}
