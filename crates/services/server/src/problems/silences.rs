//! Silences, which are rows of the settings table. They apply to all nodes, and are in backups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use sluice_storage::{
    AppendOutcome, Durability, Position, Row, Table, TableObserver, TableStore, pending_append,
};
use sluice_telemetry::clock;

use super::problem::kind_named;

/// The number is the version of the format.
const KEY_PREFIX: &str = "problem-silence/1/";
const MAX_SILENCES: usize = 200;
const MAX_TEXT_CHARS: usize = 500;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// The ID of a problem, or a kind for all problems of that kind.
    pub id: String,
    /// In milliseconds since the Unix epoch. `None`: until it is removed.
    pub until: Option<u64>,
    pub reason: String,
    /// The administrator's name.
    pub by: String,
}

impl Silence {
    fn is_active(&self) -> bool {
        self.until.is_none_or(|until| clock::wall_ms() < until)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SilenceError {
    #[error("unknown kind of problem: expected an ID such as logins-failing")]
    UnknownKind,
    #[error("the ID and the reason can have at most {MAX_TEXT_CHARS} characters each")]
    TooLong,
    #[error("there are already {MAX_SILENCES} silences: remove one first")]
    TooMany,
    #[error("there is no such silence")]
    NotFound,
    #[error("storage is unavailable")]
    Storage,
}

/// Observes the settings table, and passes all other rows to `others`.
pub struct Silences {
    by_id: RwLock<BTreeMap<String, Silence>>,
    others: Arc<dyn TableObserver>,
}

impl Silences {
    pub fn new(others: Arc<dyn TableObserver>) -> Arc<Self> {
        Arc::new(Self { by_id: RwLock::default(), others })
    }

    pub fn active(&self) -> Vec<Silence> {
        self.by_id.read().values().filter(|silence| silence.is_active()).cloned().collect()
    }

    /// The silence that applies to the problem with this ID.
    pub fn of(&self, id: &str) -> Option<Silence> {
        let by_id = self.by_id.read();
        let mut matching = [id, kind_of(id)].into_iter().filter_map(|key| by_id.get(key));
        matching.find(|silence| silence.is_active()).cloned()
    }

    /// Also deletes the silences that have expired.
    pub(super) async fn add(
        &self,
        tables: &dyn TableStore,
        silence: &Silence,
    ) -> Result<(), SilenceError> {
        kind_named(kind_of(&silence.id)).ok_or(SilenceError::UnknownKind)?;
        if [&silence.id, &silence.reason].iter().any(|text| text.chars().count() > MAX_TEXT_CHARS) {
            return Err(SilenceError::TooLong);
        }
        let mut others = self.by_id.read().clone();
        others.remove(&silence.id);
        let expired = others.values().filter(|other| !other.is_active());
        let mut rows: Vec<Row> = expired.map(|other| deletion(&other.id)).collect();
        if others.len() - rows.len() >= MAX_SILENCES {
            return Err(SilenceError::TooMany);
        }
        let value = serde_json::json!(silence).to_string();
        rows.push(Row { value: Some(value.into()), ..deletion(&silence.id) });
        put(tables, rows).await
    }

    pub(super) async fn remove(
        &self,
        tables: &dyn TableStore,
        id: &str,
    ) -> Result<(), SilenceError> {
        if !self.by_id.read().contains_key(id) {
            return Err(SilenceError::NotFound);
        }
        put(tables, vec![deletion(id)]).await
    }
}

impl TableObserver for Silences {
    fn apply(&self, position: Position, row: &Row) {
        let Some(id) = row.key.strip_prefix(KEY_PREFIX.as_bytes()) else {
            return self.others.apply(position, row);
        };
        let id = String::from_utf8_lossy(id).into_owned();
        // A row that cannot be read silences nothing.
        match row.value.as_ref().and_then(|value| serde_json::from_slice(value).ok()) {
            Some(silence) => self.by_id.write().insert(id, silence),
            None => self.by_id.write().remove(&id),
        };
    }
}

fn kind_of(id: &str) -> &str {
    id.split_once(':').map_or(id, |(kind, _)| kind)
}

fn deletion(id: &str) -> Row {
    Row { table: Table::Settings, key: format!("{KEY_PREFIX}{id}").into(), value: None }
}

pub(super) async fn put(tables: &dyn TableStore, rows: Vec<Row>) -> Result<(), SilenceError> {
    let (callback, mut pending) = pending_append();
    tables.put(rows, Durability::Durable, callback, 0);
    match tokio::time::timeout(WRITE_TIMEOUT, pending.outcome()).await {
        Ok(AppendOutcome::Stored(_)) => Ok(()),
        Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => {
            Err(SilenceError::Storage)
        }
    }
}
