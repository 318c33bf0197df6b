//! Packs the entries of queues in record version 1 (see `chunks::version_1`) into chunks, after
//! recovery has succeeded. The record of a queue is written last, so the next start repeats an
//! interrupted conversion.

use std::collections::BTreeSet;

use sluice_storage::{QueueKey, StorageError};
use sluice_storage_io::{Database, Space, WriteBatch};

use super::Queues;
use crate::chunks::{Chunks, visit_chunk};
use crate::database::BATCH_BYTES;
use crate::database::records::{chunk_first_seq, chunk_key, chunk_list_key};
use crate::format::key_bytes;
use crate::queue::meta::{CounterDelta, QueueMeta};
use crate::queue::records::{chunk_list_record, has_short_list, queue_record, read_queue};

/// Converts the queues that were loaded from version 1. Call this before they receive entries.
pub(crate) fn convert_queues(database: &dyn Database, queues: &Queues) -> Result<(), StorageError> {
    let mut keys = Vec::new();
    for shard in queues.shards() {
        let shard = shard.lock();
        let old = shard.queues.iter().filter(|(_, queue)| queue.meta().is_version_1);
        keys.extend(old.map(|(key, _)| key.clone()));
    }
    if !keys.is_empty() {
        tracing::info!(queues = keys.len(), "converting queues to the current data format");
    }
    keys.iter().try_for_each(|key| convert_queue(database, queues, key))
}

fn convert_queue(
    database: &dyn Database,
    queues: &Queues,
    key: &QueueKey,
) -> Result<(), StorageError> {
    let Some(record) = database.get(Space::Queues, &key_bytes(key))? else { return Ok(()) };
    let (meta, _) = read_queue(&record)?;
    let mut chunks = Chunks::default();
    let mut from = 1;
    while let Some(last) = pack_batch(database, &meta, from, &mut chunks)? {
        from = chunks.end().max(last + 1);
    }
    let list = chunks.list();
    let mut changes = WriteBatch::default();
    if !has_short_list(list) {
        changes.put(Space::Entries, chunk_list_key(meta.number), chunk_list_record(list));
    }
    changes.put(Space::Queues, key_bytes(key), queue_record(&meta, list));
    database.commit(changes)?;
    queues.update(key, meta.number, |queue| {
        queue.finish_conversion(list.clone());
        (CounterDelta::default(), false)
    });
    Ok(())
}

/// Atomically replaces about [`BATCH_BYTES`] of a queue's records, from the sequence number `from`
/// on, with chunks. Returns the sequence number of the last record, or `None` if there was none.
fn pack_batch(
    database: &dyn Database,
    meta: &QueueMeta,
    from: u64,
    chunks: &mut Chunks,
) -> Result<Option<u64>, StorageError> {
    let mut replaced = BTreeSet::new();
    let mut bytes = 0;
    let (from, to) = (chunk_key(meta.number, from), chunk_key(meta.number + 1, 0));
    database.scan(Space::Entries, &from, &to, &mut |key, record| {
        let first = chunk_first_seq(key)?;
        let read = visit_chunk(first, record, &mut |seq, entry| {
            if meta.unacked.contains(seq) {
                chunks.push(seq, &entry);
            }
            Ok(true)
        });
        if let Err(error) = read {
            // The queue counts the message as dropped when it tries to read it.
            tracing::error!(queue = meta.number, seq = first, %error, "cannot convert an entry");
        }
        replaced.insert(first);
        bytes += key.len() + record.len();
        Ok(bytes < BATCH_BYTES)
    })?;
    let Some(&last) = replaced.last() else { return Ok(None) };
    let mut changes = WriteBatch::default();
    let deleted = chunks.write_unstored(&meta.unacked, &mut |first, record| {
        replaced.remove(&first);
        changes.put(Space::Entries, chunk_key(meta.number, first), record);
    });
    for seq in replaced {
        changes.delete(Space::Entries, chunk_key(meta.number, seq));
    }
    database.commit(changes)?;
    chunks.finish_write(true, deleted);
    Ok(Some(last))
}

/// Reads `body` as the rest of a queue record and of an entry after the version byte, for fuzzing.
///
/// # Panics
///
/// Panics if what was read changes when it is written in the current version and read again.
#[cfg(any(test, feature = "test-util"))]
pub fn convert_as_version_1(body: &[u8]) {
    use crate::chunks::version_1::{VERSION, read_entry};

    let record = [&[VERSION], body].concat();
    let mut chunks = Chunks::default();
    if let Ok((meta, _)) = read_queue(&record) {
        let converted = read_queue(&queue_record(&meta, chunks.list())).ok();
        assert_eq!(converted.map(|(meta, _)| QueueMeta { is_version_1: true, ..meta }), Some(meta));
    }
    if let Ok(entry) = read_entry(&record) {
        chunks.push(1, &entry);
        let mut converted = Vec::new();
        let read = visit_chunk(1, &chunks.sources(1, 1).in_memory[0].1, &mut |_, entry| {
            converted.push(entry);
            Ok(true)
        });
        assert_eq!(read.ok().map(|_| converted), Some(vec![entry]));
    }
}
