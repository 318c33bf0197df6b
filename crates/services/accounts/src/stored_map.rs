//! A copy in memory of the rows of one kind in the settings table.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sluice_security::json_row::{decode, encode};
use sluice_storage::{Row, StorageError, Table};

/// The rows with the keys `<kind>/<name>`, by name. To change an entry, store its row.
pub(super) struct StoredMap<T> {
    kind: &'static str,
    entries: RwLock<BTreeMap<String, Arc<T>>>,
}

impl<T: Serialize + DeserializeOwned> StoredMap<T> {
    pub(super) fn new(kind: &'static str) -> Self {
        Self { kind, entries: RwLock::default() }
    }

    /// Applies a stored row, if it is of this kind.
    pub(super) fn set(&self, key: &str, value: Option<&[u8]>) -> Result<(), StorageError> {
        let Some((_, name)) = key.split_once('/').filter(|(kind, _)| *kind == self.kind) else {
            return Ok(());
        };
        match value.map(|value| decode::<T>(value, self.kind)).transpose()? {
            Some(entry) => self.entries.write().insert(name.to_owned(), Arc::new(entry)),
            None => self.entries.write().remove(name),
        };
        Ok(())
    }

    /// The row that stores an entry, or deletes it if `entry` is `None`.
    pub(super) fn row(&self, name: &str, entry: Option<&T>) -> Row {
        let key = format!("{}/{name}", self.kind).into();
        Row { table: Table::Settings, key, value: entry.map(encode) }
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<T>> {
        self.read().get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<T>> {
        self.read().values().cloned().collect()
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, BTreeMap<String, Arc<T>>> {
        self.entries.read()
    }
}
