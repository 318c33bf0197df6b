//! Remembers which retained values the other broker of a bridge has had (docs/decisions/056).

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;
use sluice_mqtt::QoS;
use tokio::sync::Notify;

use crate::OldValues;

/// Further topics are not remembered.
const MAX_TOPICS: usize = 100_000;
/// The size of a generation. The older one is forgotten when the newer one is full.
const MAX_REPLACED: usize = 100_000;

/// The retained values that have crossed a bridge, under the other broker's topics. Only the
/// [`OldValues`] are stored.
#[derive(Debug, Default)]
pub struct CrossedValues {
    hasher: RandomState,
    hashes: Mutex<Hashes>,
    has_replaced: Notify,
    old_has_changed: Notify,
}

/// The hash of a value includes its topic.
#[derive(Debug, Default)]
struct Hashes {
    /// Its address has also had all other values.
    old: OldValues,
    /// The last value for each topic.
    last: HashMap<u64, u64>,
    /// Earlier values, in two generations, with the marker at the time of their replacement.
    replaced: HashMap<u64, u32>,
    replaced_earlier: HashMap<u64, u32>,
    /// The old value that the other broker retains instead of a topic's last one.
    revived: HashMap<u64, u64>,
    /// The newest marker that the other broker may have, and the newest that it has acknowledged.
    marker: u32,
    confirmed_marker: u32,
    remote: RemoteState,
}

/// What the marker has shown at the start of the current connection.
#[derive(Clone, Copy, Debug, Default)]
enum RemoteState {
    #[default]
    Unknown,
    Current,
    ReturnedTo(u32),
}

impl CrossedValues {
    pub fn new(old: OldValues) -> Self {
        Self { hashes: Mutex::new(Hashes { old, ..Hashes::default() }), ..Self::default() }
    }

    pub fn old(&self) -> OldValues {
        self.hashes.lock().old.clone()
    }

    /// Returns at once if [`Self::old`] may have changed since the last call.
    pub async fn wait_for_change_of_old(&self) {
        self.old_has_changed.notified().await;
    }

    fn keys(&self, topic: &str, payload: &[u8]) -> (u64, u64) {
        (self.hasher.hash_one(topic), self.hasher.hash_one((topic, payload)))
    }

    /// Records a value or a deletion. Returns whether it was the topic's last one already.
    pub(crate) fn record(&self, topic: &str, payload: &[u8]) -> bool {
        let (name, (topic, value)) = (topic, self.keys(topic, payload));
        let mut hashes = self.hashes.lock();
        if hashes.old.remove(name) {
            self.old_has_changed.notify_one();
        }
        if hashes.last.len() == MAX_TOPICS && !hashes.last.contains_key(&topic) {
            return false;
        }
        let (previous, marker) = (hashes.last.insert(topic, value), hashes.marker);
        let revived = hashes.revived.remove(&topic);
        for old in [previous, revived].into_iter().flatten().filter(|old| *old != value) {
            if hashes.replaced.len() == MAX_REPLACED {
                hashes.replaced_earlier = std::mem::take(&mut hashes.replaced);
            }
            hashes.replaced.insert(old, marker);
            self.has_replaced.notify_one();
        }
        previous == Some(value)
    }

    pub(crate) fn is_deleted(&self, topic: &str) -> bool {
        let (topic, deletion) = self.keys(topic, &[]);
        self.hashes.lock().last.get(&topic) == Some(&deletion)
    }

    /// Whether the other broker replays this value because it has lost the one that replaced it.
    /// The value then stays old until the topic gets another message.
    pub(crate) fn detect_old(&self, topic: &str, payload: &[u8], qos: QoS) -> bool {
        let (name, (topic, value)) = (topic, self.keys(topic, payload));
        let mut hashes = self.hashes.lock();
        let is_revived =
            hashes.revived.get(&topic) == Some(&value) || hashes.old.contains(name, payload);
        if !is_revived && hashes.last.get(&topic).is_none_or(|last| *last == value) {
            return false;
        }
        let replaced_at = hashes.replaced.get(&value).or(hashes.replaced_earlier.get(&value));
        let is_old = match hashes.remote {
            RemoteState::ReturnedTo(marker) => {
                is_revived || replaced_at.is_some_and(|at| *at >= marker)
            }
            RemoteState::Current => is_revived,
            // If a client had set this value again, the session's queue would have brought it.
            RemoteState::Unknown => (is_revived || replaced_at.is_some()) && qos != QoS::AtMostOnce,
        };
        if is_old {
            hashes.revived.insert(topic, value);
            hashes.old.insert(name, payload);
            self.old_has_changed.notify_one();
        }
        is_old
    }

