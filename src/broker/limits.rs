//! Creates the rate limits and quotas of this node.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::RateTable;
use sluice_limits::quota::{Quota, QuotaKind};
use sluice_routing::RateLimits;
use sluice_storage::{LogOffset, TokenBucket};
use sluice_telemetry::task;
use tokio::task::JoinHandle;

use crate::config::Config;

/// How often the quota for messages to DEVICE queues returns unused tokens to its token bucket.
/// The throughput quota uses the same interval by default.
const DEVICE_LEASE_RETURN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn rate_limits(
    config: &Config,
    quota_bucket: &Arc<dyn TokenBucket>,
    device_bucket: &Arc<dyn TokenBucket>,
    log_end: LogOffset,
) -> RateLimits {
    let limits = RateLimits {
        incoming: config.session.incoming_rate.as_ref().map(RateTable::new).unwrap_or_default(),
        outgoing: config.delivery.outgoing_rate.as_ref().map(RateTable::new).unwrap_or_default(),
        throughput: Quota::disabled(QuotaKind::Throughput, Arc::clone(quota_bucket)),
        device_queues: Quota::disabled(QuotaKind::DeviceQueues, Arc::clone(device_bucket)),
        log_end_at_startup: log_end,
    };
    set_throughput(&limits, config);
    set_device_rate(&limits, config);
    limits
}

pub(super) fn set_throughput(limits: &RateLimits, config: &Config) {
    let total = &config.session.total_rate;
    limits.throughput.set(total.windows.as_ref(), total.block_size, total.lease_return);
}

pub(super) fn set_device_rate(limits: &RateLimits, config: &Config) {
    let (windows, block_size) = (config.routing.device_persisted_rate.as_ref(), None);
    limits.device_queues.set(windows, block_size, Some(DEVICE_LEASE_RETURN_INTERVAL));
}

/// Starts the tasks that lease tokens for the quotas.
pub(super) fn start_quotas(limits: &RateLimits) -> Vec<JoinHandle<()>> {
    let start = |quota: &Arc<Quota>| {
        let quota = Arc::clone(quota);
        task::spawn_essential("quota", async move { quota.run().await })
    };
    limits.quotas().map(start).collect()
}
