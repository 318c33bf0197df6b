//! Readiness: whether a load balancer should send clients to this node.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_storage::PublishLog;
use tokio::time::Instant;

use crate::dependencies::Dependencies;
use crate::publish::flow::FlowControl;

/// The node is not ready while the delivery delay exceeds this, unless more lag is allowed.
const MAX_DELIVERY_DELAY: Duration = Duration::from_secs(10);
/// The node is not ready after it has rejected this many clients in a row.
const MAX_REJECTED_CLIENTS: u32 = 3;
/// The node is ready again this long after the latest rejection. Otherwise a node that receives no
/// clients would never become ready again. The count is kept, so one more rejection makes the node
/// unready again.
const REJECTION_TTL: Duration = Duration::from_secs(10);

/// Counts the clients that were rejected with 0x88 (Server unavailable) because their sessions
/// could not be claimed. A successful claim resets the count.
#[derive(Debug, Default)]
pub(crate) struct Rejections(Mutex<Option<RecentRejections>>);

#[derive(Clone, Debug)]
struct RecentRejections {
    /// Consecutive attempts of one client count once.
    clients: u32,
    last_client: ClientId,
    last_at: Instant,
}

impl Rejections {
    pub(crate) fn record(&self, client_id: &ClientId) {
        let mut rejected = self.0.lock();
        let clients = match &*rejected {
            Some(recent) if recent.last_client == *client_id => recent.clients,
            Some(recent) => recent.clients.saturating_add(1),
            None => 1,
        };
        *rejected = Some(RecentRejections {
            clients,
            last_client: client_id.clone(),
            last_at: Instant::now(),
        });
    }

    pub(crate) fn reset(&self) {
        *self.0.lock() = None;
    }

    fn problem(&self) -> Option<String> {
        let RecentRejections { clients, last_at, .. } = self.0.lock().clone()?;
        let is_problem = clients >= MAX_REJECTED_CLIENTS && last_at.elapsed() < REJECTION_TTL;
        is_problem.then(|| {
            format!("rejected the last {clients} clients: their sessions could not be opened")
        })
    }
}

/// Checks whether this node can serve more clients.
pub(crate) struct Readiness {
    log: Arc<dyn PublishLog>,
    flow: Arc<FlowControl>,
    rejections: Arc<Rejections>,
}

impl Readiness {
    pub(crate) fn new(
        dependencies: &Dependencies,
        flow: &Arc<FlowControl>,
        rejections: &Arc<Rejections>,
    ) -> Self {
        Self {
            log: Arc::clone(&dependencies.log),
            flow: Arc::clone(flow),
            rejections: Arc::clone(rejections),
        }
    }

    /// Returns the reason if the node is not ready.
    pub(crate) fn problem(&self) -> Option<String> {
        let (_, lag_ms) = self.log.lag();
        // The age of the oldest message that waits to be routed.
        let delivery_delay = Duration::from_millis(lag_ms);
        // This node's messages may all be behind another node's burst, whose lag is an estimate.
        let max_delay = MAX_DELIVERY_DELAY + 2 * self.flow.burst_lag();
        // A late partition affects all nodes, which must stay ready for the clients of the others.
        let others_work = self.flow.since_last_report().is_some_and(|ago| ago < max_delay);
        if delivery_delay > max_delay && !others_work {
            return Some(format!("deliveries are {} s late", delivery_delay.as_secs()));
        }
        self.rejections.problem()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn consecutive_rejections_make_the_node_unready_for_a_while() {
        let rejections = Rejections::default();
        let reject = |name: &str| rejections.record(&ClientId::new(name));
        ["a", "b", "b", "b"].into_iter().for_each(reject);
        assert_eq!(rejections.problem(), None, "the attempts of client b count once");
        reject("c");
        assert!(rejections.problem().is_some());
        tokio::time::advance(REJECTION_TTL).await;
        assert_eq!(rejections.problem(), None, "old rejections are ignored");
        reject("d");
        assert!(rejections.problem().is_some());
        rejections.reset();
        assert_eq!(rejections.problem(), None);
    }
}
