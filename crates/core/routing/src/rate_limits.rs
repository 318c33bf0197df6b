//! The rate limits of this node.

use std::sync::Arc;

use sluice_limits::RateTable;
use sluice_limits::quota::Quota;
use sluice_storage::LogOffset;

/// The configured rate limits. A quota is `None` if it is disabled.
#[derive(Default)]
pub struct RateLimits {
    /// PUBLISH packets from each client (LIM-1).
    pub incoming: RateTable,
    /// QoS 0 messages to each client (OUT-5).
    pub outgoing: RateTable,
    /// PUBLISH packets of the whole cluster, inbound and outbound (QUO-1).
    pub throughput: Option<Arc<Quota>>,
    /// Copies that are stored in DEVICE queues (DEV-7).
    pub device_queues: Option<Arc<Quota>>,
    /// The end of the log at startup. The `device_queues` limit does not apply to messages below
    /// this offset: an earlier run may have admitted their copies, and the replay must not refuse
    /// them.
    pub log_end_at_startup: LogOffset,
}

impl RateLimits {
    /// Removes idle clients from the tables. Call it periodically.
    pub fn sweep(&self) {
        let tables = [&self.incoming, &self.outgoing];
        tables.into_iter().filter_map(RateTable::enabled).for_each(RateTable::sweep);
    }

    /// The enabled quotas. Each needs a task that calls [`Quota::run`].
    pub fn quotas(&self) -> impl Iterator<Item = &Arc<Quota>> {
        [&self.throughput, &self.device_queues].into_iter().flatten()
    }
}
