//! The rate limits of this node.

use std::sync::Arc;

use sluice_limits::RateTable;
use sluice_limits::quota::{Charge, Quota, QuotaDecision, QuotaKind};
use sluice_storage::{LocalBucket, LogOffset};

/// The configured rate limits. A reload can enable, change or disable each of them.
pub struct RateLimits {
    /// PUBLISH packets from each client (LIM-1).
    pub incoming: RateTable,
    /// QoS 0 messages to each client (OUT-5).
    pub outgoing: RateTable,
    /// PUBLISH packets of the whole cluster, inbound and outbound (QUO-1).
    pub throughput: Arc<Quota>,
    /// Copies that are stored in DEVICE queues (DEV-7).
    pub device_queues: Arc<Quota>,
    /// The end of the log at startup. The `device_queues` limit does not apply to messages below
    /// this offset: an earlier run may have admitted their copies, and the replay must not refuse
    /// them.
    pub log_end_at_startup: LogOffset,
}

impl Default for RateLimits {
    fn default() -> Self {
        let disabled = |purpose| Quota::disabled(purpose, Arc::new(LocalBucket::new(&[])));
        Self {
            incoming: RateTable::default(),
            outgoing: RateTable::default(),
            throughput: disabled(QuotaKind::Throughput),
            device_queues: disabled(QuotaKind::DeviceQueues),
            log_end_at_startup: LogOffset::ZERO,
        }
    }
}

/// What a published message does if this node has leased too few tokens for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnShortage {
    /// Its connection pauses until the next draw.
    Wait,
    /// It has no connection to pause. See [`Quota::take_now`].
    DecideNow,
    /// It may already be in the log, so it must not be refused.
    Admit,
}

impl RateLimits {
    /// Charges a published message to the throughput quota, whether it comes from a client or the
    /// server, or is a Will (QUO-2). `cost` is called only if there is a quota.
    #[inline]
    pub fn charge(&self, on_shortage: OnShortage, cost: impl FnOnce() -> u64) -> QuotaDecision {
        let Some(quota) = self.throughput.enabled() else {
            return QuotaDecision::Admitted(Charge::default());
        };
        let cost = cost();
        match on_shortage {
            OnShortage::Wait => quota.attempt(cost),
            OnShortage::DecideNow => {
                quota.take_now(cost).map_or(QuotaDecision::Refused, QuotaDecision::Admitted)
            }
            OnShortage::Admit => QuotaDecision::Admitted(quota.charge(cost)),
        }
    }

    /// Whether [`Self::charge`] admits a message that cannot wait.
    pub fn charge_now(&self, cost: impl FnOnce() -> u64) -> bool {
        matches!(self.charge(OnShortage::DecideNow, cost), QuotaDecision::Admitted(_))
    }

    /// Removes idle clients from the tables. Call it periodically.
    pub fn sweep(&self) {
        let tables = [&self.incoming, &self.outgoing];
        tables.into_iter().filter_map(RateTable::enabled).for_each(RateTable::sweep);
    }

    /// Each quota needs a task that calls [`Quota::run`].
    pub fn quotas(&self) -> impl Iterator<Item = &Arc<Quota>> {
        [&self.throughput, &self.device_queues].into_iter()
    }
}
