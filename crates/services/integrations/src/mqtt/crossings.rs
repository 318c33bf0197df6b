//! Finds the retained messages that have *crossed* on their way, so that each broker has replaced
//! its own with that of the other.
//!
//! The other broker's order decides. An [echo](super::echoes) is the later message there, so Sluice
//! stores it again if the topic's last change in Sluice, a value or a deletion, was received.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

use crate::{Inbox, ReceivedMessage};

const MAX_TOPICS: usize = 100_000;

/// Both sets hold the hashes of Sluice's topics.
#[derive(Default)]
pub(super) struct Crossings {
    hasher: RandomState,
    /// [`Inbox::retained`] may not show their received messages yet. A full set stands for all.
    unseen: Mutex<HashSet<u64>>,
    /// Their last received message was a deletion, which leaves no trace in the inbox.
    deleted: Mutex<HashSet<u64>>,
}

impl Crossings {
    /// Call this when a retained message of a topic with both directions goes to the inbox.
    pub(super) fn record(&self, message: &ReceivedMessage) {
        let key = self.hasher.hash_one(&message.topic);
        let (mut unseen, mut deleted) = (self.unseen.lock(), self.deleted.lock());
        if unseen.len() < MAX_TOPICS {
            unseen.insert(key);
        }
        // Only a recent deletion can have crossed a message.
        if deleted.len() == MAX_TOPICS {
            deleted.clear();
        }
        if message.payload.is_empty() {
            deleted.insert(key);
        } else {
            deleted.remove(&key);
        }
    }

    /// Whether [`Self::catch_up`] must precede [`Self::has_crossed`].
    pub(super) fn is_behind(&self, topic: &str) -> bool {
        let unseen = self.unseen.lock();
        unseen.len() == MAX_TOPICS || unseen.contains(&self.hasher.hash_one(topic))
    }

    pub(super) async fn catch_up(&self, inbox: &dyn Inbox) {
        inbox.wait_for_retained().await;
        self.unseen.lock().clear();
    }

    /// Whether Sluice must store this echo. `unstored` are the received messages that the inbox
    /// does not have yet.
    pub(super) fn has_crossed(
        &self,
        inbox: &dyn Inbox,
        unstored: &[ReceivedMessage],
        topic: &str,
        payload: &[u8],
    ) -> bool {
        if let Some(newest) = unstored.iter().rfind(|it| it.retain && it.topic == topic) {
            return newest.payload != payload;
        }
        let key = self.hasher.hash_one(topic);
        let Some(now) = inbox.retained(topic) else {
            return !payload.is_empty() && self.deleted.lock().contains(&key);
        };
        self.deleted.lock().remove(&key);
        now.is_received && now.message.payload != payload
    }
}
