//! Table rows of retained messages. The key is the topic, and the value is the message.

use std::sync::Arc;

use bytes::Bytes;

use super::row::{Row, Table};
use crate::operation::StorageError;
use crate::record::{Batch, MessageKind, MessageRef};

const VERSION: u8 = 1;

/// The row that stores a retained message, or deletes it if the payload is empty (MQTT-3.3.1-5,
/// -6).
pub fn retained_row(message: &MessageRef) -> Row {
    let view = message.view();
    if !view.payload.is_empty() {
        return retained_row_with_publisher(message);
    }
    Row { table: Table::Retained, key: Bytes::copy_from_slice(view.topic.as_bytes()), value: None }
}

/// Like [`retained_row`], but the row contains the message even if its payload is empty. A row with
/// an empty payload is a deletion that names its publisher. The table's observer can then ignore
/// the deletion if the topic's current retained message comes from a later connection of the same
/// client. The empty message must not stay in the table. The cluster engine deletes the key (see
/// [`stored_value`]); the embedded engine needs a second row (see [`retained_rows_for_put`]).
pub fn retained_row_with_publisher(message: &MessageRef) -> Row {
    let key = Bytes::copy_from_slice(message.view().topic.as_bytes());
    let detached = message.detached();
    let body = detached.batch().body();
    let mut value = Vec::with_capacity(1 + body.len());
    value.push(VERSION);
    value.extend_from_slice(body);
    Row { table: Table::Retained, key, value: Some(Bytes::from(value)) }
}

/// The value that a table stores for a row, or `None` if the row is a deletion. That includes an
/// empty message from [`retained_row_with_publisher`].
pub fn stored_value(row: &Row) -> Option<&Bytes> {
    let is_deletion = |value: &Bytes| {
        row.table == Table::Retained
            && retained_message(value).is_ok_and(|message| message.view().payload.is_empty())
    };
    row.value.as_ref().filter(|value| !is_deletion(value))
}

/// The rows to pass to `TableStore::put` for a retained message.
///
/// A retained Will without a payload gets two rows. The first names the publisher, because a Will
/// can reach the log after a message from the client's next connection. If the table's observer
/// rejects the first row, the engine discards both. The second row is a plain deletion; without it,
/// embedded storage would not delete the key.
pub fn retained_rows_for_put(message: &MessageRef) -> Vec<Row> {
    let row = retained_row(message);
    if row.value.is_none() && message.view().kind == MessageKind::Will {
        return vec![retained_row_with_publisher(message), row];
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
