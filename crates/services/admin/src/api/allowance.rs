//! Limits the load that the administrators of one tenant put on a node.
//!
//! A node runs only two scans and two lists at once, in the order of their arrival. A tenant gets
//! one turn at each, so its further requests wait here instead of ahead of everybody else's.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use axum::http::StatusCode;
use parking_lot::Mutex;
use sluice_mqtt::mount::TenantName;
use tokio::sync::{Mutex as Turn, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use crate::http::error::ApiError;

/// A tenant's requests in progress, including streams. Further ones get status 429.
const REQUESTS: usize = 24;
const STREAMS: usize = 8;

/// The tenants that have a request in progress.
static IN_USE: Mutex<BTreeMap<TenantName, Weak<Allowance>>> = Mutex::new(BTreeMap::new());

struct Allowance {
    requests: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    scan: Arc<Turn<()>>,
    list: Arc<Turn<()>>,
}

/// Counts a request until it is dropped.
pub(super) struct Admission {
    allowance: Arc<Allowance>,
    _request: OwnedSemaphorePermit,
    _stream: Option<OwnedSemaphorePermit>,
}

impl Admission {
    pub(super) fn new(tenant: &TenantName, is_stream: bool) -> Result<Self, ApiError> {
        let allowance = Allowance::of(tenant);
        let take = |permits: &Arc<Semaphore>, max, what| {
            Arc::clone(permits).try_acquire_owned().map_err(|_| {
                let reason = format!("this tenant already has {max} {what} in progress");
                ApiError::new(StatusCode::TOO_MANY_REQUESTS, reason)
            })
        };
        let stream = is_stream.then(|| take(&allowance.streams, STREAMS, "streams or exports"));
        Ok(Self {
            _request: take(&allowance.requests, REQUESTS, "requests")?,
            _stream: stream.transpose()?,
            allowance,
        })
    }

    pub(super) async fn scan_turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.allowance.scan).lock_owned().await
    }

    pub(super) async fn list_turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.allowance.list).lock_owned().await
    }
}

impl Allowance {
    fn of(tenant: &TenantName) -> Arc<Self> {
        let mut in_use = IN_USE.lock();
        in_use.retain(|_, allowance| allowance.strong_count() > 0);
        in_use.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let [requests, streams] = [REQUESTS, STREAMS].map(Semaphore::new).map(Arc::new);
            let new =
                Arc::new(Self { requests, streams, scan: Arc::default(), list: Arc::default() });
            in_use.insert(tenant.clone(), Arc::downgrade(&new));
            new
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_tenant_waits_only_for_its_own_requests() {
        let admit = |name| Admission::new(&TenantName::new(name).unwrap(), false);
        let mut busy: Vec<_> = (0..REQUESTS).map(|_| admit("busy").unwrap()).collect();
        assert!(admit("busy").is_err());
        let _scan = busy[0].scan_turn().await;
        assert!(busy[1].scan_turn().now_or_never().is_none());
        assert!(busy[1].list_turn().now_or_never().is_some());
        assert!(admit("quiet").unwrap().scan_turn().now_or_never().is_some());
        busy.pop();
        assert!(admit("busy").is_ok());
    }
}
