//! Reads the files of the state database without fjall, and without changing them.
//!
//! fjall has no read-only mode and cannot read past damage. When it opens a database, it truncates
//! the journal, starts compactions, and deletes a keyspace whose `current` file is missing. So a
//! start first checks the files with this module, and a repair reads the remaining rows with it.
//!
//! ```text
//! state/version          the version of fjall's format
//! state/<n>.jnl          the journal: recent changes to all keyspaces
//! state/keyspaces/0/     the catalogue: a keyspace with the names of the others
//! state/keyspaces/<n>/   the manifest and the table files of one keyspace
//! ```

mod batch;
pub(crate) mod files;
mod journal;
mod keyspace;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use lsm_tree::{InternalValue, ValueType};
use sluice_storage::StorageError;
use sluice_storage_io::Space;

use self::batch::Change;
use self::files::{numbered_files, read_file};
use self::journal::Journal;
use self::keyspace::KeyspaceFiles;
use crate::database::keyspaces::{KEYSPACES, space_of};
use crate::database::records::{CHECKPOINT_KEY, Checkpoint};
use crate::database::relocated::relocated_offset;

pub(crate) use self::keyspace::FileDamage;
pub(crate) use self::table::LostRows;

const VERSION: &[u8] = b"FJL\x03";
const CATALOGUE: u64 = 0;

/// Receives a key and its value.
pub(crate) type VisitRow<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), StorageError>;

#[derive(Debug)]
pub(crate) struct StateFiles {
    folder: PathBuf,
    pub(crate) journal: Journal,
    /// The number of each space's keyspace.
    numbers: BTreeMap<Space, u64>,
    /// The newest checkpoint record in the table files.
    flushed_checkpoint: Option<Vec<u8>>,
}

impl StateFiles {
    /// Whether the folder has any part of a database. A new folder can be a mount point.
    pub(crate) fn exist(folder: &Path) -> Result<bool, StorageError> {
        let has_journal = !numbered_files(folder, ".jnl")?.is_empty();
        Ok(has_journal || ["version", "keyspaces"].iter().any(|name| folder.join(name).exists()))
    }

    /// Reads the journal and the catalogue. Missing and damaged files are not an error.
    pub(crate) fn read(folder: &Path) -> Result<Self, StorageError> {
        let (journal, numbers) = (Journal::read(folder)?, BTreeMap::new());
        let mut state = Self { folder: folder.into(), journal, numbers, flushed_checkpoint: None };
        state.numbers = state.read_catalogue()?;
        if let Some(&meta) = state.numbers.get(&Space::Meta) {
            state.keyspace(meta)?.visit_rows(Vec::new(), &mut |row| {
                if &*row.key.user_key != CHECKPOINT_KEY {
                    return Ok(());
                }
                state.flushed_checkpoint = Some(row.value.to_vec());
                let change = (CHECKPOINT_KEY.to_vec(), Some(row.value.to_vec()));
                // This keyspace is flushed last. For exceptions, see `needs_earlier_batches`.
                state.journal.set_flushed(row.key.seqno, meta, &change)
            })?;
        }
        Ok(state)
    }

    fn keyspace(&self, number: u64) -> Result<KeyspaceFiles, StorageError> {
        KeyspaceFiles::read(self.folder.join(format!("keyspaces/{number}")))
    }

    fn read_catalogue(&self) -> Result<BTreeMap<Space, u64>, StorageError> {
        let catalogue = self.keyspace(CATALOGUE)?;
        let mut numbers = BTreeMap::new();
        catalogue.visit_rows(Vec::new(), &mut |row| {
            let number = row.key.user_key.strip_prefix(b"n").and_then(|rest| rest.try_into().ok());
            let space = std::str::from_utf8(&row.value).ok().and_then(space_of);
            numbers.extend(space.zip(number.map(u64::from_be_bytes)));
            Ok(())
        })?;
        if numbers.len() == KEYSPACES.len() || catalogue.damage()?.is_empty() {
            return Ok(numbers);
        }
        self.numbers_by_creation_order()
    }

    /// fjall numbers keyspaces as they are created. In a database that was created before
    /// `Space::Relocated` existed, that space is the tenth instead of the fourth, and the settings,
    /// which are never empty, are the ninth instead of the tenth.
    fn numbers_by_creation_order(&self) -> Result<BTreeMap<Space, u64>, StorageError> {
        let has_table_rows = |number| {
            let mut found = false;
            let visited = self.visit_keyspace(number, 0..self.journal.len(), &mut |key, _| {
                found |= relocated_offset(key).is_err();
                Ok(())
            });
            visited.map(|()| found)
        };
        let mut spaces = KEYSPACES.map(|(space, _)| space);
        if !has_table_rows(10)? && has_table_rows(9)? {
            spaces[3..10].rotate_left(1);
        }
        Ok(spaces.into_iter().zip(1..).collect())
    }

