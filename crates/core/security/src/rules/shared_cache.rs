//! Compiled parts of topic rules, which all clients with the same rules share.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

/// Removes the values that no client uses whenever its size has doubled.
pub(crate) struct SharedCache<K, V> {
    /// Each value, and its size.
    entries: HashMap<K, (Arc<V>, usize)>,
    bytes: usize,
    bytes_after_cleanup: usize,
    min_bytes: usize,
}

impl<K: Eq + Hash, V> SharedCache<K, V> {
    /// Unused values are kept until the cache has at least `min_bytes`.
    pub(crate) fn new(min_bytes: usize) -> Self {
        Self { entries: HashMap::new(), bytes: 0, bytes_after_cleanup: 0, min_bytes }
    }

    pub(crate) fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<Arc<V>>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).map(|(value, _)| Arc::clone(value))
    }

    pub(crate) fn insert(&mut self, key: K, value: V, bytes: usize) -> Arc<V> {
        if self.bytes >= self.min_bytes.max(2 * self.bytes_after_cleanup) {
            self.entries.retain(|_, (value, _)| Arc::strong_count(value) > 1);
            self.bytes = self.entries.values().map(|(_, bytes)| bytes).sum();
            self.bytes_after_cleanup = self.bytes;
        }
        self.bytes += bytes;
        let value = Arc::new(value);
        self.entries.insert(key, (Arc::clone(&value), bytes));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_keeps_only_the_values_in_use() {
        let mut cache = SharedCache::new(100);
        let used = cache.insert(0_u32, "used", 10);
        for key in 1..1000 {
            cache.insert(key, "unused", 10);
            assert!(cache.entries.len() <= 10);
        }
        assert!(Arc::ptr_eq(&used, &cache.get(&0).unwrap()));
    }
}
