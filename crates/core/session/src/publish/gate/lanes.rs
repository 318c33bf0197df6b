//! The lanes of a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::brake::Brake;
use super::lane::Lane;
use super::pace::{MAX_LAG, Pace};
use super::slowed::Slowed;
use super::turns::Ranks;
use crate::config::Config;

/// The least limit of the leaving lane. It is high, because the batches of that lane cannot wait
/// for the limit to grow.
const MIN_LEAVING_LIMIT: u64 = 8 << 10;
/// About the memory that a node needs for a batch that is stored, but not routed yet.
const BYTES_PER_PERMIT: usize = 256;

pub(crate) struct Gate {
    pub(crate) pace: Pace,
    pub(crate) brake: Brake,
    pub(crate) slowed: Slowed,
    pub(super) ranks: Ranks,
    /// For the batches before a DISCONNECT, if their client is connecting again.
    pub(super) leaving: Arc<Lane>,
    /// For batches that would otherwise wait, if the operator allows more lag.
    pub(super) burst: Option<Arc<Lane>>,
    burst_lag: Duration,
    partitions: Mutex<BTreeMap<u32, Arc<Partition>>>,
    /// A message has waited too long to be routed, so light clients need permits too.
    is_late: AtomicBool,
}

/// The lanes of one publish partition, so that a slow one delays only its own clients. A single
/// node has one partition.
pub(super) struct Partition {
    /// In a common lane, the acknowledgements of light clients would wait for heavy batches.
    pub(super) light: Arc<Lane>,
    pub(super) heavy: Arc<Lane>,
    /// When a batch was last routed, with or without a permit.
    pub(super) last_report: Mutex<Instant>,
}

impl Gate {
    pub(crate) fn new(config: &Config, pace: Pace, brake: Brake) -> Arc<Self> {
        let burst_lag = config.dispatch_lag_allowed.saturating_sub(MAX_LAG);
        let max_permits = config.inbound_budget_bytes / BYTES_PER_PERMIT;
        Arc::new(Self {
            pace,
            brake,
            slowed: Slowed::default(),
            ranks: Ranks::default(),
            leaving: Lane::steady(Pace { min_cost: MIN_LEAVING_LIMIT, ..pace }),
            burst: (!burst_lag.is_zero()).then(|| Lane::burst(pace, burst_lag, max_permits)),
            burst_lag,
            partitions: Mutex::default(),
            is_late: AtomicBool::new(false),
        })
    }

    /// The lag that the burst lane adds.
    pub(crate) fn burst_lag(&self) -> Duration {
        self.burst_lag
    }

    pub(super) fn partition(&self, number: u32) -> Arc<Partition> {
        let new = || {
            let (light, heavy) = (Lane::steady(self.pace), Lane::steady(self.pace));
            Arc::new(Partition { light, heavy, last_report: Mutex::new(Instant::now()) })
        };
        Arc::clone(self.partitions.lock().entry(number).or_insert_with(new))
    }

    pub(crate) fn since_last_report(&self) -> Option<Duration> {
        self.partitions.lock().values().map(|it| it.last_report.lock().elapsed()).min()
    }

    /// Call this at the pace's `check_interval`.
    pub(crate) fn check(&self, is_late: bool) {
        self.is_late.store(is_late, Ordering::Relaxed);
        self.partitions.lock().values().for_each(|partition| partition.heavy.refresh());
        self.slowed.forget_old();
    }

    pub(super) fn is_late(&self) -> bool {
        self.is_late.load(Ordering::Relaxed)
    }
}
