//! Stores each list of rules in one row of the settings table.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use serde_json::Value;
use sluice_storage::{
    AppendOutcome, Durability, Position, Row, Table, TableObserver, TableStore, pending_append,
};
use sluice_telemetry::clock;

use crate::list::RuleError;
use crate::past::PastRewrites;
use crate::snapshot::{Kind, Rules};
use crate::stored_rewrite;

/// The number is the version of the format.
const KEY_PREFIX: &str = "message-rules/1/";
const PAST_KEY: &str = "message-rules/1/past-rewrites";
const SENDER_SINCE_KEY: &str = "message-rules/1/sender-since";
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

/// A change to a list.
#[derive(Debug)]
pub enum Edit {
    /// Appends a rule, unless the list already has it.
    Add(Value),
    /// The number counts from 1.
    Remove(usize),
    Replace(Vec<Value>),
    Keep,
}

impl Edit {
    /// Returns the rule that is added or removed.
    pub fn apply(self, list: &mut Vec<Value>) -> Result<Option<Value>, SaveError> {
        match self {
            Self::Add(rule) => {
                if !list.contains(&rule) {
                    list.push(rule.clone());
                }
                Ok(Some(rule))
            }
            Self::Remove(number) if (1..=list.len()).contains(&number) => {
                Ok(Some(list.remove(number - 1)))
            }
            Self::Remove(number) => Err(SaveError::NotFound(number)),
            Self::Replace(new) => {
                *list = new;
                Ok(None)
            }
            Self::Keep => Ok(None),
        }
    }
}

/// The rules that are in force on this node.
pub struct RuleStore {
    /// The engine owns its observers. A cycle would keep its folder locked after it has stopped.
    tables: Weak<dyn TableStore>,
    current: RwLock<Arc<Rules>>,
    past: RwLock<PastRewrites>,
    /// When the first sender rule took effect, or 0 if an import or an earlier release stored it.
    sender_since_ms: AtomicU64,
    publish_version: AtomicU32,
    publishers: RwLock<()>,
    /// Serializes the changes on this node, so that each sees the previous one's result.
    writes: tokio::sync::Mutex<()>,
    others: Arc<dyn TableObserver>,
}

impl RuleStore {
    /// The store must observe the settings table. It passes all other rows to `others`.
    pub fn new(tables: Arc<dyn TableStore>, others: Arc<dyn TableObserver>) -> Arc<Self> {
        let (current, past, publish_version, publishers, writes) = Default::default();
        let tables = Arc::downgrade(&tables);
        Arc::new(Self {
            tables,
            current,
            past,
            sender_since_ms: AtomicU64::new(0),
            publish_version,
            publishers,
            writes,
            others,
        })
    }

    pub fn current(&self) -> Arc<Rules> {
        Arc::clone(&self.current.read())
    }

    /// Whether the sender properties of a message from this time come from Sluice. While there is
    /// no sender rule, a publisher can set them itself.
    pub fn guarded_senders_at(&self, time_ms: u64) -> bool {
        !self.current.read().sender().is_empty()
            && time_ms >= self.sender_since_ms.load(Ordering::SeqCst)
    }

    /// The recent lists of rewrite rules, if the current one applies until this time.
    pub fn rewrites_until(&self, time_ms: u64) -> PastRewrites {
        let past = self.past.read().clone();
        past.followed_by(self.current().list(Kind::Rewrite), time_ms)
    }

    /// The [`Rules::publish_version`] of the current rules. This takes no lock.
    #[inline]
    pub fn publish_version(&self) -> u32 {
        self.publish_version.load(Ordering::SeqCst)
    }

