//! A slab that releases unused memory: it stores values and assigns each a small ID. Memory is
//! allocated in *chunks* with room for a fixed number of values. New values go to the first chunk
//! that has space, so that the last chunks become empty and can be freed.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

/// Means "no ID".
pub(super) const NIL: u32 = u32::MAX;

/// Values per chunk. Growing allocates one chunk and copies nothing. A vector would copy all values
/// when it grows, which would make a single SUBSCRIBE slow.
const CHUNK: usize = 256;

#[derive(Debug)]
enum SlabEntry<T> {
    /// The position of the next free entry in the chunk, or `NIL`.
    Free(u32),
    Used(T),
}

#[derive(Debug)]
struct SlabChunk<T> {
    /// Not allocated while the chunk is empty.
    entries: Vec<SlabEntry<T>>,
    /// The position of the first free entry, or `NIL`.
    first_free: u32,
    used: usize,
}

/// An ID is reused after [`Self::remove`].
#[derive(Debug)]
pub struct Slab<T> {
    chunks: Vec<SlabChunk<T>>,
    non_full_chunks: BTreeSet<usize>,
    len: usize,
}

impl<T> Slab<T> {
    pub fn new() -> Self {
        Self { chunks: Vec::new(), non_full_chunks: BTreeSet::new(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn insert(&mut self, value: T) -> u32 {
        let chunk_index = match self.non_full_chunks.first() {
            Some(&chunk_index) => chunk_index,
            None => {
                self.chunks.push(SlabChunk { entries: Vec::new(), first_free: NIL, used: 0 });
                self.non_full_chunks.insert(self.chunks.len() - 1);
                self.chunks.len() - 1
            }
        };
        let chunk = &mut self.chunks[chunk_index];
        let slot = if chunk.first_free == NIL {
            if chunk.entries.is_empty() {
                chunk.entries.reserve_exact(CHUNK);
            }
            chunk.entries.push(SlabEntry::Used(value));
            chunk.entries.len() - 1
        } else {
            let slot = chunk.first_free as usize;
            let SlabEntry::Free(next) =
                std::mem::replace(&mut chunk.entries[slot], SlabEntry::Used(value))
            else {
                unreachable!("the list contains only free entries");
            };
            chunk.first_free = next;
            slot
        };
        chunk.used += 1;
        if chunk.used == CHUNK {
            self.non_full_chunks.remove(&chunk_index);
        }
        self.len += 1;
        let id = u32::try_from(chunk_index * CHUNK + slot).unwrap_or(NIL);
        assert!(id != NIL, "a slab has fewer than 2^32 values");
        id
    }

    pub fn remove(&mut self, id: u32) -> T {
        let (chunk_index, slot) = split(id);
        let chunk = &mut self.chunks[chunk_index];
        let entry = std::mem::replace(&mut chunk.entries[slot], SlabEntry::Free(chunk.first_free));
        let SlabEntry::Used(value) = entry else { unreachable!("the id is in use") };
        chunk.first_free = slot as u32;
        chunk.used -= 1;
        self.len -= 1;
        self.non_full_chunks.insert(chunk_index);
        if chunk.used == 0 {
            chunk.entries = Vec::new();
            chunk.first_free = NIL;
            self.free_last_chunks();
        }
        value
    }

    fn free_last_chunks(&mut self) {
        while self.chunks.last().is_some_and(|chunk| chunk.used == 0) {
            self.chunks.pop();
            self.non_full_chunks.remove(&self.chunks.len());
        }
        if self.chunks.len() < self.chunks.capacity() / 4 {
            self.chunks.shrink_to(self.chunks.len() * 2);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flat_map(|chunk| &chunk.entries).filter_map(|entry| match entry {
            SlabEntry::Used(value) => Some(value),
            SlabEntry::Free(_) => None,
        })
    }

    pub fn get(&self, id: u32) -> Option<&T> {
        let (chunk_index, slot) = split(id);
        match self.chunks.get(chunk_index)?.entries.get(slot)? {
            SlabEntry::Used(value) => Some(value),
            SlabEntry::Free(_) => None,
        }
    }

    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        let (chunk_index, slot) = split(id);
        match self.chunks.get_mut(chunk_index)?.entries.get_mut(slot)? {
            SlabEntry::Used(value) => Some(value),
            SlabEntry::Free(_) => None,
        }
    }
}

/// Returns the index of the chunk, and the position in it.
#[inline]
fn split(id: u32) -> (usize, usize) {
    (id as usize / CHUNK, id as usize % CHUNK)
}

impl<T> Index<u32> for Slab<T> {
    type Output = T;

    fn index(&self, id: u32) -> &T {
        self.get(id).expect("the id is in use")
    }
}

impl<T> IndexMut<u32> for Slab<T> {
    fn index_mut(&mut self, id: u32) -> &mut T {
        self.get_mut(id).expect("the id is in use")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_stay_valid_and_empty_chunks_are_freed() {
        let mut slab = Slab::new();
        let ids: Vec<u32> = (0..CHUNK * 4).map(|n| slab.insert(n)).collect();
        for &id in &ids[CHUNK..] {
            slab.remove(id);
        }
        assert_eq!(slab.chunks.len(), 1);
        assert!((0..CHUNK).all(|n| slab[ids[n]] == n));
        assert_eq!(slab.get(ids[CHUNK]), None);
        slab.remove(ids[7]);
        assert_eq!(slab.insert(700), ids[7]);
        assert_eq!(slab.len(), CHUNK);
    }
}
