//! Turns a frame of the log into the item that the log's consumer reads.

use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{AddressedRecord, Batch, LogItem, LogOffset, StorageError, StoredAt};

use super::format::read_addressed_frame;
use super::links::Link;
use super::wal::{Decoded, FrameKind};

/// Builds the consumer's item for the frame at `offset`, which contains messages. If `decoded` is
/// given, the frame is not parsed again, and may be a link.
pub(super) fn log_item(
    offset: LogOffset,
    kind: FrameKind,
    metadata: &Bytes,
    body: &Bytes,
    decoded: Option<&Decoded>,
) -> Result<LogItem, StorageError> {
    let here = StoredAt { offset, indices: None };
    Ok(match decode_item(kind, metadata, body, decoded)? {
        link if Link::is_link(body) => link,
        LogItem::Publishes(batch) => LogItem::Publishes(batch.with_stored_at(here)),
        LogItem::Addressed(record) => {
            let batch = Arc::clone(record.batch()).with_stored_at(here);
            LogItem::Addressed(record.with_batch(batch))
        }
    })
}

fn decode_item(
    kind: FrameKind,
    metadata: &Bytes,
    body: &Bytes,
    decoded: Option<&Decoded>,
) -> Result<LogItem, StorageError> {
    match decoded {
        Some(Decoded::Batch(batch)) => return Ok(LogItem::Publishes(Arc::clone(batch))),
        Some(Decoded::Addressed(item)) => return Ok(item.clone()),
        Some(Decoded::Rows(_)) | None => {}
    }
    if kind == FrameKind::Publishes {
        return Ok(LogItem::Publishes(Arc::new(Batch::parse(body.clone())?)));
    }
    let (to, incarnation, copies) = read_addressed_frame(metadata)?;
    let batch = Arc::new(Batch::parse(body.clone())?);
    if copies.len() != batch.len() {
        return Err(StorageError::Damaged(
            "addressed frame: the number of messages is wrong".into(),
        ));
    }
    Ok(LogItem::Addressed(AddressedRecord::new(to, incarnation, batch, copies)))
}
