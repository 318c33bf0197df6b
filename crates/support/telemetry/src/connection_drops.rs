//! Counts the messages that are dropped for one connection. If a client is stuck, every message for
//! it is dropped, and this must not slow down other clients.
//!
//! For the first drop with a topic and reason, the connection creates a counter and registers it
//! with the statistics. Further drops only increment the counter, without a lock or an allocation.
//! Once a second, the statistics task collects the counts and removes the counters of closed
//! connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::drop_reason::{Direction, DropReason, dropped};
use super::drop_stats;

/// Maximum number of counters of one connection. Drops without a counter go through
/// `record_dropped`, which takes a lock.
const COUNTERS_PER_CONNECTION: usize = 4;
/// Maximum number of counters of all connections together.
const COUNTERS_MAX: usize = 100_000;

/// Drops that the statistics task has not collected yet.
#[derive(Debug)]
pub(super) struct DropCounter {
    pub(super) client: Box<str>,
    pub(super) topic: Box<str>,
    pub(super) reason: DropReason,
    count: AtomicU64,
}

/// The messages that were dropped for one connection.
#[derive(Debug, Default)]
pub struct ConnectionDrops(Vec<Arc<DropCounter>>);

/// The counters of all connections.
#[derive(Debug, Default)]
pub(super) struct DropCounters(Mutex<Vec<Arc<DropCounter>>>);

impl ConnectionDrops {
    /// Counts one message that was not delivered to `client`.
    pub fn count(&mut self, reason: DropReason, client: &str, topic: &str) {
        if !drop_stats::is_enabled() || !drop_stats::has_valid_length(client, topic) {
            return dropped(reason, Direction::Outbound, 1);
        }
        let known =
            self.0.iter().find(|counter| counter.reason == reason && *counter.topic == *topic);
        if let Some(counter) = known {
            counter.count.fetch_add(1, Ordering::Release);
        } else if !self.add_counter(reason, client, topic) {
            return drop_stats::record_dropped(reason, Direction::Outbound, client, topic, 1);
        }
        // Update the metric after the counter; `record_dropped` explains why.
        dropped(reason, Direction::Outbound, 1);
    }

    /// Creates a counter with the value 1. Returns `false` if there are too many.
    fn add_counter(&mut self, reason: DropReason, client: &str, topic: &str) -> bool {
        if self.0.len() >= COUNTERS_PER_CONNECTION {
            return false;
        }
        let client = client.into();
        let topic = topic.into();
        let counter = Arc::new(DropCounter { client, topic, reason, count: AtomicU64::new(1) });
        let is_added = drop_stats::counters().add(&counter);
        if is_added {
            self.0.push(counter);
        }
        is_added
    }
}

impl DropCounters {
    fn add(&self, counter: &Arc<DropCounter>) -> bool {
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
