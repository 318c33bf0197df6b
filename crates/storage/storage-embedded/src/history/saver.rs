//! The history's part of a checkpoint. Notes are stored no later than the queues and the commit
//! that they explain, so a crash never leaves a change without its note.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use sluice_storage::facts::Journal;
use sluice_storage::{HistoryPolicy, LogOffset, Position, StorageError, TenantStorage, encode_row};
use sluice_storage_io::{Database, WriteBatch};
use sluice_telemetry::Throttle;
use sluice_telemetry::clock::wall_ms;
use tokio::time::Instant;

use super::index::Index;
use super::notes::{self, ALL_BLOCKS, Change, Kind, LossNote, RowNote, SPACE, TABLES};
use super::recorder::Recorder;
use super::spared::Spared;
use super::sparing::Sparing;
use crate::queue::losses::{Cause, QueueLosses};
use crate::tables::Tables;
use crate::wal::Wal;

/// The approximate size of one read from the database, and of one write.
const STEP_BYTES: usize = 1 << 20;

static DISK_SHORT: Throttle = Throttle::per_minute();

type Records = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Debug)]
pub(crate) struct Saver {
    recorder: Arc<Recorder>,
    database: Arc<dyn Database>,
    pub(crate) sparing: Sparing,
    state: Mutex<Saved>,
    /// Locked for writing while changes move into the base.
    base: RwLock<()>,
}

#[derive(Debug, Default)]
struct Saved {
    generation: u64,
    /// The records of a write that has failed.
    unsaved: Records,
    /// The stored header keeps no blocks below the end. Those below the start are deleted.
    expired: Range<u64>,
    last_page: Option<Instant>,
}

impl Saver {
    pub(crate) fn new(
        recorder: &Arc<Recorder>,
        database: &Arc<dyn Database>,
        tenants: &Arc<TenantStorage>,
    ) -> Self {
        let sparing = Sparing::load(recorder, database, tenants);
        let (state, base) = Default::default();
        Self {
            recorder: Arc::clone(recorder),
            database: Arc::clone(database),
            sparing,
            state,
            base,
        }
    }

