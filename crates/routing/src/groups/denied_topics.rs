//! Remembers which topics remote members of shared groups are not allowed to receive.
//!
//! A node checks the permissions of its own clients before it picks one of them. A member that is
//! connected to another node is picked without a check. If it is not allowed to receive the topic,
//! its node returns the message to the group's backlog. The log record that returns the message
//! tells all nodes not to pick this member for this topic for a while.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Permissions can change, so the member is tried again after this time.
const EXPIRY: Duration = Duration::from_secs(30);
/// The maximum number of member and topic pairs. If the table is full and none of them has expired,
/// it is cleared, and fills up again as messages are returned.
const MAX_ENTRIES: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct DeniedTopics {
    /// Maps a hash of member and topic to the time when the entry expires.
    entries: Mutex<HashMap<u64, Instant, ahash::RandomState>>,
    /// Avoids taking the lock in the common case that there are no entries.
    has_entries: AtomicBool,
}

fn key(client_id: &str, topic: &str) -> u64 {
    xxh3_64_with_seed(topic.as_bytes(), xxh3_64(client_id.as_bytes()))
}

impl DeniedTopics {
    pub(super) fn insert(&self, client_id: &str, topic: &str) {
        let mut entries = self.entries.lock();
        let now = Instant::now();
        if entries.len() >= MAX_ENTRIES {
            entries.retain(|_, expires| *expires > now);
        }
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(key(client_id, topic), now + EXPIRY);
        self.has_entries.store(true, Ordering::Release);
    }

    pub(super) fn contains(&self, client_id: &str, topic: &str) -> bool {
        if !self.has_entries.load(Ordering::Acquire) {
            return false;
        }
        let mut entries = self.entries.lock();
        let key = key(client_id, topic);
        let now = Instant::now();
        let is_denied = entries.get(&key).is_some_and(|expires| *expires > now);
        if !is_denied {
            entries.remove(&key);
            self.has_entries.store(!entries.is_empty(), Ordering::Release);
        }
        is_denied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_denied_topic_expires() {
        let denied = DeniedTopics::default();
        denied.insert("c", "t");
        assert!(denied.contains("c", "t"));
        assert!(!denied.contains("c", "u") && !denied.contains("d", "t"));
        tokio::time::advance(EXPIRY).await;
        assert!(!denied.contains("c", "t") && !denied.has_entries.load(Ordering::Acquire));
        (0..2 * MAX_ENTRIES).for_each(|topic| denied.insert("c", &topic.to_string()));
        assert!(denied.entries.lock().len() <= MAX_ENTRIES);
    }
}
