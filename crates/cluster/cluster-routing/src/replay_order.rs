//! Keeps a retained replay from overtaking live messages (OUT-2).
//!
//! A node's table can be ahead of its downlink. A client with an earlier subscription would then
//! get a value from the table, and older ones live afterwards.

use std::convert::Infallible;
use std::time::Duration;

use sluice_cluster_services::LogId;
use sluice_storage::LogOffset;

use crate::dispatcher::Context;
use crate::outboxes::Outboxes;
use crate::record::Content;
use crate::rounds::Rounds;

const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct ReplayOrder {
    /// The outboxes have the copies for the retained log up to here.
    delivered: Rounds,
}

impl ReplayOrder {
    pub(crate) fn may_be_ahead(&self, node: &Context) -> bool {
        self.delivered.reached() < node.retained.last_forward()
    }

    /// Waits until the values that precede a subscription are in the table, and their live copies
    /// in the outboxes. Cancel safe: yes.
    pub(crate) async fn wait(&self, node: &Context, outboxes: &Outboxes, since: LogOffset) {
        node.retained.wait_for_control(since).await;
        let needed = node.retained.last_forward();
        let round = async {
            loop {
                let covered = node.retained.last_forward();
                // The receipt follows the copies through this node's downlink.
                if node.requests.route(LogId::RETAINED, Content::Marker).await.is_ok() {
                    outboxes.flush().await;
                    return Ok::<_, Infallible>(covered);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let Ok(()) = self.delivered.reach(needed, round).await;
    }
}
