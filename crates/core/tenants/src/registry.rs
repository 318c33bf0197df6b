//! All tenants, kept in sync with their table rows.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use sluice_mqtt::mount::{self, TenantName};
use sluice_storage::{AppendOutcome, Durability, Row, StorageError, TableStore, pending_append};
use sluice_telemetry::clock;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::quotas::Quotas;
use crate::row::{TenantRow, TenantState, name_in};
use crate::tenant::Tenant;
use crate::usage::DailyUsage;

/// Concurrent requests can exceed this by one for each further node.
const MAX_TENANTS: usize = 20_000;
/// After this time, it is unknown whether a change is stored.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TenantError {
    #[error("a tenant with this name already exists")]
    Exists,
    #[error("the tenant is being deleted")]
    Deleting,
    #[error("there are already {MAX_TENANTS} tenants, which is the limit")]
    TooMany,
    #[error("storage is unavailable")]
    Storage,
}

pub struct Tenants {
    tables: Arc<dyn TableStore>,
    index: RwLock<Index>,
    /// Saves a broker without tenants the lock.
    count: AtomicUsize,
    /// Serializes this node's changes. [`is_outdated`](crate::is_outdated) decides between nodes.
    writes: Mutex<()>,
    state_changed: watch::Sender<()>,
    daily_usage: DailyUsage,
}

#[derive(Default)]
struct Index {
    by_name: BTreeMap<Box<str>, Arc<Tenant>>,
    deleting: BTreeSet<Box<str>>,
}

impl Tenants {
    pub fn new(tables: Arc<dyn TableStore>) -> Arc<Self> {
        let (index, count, writes, state_changed, daily_usage) = Default::default();
        Arc::new(Self { tables, index, count, writes, state_changed, daily_usage })
    }

    /// Applies a row of the settings table, if it is a tenant's.
    pub fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        self.daily_usage.set(key, value);
        let Some(key) = name_in(key) else { return Ok(()) };
        let name = TenantName::new(key)
            .map_err(|error| StorageError::Damaged(format!("invalid tenant row: {error}")))?;
        let row = value.map(TenantRow::decode).transpose()?;
        let mut index = self.index.write();
        let mut is_changed = false;
        if let Some(old) = index.by_name.get(key)
            && row.is_none_or(|row| row.id != old.row().id)
        {
            is_changed = old.update(TenantRow { state: TenantState::Deleting, ..old.row() });
            index.by_name.remove(key);
        }
        index.deleting.remove(key);
        if let Some(row) = row {
            let tenant = index.by_name.entry(key.into());
            is_changed |= tenant.or_insert_with(|| Arc::new(Tenant::new(name, row))).update(row);
            if row.state == TenantState::Deleting {
                index.deleting.insert(key.into());
            }
        }
        self.count.store(index.by_name.len(), Ordering::Release);
        drop(index);
        if is_changed {
            self.state_changed.send_replace(());
        }
        Ok(())
    }

    pub fn daily_usage(&self) -> &DailyUsage {
        &self.daily_usage
    }

    /// Finds a tenant in any state.
    pub fn get(&self, name: &str) -> Option<Arc<Tenant>> {
        if self.is_empty() { None } else { self.index.read().by_name.get(name).cloned() }
    }

    /// The tenant of a global client ID.
    pub fn of_client(&self, client_id: &str) -> Option<Arc<Tenant>> {
        self.get(mount::tenant_of_client(client_id)?)
    }

    /// The tenant of a global topic.
    pub fn of_topic(&self, topic: &str) -> Option<Arc<Tenant>> {
        if self.is_empty() { None } else { self.get(mount::tenant_of_topic(topic)?) }
    }

    pub fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Sorted by name.
    pub fn list(&self) -> Vec<Arc<Tenant>> {
        self.index.read().by_name.values().cloned().collect()
    }

    /// The tenants whose data must be removed.
    pub fn deleting(&self) -> Vec<Arc<Tenant>> {
        let index = self.index.read();
        index.deleting.iter().filter_map(|name| index.by_name.get(name).cloned()).collect()
    }

    /// Whether this very tenant still exists, rather than a later one of its name or none.
    pub fn contains(&self, tenant: &Tenant) -> bool {
        self.get(tenant.name().as_str()).is_some_and(|current| std::ptr::eq(&*current, tenant))
    }

    /// Returns a receiver that is notified when the state of an existing tenant changes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.state_changed.subscribe()
    }

    /// Fails if [`Self::create`] would refuse the name now.
    pub fn check_new(&self, name: &TenantName) -> Result<(), TenantError> {
        match self.get(name.as_str()).map(|tenant| tenant.state()) {
            Some(TenantState::Active | TenantState::Suspended) => Err(TenantError::Exists),
            Some(TenantState::Deleting) => Err(TenantError::Deleting),
            None if self.len() >= MAX_TENANTS => Err(TenantError::TooMany),
            None => Ok(()),
        }
    }

    /// The caller has checked that the tenant may have any data that is stored under its names.
    pub async fn create(
        &self,
        name: TenantName,
        quotas: Quotas,
    ) -> Result<Arc<Tenant>, TenantError> {
        self.exclusively(async {
            self.check_new(&name)?;
            let (id, created_ms) = (RandomState::new().hash_one(()), clock::wall_ms());
            let row = TenantRow { id, revision: 0, created_ms, state: TenantState::Active, quotas };
            self.put(row.encode(name.as_str())).await?;
            self.get(name.as_str()).filter(|it| it.row().id == id).ok_or(TenantError::Exists)
        })
        .await
    }

    pub async fn set_quotas(&self, tenant: &Tenant, quotas: Quotas) -> Result<(), TenantError> {
        self.change(tenant, |row| TenantRow { quotas, ..row }).await
    }

    pub async fn set_state(&self, tenant: &Tenant, state: TenantState) -> Result<(), TenantError> {
        self.change(tenant, |row| TenantRow { state, ..row }).await
    }

    /// The last step of a deletion, which frees the name.
    pub async fn remove(&self, tenant: &Tenant) -> Result<(), TenantError> {
        let row = TenantRow::deletion(tenant.name().as_str());
        self.exclusively(async { if self.contains(tenant) { self.put(row).await } else { Ok(()) } })
            .await
    }

    /// Writes again if the change of another node came first. It writes at least once, because this
    /// node may not have seen such a change yet.
    async fn change(
        &self,
        tenant: &Tenant,
        edit: impl Fn(TenantRow) -> TenantRow,
    ) -> Result<(), TenantError> {
        self.exclusively(async {
            let mut row = tenant.row();
            while row.state != TenantState::Deleting {
                let next = TenantRow { revision: row.revision + 1, ..edit(row) };
                self.put(next.encode(tenant.name().as_str())).await?;
                row = tenant.row();
                if edit(row) == row {
                    break;
                }
            }
            if edit(row) == row { Ok(()) } else { Err(TenantError::Deleting) }
        })
        .await
    }

    async fn exclusively<T>(
        &self,
        write: impl Future<Output = Result<T, TenantError>>,
    ) -> Result<T, TenantError> {
        let locked = async {
            let _writing = self.writes.lock().await;
            write.await
        };
        timeout(WRITE_TIMEOUT, locked).await.map_err(|_| TenantError::Storage)?
    }

    async fn put(&self, row: Row) -> Result<(), TenantError> {
        let (callback, mut pending) = pending_append();
        self.tables.put(vec![row], Durability::Durable, callback, 0);
        match pending.outcome().await {
            AppendOutcome::Stored(_) => Ok(()),
            AppendOutcome::NotStored | AppendOutcome::InDoubt => Err(TenantError::Storage),
        }
    }
}
