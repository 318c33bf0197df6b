//! The past of sessions and subscriptions.
//!
//! The effect of a control record depends on the rows before it, which the table topics overwrite.
//! So the table writer first appends each change, with the row that it replaces, to a log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::{LogId, Logs, NewRecord, write};
use sluice_storage::{LogOffset, StorageError};

use crate::record::{decode, encode};

/// A record ends when it has reached this size.
const RECORD_BYTES: usize = 64 << 10;
/// An upper bound for the fixed fields of a change.
const CHANGE_BYTES: usize = 64;

/// A row that has taken effect. The log can repeat changes, but has the first of each in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    pub position: LogOffset,
    /// Orders the changes of one control record.
    pub index: u32,
    /// By the writer's clock.
    pub time_ms: Option<u64>,
    /// The number of a [`Table`](sluice_storage::Table).
    pub table: u8,
    pub key: Bytes,
    /// `None` if the values do not fit into a record.
    pub values: Option<Values>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Values {
    /// With the position since which the row had this value.
    pub before: Option<(LogOffset, Bytes)>,
    pub after: Option<Bytes>,
}

impl Change {
    pub fn decode_all(value: &Bytes) -> Result<Vec<Self>, StorageError> {
        Ok(decode(value, "past changes of rows")?.0)
    }

    fn bytes(&self) -> usize {
        let values = self.values.iter().flat_map(|Values { before, after }| {
            before.iter().map(|(_, value)| value).chain(after)
        });
        CHANGE_BYTES + self.key.len() + values.map(Bytes::len).sum::<usize>()
    }
}

pub(crate) async fn append(logs: &dyn Logs, mut changes: Vec<Change>) -> Result<(), StorageError> {
    let writer = logs.writer(LogId::ROW_CHANGES);
    let (mut start, mut bytes, mut last) = (0, 0, None);
    for index in 0..changes.len() {
        if RECORD_BYTES + changes[index].bytes() > logs.max_record_bytes() {
            changes[index].values = None;
        }
        bytes += changes[index].bytes();
        if bytes >= RECORD_BYTES || index + 1 == changes.len() {
            last = Some(write(&*writer, NewRecord::new(encode(&&changes[start..=index]))));
            (start, bytes) = (index + 1, 0);
        }
    }
    // The writer leaves no gaps, so the last outcome covers all.
    if let Some(written) = last {
        written.await?;
    }
    Ok(())
}
