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
    /// least recently would be needed next, and an LRU cache would never have a hit.
    pub(crate) fn insert(&mut self, key: K, value: V, bytes: usize) {
        let bytes = bytes + ENTRY_BYTES;
        self.bytes -= self.entries.remove(&key).map_or(0, |(_, bytes)| bytes);
        self.bytes += bytes;
        while self.bytes > MAX_BYTES && self.drop_any().is_some() {}
        self.entries.insert(key, (value, bytes));
    }

    /// Returns the size of the dropped entry.
    fn drop_any(&mut self) -> Option<usize> {
        let (_, (_, freed)) = self.entries.extract_if(|_, _| true).next()?;
        self.bytes -= freed;
        Some(freed)
    }
}

/// A holder, and a key among its entries.
pub(crate) type FairKey = (u64, u64);

/// Like [`Cache`], but drops the entries of the holder that uses the most memory.
pub(crate) struct FairCache<V> {
    parts: HashMap<u64, Cache<u64, V>>,
    bytes: usize,
}

impl<V: Clone> FairCache<V> {
    pub(crate) fn new() -> Self {
        Self { parts: HashMap::new(), bytes: 0 }
    }

    pub(crate) fn get(&self, (holder, key): &FairKey) -> Option<V> {
        self.parts.get(holder)?.get(key)
    }

    pub(crate) fn insert(&mut self, (holder, key): FairKey, value: V, bytes: usize) {
        // Making room first keeps the new entry.
        while self.bytes + bytes + ENTRY_BYTES > MAX_BYTES
            && let Some((&largest, part)) = self.parts.iter_mut().max_by_key(|(_, it)| it.bytes)
        {
            self.bytes -= part.drop_any().unwrap_or(0);
            if part.entries.is_empty() {
                self.parts.remove(&largest);
            }
        }
        let part = self.parts.entry(holder).or_insert_with(Cache::new);
        self.bytes -= part.bytes;
        part.insert(key, value, bytes);
        self.bytes += part.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_has_hits_although_keys_come_in_turns() {
        let mut cache = Cache::new();
        let mut hits = 0;
        for key in (0..101_u32).cycle().take(1010) {
            match cache.get(&key) {
                Some(()) => hits += 1,
                None => cache.insert(key, (), MAX_BYTES / 100 - ENTRY_BYTES),
            }
        }
        assert!(hits > 500 && cache.entries.len() == 100, "{hits}");
    }

    #[test]
    fn one_holder_cannot_displace_the_entries_of_a_smaller_one() {
        let mut cache = FairCache::new();
        cache.insert((1, 0), 'a', 1);
        (0..1000).for_each(|key| cache.insert((2, key), 'b', MAX_BYTES / 100));
        assert_eq!(cache.get(&(1, 0)), Some('a'));
    }
}
