//! Stores administrative changes. Locks serialize them on this node, so that each sees the previous
//! one's result.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use sluice_storage::{Row, TableStore};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::credentials::credential::Tenancy;
use super::durable_put::put_durably;
use super::errors::ManageError;

/// The operator has one lock, and each tenant's administrators have their own, so that a long import
/// delays nobody else. Changes under different locks meet like those of different nodes.
pub struct Writes {
    tables: Arc<dyn TableStore>,
    locks: parking_lot::Mutex<HashMap<Option<String>, Weak<Mutex<()>>>>,
}

impl Writes {
    pub(crate) fn new(tables: Arc<dyn TableStore>) -> Self {
        Self { tables, locks: parking_lot::Mutex::default() }
    }

    /// Stores the rows durably, and waits until this node has applied them.
    pub async fn store(&self, rows: Vec<Row>) -> Result<(), ManageError> {
        if put_durably(&*self.tables, rows).await { Ok(()) } else { Err(ManageError::Storage) }
    }

    pub(crate) async fn lock(&self) -> OwnedMutexGuard<()> {
        self.lock_for(None).await
    }

    pub(crate) async fn lock_for(&self, author: Option<&Tenancy>) -> OwnedMutexGuard<()> {
        let tenant = author.filter(|it| it.is_self_service).map(|it| it.tenant.clone());
        self.mutex_of(tenant).lock_owned().await
    }

    fn mutex_of(&self, tenant: Option<String>) -> Arc<Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let mutex = locks.get(&tenant).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(tenant, Arc::downgrade(&mutex));
        mutex
    }
}
