//! A set of packet IDs that is small if the IDs are few or consecutive.

use std::collections::BTreeMap;

use sluice_mqtt::PacketId;

#[derive(Debug, Default)]
pub(super) struct IdSet {
    /// One bit for each ID. Words without IDs are left out.
    words: BTreeMap<u16, u64>,
    len: usize,
}

fn word_and_bit(id: PacketId) -> (u16, u64) {
    (id.get() / 64, 1 << (id.get() % 64))
}

impl IdSet {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn contains(&self, id: PacketId) -> bool {
        let (word, bit) = word_and_bit(id);
        self.words.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    pub(super) fn insert(&mut self, id: PacketId) {
        let (word, bit) = word_and_bit(id);
        let bits = self.words.entry(word).or_default();
        self.len += usize::from(*bits & bit == 0);
        *bits |= bit;
    }

    pub(super) fn remove(&mut self, id: PacketId) {
        let (word, bit) = word_and_bit(id);
        let Some(bits) = self.words.get_mut(&word) else { return };
        self.len -= usize::from(*bits & bit != 0);
        *bits &= !bit;
        if *bits == 0 {
            self.words.remove(&word);
        }
    }
}
