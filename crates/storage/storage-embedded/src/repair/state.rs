//! Selects the readable rows of the state database, and writes them into a new database.

use std::collections::BTreeSet;
use std::path::Path;

use sluice_storage::{LogOffset, StorageError, Table};
use sluice_storage_io::{Database, Space, WriteBatch};

use super::report::Report;
use crate::database::BATCH_BYTES;
use crate::database::fjall_database::FjallDatabase;
use crate::database::keyspaces::{KEYSPACES, keyspace_name};
use crate::database::records::{CHECKPOINT_KEY, Checkpoint, read_row, row_record};
use crate::database::state_files::{FileDamage, LostRows, StateFiles, VisitRow};
use crate::format::read_durable_rows;
use crate::history::notes;
use crate::tables::ROUTING_TABLES;
use crate::wal::SalvagedLog;

const CACHE_BYTES: u64 = 4 << 20;
/// Longer keys are shortened in the report.
const SHOWN_KEY_BYTES: usize = 80;

pub(super) struct SalvagedState {
    files: StateFiles,
    /// How many batches of the journal are used.
    batches: usize,
    /// The spaces that may have lost rows.
    pub(super) incomplete: BTreeSet<Space>,
    pub(super) is_damaged: bool,
}

impl SalvagedState {
    /// If `is_log_sufficient`, replaying the log restores everything after a gap in the journal.
    pub(super) fn read(
        files: StateFiles,
        is_log_sufficient: bool,
        report: &mut Report,
    ) -> Result<Self, StorageError> {
        let journal = &files.journal;
        let batches = if is_log_sufficient { journal.kept.end } else { journal.len() };
        let mut incomplete = BTreeSet::new();
        if batches > journal.kept.end || files.needs_earlier_batches()? {
            // A damaged batch does not show which spaces it changed.
            incomplete.extend(KEYSPACES.map(|(space, _)| space));
        }
        let mut problems: Vec<_> = journal.gaps().iter().map(|gap| gap.problem.clone()).collect();
        problems.dedup();
        if is_log_sufficient && journal.has_only_a_torn_end() {
            problems.clear();
        }
        let complete_from = journal.kept.clone().next().map(|first| journal.seqno(first));
        let complete_from = complete_from.filter(|_| journal.gaps().is_empty());
        let is_in_journal = |lost: &LostRows| {
            complete_from.zip(lost.oldest_seqno).is_some_and(|(first, oldest)| first <= oldest)
        };
        for (space, FileDamage { mut problem, lost }) in files.damage()? {
            if let Some((space, lost)) = space.zip(lost.filter(|lost| !is_in_journal(lost))) {
                incomplete.insert(space);
                problem.push_str(&format!(" ({})", describe(space, &lost)));
            }
            problems.push(problem);
        }
        let is_damaged = !problems.is_empty();
        report.damage.extend(problems);
        report.incomplete.extend(&incomplete);
        Ok(Self { files, batches, incomplete, is_damaged })
    }

    pub(super) fn checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        self.files.checkpoint(self.batches)
    }

    pub(super) fn visit_rows(&self, space: Space, visit: VisitRow<'_>) -> Result<(), StorageError> {
        // The batches before `kept` may contain rows that were deleted later.
        let first =
            if self.incomplete.contains(&space) { 0 } else { self.files.journal.kept.start };
        self.files.visit_rows(space, first..self.batches, visit)
    }

    /// The highest log offset at which a table row was written.
    pub(super) fn highest_offset(&self) -> Result<LogOffset, StorageError> {
        let mut highest = LogOffset::ZERO;
        for table in Table::ALL {
            self.visit_rows(Space::Table(table), &mut |_, record| {
                highest = highest.max(read_row(record)?.0);
                Ok(())
            })?;
        }
        Ok(highest)
    }

    /// Creates a database with the readable rows, the `corrections` and the checkpoint.
    pub(super) fn write(
        &self,
        path: &Path,
        mut corrections: WriteBatch,
        checkpoint: &Checkpoint,
        log: &mut SalvagedLog,
    ) -> Result<(), StorageError> {
        let database = FjallDatabase::open(path, CACHE_BYTES)?;
        let mut rows = WriteBatch::default();
        for (space, _) in KEYSPACES {
            self.visit_rows(space, &mut |key, value| {
                rows.put(space, key.to_vec(), value.to_vec());
                if rows.bytes() >= BATCH_BYTES {
                    database.commit(std::mem::take(&mut rows))?;
                }
                Ok(())
            })?;
        }
        database.commit(rows)?;
        if !self.incomplete.is_empty() {
            self.add_rows_from_log(&database, checkpoint, log)?;
            // A history with missing notes would give wrong answers.
            corrections.delete(Space::Entries, notes::header_key());
        }
        corrections.put(Space::Meta, CHECKPOINT_KEY.to_vec(), checkpoint.encode());
        database.commit(corrections)?;
        database.sync()?;
        database.flush();
        database.close();
        Ok(())
    }

    /// Restores lost rows from the part of the log that a start does not replay.
    fn add_rows_from_log(
        &self,
        database: &dyn Database,
        checkpoint: &Checkpoint,
        log: &mut SalvagedLog,
    ) -> Result<(), StorageError> {
        log.visit(&mut |offset, kind, metadata, body| {
            for row in read_durable_rows(kind, &metadata, &body)? {
                let space = Space::Table(row.table);
                let is_routing = ROUTING_TABLES.contains(&row.table);
                let saved_below =
                    if is_routing { checkpoint.committed } else { checkpoint.applied };
                if offset >= saved_below || !self.incomplete.contains(&space) {
                    continue;
                }
                let stored = database.get(space, &row.key)?;
                let stored = stored.as_deref().map(read_row).transpose()?;
                if stored.is_none_or(|(stored_at, _)| stored_at <= offset) {
                    let (mut change, key) = (WriteBatch::default(), row.key.to_vec());
                    match row.value {
                        Some(value) => change.put(space, key, row_record(offset, &value)),
                        None => change.delete(space, key),
                    }
                    database.commit(change)?;
                }
            }
            Ok(())
        })
    }
}

fn describe(space: Space, lost: &LostRows) -> String {
    let mut text = keyspace_name(space).to_owned();
    for (side, key) in [("after", &lost.after), ("before", &lost.before)] {
        if let Some(key) = key {
            let key = key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii();
            text.push_str(&format!(", {side} \"{key}\""));
        }
    }
    text
}
