//! The counters in which connections count their drops, until the statistics task collects them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::drop_reason::DropReason;

/// Maximum number of counters of all connections together.
const COUNTERS_MAX: usize = 100_000;

/// Drops that the statistics task has not collected yet.
#[derive(Debug)]
pub(super) struct DropCounter {
    pub(super) client: Box<str>,
    pub(super) topic: Box<str>,
    pub(super) reason: DropReason,
    pub(super) count: AtomicU64,
}

/// The counters of all connections.
#[derive(Debug, Default)]
pub(super) struct DropCounters(Mutex<Vec<Arc<DropCounter>>>);

impl DropCounters {
    pub(super) fn add(&self, counter: &Arc<DropCounter>) -> bool {
        let mut counters = self.0.lock();
        let has_space = counters.len() < COUNTERS_MAX;
        if has_space {
            counters.push(Arc::clone(counter));
        }
        has_space
    }

    /// Passes all new counts to `add`, and removes the counters of closed connections.
    pub(super) fn take(&self, mut add: impl FnMut(&DropCounter, u64)) {
        self.0.lock().retain(|counter| {
            // Check whether the connection is open before reading the count. In the opposite order,
            // the connection could count another drop and close in between.
            let in_use = Arc::strong_count(counter) > 1;
            let count = counter.count.swap(0, Ordering::Acquire);
            if count > 0 {
                add(counter, count);
            }
            in_use
        });
    }

    /// For tests: calls `call` while the lock is held.
    #[cfg(feature = "test-util")]
    pub(super) fn while_locked<T>(&self, call: impl FnOnce() -> T) -> T {
        let _locked = self.0.lock();
        call()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(counters: &DropCounters) -> Vec<u64> {
        let mut counts = Vec::new();
        counters.take(|_, count| counts.push(count));
        counts
    }

    /// MET-2: drops are counted once, even if the connection is closed before the counts are taken.
    #[test]
    fn a_counter_is_removed_after_its_connection_is_closed() {
        let counters = DropCounters::default();
        let (client, topic) = ("c".into(), "t".into());
        let reason = DropReason::InvalidBridgeTopic;
        let counter = Arc::new(DropCounter { client, topic, reason, count: AtomicU64::new(1) });
        assert!(counters.add(&counter));
        counter.count.fetch_add(2, Ordering::Release);
        assert_eq!((take(&counters), take(&counters)), (vec![3], vec![]));
        counter.count.fetch_add(5, Ordering::Release);
        drop(counter);
        assert_eq!(take(&counters), [5]);
        assert!(counters.0.lock().is_empty());
    }
}
