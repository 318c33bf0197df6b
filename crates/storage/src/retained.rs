//! Table rows of retained messages. The key is the topic, and the value is the message.

use std::sync::Arc;

use bytes::Bytes;

use super::record::{Batch, MessageRef};
use super::traits::{Row, StorageError, Table};

const VERSION: u8 = 1;

/// The row that stores a retained message, or deletes it if the payload is empty (MQTT-3.3.1-5,
/// -6).
pub fn retained_row(message: &MessageRef) -> Row {
    let view = message.view();
    let key = Bytes::copy_from_slice(view.topic.as_bytes());
    let value = (!view.payload.is_empty()).then(|| {
        let detached = message.detached();
        let body = detached.batch().body();
        let mut value = Vec::with_capacity(1 + body.len());
        value.push(VERSION);
        value.extend_from_slice(body);
        Bytes::from(value)
    });
    Row { table: Table::Retained, key, value }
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
