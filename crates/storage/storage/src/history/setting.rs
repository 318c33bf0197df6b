//! Combines the configuration with the choices that administrators make at run time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::policy::HistoryPolicy;
use super::reader::History;
use crate::append::{AppendOutcome, Durability, pending_append};
use crate::codec::{decode_row, encode_row};
use crate::ids::Position;
use crate::operation::StorageError;
use crate::tables::{Row, Table, TableObserver, TableStore};

/// The number is the version of the format.
const KEY: &str = "message-history/1";
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryConfig {
    pub policy: HistoryPolicy,
    /// A [`HistoryChoice`] has no effect.
    pub is_fixed: bool,
}

/// The values that replace the configured ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryChoice {
    pub enabled: Option<bool>,
    pub max_age_ms: Option<u64>,
    pub max_bytes: Option<u64>,
    pub excluded: Option<Vec<String>>,
    /// The installation has had history since its first start, so it is on by default.
    pub is_on_by_default: bool,
}

/// Observes the settings table, and passes the resulting policy to the engine.
pub struct HistorySetting {
    config: HistoryConfig,
    /// The engine owns its observers.
    history: Weak<dyn History>,
    tables: Weak<dyn TableStore>,
    choice: Mutex<HistoryChoice>,
    writing: tokio::sync::Mutex<()>,
}

impl HistorySetting {
    /// Call [`Self::activate`] when the settings table is loaded.
    pub fn new(
        config: HistoryConfig,
        history: &Arc<dyn History>,
        tables: &Arc<dyn TableStore>,
    ) -> Arc<Self> {
        let (history, tables) = (Arc::downgrade(history), Arc::downgrade(tables));
        let (choice, writing) = Default::default();
        Arc::new(Self { config, history, tables, choice, writing })
    }

    pub fn is_fixed(&self) -> bool {
        self.config.is_fixed
    }

    pub fn choice(&self) -> HistoryChoice {
        self.choice.lock().clone()
    }

    pub fn activate(&self) {
        let (mut policy, choice) = (self.config.policy.clone(), self.choice.lock());
        if !self.is_fixed() {
            policy.enabled = choice.enabled.unwrap_or(choice.is_on_by_default);
            policy.max_age_ms = choice.max_age_ms.unwrap_or(policy.max_age_ms);
            policy.max_bytes = choice.max_bytes.unwrap_or(policy.max_bytes);
            policy.excluded = choice.excluded.clone().unwrap_or(policy.excluded);
        }
        if let Some(history) = self.history.upgrade() {
            history.set_policy(policy);
        }
    }

    /// See [`History::prepare`]. After a failure, the engine retries by itself.
    pub async fn prepare(&self) {
        if let Some(history) = self.history.upgrade() {
            history.prepare().await.ok();
        }
    }

    /// Stores the values that `new` has, and keeps the others.
    pub async fn change(&self, new: HistoryChoice) -> Result<(), StorageError> {
        let failed = || StorageError::Unavailable("cannot store the history setting".into());
        let tables = self.tables.upgrade().ok_or_else(failed)?;
        let _writing = self.writing.lock().await;
        let old = self.choice();
        let choice = HistoryChoice {
            enabled: new.enabled.or(old.enabled),
            max_age_ms: new.max_age_ms.or(old.max_age_ms),
            max_bytes: new.max_bytes.or(old.max_bytes),
            excluded: new.excluded.or(old.excluded),
            is_on_by_default: new.is_on_by_default || old.is_on_by_default,
        };
        let row = Row { table: Table::Settings, key: KEY.into(), value: Some(encode_row(&choice)) };
        let (callback, mut pending) = pending_append();
        tables.put(vec![row], Durability::Durable, callback, 0);
        let outcome = tokio::time::timeout(WRITE_TIMEOUT, pending.outcome()).await;
        if !matches!(outcome, Ok(AppendOutcome::Stored(_))) {
            return Err(failed());
        }
        self.prepare().await;
        Ok(())
    }
}

impl TableObserver for HistorySetting {
    fn apply(&self, _: Position, row: &Row) {
        if row.key != KEY {
            return;
        }
        match row.value.as_ref().map(|value| decode_row(value, "history setting")).transpose() {
            Ok(choice) => *self.choice.lock() = choice.unwrap_or_default(),
            Err(error) => tracing::error!(%error, "skipping a setting that cannot be decoded"),
        }
        self.activate();
    }
}
