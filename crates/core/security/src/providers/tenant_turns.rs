//! Lets tenants take turns at an external service. Only as many of a tenant's requests compete for
//! the service as it handles at once, so a flood from any number of addresses delays the others by
//! one request. Anybody can name a tenant, so its addresses take turns in the same way.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_limits::source_of;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::passwords::hashing::Busy;

/// The requests of one tenant, and of each of its addresses. Further ones are refused.
const MAX_REQUESTS: usize = 4096;

pub(crate) struct TenantTurns {
    parallel: usize,
    /// The queues that are in use, each with its number of requests.
    queues: Mutex<HashMap<u64, (Arc<Semaphore>, usize)>>,
    hasher: ahash::RandomState,
}

/// A request's place in one queue.
pub(crate) struct Place<'a> {
    turns: &'a TenantTurns,
    key: u64,
    permit: Option<OwnedSemaphorePermit>,
}

impl TenantTurns {
    pub(crate) fn new(parallel: usize) -> Self {
        Self { parallel, queues: Mutex::default(), hasher: ahash::RandomState::new() }
    }

    /// The turn lasts until the result is dropped. A client that names no tenant does not wait.
    pub(crate) async fn wait(
        &self,
        tenant: Option<&str>,
        address: Option<IpAddr>,
        max_wait: Duration,
    ) -> Result<Option<[Place<'_>; 2]>, Busy> {
        let Some(tenant) = tenant else { return Ok(None) };
        let both = async {
            let first = self.enter(self.hasher.hash_one((tenant, address.map(source_of)))).await?;
            Some([self.enter(self.hasher.hash_one(tenant)).await?, first])
        };
        timeout(max_wait, both).await.ok().flatten().map(Some).ok_or(Busy)
    }

    async fn enter(&self, key: u64) -> Option<Place<'_>> {
        let new = || (Arc::new(Semaphore::new(self.parallel)), 1);
        let (permits, requests) =
            self.queues.lock().entry(key).and_modify(|it| it.1 += 1).or_insert_with(new).clone();
        let mut place = Place { turns: self, key, permit: None };
        if requests > MAX_REQUESTS {
            return None;
        }
        place.permit = permits.acquire_owned().await.ok();
        Some(place)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        drop(self.permit.take());
        let mut queues = self.turns.queues.lock();
        if let Some((permits, requests @ 2..)) = queues.remove(&self.key) {
            queues.insert(self.key, (permits, requests - 1));
        }
    }
}
