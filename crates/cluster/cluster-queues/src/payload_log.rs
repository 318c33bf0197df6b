//! Reads a partition of the payload log.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_services::{LogId, LogReader, Logs, Read, ReadFrom, RecordNumber};
use sluice_storage::StorageError;
use sluice_telemetry::Throttle;

use crate::payloads::PayloadId;

const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// At this number, every second landmark is forgotten.
const MAX_LANDMARKS: usize = 8192;

/// Where to look in the log for a payload and those after it. The log is almost in the order of the
/// IDs, so this is a good hint.
#[derive(Default)]
pub(crate) struct Landmarks(BTreeMap<PayloadId, RecordNumber>);

impl Landmarks {
    pub(crate) fn add(&mut self, id: PayloadId, number: RecordNumber) {
        if self.0.len() >= MAX_LANDMARKS {
            self.0 = std::mem::take(&mut self.0).into_iter().step_by(2).collect();
        }
        self.0.insert(id, number);
    }

    pub(crate) fn before(&self, id: PayloadId) -> Option<RecordNumber> {
        self.0.range(..=id).next_back().map(|(_, number)| *number)
    }
}

pub(crate) struct PayloadScan<'a> {
    logs: &'a dyn Logs,
    log: LogId,
    reader: Option<Box<dyn LogReader>>,
    next: RecordNumber,
    end: RecordNumber,
    /// A second owner can write a payload again during the scan, and compaction can then remove the
    /// first copy. So the scan follows the end of the log this many more times.
    extensions: u8,
}

impl<'a> PayloadScan<'a> {
    pub(crate) async fn open(logs: &'a dyn Logs, log: LogId) -> Result<Self, StorageError> {
        let bounds = logs.bounds(log).await?;
        Ok(Self { logs, log, reader: None, next: bounds.first, end: bounds.end, extensions: 2 })
    }

    pub(crate) fn skip_to(&mut self, number: RecordNumber) {
        (self.reader, self.next) = (None, self.next.max(number));
    }

    /// Like [`Self::next`], and passes a landmark for the records to `mark`.
    pub(crate) async fn next_marked(
        &mut self,
        mark: impl FnOnce(PayloadId, RecordNumber),
    ) -> Result<Option<Vec<(PayloadId, Bytes)>>, StorageError> {
        let (number, records) = (self.next, self.next().await?);
        if let Some((id, _)) = records.iter().flatten().find(|(_, value)| !value.is_empty()) {
            mark(*id, number);
        }
        Ok(records)
    }

    /// Returns `None` at the end. An empty value is a deletion. Damaged records are left out, so
    /// that they cost only their own payloads.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<(PayloadId, Bytes)>>, StorageError> {
        if self.next >= self.end && self.reader.is_some() && self.extensions > 0 {
            self.extensions -= 1;
            self.end = self.logs.bounds(self.log).await?.end;
        }
        if self.next >= self.end {
            return Ok(None);
        }
        let from = ReadFrom::Number(self.next);
        let reader = self.reader.get_or_insert_with(|| self.logs.reader(self.log, from));
        // If Kafka loses the tail, the records up to `end` never arrive.
        let read = tokio::time::timeout(READ_TIMEOUT, reader.next()).await;
        self.next = reader.next_number();
        match read {
            Ok(Ok(Read::Records(records))) => {
                let records = records.into_iter();
                let named =
                    records.filter_map(|new| Some((PayloadId::from_key(&new.key)?, new.value)));
                Ok(Some(named.collect()))
            }
            Ok(Err(StorageError::Damaged(reason))) => {
                static SKIP_LOG: Throttle = Throttle::per_minute();
                if SKIP_LOG.ready().is_some() {
                    tracing::warn!(log = %self.log, reason, "skipping damaged payloads");
                }
                (self.reader, self.next) = (None, self.next.next());
                Ok(Some(Vec::new()))
            }
            Ok(Err(error)) => Err(error),
            Ok(Ok(Read::TailLost | Read::Trimmed)) | Err(_) => Err(StorageError::Unavailable(
                format!("cannot read the log {} to its end", self.log),
            )),
        }
    }
}
