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

use crate::format::{new_record, open_record};

pub(crate) fn relocated_key(offset: LogOffset) -> Vec<u8> {
    offset.get().to_be_bytes().to_vec()
}

pub(crate) fn relocated_offset(key: &[u8]) -> Result<LogOffset, StorageError> {
    let offset = key.try_into().map(u64::from_be_bytes).map(LogOffset::new);
    offset.map_err(|_| StorageError::Damaged("relocated message: wrong key length".into()))
}

/// Encodes messages of one frame, each with its index in that frame. The indices must ascend.
pub(crate) fn relocated_record(messages: &[(u32, MessageRef)]) -> Vec<u8> {
    let Some((_, first)) = messages.first() else { return new_record(0) };
    let batch = first.batch();
    let mut builder = BatchBuilder::new(Arc::clone(batch.publisher()), batch.received_at_ms());
    messages.iter().for_each(|(_, message)| builder.push(&message.view()));
    encode_relocated(&Vec::from_iter(messages.iter().map(|(index, _)| *index)), &builder.finish())
}

pub(crate) fn encode_relocated(indices: &[u32], batch: &Batch) -> Vec<u8> {
    let mut out = new_record(8 + 4 * indices.len() + batch.body().len());
    out.put_u32_le(indices.len() as u32);
    indices.iter().for_each(|index| out.put_u32_le(*index));
    out.extend_from_slice(batch.body());
    out
}

/// Reads the relocated messages of the frame at `offset`. Returns the indices that they had in that
/// frame, and the messages in the same order.
pub(crate) fn read_relocated(
    database: &dyn Database,
    offset: LogOffset,
) -> Result<Option<(Arc<[u32]>, Batch)>, StorageError> {
    let record = database.get(Space::Relocated, &relocated_key(offset))?;
    record.as_deref().map(decode_relocated).transpose()
}

pub(crate) fn decode_relocated(record: &[u8]) -> Result<(Arc<[u32]>, Batch), StorageError> {
    let mut reader = open_record("relocated messages", record)?;
    let count = reader.u32()?;
    let indices = (0..count).map(|_| reader.u32()).collect::<Result<_, _>>()?;
    let batch = Batch::parse(Bytes::copy_from_slice(reader.rest()))?;
    Ok((indices, batch))
}
