//! Counts the lost messages of each queue, and makes its record match the remaining chunks.
//!
//! Unreadable messages stay in their queues. The broker drops and counts them when it reaches them.

use std::collections::{BTreeMap, VecDeque};

use sluice_storage::{LogOffset, QueueKey, StorageError};
use sluice_storage_io::{Space, WriteBatch};

use super::report::Report;
use super::state::SalvagedState;
use crate::chunks::entry::MessageLocation;
use crate::chunks::{Chunk, visit_chunk};
use crate::database::long_keys;
use crate::database::records::{chunk_first_seq, chunk_list_key};
use crate::database::relocated::relocated_offset;
use crate::format::{key_bytes, read_key};
use crate::history::notes;
use crate::queue::meta::QueueMeta;
use crate::queue::records::{chunk_list_record, has_short_list, queue_record, read_queue};
use crate::wal::SalvagedLog;

#[derive(Default)]
pub(super) struct QueueSurvey {
    /// Changes to the copied rows.
    pub(super) corrections: WriteBatch,
    /// The highest log offset that a queue refers to.
    pub(super) highest_offset: LogOffset,
}

struct StoredQueue {
    key: QueueKey,
    meta: QueueMeta,
    /// The chunks that were found.
    chunks: VecDeque<Chunk>,
    readable_messages: u64,
}

pub(super) fn survey(
    state: &SalvagedState,
    log: &SalvagedLog,
    report: &mut Report,
) -> Result<QueueSurvey, StorageError> {
    let mut relocated = Vec::new();
    state.visit_rows(Space::Relocated, &mut |key, _| {
        relocated.push(relocated_offset(key)?);
        Ok(())
    })?;
    let is_readable = |offset| log.is_readable(offset) || relocated.binary_search(&offset).is_ok();
    let must_correct = !state.incomplete.is_disjoint(&[Space::Queues, Space::Entries].into());
    let mut queues = read_queues(state)?;
    let mut survey = QueueSurvey::default();
    state.visit_rows(Space::Entries, &mut |key, record| {
        let number = key.first_chunk().copied().map_or(0, u64::from_be_bytes);
        let first = chunk_first_seq(key)?;
        let is_chunk = key != chunk_list_key(number);
        match queues.get_mut(&number) {
            Some(queue) if is_chunk => queue.add_chunk(first, record, &is_readable)?,
            None if must_correct && number != notes::QUEUE_NUMBER => {
                survey.corrections.delete(Space::Entries, key.to_vec());
                if is_chunk {
                    visit_chunk(first, record, &mut |_, _| {
                        report.ownerless_messages += 1;
                        Ok(true)
                    })?;
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    })?;
    for StoredQueue { key, meta, chunks, readable_messages } in queues.into_values() {
        let sources = meta.last_sources.iter().map(|source| source.position.offset);
        survey.highest_offset =
            sources.fold(survey.highest_offset.max(LogOffset::new(meta.number)), LogOffset::max);
        if must_correct {
            survey.corrections.put(Space::Queues, key_bytes(&key), queue_record(&meta, &chunks));
            if !has_short_list(&chunks) {
                let list = chunk_list_record(&chunks);
                survey.corrections.put(Space::Entries, chunk_list_key(meta.number), list);
            }
        }
        if readable_messages < meta.unacked.len() {
            report.lost_messages.push((key, meta.unacked.len() - readable_messages));
        }
    }
    Ok(survey)
}

/// Returns the queues by their number.
fn read_queues(state: &SalvagedState) -> Result<BTreeMap<u64, StoredQueue>, StorageError> {
    let mut queues = BTreeMap::new();
    let mut add = |key: &[u8], record: &[u8]| {
        let (key, meta, chunks) = (read_key(key)?, read_queue(record)?.0, VecDeque::new());
        queues.insert(meta.number, StoredQueue { key, meta, chunks, readable_messages: 0 });
        Ok(())
    };
    state.visit_rows(Space::Queues, &mut add)?;
    let prefix = long_keys::prefix(Space::Queues);
    state.visit_rows(Space::Meta, &mut |key, record| match key.starts_with(&prefix) {
        true => long_keys::read_record(record).and_then(|(key, record)| add(key, record)),
        false => Ok(()),
    })?;
    Ok(queues)
}

impl StoredQueue {
    fn add_chunk(
        &mut self,
        first: u64,
        record: &[u8],
        is_readable: &dyn Fn(LogOffset) -> bool,
    ) -> Result<(), StorageError> {
        let mut min_offset = None;
        let mut chunk = Chunk::new(first, LogOffset::ZERO);
        visit_chunk(first, record, &mut |seq, entry| {
            let offset = match entry.location {
                MessageLocation::Pointer { offset, .. } => Some(offset),
                MessageLocation::Inline(_) => None,
            };
            min_offset = min_offset.or(offset);
            if let Some((original, _)) = entry.original {
                chunk.add_original(original);
            }
            let offset = entry.stored_at().map(|(offset, _)| offset);
            // If the newest record of the queue is lost, the older one lacks the last entries.
            if seq >= self.meta.next_seq {
                self.meta.unacked.extend(seq, 1);
                self.meta.next_seq = seq + 1;
            }
            if self.meta.unacked.contains(seq) && offset.is_none_or(is_readable) {
                self.readable_messages += 1;
            }
            Ok(true)
        })?;
        let previous = self.chunks.back().map_or(LogOffset::ZERO, |last| last.min_offset);
        self.chunks.push_back(Chunk { min_offset: min_offset.unwrap_or(previous), ..chunk });
        Ok(())
    }
}
