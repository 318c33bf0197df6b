//! Keeps the old retained values of bridges in the settings table (docs/decisions/056).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_events::history::Restores;
use sluice_integrations::{CrossedValues, OldValues, receive_filters};
use sluice_storage::{Position, Row, StorageError, Table, TableObserver, decode_row, encode_row};

use super::store::{Integration, Store};

const KEY_PREFIX: &str = "bridge-old-values/";
/// The changes of this time share one write.
const SAVE_DELAY: Duration = Duration::from_secs(1);

#[derive(PartialEq, Serialize, Deserialize)]
struct ValuesRow {
    /// How many restores the data had gone through.
    restores: usize,
    /// What the bridge had subscribed to.
    filters: Vec<String>,
    values: OldValues,
}

/// It must observe the settings table. A bridge without old values has no row.
#[derive(Default)]
pub struct StoredOldValues {
    restores: Arc<Restores>,
    by_id: Mutex<BTreeMap<String, ValuesRow>>,
}

impl StoredOldValues {
    pub fn new(restores: Arc<Restores>) -> Arc<Self> {
        Arc::new(Self { restores, by_id: Mutex::default() })
    }

    /// After a restore or without one of its filters, a bridge can miss that a value is set again.
    pub(super) fn load(&self, integration: &Integration) -> OldValues {
        let by_id = self.by_id.lock();
        let valid = by_id.get(&integration.id).filter(|saved| {
            let filters = receive_filters(&integration.configuration);
            saved.restores == self.restores.all().len()
                && saved.filters.iter().all(|filter| filters.contains(filter))
        });
        valid.map(|saved| saved.values.clone()).unwrap_or_default()
    }

    /// Saves the values now, and after each change.
    pub(super) async fn keep(
        &self,
        store: &Store,
        integration: &Integration,
        values: &CrossedValues,
    ) -> Infallible {
        loop {
            if self.save(store, integration, values).await {
                values.wait_for_change_of_old().await;
            }
            tokio::time::sleep(SAVE_DELAY).await;
        }
    }

    /// Returns whether the table has the values now.
    pub(super) async fn save(
        &self,
        store: &Store,
        integration: &Integration,
        values: &CrossedValues,
    ) -> bool {
        let values = values.old();
        let new = (!values.is_empty()).then(|| ValuesRow {
            restores: self.restores.all().len(),
            filters: receive_filters(&integration.configuration),
            values,
        });
        let is_saved = self.by_id.lock().get(&integration.id) == new.as_ref();
        is_saved || store.put(vec![row(&integration.id, new.as_ref())]).await.is_ok()
    }

    /// Deletes the values of integrations that no longer exist.
    pub(super) async fn delete_orphans(&self, store: &Store) -> Result<(), StorageError> {
        let ids: Vec<String> = self.by_id.lock().keys().cloned().collect();
        let rows: Vec<Row> =
            ids.iter().filter(|id| store.get(id).is_none()).map(|id| row(id, None)).collect();
        if rows.is_empty() { Ok(()) } else { store.put(rows).await }
    }
}

fn row(id: &str, value: Option<&ValuesRow>) -> Row {
    let key = format!("{KEY_PREFIX}{id}").into();
    Row { table: Table::Settings, key, value: value.map(encode_row) }
}

impl TableObserver for StoredOldValues {
    fn apply(&self, _: Position, row: &Row) {
        let Some(id) = row.key.strip_prefix(KEY_PREFIX.as_bytes()) else { return };
        let id = String::from_utf8_lossy(id).into_owned();
        match row.value.as_ref().map(|value| decode_row(value, "old values")) {
            Some(Ok(saved)) => drop(self.by_id.lock().insert(id, saved)),
            Some(Err(error)) => {
                tracing::error!(%error, "skipping a setting that cannot be decoded")
            }
            None => drop(self.by_id.lock().remove(&id)),
        }
    }
}
