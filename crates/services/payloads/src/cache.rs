//! A map of limited size, for values that can be found again or done without.

use std::collections::HashMap;
use std::hash::Hash;

const MAX_BYTES: usize = 16 << 20;
const ENTRY_BYTES: usize = 256;

pub(crate) struct Cache<K, V> {
    entries: HashMap<K, (V, usize)>,
    bytes: usize,
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    pub(crate) fn new() -> Self {
        Self { entries: HashMap::new(), bytes: 0 }
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        self.entries.get(key).map(|(value, _)| value.clone())
    }

    /// A full cache drops arbitrary entries. Devices report in turns, so the entry that was used
    /// least recently would be needed next.
    pub(crate) fn insert(&mut self, key: K, value: V, bytes: usize) {
        let bytes = bytes + ENTRY_BYTES;
        self.bytes -= self.entries.remove(&key).map_or(0, |(_, bytes)| bytes);
        self.bytes += bytes;
        while self.bytes > MAX_BYTES
            && let Some((_, (_, freed))) = self.entries.extract_if(|_, _| true).next()
        {
            self.bytes -= freed;
        }
        self.entries.insert(key, (value, bytes));
    }
}
