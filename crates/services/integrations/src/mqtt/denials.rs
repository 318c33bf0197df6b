//! Decides whether the other broker denies only certain topics, or everything from this bridge.
//!
//! Messages with a denied topic must be rejected, because retrying them would block all others. But
//! if the broker denies everything, rejecting them would discard the whole backlog. So a denial
//! becomes *final*, and its messages are rejected, only when the broker accepts another message.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

/// The maximum number of denied topics that are remembered, enough for the largest batch. If one
/// more topic is denied, [`Denials::topics`] is cleared.
const MAX_TOPICS: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Denials {
    accepted_messages: u64,
    /// Maps the hash of each denied topic to the value of `accepted_messages` at its first denial.
    topics: HashMap<u64, u64>,
    hasher: RandomState,
}

impl Denials {
    pub(super) fn record_accepted(&mut self, topic: &str) {
        self.accepted_messages += 1;
        if !self.topics.is_empty() {
            self.topics.remove(&self.hasher.hash_one(topic));
        }
    }

    pub(super) fn record_denied(&mut self, topic: &str) {
        let topic = self.hasher.hash_one(topic);
        if self.topics.len() >= MAX_TOPICS && !self.topics.contains_key(&topic) {
            self.topics.clear();
        }
        self.topics.entry(topic).or_insert(self.accepted_messages);
    }

    /// Whether the broker has accepted another message since it first denied this topic.
    pub(super) fn has_accepted_since_denying(&self, topic: &str) -> bool {
        let at_first_denial = self.topics.get(&self.hasher.hash_one(topic));
        at_first_denial.is_some_and(|accepted| self.accepted_messages > *accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_accepted_message_makes_all_earlier_denials_final() {
        let mut denials = Denials::default();
        denials.record_denied("a");
        denials.record_denied("b");
        denials.record_accepted("c");
        denials.record_denied("a");
        assert!(denials.has_accepted_since_denying("a") && denials.has_accepted_since_denying("b"));
    }

    /// The broker accepts both topics for a while, and then revokes all permissions.
    #[test]
    fn messages_accepted_before_a_revocation_do_not_count() {
        let mut denials = Denials::default();
        denials.record_denied("a");
        denials.record_accepted("a");
        denials.record_accepted("b");
        for topic in ["a", "b"] {
            denials.record_denied(topic);
            assert!(!denials.has_accepted_since_denying(topic));
        }
    }
}
