//! Messages whose log segment was removed while queues still needed them.
//!
//! If the log exceeds its size limit, the needed messages of the oldest segment are copied into the
//! database. Each message is copied once, however many queues contain it. A database record
//! contains the needed messages of one *frame* (a record of the log). Its key is the frame's offset
//! in the log, so queue entries that point to this offset stay valid.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use sluice_storage::{Batch, BatchBuilder, LogOffset, MessageRef, StorageError};
use sluice_storage_io::{Database, Space};

use super::format::{new_record, open_record};

pub(super) fn relocated_key(offset: LogOffset) -> Vec<u8> {
    offset.get().to_be_bytes().to_vec()
}

pub(super) fn relocated_offset(key: &[u8]) -> Result<LogOffset, StorageError> {
    let offset = key.try_into().map(u64::from_be_bytes).map(LogOffset::new);
    offset.map_err(|_| StorageError::Damaged("relocated message: wrong key length".into()))
}

/// Encodes messages of one frame, each with its index in that frame. The indices must ascend.
pub(super) fn relocated_record(messages: &[(u32, MessageRef)]) -> Vec<u8> {
    let Some((_, first)) = messages.first() else { return new_record(0) };
    let batch = first.batch();
    let mut builder = BatchBuilder::new(Arc::clone(batch.publisher()), batch.received_at_ms());
    messages.iter().for_each(|(_, message)| builder.push(&message.view()));
    let relocated = builder.finish();
    let mut out = new_record(8 + 4 * messages.len() + relocated.body().len());
    out.put_u32_le(messages.len() as u32);
    messages.iter().for_each(|(index, _)| out.put_u32_le(*index));
    out.extend_from_slice(relocated.body());
    out
}

/// Reads the relocated messages of the frame at `offset`. Returns the indices that they had in that
/// frame, and the messages in the same order.
pub(super) fn read_relocated(
    database: &dyn Database,
    offset: LogOffset,
) -> Result<Option<(Arc<[u32]>, Batch)>, StorageError> {
    let Some(record) = database.get(Space::Relocated, &relocated_key(offset))? else {
        return Ok(None);
    };
    let mut reader = open_record("relocated messages", &record)?;
    let count = reader.u32()?;
    let indices = (0..count).map(|_| reader.u32()).collect::<Result<_, _>>()?;
    let batch = Batch::parse(Bytes::copy_from_slice(reader.rest()))?;
    Ok(Some((indices, batch)))
}
