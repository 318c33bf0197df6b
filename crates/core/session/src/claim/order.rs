//! Orders the claims of one client ID: first come, first served. A claim may release the session's
//! lock while it waits for the previous connection to handle the packets that it has received.
//! Without this ordering, a concurrent claim could succeed in the meantime, and all waiting claims
//! would have to start over and wait for the new connection.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, oneshot};

/// Each waiting claim holds a connection, so a client that reconnects in a tight loop could
/// otherwise use up `listener.max_connections`.
pub(crate) const MAX_WAITING: usize = 64;

/// A line for each client ID that has a claim in progress.
#[derive(Debug, Default)]
pub(super) struct ClaimOrder(Mutex<HashMap<ClientId, Line, ahash::RandomState>>);

#[derive(Debug, Default)]
struct Line {
    mutex: Arc<AsyncMutex<()>>,
    /// The last claims that had to wait. A claim gives up when its sender is dropped.
    latest: VecDeque<oneshot::Sender<()>>,
}

/// Exists while a claim waits or runs. Dropping it lets the next claim proceed.
#[derive(Debug)]
pub(super) struct ClaimGuard<'a> {
    claim_order: &'a ClaimOrder,
    client_id: &'a ClientId,
    held: Option<OwnedMutexGuard<()>>,
}

impl ClaimOrder {
    pub(super) fn has_claim(&self, client_id: &ClientId) -> bool {
        self.0.lock().contains_key(client_id)
    }

    /// Waits for the claims before this one. Returns `None` if [`MAX_WAITING`] later claims arrive
    /// meanwhile, which would displace this one anyway. Cancel safe: yes.
    pub(super) async fn lock<'a>(&'a self, client_id: &'a ClientId) -> Option<ClaimGuard<'a>> {
        // Create the guard first, so that it is dropped last if the wait is cancelled. The guard
        // can only remove the map entry after this function's reference to the mutex is gone.
        let mut guard = ClaimGuard { claim_order: self, client_id, held: None };
        let (mutex, overtaken) = {
            let mut lines = self.0.lock();
            let line = lines.entry(client_id.clone()).or_default();
            if let Ok(held) = Arc::clone(&line.mutex).try_lock_owned() {
                guard.held = Some(held);
                return Some(guard);
            }
            if line.latest.len() == MAX_WAITING {
                line.latest.pop_front();
            }
            let (sender, overtaken) = oneshot::channel();
            line.latest.push_back(sender);
            (Arc::clone(&line.mutex), overtaken)
        };
        guard.held = Some(tokio::select! {
            biased;
            held = mutex.lock_owned() => held,
            _ = overtaken => return None,
        });
        Some(guard)
    }
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        let mut lines = self.claim_order.0.lock();
        // Release the reference before counting. Otherwise, two guards that are dropped at the same
        // time could each count the other, and neither would remove the entry.
        self.held = None;
        // If only the map refers to the mutex, nobody is waiting.
        if lines.get(self.client_id).is_some_and(|line| Arc::strong_count(&line.mutex) == 1) {
            lines.remove(self.client_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// Claims run one at a time, in the order of arrival. A cancelled claim leaves no entry behind.
    #[tokio::test(start_paused = true)]
    async fn claims_run_in_order_of_arrival() {
        let (claim_order, client_id) = (ClaimOrder::default(), ClientId::new("c"));
        let first = claim_order.lock(&client_id).await;
        let short = Duration::from_millis(1);
        assert!(timeout(short, claim_order.lock(&client_id)).await.is_err());
        let order = Mutex::new(Vec::new());
        let wait = async |number: usize| {
            let _guard = claim_order.lock(&client_id).await;
            order.lock().push(number);
            tokio::time::sleep(short).await;
        };
        let release = async { drop(first) };
        tokio::join!(biased; wait(1), wait(2), wait(3), release);
        assert_eq!(*order.lock(), [1, 2, 3]);
        assert!(claim_order.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_claim_removes_the_entry_if_it_is_the_last() {
        let (claim_order, client_id) = (ClaimOrder::default(), ClientId::new("c"));
        let first = claim_order.lock(&client_id).await;
        let mut waiting = Box::pin(claim_order.lock(&client_id));
        assert!(timeout(Duration::from_millis(1), &mut waiting).await.is_err());
        drop(first);
        assert_eq!(claim_order.0.lock().len(), 1);
        drop(waiting);
        assert!(claim_order.0.lock().is_empty());
    }
}
