//! Reads queues in record version 1, which stored each entry in a record of its own.
//!
//! Such a record has the key of a chunk that begins with its entry, so it is read as a chunk with
//! one entry. Recovery therefore needs no `queues::conversion`.

use bytes::Bytes;
use sluice_storage::{GroupId, LogOffset, StorageError};

use super::entry::{ChunkEntry, MessageLocation};
use crate::format::{open_record, read_delivery, read_subscription_ids};

pub(crate) const VERSION: u8 = 1;

/// A flag beside an entry's QoS: the ID of a shared group follows the subscription identifiers.
const GROUP: u8 = 1 << 3;
// The kinds of `MessageLocation`.
const POINTER: u8 = 0;
const INLINE: u8 = 1;

pub(crate) fn read_entry(record: &[u8]) -> Result<ChunkEntry, StorageError> {
    let mut reader = open_record("queue entry", record)?;
    let has_group = record.get(1).is_some_and(|flags| flags & GROUP != 0);
    let delivery = read_delivery(&mut reader)?;
    let expires_at_ms = Some(reader.u64()?).filter(|at_ms| *at_ms != 0);
    let subscription_ids = read_subscription_ids(&mut reader)?;
    let group = if has_group { Some(GroupId::new(reader.u64()?)) } else { None };
    let location = match reader.u8()? {
        POINTER => {
            MessageLocation::Pointer { offset: LogOffset::new(reader.u64()?), index: reader.u32()? }
        }
        INLINE => MessageLocation::Inline(Bytes::copy_from_slice(reader.rest())),
        other => return Err(reader.damaged(&format!("unknown message location {other}"))),
    };
    Ok(ChunkEntry { location, original: None, delivery, subscription_ids, expires_at_ms, group })
}
