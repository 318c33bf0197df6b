//! Stores each list of rules in one row of the settings table.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use serde_json::Value;
use sluice_storage::{
    AppendOutcome, Durability, Position, Row, Table, TableObserver, TableStore, pending_append,
};

use crate::list::RuleError;
use crate::snapshot::{Kind, Rules};

/// The number is the version of the format.
const KEY_PREFIX: &str = "message-rules/1/";
/// A list must fit into one request to the REST API.
const MAX_LIST_BYTES: usize = 64 << 10;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error(transparent)]
    Invalid(#[from] RuleError),
    #[error("there is no rule {0}")]
    NotFound(usize),
    #[error("storage did not confirm the change; it may or may not take effect")]
    NotConfirmed,
}

/// The rules that are in force on this node.
pub struct RuleStore {
    /// The engine owns its observers. A cycle would keep its folder locked after it has stopped.
    tables: Weak<dyn TableStore>,
    current: RwLock<Arc<Rules>>,
    publish_version: AtomicU32,
    /// Serializes the changes on this node, so that each sees the previous one's result.
    writes: tokio::sync::Mutex<()>,
    others: Arc<dyn TableObserver>,
}

impl RuleStore {
    /// The store must observe the settings table. It passes all other rows to `others`.
    pub fn new(tables: Arc<dyn TableStore>, others: Arc<dyn TableObserver>) -> Arc<Self> {
        let (current, publish_version, writes) = Default::default();
        Arc::new(Self { tables: Arc::downgrade(&tables), current, publish_version, writes, others })
    }

    pub fn current(&self) -> Arc<Rules> {
        Arc::clone(&self.current.read())
    }

    /// The [`Rules::publish_version`] of the current rules. This takes no lock.
    #[inline]
    pub fn publish_version(&self) -> u32 {
        self.publish_version.load(Ordering::Acquire)
    }

    /// Like all changes, this returns once the list is durable, and in force on this node.
    pub async fn replace(&self, kind: Kind, list: Vec<Value>) -> Result<(), SaveError> {
        let _writing = self.writes.lock().await;
        self.save(kind, list).await
    }

    /// Appends a rule, unless the list already has it.
    pub async fn add(&self, kind: Kind, rule: Value) -> Result<(), SaveError> {
        let _writing = self.writes.lock().await;
        let mut list = self.current().list(kind).to_vec();
        if !list.contains(&rule) {
            list.push(rule);
        }
        self.save(kind, list).await
    }

    /// Returns the removed rule. `number` counts from 1.
    pub async fn remove(&self, kind: Kind, number: usize) -> Result<Value, SaveError> {
        let _writing = self.writes.lock().await;
        let mut list = self.current().list(kind).to_vec();
        if !(1..=list.len()).contains(&number) {
            return Err(SaveError::NotFound(number));
        }
        let removed = list.remove(number - 1);
        self.save(kind, list).await.map(|()| removed)
    }

    async fn save(&self, kind: Kind, list: Vec<Value>) -> Result<(), SaveError> {
        let checked = tokio::task::spawn_blocking(move || checked_row(kind, list)).await;
        let row = checked.map_err(|_| SaveError::NotConfirmed)??;
        let (callback, mut pending) = pending_append();
        let tables = self.tables.upgrade().ok_or(SaveError::NotConfirmed)?;
        tables.put(vec![row], Durability::Durable, callback, 0);
        let outcome = tokio::time::timeout(WRITE_TIMEOUT, pending.outcome()).await;
        let is_stored = matches!(outcome, Ok(AppendOutcome::Stored(_)));
        is_stored.then_some(()).ok_or(SaveError::NotConfirmed)
    }

    fn set(&self, kind: Kind, value: Option<&[u8]>) -> Result<(), Box<dyn std::error::Error>> {
        let list = value.map(serde_json::from_slice).transpose()?.unwrap_or_default();
        let rules = Arc::new(self.current().with(kind, list)?);
        *self.current.write() = Arc::clone(&rules);
        self.publish_version.store(rules.publish_version(), Ordering::Release);
        Ok(())
    }
}

impl TableObserver for RuleStore {
    fn apply(&self, position: Position, row: &Row) {
        let name = str::from_utf8(&row.key).ok().and_then(|key| key.strip_prefix(KEY_PREFIX));
        let Some(kind) = name.and_then(Kind::named) else {
            return self.others.apply(position, row);
        };
        if let Err(error) = self.set(kind, row.value.as_deref()) {
            tracing::error!(%error, kind = kind.name(), "skipping rules that cannot be decoded");
        }
    }
}

/// Checks a list, and returns the row that stores it. This compiles regular expressions, so it
/// needs a thread that may block.
pub fn checked_row(kind: Kind, list: Vec<Value>) -> Result<Row, RuleError> {
    if list.len() > kind.max_rules() {
        return Err(RuleError::TooMany(kind.max_rules()));
    }
    let json = Value::from(list.clone()).to_string();
    if json.len() > MAX_LIST_BYTES {
        return Err(RuleError::TooLarge(MAX_LIST_BYTES));
    }
    let value = (!list.is_empty()).then(|| json.into());
    Rules::default().with(kind, list)?.rewrites().check_expressions()?;
    Ok(Row { table: Table::Settings, key: format!("{KEY_PREFIX}{}", kind.name()).into(), value })
}
