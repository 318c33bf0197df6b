//! The subscribers of one filter: none, one or a million. They can be read as one slice. Inserting
//! and removing by key is fast for long lists, too.

use std::collections::HashMap;
use std::hash::Hash;

use ahash::RandomState;

/// A subscriber, and the data of its subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscriber<K, E> {
    pub key: K,
    pub entry: E,
}

/// Most filters have one subscriber, which needs no allocation.
#[derive(Debug)]
pub enum Subscribers<K, E> {
    None,
    One(Subscriber<K, E>),
    Few(Vec<Subscriber<K, E>>),
    Many(Box<IndexedList<K, E>>),
}

/// Up to this length, searching a list is faster than a hash table. An [`IndexedList`] becomes a
/// plain list again only at half this length, so that a small change does not convert it back and
/// forth.
const MAX_UNINDEXED_LEN: usize = 32;

/// A list with a hash table of positions by key.
#[derive(Debug)]
pub struct IndexedList<K, E> {
    list: Vec<Subscriber<K, E>>,
    positions: HashMap<K, u32, RandomState>,
}

impl<K: Clone + Eq + Hash, E> Subscribers<K, E> {
    pub fn as_slice(&self) -> &[Subscriber<K, E>] {
        match self {
            Subscribers::None => &[],
            Subscribers::One(subscriber) => std::slice::from_ref(subscriber),
            Subscribers::Few(list) => list,
            Subscribers::Many(indexed) => &indexed.list,
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, Subscribers::None)
    }

    pub fn get(&self, key: &K) -> Option<&E> {
        if let Subscribers::Many(indexed) = self {
            let position = *indexed.positions.get(key)?;
            return Some(&indexed.list[position as usize].entry);
        }
        self.as_slice()
            .iter()
            .find(|subscriber| subscriber.key == *key)
            .map(|subscriber| &subscriber.entry)
    }

    /// Adds or replaces a subscriber. Returns the old entry.
    pub fn insert(&mut self, key: K, entry: E) -> Option<E> {
        match self {
            Subscribers::None => {
                *self = Subscribers::One(Subscriber { key, entry });
                return None;
            }
            Subscribers::One(subscriber) if subscriber.key == key => {
                return Some(std::mem::replace(&mut subscriber.entry, entry));
            }
            Subscribers::One(_) => {
                let old = std::mem::replace(self, Subscribers::None);
                let Subscribers::One(subscriber) = old else { unreachable!("matched above") };
                let mut list = Vec::with_capacity(4);
                list.extend([subscriber, Subscriber { key, entry }]);
                *self = Subscribers::Few(list);
                return None;
            }
            Subscribers::Few(list) => {
                if let Some(subscriber) = list.iter_mut().find(|subscriber| subscriber.key == key) {
                    return Some(std::mem::replace(&mut subscriber.entry, entry));
                }
                list.push(Subscriber { key, entry });
            }
            Subscribers::Many(indexed) => return indexed.insert(key, entry),
        }
        self.adjust_variant();
        None
    }

    /// Removes a subscriber. The order of the others may change.
    pub fn remove(&mut self, key: &K) -> Option<E> {
        let removed = match self {
            Subscribers::None => return None,
            Subscribers::One(subscriber) if subscriber.key != *key => return None,
            Subscribers::One(_) => {
                let old = std::mem::replace(self, Subscribers::None);
                let Subscribers::One(subscriber) = old else { unreachable!("matched above") };
                return Some(subscriber.entry);
            }
            Subscribers::Few(list) => {
                let position = list.iter().position(|subscriber| subscriber.key == *key)?;
                let removed = list.swap_remove(position);
                if list.len() < list.capacity() / 4 {
                    list.shrink_to(list.len() * 2);
                }
                removed
            }
            Subscribers::Many(indexed) => indexed.remove(key)?,
        };
        self.adjust_variant();
        Some(removed.entry)
    }

    /// Converts to the variant that fits the number of subscribers.
    fn adjust_variant(&mut self) {
        let old = match self {
            Subscribers::Few(list) if list.len() == 1 || list.len() > MAX_UNINDEXED_LEN => {
                std::mem::replace(self, Subscribers::None)
            }
            Subscribers::Many(indexed) if indexed.list.len() <= MAX_UNINDEXED_LEN / 2 => {
                std::mem::replace(self, Subscribers::None)
            }
            Subscribers::None
            | Subscribers::One(_)
            | Subscribers::Few(_)
            | Subscribers::Many(_) => return,
        };
        *self = match old {
            Subscribers::Few(mut list) if list.len() == 1 => {
                list.pop().map_or(Subscribers::None, Subscribers::One)
            }
            Subscribers::Few(list) => Subscribers::Many(Box::new(IndexedList::new(list))),
            Subscribers::Many(indexed) => {
                let mut list = indexed.list;
                list.shrink_to_fit();
                Subscribers::Few(list)
            }
            Subscribers::None | Subscribers::One(_) => old,
        };
    }
}

impl<K: Clone + Eq + Hash, E> IndexedList<K, E> {
    fn new(list: Vec<Subscriber<K, E>>) -> Self {
        let positions = list.iter().map(|subscriber| subscriber.key.clone()).zip(0..).collect();
        Self { list, positions }
    }

    fn insert(&mut self, key: K, entry: E) -> Option<E> {
        let end = self.list.len() as u32;
        let position = *self.positions.entry(key.clone()).or_insert(end);
        if position == end {
            self.list.push(Subscriber { key, entry });
            return None;
        }
        Some(std::mem::replace(&mut self.list[position as usize].entry, entry))
    }

    fn remove(&mut self, key: &K) -> Option<Subscriber<K, E>> {
        let position = self.positions.remove(key)?;
        let removed = self.list.swap_remove(position as usize);
        if let Some(moved) = self.list.get(position as usize) {
            self.positions.insert(moved.key.clone(), position);
        }
        if self.list.len() < self.list.capacity() / 4 {
            self.list.shrink_to(self.list.len() * 2);
            self.positions.shrink_to(self.list.len() * 2);
        }
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Each key appears once, with its newest entry.
    #[test]
    fn all_variants_behave_like_a_map() {
        let mut list = Subscribers::None;
        let mut model = HashMap::new();
        let mut seed = 7_u64;
        for round in 0..60_000_u64 {
            // A linear congruential generator. Only its high bits are random enough.
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            // The range of keys changes every 3000 rounds, so that the list reaches every variant.
            let keys = [1, 3, 30, 40, 500][(round / 3000 % 5) as usize];
            let key = (seed >> 33) % keys;
            if seed >> 63 == 0 {
                assert_eq!(list.insert(key, round), model.insert(key, round));
            } else {
                assert_eq!(list.remove(&key), model.remove(&key));
            }
            assert_eq!(list.get(&key), model.get(&key));
            assert_eq!(list.as_slice().len(), model.len());
            assert_eq!(list.is_empty(), model.is_empty());
        }
        for subscriber in list.as_slice() {
            assert_eq!(model.get(&subscriber.key), Some(&subscriber.entry));
        }
        // Emptying the list converts it back to the smaller variants.
        for (key, entry) in model {
            assert_eq!(list.remove(&key), Some(entry));
        }
        assert!(list.is_empty());
    }
}
