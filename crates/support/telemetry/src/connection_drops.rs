//! Counts the messages that are dropped for one connection. If a client is stuck, every message for
//! it is dropped, and this must not slow down other clients.
//!
//! For the first drop with a topic and reason, the connection creates a counter and registers it
//! with the statistics. Further drops only increment the counter, without a lock or an allocation.
//! Once a second, the statistics task collects the counts and removes the counters of closed
//! connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::drop_counters::DropCounter;
use super::drop_reason::{Direction, DropReason, dropped};
use super::drop_stats;

/// Maximum number of counters of one connection. Drops without a counter go through
/// `record_dropped`, which takes a lock.
const COUNTERS_PER_CONNECTION: usize = 4;

/// The messages that were dropped for one connection.
#[derive(Debug, Default)]
pub struct ConnectionDrops(Vec<Arc<DropCounter>>);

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
