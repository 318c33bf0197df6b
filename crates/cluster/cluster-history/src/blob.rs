//! Stores bytes of any length in the journal's log, whose readers skip them.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use sluice_cluster_services::{LogId, Logs, NewRecord, RecordNumber, write};
use sluice_storage::{HistoryError, StorageError};

use crate::scan::Scans;

/// Begins each record. A page of the journal begins with its version, which is never this.
const MARK: u8 = u8::MAX;
const MAX_CHUNK_BYTES: usize = 256 << 10;

/// Where the bytes are.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub(crate) len: usize,
    chunk_bytes: usize,
    chunks: Vec<RecordNumber>,
}

impl Blob {
    /// Writes one chunk at a time, so that the node's other records do not wait behind many.
    pub(crate) async fn write(logs: &dyn Logs, bytes: &[u8]) -> Result<Self, StorageError> {
        let chunk_bytes = MAX_CHUNK_BYTES.min(logs.max_record_bytes() - 1);
        let (writer, mut chunks) = (logs.writer(LogId::JOURNAL), Vec::new());
        for chunk in bytes.chunks(chunk_bytes) {
            chunks.push(write(&*writer, NewRecord::new([&[MARK], chunk].concat())).await?);
        }
        Ok(Self { len: bytes.len(), chunk_bytes, chunks })
    }

    pub(crate) async fn read(
        &self,
        scans: &Scans,
        range: Range<usize>,
    ) -> Result<Vec<u8>, HistoryError> {
        let wanted = range.start / self.chunk_bytes..range.end.div_ceil(self.chunk_bytes);
        let (chunks, mut bytes) = (&self.chunks[wanted], Vec::new());
        if let Some((first, last)) = chunks.first().zip(chunks.last()) {
            let mut scan = scans.open(LogId::JOURNAL, *first..last.next()).await;
            while let Some(record) = scan.next().await? {
                if chunks.binary_search(&RecordNumber::at(record.position)).is_ok() {
                    bytes.extend(record.value.strip_prefix(&[MARK]).ok_or(HistoryError::Gone)?);
                }
            }
        }
        let skipped = range.start % self.chunk_bytes;
        if bytes.len() < skipped + range.len() {
            return Err(HistoryError::Gone);
        }
        bytes.truncate(skipped + range.len());
        bytes.drain(..skipped);
        Ok(bytes)
    }
}
