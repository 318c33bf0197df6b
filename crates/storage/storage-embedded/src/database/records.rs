//! The records of the checkpoint and of table rows, and the keys of chunks. Each record starts with
//! a version, and an unknown version is an error.

use bytes::BufMut;
use sluice_storage::{LogIncarnation, LogOffset, StorageError};

use crate::format::{new_record, open_record};

pub(crate) const CHECKPOINT_KEY: &[u8] = b"checkpoint";

/// How much of the log the database covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The incarnation of the log.
    pub(crate) log: LogIncarnation,
    /// The database contains the changes to tables and queues from all log records below this
    /// offset. For subscriptions and retained messages, it contains those below `committed`
    /// instead.
    pub(crate) applied: LogOffset,
    /// The log offset of the dispatcher's last commit. `state` is the dispatcher's state at that
    /// offset. `committed` can be above `applied`, because the log and the dispatcher keep running
    /// while a checkpoint reads the two offsets.
    pub(crate) committed: LogOffset,
    pub(crate) state: Vec<u8>,
    /// Set by a clean shutdown: no message was sent to a client after this checkpoint.
    pub(crate) clean: bool,
}

impl Checkpoint {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = new_record(32 + self.state.len());
        out.put_u64_le(self.log.get());
        out.put_u64_le(self.applied.get());
        out.put_u64_le(self.committed.get());
        out.push(u8::from(self.clean));
        out.extend_from_slice(&self.state);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let mut reader = open_record("checkpoint record", bytes)?;
        Ok(Self {
            log: LogIncarnation::new(reader.u64()?),
            applied: LogOffset::new(reader.u64()?),
            committed: LogOffset::new(reader.u64()?),
            clean: reader.u8()? == 1,
            state: reader.rest().to_vec(),
        })
    }
}

// === rows ===

/// Encodes the value of a table row, and the log offset at which the row was written.
pub(crate) fn row_record(offset: LogOffset, value: &[u8]) -> Vec<u8> {
    let mut out = new_record(9 + value.len());
    out.put_u64_le(offset.get());
    out.extend_from_slice(value);
    out
}

/// Returns the log offset and the value of a table row.
pub(crate) fn read_row(bytes: &[u8]) -> Result<(LogOffset, &[u8]), StorageError> {
    let mut reader = open_record("table row", bytes)?;
    Ok((LogOffset::new(reader.u64()?), reader.rest()))
}

// === chunk keys ===

/// The key of the chunk that starts at `seq` in the queue with this `number`. It is big endian, so
/// that the chunks of a queue sort by sequence number.
pub(crate) fn chunk_key(number: u64, seq: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(16);
    key.put_u64(number);
    key.put_u64(seq);
    key
}

/// The key of a separate list of chunks. It uses the sequence number 0, which no entry has.
pub(crate) fn chunk_list_key(number: u64) -> Vec<u8> {
    chunk_key(number, 0)
}

pub(crate) fn chunk_queue_number(key: &[u8]) -> Result<u64, StorageError> {
    let number = key.first_chunk().copied().map(u64::from_be_bytes);
    number.ok_or_else(|| StorageError::Damaged("queue entry: the key is too short".into()))
}

pub(crate) fn chunk_first_seq(key: &[u8]) -> Result<u64, StorageError> {
    let seq = key.get(8..16).and_then(|seq| seq.try_into().ok()).map(u64::from_be_bytes);
    seq.ok_or_else(|| StorageError::Damaged("queue entry: the key is too short".into()))
}
