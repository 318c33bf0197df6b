//! A hash table of slab ids. The keys stay in the slab, so an entry needs only eight bytes: the ID
//! and 32 bits of the key's hash. Storing the hash lets the table grow without reading the keys.
//! The table consists of shards that grow separately, so that no insert has to move all entries of
//! a large table.

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

#[derive(Clone, Copy, Debug)]
struct IdEntry {
    hash: u32,
    id: u32,
}

#[derive(Debug, Default)]
pub struct IdTable {
    shards: [HashTable<IdEntry>; SHARDS],
}

/// Must be a power of two.
const SHARDS: usize = 32;

/// The highest bits select the shard.
#[inline]
fn shard(hash: u32) -> usize {
    (hash >> (u32::BITS - SHARDS.ilog2())) as usize
}

/// Expands a hash to 64 bits. Hashbrown selects the bucket by the lowest bits, and uses the highest
/// ones as a tag to skip entries that cannot match.
#[inline]
fn spread(hash: u32) -> u64 {
    // Fibonacci hashing: the factor is 2^64 divided by the golden ratio.
    u64::from(hash).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

impl IdTable {
    /// `matches` is given an ID, and must check whether its key is the wanted one.
    pub fn find(&self, hash: u32, mut matches: impl FnMut(u32) -> bool) -> Option<u32> {
        let shard = &self.shards[shard(hash)];
        let entry = shard.find(spread(hash), |entry| entry.hash == hash && matches(entry.id))?;
        Some(entry.id)
    }

    /// The key must not be in the table.
    pub fn insert(&mut self, hash: u32, id: u32) {
        let shard = &mut self.shards[shard(hash)];
        shard.insert_unique(spread(hash), IdEntry { hash, id }, |entry| spread(entry.hash));
    }

    pub(super) fn replace(&mut self, hash: u32, old: u32, new: u32) {
        let shard = &mut self.shards[shard(hash)];
        let found = shard.find_mut(spread(hash), |entry| entry.id == old);
        found.expect("the table contains the id").id = new;
    }

    pub fn remove(&mut self, hash: u32, id: u32) {
        let shard = &mut self.shards[shard(hash)];
        let entry = shard.entry(spread(hash), |entry| entry.id == id, |entry| spread(entry.hash));
        if let Entry::Occupied(entry) = entry {
            entry.remove();
        }
        // Only a table that has become much smaller is rebuilt, because this is expensive.
        if shard.len() < shard.capacity() / 8 {
            shard.shrink_to(shard.len() * 2, |entry| spread(entry.hash));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl IdTable {
        fn capacity(&self) -> usize {
            self.shards.iter().map(HashTable::capacity).sum()
        }
    }

    #[test]
    fn ids_with_equal_hashes_are_distinguished() {
        // Two ids per hash, in all shards.
        let hash = |id: u32| (id / 2).wrapping_mul(0x9E37_79B1);
        let mut table = IdTable::default();
        for id in 0..10_000 {
            table.insert(hash(id), id);
        }
        assert_eq!(table.find(hash(8), |id| id == 9), Some(9));
        assert_eq!(table.find(hash(8), |id| id == 10), None);
        table.replace(hash(8), 9, 77);
        assert_eq!(table.find(hash(8), |id| id == 77), Some(77));
        let full = table.capacity();
        for id in 10..10_000 {
            table.remove(hash(id), id);
        }
        assert!(table.capacity() < full / 50);
        assert_eq!(table.find(hash(4), |id| id == 5), Some(5));
    }
}
