//! Serializes administrative changes on this node, so that each sees the previous one's result.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::credential::Tenancy;

/// The operator has one lock, and each tenant's administrators have their own, so that a long import
/// delays nobody else. Changes under different locks meet like those of different nodes.
#[derive(Default)]
pub(super) struct WriteLocks(parking_lot::Mutex<HashMap<Option<String>, Weak<Mutex<()>>>>);

impl WriteLocks {
    pub(super) async fn lock(&self) -> OwnedMutexGuard<()> {
        self.lock_for(None).await
    }

    pub(super) async fn lock_for(&self, author: Option<&Tenancy>) -> OwnedMutexGuard<()> {
        let tenant = author.filter(|it| it.is_self_service).map(|it| it.tenant.clone());
        self.mutex_of(tenant).lock_owned().await
    }

    fn mutex_of(&self, tenant: Option<String>) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let mutex = locks.get(&tenant).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(tenant, Arc::downgrade(&mutex));
        mutex
    }
}