    /// Call this on each connection before the replay, with the marker that its session has.
    pub(crate) fn compare_marker(&self, found: Option<u32>) {
        let mut hashes = self.hashes.lock();
        // After a start of Sluice, the count continues.
        hashes.marker = hashes.marker.max(found.unwrap_or(0));
        hashes.remote = match found {
            Some(marker) if marker < hashes.confirmed_marker => RemoteState::ReturnedTo(marker),
            Some(_) => RemoteState::Current,
            None => RemoteState::Unknown,
        };
    }

    /// Call this before sending the marker. A snapshot that has it also has all replacements so far.
    pub(crate) fn next_marker(&self) -> u32 {
        let mut hashes = self.hashes.lock();
        hashes.marker += 1;
        hashes.marker
    }

    pub(crate) fn confirm_marker(&self, marker: u32) {
        self.hashes.lock().confirmed_marker = marker;
    }

    /// Returns at once if a value has been replaced since the last call.
    pub(crate) async fn wait_for_replacement(&self) {
        self.has_replaced.notified().await;
    }

    /// Call this if the bridge may have missed a message, which could have set a value again.
    pub(crate) fn forget_replaced(&self) {
        let mut hashes = self.hashes.lock();
        hashes.replaced = HashMap::new();
        hashes.replaced_earlier = HashMap::new();
        hashes.revived = HashMap::new();
        hashes.old.clear();
        self.old_has_changed.notify_one();
    }

    pub(crate) fn forget_all(&self) {
        self.forget_replaced();
        let mut hashes = self.hashes.lock();
        let old = std::mem::take(&mut hashes.old);
        *hashes = Hashes { old, marker: hashes.marker, ..Hashes::default() };
    }

    /// Another address may lead to another broker.
    pub(crate) fn set_address(&self, address: usize) {
        let previous = std::mem::replace(&mut self.hashes.lock().old.address, address);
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
        let is_old = |payload: &str| values.detect_old("t", payload.as_bytes(), QoS::AtLeastOnce);
        let replaced = || ["on", "off", "new"].map(is_old);
        assert_eq!(replaced(), [true, false, false]);
        assert!(!values.detect_old("t", b"on", QoS::AtMostOnce));
        assert!(!values.detect_old("other", b"on", QoS::AtLeastOnce));
        values.record("t", b"on");
        assert_eq!(replaced(), [false, true, false]);
        values.record("t", b"");
        assert!(values.is_deleted("t"));
        assert_eq!(replaced(), [true, true, false]);
        values.set_address(1);
        assert_eq!(replaced(), [false; 3]);
    }

    #[test]
    fn a_stored_value_is_old_until_a_message_or_a_gap() {
        let mut old = OldValues::default();
        old.insert("t", b"on");
        let ends: [fn(&CrossedValues); 4] = [
            |values| assert!(!values.record("t", b"on")),
            |values| values.set_address(1),
            CrossedValues::forget_replaced,
            CrossedValues::forget_all,
        ];
        for end in ends {
            let values = CrossedValues::new(old.clone());
            assert!(values.detect_old("t", b"on", QoS::AtLeastOnce));
            assert!(!values.detect_old("t", b"off", QoS::AtLeastOnce));
            end(&values);
            assert!(!values.detect_old("t", b"on", QoS::AtLeastOnce));
            assert!(values.old().is_empty());
        }
    }

    #[test]
    fn a_value_is_old_if_the_marker_has_returned_to_before_its_replacement() {
        let values = CrossedValues::default();
        for payload in ["a", "b", "c"] {
            values.record("t", payload.as_bytes());
            values.confirm_marker(values.next_marker());
        }
        let old_at = |marker: u32| {
            values.compare_marker(Some(marker));
            ["a", "b", "c"].map(|it| values.detect_old("t", it.as_bytes(), QoS::AtMostOnce))
        };
        assert_eq!(old_at(3), [false; 3]);
        assert_eq!(old_at(2), [false, true, false]);
        assert_eq!(old_at(3), [false, true, false], "the other broker still retains it");
        values.record("t", b"c");
        assert_eq!(old_at(3), [false; 3]);
        assert_eq!(old_at(1), [true, true, false]);
    }
}
