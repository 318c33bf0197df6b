//! Remembers which retained values the other broker of a bridge has had (docs/decisions/056).

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

/// Further topics are not remembered.
const MAX_TOPICS: usize = 100_000;
/// The size of a generation. The older one is forgotten when the newer one is full.
const MAX_REPLACED: usize = 100_000;

/// The retained values that have crossed a bridge, under the other broker's topics. They are not
/// stored: after a restore, they would make that broker's newer values look old.
#[derive(Debug, Default)]
pub struct CrossedValues {
    hasher: RandomState,
    hashes: Mutex<Hashes>,
}

/// The hash of a value includes its topic.
#[derive(Debug, Default)]
struct Hashes {
    /// Which of the bridge's addresses has had these values.
    address: usize,
    /// The last value for each topic.
    last: HashMap<u64, u64>,
    /// Earlier values, in two generations.
    replaced: HashSet<u64>,
    replaced_earlier: HashSet<u64>,
}

impl CrossedValues {
    fn keys(&self, topic: &str, payload: &[u8]) -> (u64, u64) {
        (self.hasher.hash_one(topic), self.hasher.hash_one((topic, payload)))
    }

    /// Records a value or a deletion. Returns whether it was the topic's last one already.
    pub(crate) fn record(&self, topic: &str, payload: &[u8]) -> bool {
        let (topic, value) = self.keys(topic, payload);
        let mut hashes = self.hashes.lock();
        if hashes.last.len() == MAX_TOPICS && !hashes.last.contains_key(&topic) {
            return false;
        }
        let Some(previous) = hashes.last.insert(topic, value) else { return false };
        if previous != value {
            if hashes.replaced.len() == MAX_REPLACED {
                hashes.replaced_earlier = std::mem::take(&mut hashes.replaced);
            }
            hashes.replaced.insert(previous);
        }
        previous == value
    }

    pub(crate) fn is_deleted(&self, topic: &str) -> bool {
        let (topic, deletion) = self.keys(topic, &[]);
        self.hashes.lock().last.get(&topic) == Some(&deletion)
    }

    /// Whether the topic has had this value, and another one since.
    pub(crate) fn is_replaced(&self, topic: &str, payload: &[u8]) -> bool {
        let (topic, value) = self.keys(topic, payload);
        let hashes = self.hashes.lock();
        hashes.last.get(&topic) != Some(&value)
            && (hashes.replaced.contains(&value) || hashes.replaced_earlier.contains(&value))
    }

    /// Call this if the bridge may have missed a message, which could have set a value again.
    pub(crate) fn forget_replaced(&self) {
        let mut hashes = self.hashes.lock();
        hashes.replaced = HashSet::new();
        hashes.replaced_earlier = HashSet::new();
    }

    pub(crate) fn forget_all(&self) {
        self.forget_replaced();
        self.hashes.lock().last = HashMap::new();
    }

    /// Another address may lead to another broker.
    pub(crate) fn set_address(&self, address: usize) {
        let previous = std::mem::replace(&mut self.hashes.lock().address, address);
        if previous != address {
            self.forget_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_replaced_until_it_is_set_again() {
        let values = CrossedValues::default();
        let repeats = ["on", "on", "off"].map(|value| values.record("t", value.as_bytes()));
        assert_eq!(repeats, [false, true, false]);
        let replaced = || ["on", "off", "new"].map(|it| values.is_replaced("t", it.as_bytes()));
        assert_eq!(replaced(), [true, false, false]);
        assert!(!values.is_replaced("other", b"on"));
        values.record("t", b"on");
        assert_eq!(replaced(), [false, true, false]);
        values.record("t", b"");
        assert!(values.is_deleted("t"));
        assert_eq!(replaced(), [true, true, false]);
        values.set_address(1);
        assert_eq!(replaced(), [false; 3]);
    }
}
