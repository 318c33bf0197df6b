//! Keeps the positions of sources in the settings table, so that a backup contains them. A consumer
//! group knows nothing of a restore, and would skip the records whose messages it has discarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_events::history::Restores;
use sluice_integrations::Positions;
use sluice_storage::{Position, Row, StorageError, Table, TableObserver, decode_row, encode_row};

use super::store::Store;

const KEY_PREFIX: &str = "source-positions/";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct PositionsRow {
    /// How many restores the data had gone through. Each restore raises that number.
    restores: usize,
    positions: Positions,
}

/// It must observe the settings table.
#[derive(Default)]
pub struct SourcePositions {
    restores: Arc<Restores>,
    by_id: Mutex<BTreeMap<String, PositionsRow>>,
}

impl SourcePositions {
    pub fn new(restores: Arc<Restores>) -> Arc<Self> {
        Arc::new(Self { restores, by_id: Mutex::default() })
    }

    /// The positions to which a source must return, unless it has saved since the last restore.
    pub(super) fn before_restore(&self, id: &str) -> Option<Positions> {
        let saved = self.by_id.lock().get(id).cloned()?;
        (saved.restores < self.restores.all().len()).then_some(saved.positions)
    }

    /// The other topics keep their saved positions.
    pub(super) async fn save(
        &self,
        store: &Store,
        id: &str,
        positions: Positions,
    ) -> Result<(), StorageError> {
        let saved = self.by_id.lock().get(id).cloned();
        let mut new = saved.clone().unwrap_or_default();
        new.restores = self.restores.all().len();
        new.positions.extend(positions);
        if saved.as_ref() == Some(&new) {
            return Ok(());
        }
        store.put(vec![row(id, Some(encode_row(&new)))]).await
    }

    /// Deletes the positions of integrations that no longer exist.
    pub(super) async fn delete_orphans(&self, store: &Store) -> Result<(), StorageError> {
        let ids: Vec<String> = self.by_id.lock().keys().cloned().collect();
        let rows: Vec<Row> =
            ids.iter().filter(|id| store.get(id).is_none()).map(|id| row(id, None)).collect();
        if rows.is_empty() { Ok(()) } else { store.put(rows).await }
    }
}

fn row(id: &str, value: Option<Bytes>) -> Row {
    Row { table: Table::Settings, key: format!("{KEY_PREFIX}{id}").into(), value }
}

impl TableObserver for SourcePositions {
    fn apply(&self, _: Position, row: &Row) {
        let Some(id) = row.key.strip_prefix(KEY_PREFIX.as_bytes()) else { return };
        let id = String::from_utf8_lossy(id).into_owned();
        match row.value.as_ref().map(|value| decode_row(value, "source positions")) {
            Some(Ok(saved)) => drop(self.by_id.lock().insert(id, saved)),
            Some(Err(error)) => {
                tracing::error!(%error, "skipping a setting that cannot be decoded")
            }
            None => drop(self.by_id.lock().remove(&id)),
        }
    }
}
