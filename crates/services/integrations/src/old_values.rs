//! The part of a bridge's [`CrossedValues`](crate::CrossedValues) that outlasts the process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64 as hash;

/// Further topics are not stored. This many fit into one row.
const MAX_TOPICS: usize = 10_000;

/// The values that the other broker still retains, although the bridge has found them to be old.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OldValues {
    /// Which of the bridge's addresses has them.
    pub(crate) address: usize,
    /// The hash of the payload for the hash of each topic.
    payloads: BTreeMap<u64, u64>,
}

impl OldValues {
    pub fn is_empty(&self) -> bool {
        self.payloads.is_empty()
    }

    pub(crate) fn contains(&self, topic: &str, payload: &[u8]) -> bool {
        !self.is_empty()
            && self.payloads.get(&hash(topic.as_bytes())).is_some_and(|it| *it == hash(payload))
    }

    pub(crate) fn insert(&mut self, topic: &str, payload: &[u8]) {
        let topic = hash(topic.as_bytes());
        if self.payloads.len() < MAX_TOPICS || self.payloads.contains_key(&topic) {
            self.payloads.insert(topic, hash(payload));
        }
    }

    /// Returns whether the topic had an old value.
    pub(crate) fn remove(&mut self, topic: &str) -> bool {
        !self.is_empty() && self.payloads.remove(&hash(topic.as_bytes())).is_some()
    }

    pub(crate) fn clear(&mut self) {
        self.payloads.clear();
    }
}
