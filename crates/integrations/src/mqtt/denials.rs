//! Decides whether the other broker denies only certain topics, or everything from this bridge.
//!
//! Messages with a denied topic must become dead letters, or they would block all others. But if
//! the broker denies everything, that would discard the whole backlog.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

/// The maximum number of denied topics. When it is reached, the map is cleared. It is large enough
/// for the topics of the largest batch.
const MAX_TOPICS: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Denials {
    /// The number of messages that the broker has accepted.
    accepted: u64,
    /// The value of `accepted` when a topic was first denied, by the hash of the topic.
    topics: HashMap<u64, u64>,
    hasher: RandomState,
}

impl Denials {
    pub(super) fn accepted(&mut self, topic: &str) {
        self.accepted += 1;
        if !self.topics.is_empty() {
            self.topics.remove(&self.hasher.hash_one(topic));
        }
    }

    pub(super) fn denied(&mut self, topic: &str) {
        let topic = self.hasher.hash_one(topic);
        if self.topics.len() >= MAX_TOPICS && !self.topics.contains_key(&topic) {
            self.topics.clear();
        }
        self.topics.entry(topic).or_insert(self.accepted);
    }

    /// Whether the broker has accepted another message since it first denied this topic.
    pub(super) fn has_accepted_since_denying(&self, topic: &str) -> bool {
        self.topics.get(&self.hasher.hash_one(topic)).is_some_and(|then| self.accepted > *then)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_accepted_message_makes_all_earlier_denials_final() {
        let mut denials = Denials::default();
        denials.denied("a");
        denials.denied("b");
        denials.accepted("c");
        denials.denied("a");
        assert!(denials.has_accepted_since_denying("a") && denials.has_accepted_since_denying("b"));
    }

    #[test]
    fn messages_accepted_before_a_revocation_do_not_count() {
        let mut denials = Denials::default();
        denials.denied("a");
        denials.accepted("a");
        denials.accepted("b");
        for topic in ["a", "b"] {
            denials.denied(topic);
            assert!(!denials.has_accepted_since_denying(topic));
        }
    }
}