    pub(crate) fn keep_base(&self) -> RwLockReadGuard<'_, ()> {
        self.base.read()
    }

    /// Makes the next checkpoint store a page of the journal.
    pub(crate) fn request_page(&self) {
        self.state.lock().last_page = None;
    }

    /// Applies the limits. The history leaves `min_free_bytes` of the disk to everything else.
    pub(crate) fn trim(&self, wal: &Wal, min_free_bytes: u64) {
        if !self.recorder.is_on() {
            return;
        }
        let policy = self.recorder.policy().unwrap_or_else(|| {
            let (max_age_ms, max_bytes) = (u64::MAX, u64::MAX);
            Arc::new(HistoryPolicy { max_age_ms, max_bytes, ..HistoryPolicy::default() })
        });
        // Removing a segment leaves this sum unchanged, so it is right while removals are pending.
        let log_bytes: u64 = wal.segments().iter().map(|segment| segment.end - segment.base).sum();
        let spared_bytes = self.sparing.read(Spared::bytes).unwrap_or(0);
        let room = wal.reserve().free_bytes().saturating_add(log_bytes + spared_bytes);
        let room = if wal.reserve().is_reached() { 0 } else { room.saturating_sub(min_free_bytes) };
        if room < self.recorder.needed().1.min(policy.max_bytes) && DISK_SHORT.ready().is_some() {
            tracing::info!(bytes = room, "shortening the message history to keep disk space free");
        }
        let policy = policy.fitted_to(room);
        if self.state.lock().generation == self.recorder.generation() {
            self.sparing.apply_limits(wal, &policy);
        } else {
            self.recorder
                .update(|index| index.apply_limits(&policy, policy.with_margin().now_ms()));
        }
    }

    /// Call this before the queue's chunks are deleted.
    pub(crate) fn add_losses(&self, queue: &QueueLosses) {
        let Ok(start) = self.recorder.read(Index::start) else { return };
        for loss in &queue.losses {
            let last = loss.last.resolve(&*self.database, queue.number);
            if last.is_some_and(|(offset, _)| offset < start) {
                continue;
            }
            let first = loss.first.resolve(&*self.database, queue.number);
            let note = LossNote {
                queue: queue.key.name(),
                incarnation: queue.incarnation,
                seqs: loss.seqs.clone(),
                first: first.unwrap_or_default(),
                last: last.unwrap_or(queue.newest),
                cause: first.and(last).map_or(Cause::Unknown, |_| loss.cause),
                time_ms: wall_ms(),
            };
            self.recorder
                .update(|index| index.add_note(Kind::Loss, &encode_row(&note), note.time_ms));
        }
    }

    /// Stores `changes` together with all notes so far. Returns whether it has written anything.
    pub(crate) fn commit(&self, changes: WriteBatch, is_last: bool) -> Result<bool, StorageError> {
        let saved = &mut *self.state.lock();
        let generation = self.recorder.generation();
        let mut has_written = !saved.unsaved.is_empty();
        if saved.generation != generation {
            self.delete(notes::all_keys(), &mut |_| {
                has_written = true;
                Ok(())
            })?;
            *saved = Saved { generation, ..Saved::default() };
        }
        self.write(WriteBatch::default(), &mut saved.unsaved)?;
        self.turn_page(saved, is_last);
        let take = |index: &mut Index| (index.take_unsaved(), index.header().first_block);
        let (records, first_block) =
            self.recorder.in_generation(generation, take).unwrap_or_default();
        saved.unsaved = records;
        has_written |= self.write(changes, &mut saved.unsaved)?;
        saved.expired.end = first_block;
        Ok(has_written)
    }

    fn write(&self, mut changes: WriteBatch, records: &mut Records) -> Result<bool, StorageError> {
        records.iter().for_each(|(key, value)| changes.put(SPACE, key.clone(), value.clone()));
        let has_changes = !changes.is_empty();
        if has_changes {
            self.database.commit(changes)?;
        }
        records.clear();
        Ok(has_changes)
    }

    fn turn_page(&self, saved: &mut Saved, is_last: bool) {
        let journal = self.recorder.journal();
        let is_due = saved.last_page.is_none_or(|at| at.elapsed() >= Journal::PAGE_INTERVAL);
        if is_due || is_last || journal.has_drops() {
            saved.last_page = Some(Instant::now());
            let reached = [Position { partition: 0, offset: self.recorder.routed() }];
            if let Some(page) = journal.turn_page("", &reached, is_last) {
                let note = encode_row(&&page.encode()[..]);
                self.recorder
                    .update(|index| index.add_note(Kind::JournalPage, &note, page.time_ms));
            }
        }
    }

    /// Copies the current rows into the base of a new history, and deletes expired notes. The
    /// tables contain the frames below `applied`.
    pub(crate) fn maintain(&self, tables: &Tables, applied: LogOffset) -> Result<(), StorageError> {
        let result = self.try_maintain(tables, applied);
        let Err(StorageError::Damaged(problem)) = result else { return result };
        self.recorder.discard(&problem);
        Ok(())
    }

    fn try_maintain(&self, tables: &Tables, applied: LogOffset) -> Result<(), StorageError> {
        let saved = &mut *self.state.lock();
        let progress = |index: &mut Index| (index.header().rows_from, index.start());
        match self.recorder.in_generation(saved.generation, progress) {
            Some((None, start)) if start <= applied.min(tables.first_uncommitted()) => {
                self.copy_base(tables)?;
                // The copy may contain rows that were written meanwhile.
                let offset = self.recorder.rows_changed_below();
                self.recorder.in_generation(saved.generation, |index| index.set_rows_from(offset));
            }
            Some((Some(_), _)) if !saved.expired.is_empty() => {
                let Some(_moving) = self.base.try_write() else { return Ok(()) };
                let expired = |kind| notes::keys(kind, saved.expired.clone());
                for kind in [Kind::Block, Kind::Duplicate, Kind::Loss, Kind::JournalPage] {
                    self.delete(expired(kind), &mut |_| Ok(()))?;
                }
                for (_, changes, base) in TABLES {
                    self.delete(expired(changes), &mut |records| self.fold(records, base))?;
                }
                saved.expired.start = saved.expired.end;
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    fn copy_base(&self, tables: &Tables) -> Result<(), StorageError> {
        for (table, _, base) in TABLES {
            let (mut rows, mut result) = (WriteBatch::default(), Ok(()));
            let mut add = |is_unsynced, offset, key: &[u8], value: Option<&[u8]>| {
                let note = RowNote { offset, time_ms: None, is_unsynced, key, value };
                rows.put(SPACE, notes::base_key(base, key), encode_row(&note).into());
                if rows.bytes() >= STEP_BYTES {
                    result = result.clone().and(self.database.commit(std::mem::take(&mut rows)));
                }
            };
            tables.load(&*self.database, table, &mut |position, key, value| {
                add(false, position.offset, key, Some(value));
            })?;
            for (offset, row) in tables.unsynced_rows(table) {
                add(true, offset, &row.key, row.value.as_deref());
            }
            result?;
            self.write(rows, &mut Records::new())?;
        }
        Ok(())
    }

    /// Applies changes to the base. Repeating this after a crash has the same result.
    fn fold(&self, records: &mut Records, base: Kind) -> Result<(), StorageError> {
        let (mut newest, mut restart) = (BTreeMap::new(), None);
        for mut record in records.iter().map(|(_, record)| &record[..]) {
            while !record.is_empty() {
                match notes::take(&mut record)? {
                    Change::Row(note) => _ = newest.insert(note.key, note),
                    Change::Restart(offset) => restart = Some(offset),
                }
            }
        }
        let mut rows = WriteBatch::default();
        for (key, note) in newest {
            match note.value {
                Some(_) => rows.put(SPACE, notes::base_key(base, key), encode_row(&note).into()),
                None => rows.delete(SPACE, notes::base_key(base, key)),
            }
        }
        self.write(rows, &mut Records::new())?;
        let Some(restart) = restart else { return Ok(()) };
        let has_ended = |note: RowNote<'_>| note.is_unsynced && note.offset < restart;
        self.delete(notes::keys(base, ALL_BLOCKS), &mut |rows| {
            rows.retain(|(_, row)| notes::take(&mut &row[..]).is_ok_and(has_ended));
            Ok(())
        })
    }

    /// Reads a range of keys in steps, and deletes the records that `prepare` leaves in each.
    fn delete(
        &self,
        mut keys: Range<Vec<u8>>,
        prepare: &mut dyn FnMut(&mut Records) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        loop {
            let (mut records, mut bytes) = (Records::new(), 0);
            self.database.scan(SPACE, &keys.start, &keys.end, &mut |key, record| {
                records.push((key.to_vec(), record.to_vec()));
                bytes += key.len() + record.len();
                Ok(bytes < STEP_BYTES)
            })?;
            let Some((last, _)) = records.last() else { return Ok(()) };
            keys.start = [&last[..], &[0]].concat();
            prepare(&mut records)?;
            let mut deletions = WriteBatch::default();
            records.drain(..).for_each(|(key, _)| deletions.delete(SPACE, key));
            self.write(deletions, &mut records)?;
        }
    }
}