    /// Reads all files except the journal in full. Returns each damaged one, and its space if it
    /// belongs to one.
    pub(crate) fn damage(&self) -> Result<Vec<(Option<Space>, FileDamage)>, StorageError> {
        let mut all = Vec::new();
        let version = self.folder.join("version");
        if read_file(&version)? != VERSION {
            let problem = format!("{} is missing or damaged", version.display());
            all.push((None, FileDamage { problem, lost: None }));
        }
        let spaces = self.numbers.iter().map(|(space, number)| (Some(*space), *number));
        for (space, number) in [(None, CATALOGUE)].into_iter().chain(spaces) {
            all.extend(self.keyspace(number)?.damage()?.into_iter().map(|damage| (space, damage)));
        }
        Ok(all)
    }

    /// Whether the batches before `journal.kept` may be missing from the table files. Builds
    /// without `Space::Relocated` flushed each keyspace on its own. Other earlier builds, and
    /// fjall's own recovery, can flush the checkpoint just before the remaining keyspaces.
    pub(crate) fn needs_earlier_batches(&self) -> Result<bool, StorageError> {
        if self.journal.kept.start == 0 {
            return Ok(false);
        }
        for &number in self.numbers.values() {
            if self.has_unflushed_earlier_changes(number)? {
                return Ok(true);
            }
        }
        Ok(!self.numbers.contains_key(&Space::Relocated))
    }

    /// Whether a readable batch before `journal.kept` has a change that the table files lack.
    fn has_unflushed_earlier_changes(&self, number: u64) -> Result<bool, StorageError> {
        let journal = &self.journal;
        let mut earlier = BTreeMap::new();
        for index in 0..journal.kept.end {
            for (key, value) in journal.changes(index, number)? {
                if index < journal.kept.start && !journal.has_doubtful_seqno(index) {
                    earlier.insert(key, (journal.seqno(index), value));
                } else {
                    earlier.remove(&key);
                }
            }
        }
        if earlier.is_empty() {
            return Ok(false);
        }
        let mut has_outdated_row = false;
        let highest = self.keyspace(number)?.visit_rows(Vec::new(), &mut |row| {
            if let Some((seqno, value)) = earlier.remove(&*row.key.user_key) {
                has_outdated_row |= row.key.seqno < seqno && value.as_deref() != Some(&*row.value);
            }
            Ok(())
        })?;
        // A missing row that is older than the last flush has been deleted.
        let mut missing = earlier.values().filter(|(_, value)| value.is_some());
        Ok(has_outdated_row || missing.any(|(seqno, _)| Some(*seqno) > highest))
    }

    /// The checkpoint that is valid after the first `batches` batches of the journal.
    pub(crate) fn checkpoint(&self, batches: usize) -> Result<Option<Checkpoint>, StorageError> {
        for index in (self.journal.first_unflushed..batches).rev() {
            let changes = self.changes(index, Space::Meta)?;
            if let Some((_, Some(record))) = changes.iter().find(|(key, _)| key == CHECKPOINT_KEY) {
                return Checkpoint::decode(record).map(Some);
            }
        }
        self.flushed_checkpoint.as_deref().map(Checkpoint::decode).transpose()
    }

    /// The changes that one batch of the journal makes to a space.
    pub(crate) fn changes(&self, index: usize, space: Space) -> Result<Vec<Change>, StorageError> {
        let Some(&number) = self.numbers.get(&space) else { return Ok(Vec::new()) };
        self.journal.changes(index, number)
    }

    /// Visits the readable rows of the table files and of these batches, in order of their keys.
    pub(crate) fn visit_rows(
        &self,
        space: Space,
        batches: Range<usize>,
        visit: VisitRow<'_>,
    ) -> Result<(), StorageError> {
        let Some(&number) = self.numbers.get(&space) else { return Ok(()) };
        self.visit_keyspace(number, batches, visit)
    }

    fn visit_keyspace(
        &self,
        number: u64,
        batches: Range<usize>,
        visit: VisitRow<'_>,
    ) -> Result<(), StorageError> {
        let mut newest = BTreeMap::new();
        for index in batches {
            // After a gap, only the position shows the order: the sequence number may be damaged.
            let is_after_gap = index >= self.journal.kept.end;
            let seqno = if is_after_gap { u64::MAX } else { self.journal.seqno(index) };
            let changes = self.journal.changes(index, number)?;
            newest.extend(changes.into_iter().map(|(key, value)| (key, (seqno, value))));
        }
        let rows = newest.into_iter().map(|(key, (seqno, value))| match value {
            Some(value) => InternalValue::from_components(key, value, seqno, ValueType::Value),
            None => InternalValue::new_tombstone(key, seqno),
        });
        let files = self.keyspace(number)?;
        files.visit_rows(rows.collect(), &mut |row| visit(&row.key.user_key, &row.value)).map(drop)
    }
}

/// Reads `bytes` as a journal, a table file and a manifest's list of tables, for fuzzing.
///
/// # Panics
///
/// Panics if batches overlap or exceed the input, or if a parser fails instead of skipping damage.
#[cfg(any(test, feature = "test-util"))]
pub fn parse_as_state_files(bytes: &[u8]) {
    let file = || std::io::Cursor::new(bytes);
    let mut end = 0;
    let found = batch::find_batches(file(), &mut |batch, _| {
        assert!(end <= batch.start && batch.end <= bytes.len() as u64);
        end = batch.end;
        drop(batch::read_changes(file(), &batch, 1));
    });
    assert!(found.is_ok() && table::TableReader::new(file()).lost_rows().is_ok());
    drop(keyspace::parse_tables(bytes));
}
