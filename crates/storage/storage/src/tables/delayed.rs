//! The rows of delayed messages (docs/decisions/040), which are in the settings table.

use std::sync::Arc;

use bytes::Bytes;

use super::row::{Row, Table};
use crate::ids::{Epoch, Incarnation};
use crate::record::{Batch, BatchBuilder, MessageRef, Publisher};

/// The message's ID follows, and the value is a [`Batch`]. The number is the version of the format.
pub const KEY_PREFIX: &str = "delayed/1/";
/// For an open QoS 2 exchange. The value is a batch without messages.
pub const RECEIPT_PREFIX: &str = "delayed-receipt/1/";
/// The message's ID follows, and the value describes the client that has sent it.
pub const SENDER_PREFIX: &str = "delayed-sender/1/";
/// The first byte of a trigger, in place of the version of a batch.
const TRIGGER: u8 = 0xFF;

pub fn deletion(id: &str) -> Row {
    Row { table: Table::Settings, key: format!("{KEY_PREFIX}{id}").into(), value: None }
}

pub fn sender_row(id: &str, value: Option<Bytes>) -> Row {
    Row { table: Table::Settings, key: format!("{SENDER_PREFIX}{id}").into(), value }
}

pub fn is_message(row: &Row) -> bool {
    row.table == Table::Settings && row.key.starts_with(KEY_PREFIX.as_bytes())
}

/// Asks a cluster to publish the message and to delete its row, if that still exists.
pub fn trigger(id: &str, now_ms: u64) -> Row {
    let value = [&[TRIGGER], &now_ms.to_le_bytes()[..]].concat();
    Row { value: Some(value.into()), ..deletion(id) }
}

/// If the row is a [`trigger`], returns its time.
pub fn trigger_time(row: &Row) -> Option<u64> {
    let time = row.value.as_ref().filter(|_| is_message(row))?.strip_prefix(&[TRIGGER])?;
    time.try_into().ok().map(u64::from_le_bytes)
}

/// The batch to publish for the `stored` value of a row. `None` if the value is damaged.
pub fn due_batch(stored: &[u8], now_ms: u64) -> Option<Arc<Batch>> {
    let stored = Batch::parse(Bytes::copy_from_slice(stored)).ok()?;
    let message = (stored.len() == 1).then(|| MessageRef::new(Arc::new(stored), 0))?;
    Some(Arc::clone(received_at(&message, now_ms).batch()))
}

/// A delayed message counts as received when it is published, so that it does not expire earlier.
pub fn received_at(message: &MessageRef, now_ms: u64) -> MessageRef {
    MessageRef::new(without_connection(message.batch(), now_ms), 0)
}

/// If a connection has written this message or receipt, returns that connection and the row to
/// store. A cluster ignores the row if the client has since connected again, because the client may
/// already have repeated the message.
pub fn writer(row: &Row) -> Option<(Publisher, Row)> {
    let is_receipt = row.table == Table::Settings && row.key.starts_with(RECEIPT_PREFIX.as_bytes());
    let batch = Batch::parse(row.value.clone().filter(|_| is_receipt || is_message(row))?).ok()?;
    (batch.publisher().epoch != Epoch::NONE).then(|| {
        let value = Some(without_connection(&batch, batch.received_at_ms()).body().clone());
        (Publisher::clone(batch.publisher()), Row { value, ..row.clone() })
    })
}

fn without_connection(batch: &Batch, received_at_ms: u64) -> Arc<Batch> {
    let client_id = batch.publisher().client_id.clone();
    let publisher = Publisher { client_id, incarnation: Incarnation::NONE, epoch: Epoch::NONE };
    let mut copy = BatchBuilder::new(Arc::new(publisher), received_at_ms);
    batch.views().for_each(|message| copy.push(&message));
    copy.finish()
}