    /// A publisher without a connection holds this from reading the rules until it has appended
    /// its message.
    pub fn publishing(&self) -> RwLockReadGuard<'_, ()> {
        self.publishers.read()
    }

    /// Blocks until the guards of [`Self::publishing`] that exist now are dropped.
    pub fn wait_for_publishers(&self) {
        drop(self.publishers.write());
    }

    /// Returns the result of [`Edit::apply`] once the list is durable, and in force on this node.
    /// This moves no subscriptions.
    pub async fn edit(&self, kind: Kind, edit: Edit) -> Result<Option<Value>, SaveError> {
        let _writing = self.writes.lock().await;
        let mut list = self.current().list(kind).to_vec();
        let rule = edit.apply(&mut list)?;
        self.save(kind, list).await.map(|()| rule)
    }

    async fn save(&self, kind: Kind, list: Vec<Value>) -> Result<(), SaveError> {
        let is_new = self.current().list(kind) != list;
        let checked = tokio::task::spawn_blocking(move || checked_row(kind, list)).await;
        let row = checked.map_err(|_| SaveError::NotConfirmed)??;
        let mut rows = vec![row];
        if kind == Kind::Rewrite && is_new {
            let value = Some(self.rewrites_until(clock::wall_ms()).encode().into());
            rows.push(Row { table: Table::Settings, key: PAST_KEY.into(), value });
        }
        if kind == Kind::Sender && is_new && self.current().sender().is_empty() {
            // The time is known only afterwards, so a crash leaves its upper limit.
            rows.insert(0, sender_since_row(clock::wall_ms() + WRITE_TIMEOUT.as_millis() as u64));
            self.put(rows).await?;
            return self.put(vec![sender_since_row(clock::wall_ms())]).await;
        }
        self.put(rows).await
    }

    /// Records which clients still have a Will or a delayed message from the rewrite rules that
    /// were just replaced. No node may use these rules any more.
    pub async fn note_holders(
        &self,
        replaced: &[Value],
        clients: BTreeSet<String>,
    ) -> Result<(), SaveError> {
        let _writing = self.writes.lock().await;
        let past = self.past.read().clone().with_holders(replaced, clients, clock::wall_ms());
        let Some(past) = past.filter(|_| !replaced.is_empty()) else { return Ok(()) };
        let value = Some(past.encode().into());
        self.put(vec![Row { table: Table::Settings, key: PAST_KEY.into(), value }]).await
    }

    async fn put(&self, rows: Vec<Row>) -> Result<(), SaveError> {
        let (callback, mut pending) = pending_append();
        let tables = self.tables.upgrade().ok_or(SaveError::NotConfirmed)?;
        tables.put(rows, Durability::Durable, callback, 0);
        let outcome = tokio::time::timeout(WRITE_TIMEOUT, pending.outcome()).await;
        let is_stored = matches!(outcome, Ok(AppendOutcome::Stored(_)));
        is_stored.then_some(()).ok_or(SaveError::NotConfirmed)
    }

    fn set(&self, kind: Kind, value: Option<&[u8]>) -> Result<(), Box<dyn std::error::Error>> {
        let list: Vec<Value> = value.map(serde_json::from_slice).transpose()?.unwrap_or_default();
        let list: Vec<Value> = list.into_iter().map(stored_rewrite::decode).collect();
        let rules = Arc::new(self.current().with(kind, list)?);
        // Whoever sees the new rules can rely on all connections seeing their version.
        let mut current = self.current.write();
        self.publish_version.store(rules.publish_version(), Ordering::SeqCst);
        *current = rules;
        Ok(())
    }
}

impl TableObserver for RuleStore {
    fn apply(&self, position: Position, row: &Row) {
        if row.key == SENDER_SINCE_KEY {
            let since_ms = row.value.as_ref().and_then(|json| serde_json::from_slice(json).ok());
            return self.sender_since_ms.store(since_ms.unwrap_or(0), Ordering::SeqCst);
        }
        if row.key == PAST_KEY {
            let past = row.value.as_ref().and_then(|json| serde_json::from_slice(json).ok());
            *self.past.write() = past.unwrap_or_default();
            return;
        }
        let name = str::from_utf8(&row.key).ok().and_then(|key| key.strip_prefix(KEY_PREFIX));
        let Some(kind) = name.and_then(Kind::named) else {
            return self.others.apply(position, row);
        };
        if let Err(error) = self.set(kind, row.value.as_deref()) {
            tracing::error!(%error, kind = kind.name(), "skipping rules that cannot be decoded");
        }
    }
}

fn sender_since_row(since_ms: u64) -> Row {
    let value = Some(since_ms.to_string().into());
    Row { table: Table::Settings, key: SENDER_SINCE_KEY.into(), value }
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
    // Such a rule would come back with other fields than those that are checked here.
    if let Some(index) = list.iter().position(|it| stored_rewrite::hidden_fields(it).is_some()) {
        let reason = "re: this expression is reserved".to_owned();
        return Err(RuleError::Invalid { number: index + 1, reason });
    }
    let value = (!list.is_empty()).then(|| json.into());
    Rules::default().with(kind, list)?.rewrites().check_expressions()?;
    Ok(Row { table: Table::Settings, key: format!("{KEY_PREFIX}{}", kind.name()).into(), value })
}
