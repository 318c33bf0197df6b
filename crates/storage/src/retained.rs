//! Table rows of retained messages. The key is the topic, and the value is the message.

use std::sync::Arc;

use bytes::Bytes;

use super::record::{Batch, Kind, MessageRef};
use super::traits::{Row, StorageError, Table};

const VERSION: u8 = 1;

/// The row that stores a retained message, or deletes it if the payload is empty (MQTT-3.3.1-5,
/// -6).
pub fn retained_row(message: &MessageRef) -> Row {
    let view = message.view();
    if !view.payload.is_empty() {
        return retained_update(message);
    }
    Row { table: Table::Retained, key: Bytes::copy_from_slice(view.topic.as_bytes()), value: None }
}

/// Like [`retained_row`], but the row contains the message even if its payload is empty. Such a row
/// is a deletion that names its publisher, so the table's observer can tell whether it is late. A
/// table must never store its value: see [`stored_value`].
pub fn retained_update(message: &MessageRef) -> Row {
    let key = Bytes::copy_from_slice(message.view().topic.as_bytes());
    let detached = message.detached();
    let body = detached.batch().body();
    let mut value = Vec::with_capacity(1 + body.len());
    value.push(VERSION);
    value.extend_from_slice(body);
    Row { table: Table::Retained, key, value: Some(Bytes::from(value)) }
}

/// The value that a table stores for a row, which may come from [`retained_update`]. `None` is a
/// deletion.
pub fn stored_value(row: &Row) -> Option<&Bytes> {
    let is_deletion = |value: &Bytes| {
        row.table == Table::Retained
            && retained_message(value).is_ok_and(|message| message.view().payload.is_empty())
    };
    row.value.as_ref().filter(|value| !is_deletion(value))
}

/// The rows to pass to `TableStore::put` for a message, given its [`retained_row`].
///
/// A Will can be late, so its deletion is preceded by a [`retained_update`]. If the observer
/// rejects that row, the engine discards both. Otherwise, the deletion keeps the empty message out
/// of the table, even in a release that does not know such rows.
pub fn rows_for_put(message: &MessageRef, row: Row) -> Vec<Row> {
    if row.value.is_none() && message.view().kind == Kind::Will {
        return vec![retained_update(message), row];
    }
    vec![row]
}

/// Decodes a row's value without copying the message.
pub fn retained_message(value: &Bytes) -> Result<MessageRef, StorageError> {
    if value.first() != Some(&VERSION) {
        return Err(StorageError::Damaged("a retained row has an unknown version".into()));
    }
    let batch = Batch::parse(value.slice(1..))?;
    if batch.len() != 1 {
        return Err(StorageError::Damaged("a retained row must contain one message".into()));
    }
    Ok(MessageRef::new(Arc::new(batch), 0))
}
