//! An in-memory [`Database`], which replaces fjall in simulations.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sluice_storage::StorageError;
use sluice_storage_io::{Database, Rows, Space, Visit, Write, WriteBatch};

/// The keys that a batch has changed, in order, each with its key space and its previous value.
type Undo = Vec<(Space, Vec<u8>, Option<Vec<u8>>)>;
type KeyValues = BTreeMap<(Space, Vec<u8>), Vec<u8>>;

/// A database in memory. A simulated power failure can discard batches that were not synced.
#[derive(Debug, Default)]
pub struct MemoryDatabase {
    state: Mutex<MemoryState>,
}

#[derive(Debug, Default)]
struct MemoryState {
    contents: KeyValues,
    /// One entry for each batch since the last sync.
    unsynced: Vec<Undo>,
    failing: bool,
    failing_space: Option<Space>,
    scans: u64,
}

impl MemoryDatabase {
    /// Simulates a power failure, and returns the surviving data as an independent copy. Of the
    /// batches since the last sync, only the first `keep` survive.
    #[must_use]
    pub fn crash(&self, keep: usize) -> MemoryDatabase {
        let state = self.state.lock();
        let mut contents = state.contents.clone();
        for undo in state.unsynced.iter().skip(keep).rev() {
            for (space, key, old) in undo.iter().rev() {
                match old {
                    Some(value) => contents.insert((*space, key.clone()), value.clone()),
                    None => contents.remove(&(*space, key.clone())),
                };
            }
        }
        MemoryDatabase { state: Mutex::new(MemoryState { contents, ..MemoryState::default() }) }
    }

    /// The number of batches that a power failure can discard.
    pub fn unsynced(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    pub fn scans(&self) -> u64 {
        self.state.lock().scans
    }

    /// Makes commits, syncs and `delete_range` fail, or succeed again.
    pub fn fail(&self, failing: bool) {
        self.state.lock().failing = failing;
    }

    /// Makes every commit that changes this key space fail. `None` removes the fault.
    pub fn fail_space(&self, space: Option<Space>) {
        self.state.lock().failing_space = space;
    }
}

impl MemoryState {
    fn check_not_failing(&self) -> Result<(), StorageError> {
        if self.failing {
            return Err(StorageError::Unavailable("simulated database error".into()));
        }
        Ok(())
    }
}

impl Database for MemoryDatabase {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.state.lock().contents.get(&(space, key.to_vec())).cloned())
    }

    fn scan(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        let found: Vec<(Vec<u8>, Vec<u8>)> = {
            let mut state = self.state.lock();
            state.scans += 1;
            let entries = state.contents.range((space, from.to_vec())..);
            let is_in_range =
                |key: &(Space, Vec<u8>)| key.0 == space && (to.is_empty() || *key.1 < *to);
            entries
                .take_while(|(key, _)| is_in_range(key))
                .map(|(k, v)| (k.1.clone(), v.clone()))
                .collect()
        };
        for (key, value) in found {
            if !visit(&key, &value)? {
                break;
            }
        }
        Ok(())
    }

    fn snapshot(&self) -> Result<Vec<(Space, Rows)>, StorageError> {
        let mut spaces: BTreeMap<Space, Vec<_>> = BTreeMap::new();
        for ((space, key), value) in self.state.lock().contents.clone() {
            spaces.entry(space).or_default().push(Ok((key, value)));
        }
        let rows = |rows: Vec<_>| -> Rows { Box::new(rows.into_iter()) };
        Ok(spaces.into_iter().map(|(space, list)| (space, rows(list))).collect())
    }

    fn commit(&self, changes: WriteBatch) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        state.check_not_failing()?;
        if changes.list.iter().any(|write| Some(write.space) == state.failing_space) {
            return Err(StorageError::Unavailable("simulated commit error".into()));
        }
        let mut undo = Vec::with_capacity(changes.list.len());
        for Write { space, key, value } in changes.list {
            let full_key = (space, key.clone());
            let old = match value {
                Some(value) => state.contents.insert(full_key, value),
                None => state.contents.remove(&full_key),
            };
            undo.push((space, key, old));
        }
        state.unsynced.push(undo);
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        state.check_not_failing()?;
        state.unsynced.clear();
        Ok(())
    }

    fn delete_range(&self, space: Space, from: &[u8], to: &[u8]) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        state.check_not_failing()?;
        let is_deleted =
            |key_space: Space, key: &[u8]| key_space == space && from <= key && key < to;
        state.contents.retain(|(key_space, key), _| !is_deleted(*key_space, key));
        for undo in &mut state.unsynced {
            undo.retain(|(key_space, key, _)| !is_deleted(*key_space, key));
        }
        Ok(())
    }

    fn bytes(&self, space: Space) -> u64 {
        let state = self.state.lock();
        let entries = state.contents.iter().filter(|((key_space, _), _)| *key_space == space);
        entries.map(|((_, key), value)| (key.len() + value.len()) as u64).sum()
    }

    fn close(&self) {}
}
