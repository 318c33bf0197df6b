//! Throttles delivery to busy shared-group members on other nodes, whose capacity this node does
//! not know.
//!
//! When a remote member without a durable queue is sent more messages than it can take, its node
//! returns the excess to the group's backlog. Without a pause, these messages would go back and
//! forth as fast as the log allows, until the client acknowledges earlier ones.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How many messages a remote member normally gets at a time.
const NORMAL_CAPACITY: usize = 16;
/// After returning a message, a member gets nothing for this long, and then one message at a time.
const PAUSE: Duration = Duration::from_millis(100);
/// This long after returning a message, a member is back at [`NORMAL_CAPACITY`].
const SINGLE_MESSAGES_UNTIL: Duration = Duration::from_millis(300);
/// If the map reaches this size, expired entries are removed, or all if none has expired.
const MAX_ENTRIES: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct BusyMembers {
    /// When a member last returned a message, by the incarnation of its session.
    returned_at: Mutex<HashMap<u64, Instant, ahash::RandomState>>,
}

impl BusyMembers {
    /// Records that this member has just returned a message.
    pub(super) fn insert(&self, incarnation: u64) {
        let mut returned_at = self.returned_at.lock();
        if returned_at.len() >= MAX_ENTRIES {
            returned_at.retain(|_, at| at.elapsed() < SINGLE_MESSAGES_UNTIL);
        }
        if returned_at.len() >= MAX_ENTRIES {
            returned_at.clear();
        }
        returned_at.insert(incarnation, Instant::now());
    }

    /// How many messages to send to this member.
    pub(super) fn capacity(&self, incarnation: u64) -> usize {
        let mut returned_at = self.returned_at.lock();
        match returned_at.get(&incarnation).map(Instant::elapsed) {
            Some(elapsed) if elapsed < PAUSE => 0,
            Some(elapsed) if elapsed < SINGLE_MESSAGES_UNTIL => 1,
            Some(_) => {
                returned_at.remove(&incarnation);
                NORMAL_CAPACITY
            }
            None => NORMAL_CAPACITY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_busy_member_gets_a_pause_and_then_single_messages() {
        let busy = BusyMembers::default();
        assert_eq!(busy.capacity(1), NORMAL_CAPACITY);
        busy.insert(1);
        assert_eq!([busy.capacity(1), busy.capacity(2)], [0, NORMAL_CAPACITY]);
        tokio::time::advance(PAUSE).await;
        assert_eq!(busy.capacity(1), 1);
        tokio::time::advance(SINGLE_MESSAGES_UNTIL).await;
        assert_eq!(busy.capacity(1), NORMAL_CAPACITY);
        (0..2 * MAX_ENTRIES as u64).for_each(|member| busy.insert(member));
        assert!(busy.returned_at.lock().len() <= MAX_ENTRIES);
    }
}
