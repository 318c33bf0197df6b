//! Allocates packet IDs for messages to one client (MQTT-2.2.1-3, -4) and tracks the QoS 1 and 2
//! *exchanges* in flight. An exchange lasts from a PUBLISH to its final acknowledgement.

use std::collections::BTreeMap;

use sluice_mqtt::PacketId;
use sluice_mqtt::codec::AckKind;
use sluice_storage::IdBlock;
use sluice_storage::facts::CopyKey;

use super::id_set::IdSet;

/// The acknowledgement that an exchange waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// QoS 1: PUBACK.
    Puback,
    /// QoS 2: PUBREC.
    Pubrec,
    /// QoS 2: PUBREC was received and is being stored. PUBREL is sent afterwards.
    StoringPubrec,
    /// QoS 2: PUBCOMP, after PUBREL was sent.
    Pubcomp,
}

impl Stage {
    /// Whether the protocol allows this acknowledgement now, possibly as a duplicate.
    pub(super) fn allows(self, kind: AckKind) -> bool {
        match self {
            Stage::Puback => kind == AckKind::Puback,
            Stage::Pubrec | Stage::StoringPubrec => kind == AckKind::Pubrec,
            Stage::Pubcomp => matches!(kind, AckKind::Pubrec | AckKind::Pubcomp),
        }
    }
}

/// One exchange in flight. It is packed, so that it takes 24 bytes together with its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, packed(2))]
pub(super) struct InFlight {
    /// The sequence number in the client's queue; 0 if the message is not queued.
    pub seq: u64,
    /// Names the copy in the journal if the client rejects it.
    pub key: CopyKey,
    pub stage: Stage,
    /// Whether the exchange holds a credit. It holds none if it was started by an earlier
    /// connection and continues with PUBREL (RM-4).
    pub holds_credit: bool,
}

impl InFlight {
    /// An exchange of an earlier connection, which continues with PUBREL.
    pub(super) fn released(seq: u64) -> Self {
        Self { seq, key: CopyKey::NONE, stage: Stage::Pubcomp, holds_credit: false }
    }

    /// Whether the message is in the client's durable queue.
    pub(super) fn is_queued(&self) -> bool {
        self.seq > 0
    }
}

/// The IDs in flight, in a table that is indexed by an ID's low bits. Consecutive IDs do not share
/// a position, so an operation is usually one array access. The table is allocated on first use,
/// and a large table is freed when it becomes empty.
#[derive(Debug, Default)]
pub(super) struct PacketIds {
    entries: Vec<Option<(PacketId, InFlight)>>,
    /// IDs whose position was taken while the table was mostly empty. The IDs of a slow client are
    /// far apart if its queue drops messages, and only the largest table would separate them all.
    displaced: BTreeMap<PacketId, InFlight>,
    len: u16,
    /// Where the search for a free ID begins.
    next: Option<PacketId>,
    /// IDs that belong to shared groups. They are never allocated.
    aside: Option<Box<IdSet>>,
}

/// Groups get no more credit once this many IDs are set aside or in flight.
const MAX_TAKEN_FOR_CREDIT: usize = 60_000;

/// The initial size of the table. Must be a power of two.
const MIN_ENTRIES: usize = 16;
/// A table with more entries than this is freed when it becomes empty.
const MAX_IDLE_ENTRIES: usize = 64;

// The largest table must fit into the documented maximum memory of a connection.
const _: () = assert!(
    65_536 * size_of::<Option<(PacketId, InFlight)>>() <= sluice_limits::PACKET_ID_TABLE_BYTES
);

impl PacketIds {
    pub(super) fn len(&self) -> usize {
        usize::from(self.len)
    }

    pub(super) fn get(&self, id: PacketId) -> Option<InFlight> {
        match self.entries.get(self.position(id)) {
            Some(Some((used, entry))) if *used == id => Some(*entry),
            _ => self.displaced.get(&id).copied(),
        }
    }

    /// The index of `id` in the table. It is out of bounds while the table is not allocated.
    fn position(&self, id: PacketId) -> usize {
        usize::from(id.get()) & self.entries.len().wrapping_sub(1)
    }

    /// Returns `false` if `id` is already in flight.
    #[must_use]
    pub(super) fn insert(&mut self, id: PacketId, entry: InFlight) -> bool {
        if self.get(id).is_some() {
            return false;
        }
        if self.entries.is_empty() {
            self.entries = vec![None; MIN_ENTRIES];
        }
        // With 65 536 entries, no two IDs share a position, so the table grows no further.
        if self.entries[self.position(id)].is_some() && 2 * self.len() >= self.entries.len() {
            self.grow();
        }
        self.place(id, entry);
        self.len += 1;
        true
    }

    fn place(&mut self, id: PacketId, entry: InFlight) {
        let position = self.position(id);
        if self.entries[position].is_none() {
            self.entries[position] = Some((id, entry));
        } else {
            self.displaced.insert(id, entry);
        }
    }

    fn grow(&mut self) {
        let old = std::mem::take(&mut self.entries);
        self.entries = vec![None; old.len() * 2];
        for (id, entry) in old.into_iter().flatten().chain(std::mem::take(&mut self.displaced)) {
            self.place(id, entry);
        }
    }

    pub(super) fn set_stage(&mut self, id: PacketId, stage: Stage) {
        let position = self.position(id);
        if let Some(Some((used, entry))) = self.entries.get_mut(position)
            && *used == id
        {
            entry.stage = stage;
        } else if let Some(entry) = self.displaced.get_mut(&id) {
            entry.stage = stage;
        }
    }

    /// Frees `id`. Also frees a large table once it is empty.
    pub(super) fn remove(&mut self, id: PacketId) -> Option<InFlight> {
        let position = self.position(id);
        let in_table = self.entries.get_mut(position)?.take_if(|(used, _)| *used == id);
        let (_, entry) = in_table.or_else(|| self.displaced.remove_entry(&id))?;
        self.len -= 1;
        if self.len() == 0 && self.entries.len() > MAX_IDLE_ENTRIES {
            self.entries = Vec::new();
        }
        Some(entry)
    }

    /// Returns the next free ID (FLO-7), or `None` if all are in flight.
    pub(super) fn allocate(&mut self) -> Option<PacketId> {
        let (first, _) = self.allocate_range(1)?;
        Some(first)
    }

    /// Returns the first of up to `max_count` consecutive free IDs, and their number. IDs wrap
    /// around from 65 535 to 1.
    pub(super) fn allocate_range(&mut self, max_count: u16) -> Option<(PacketId, u16)> {
        if !self.has_free() || max_count == 0 {
            return None;
        }
        let mut first = self.next.unwrap_or(PacketId::MIN);
        while !self.is_free(first) {
            first = first.next();
        }
        let mut end = first.next();
        let mut count = 1;
        while count < max_count && end != first && self.is_free(end) {
            end = end.next();
            count += 1;
        }
        self.next = Some(end);
        Some((first, count))
    }

    pub(super) fn is_free(&self, id: PacketId) -> bool {
        self.get(id).is_none() && self.aside.as_ref().is_none_or(|aside| !aside.contains(id))
    }

    /// How many IDs are in flight or set aside. An ID that is both counts twice.
    pub(super) fn taken(&self) -> usize {
        self.len() + self.aside.as_ref().map_or(0, |aside| aside.len())
    }

    /// Whether [`Self::allocate`] would succeed.
    pub(super) fn has_free(&self) -> bool {
        self.taken() < usize::from(u16::MAX)
    }

    pub(super) fn set_aside(&mut self, id: PacketId) {
        self.aside.get_or_insert_default().insert(id);
    }

    pub(super) fn put_back(&mut self, id: PacketId) {
        if let Some(aside) = &mut self.aside {
            aside.remove(id);
        }
    }

    /// Sets `count` consecutive IDs aside that are free and not reserved, or else as many as there
    /// are. The search begins at the IDs that have been unused for the longest time.
    pub(super) fn set_block_aside(
        &mut self,
        count: u16,
        is_reserved: impl Fn(PacketId) -> bool,
    ) -> Option<IdBlock> {
        if self.taken() >= MAX_TAKEN_FOR_CREDIT {
            return None;
        }
        let start = self.next.unwrap_or(PacketId::MIN).get();
        let (mut run, mut longest) = (IdBlock::default(), IdBlock::default());
        for id in (start..=u16::MAX).chain(1..start).filter_map(PacketId::new) {
            if !self.is_free(id) || is_reserved(id) {
                continue;
            }
            if run.first.checked_add(run.count) != Some(id.get()) {
                run = IdBlock { first: id.get(), count: 0 };
            }
            run.count += 1;
            if run.count > longest.count {
                longest = run;
            }
            if run.count == count {
                break;
            }
        }
        longest.ids().for_each(|id| self.set_aside(id));
        if longest.first == start {
            self.next = longest.ids().last().map(PacketId::next);
        }
        (longest.count > 0).then_some(longest)
    }

    /// Continues after `id`, the last one that earlier connections of the session have reserved.
    pub(super) fn continue_after(&mut self, id: PacketId) {
        self.next = Some(id.next());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    const WAITING: InFlight =
        InFlight { seq: 0, key: CopyKey::NONE, stage: Stage::Puback, holds_credit: true };

    /// FLO-6: IDs 1 to 65 535, never 0.
    #[test]
    fn ids_run_from_1_to_65535_and_wrap() {
        let mut ids = PacketIds::default();
        let allocated: Vec<u16> =
            (0..65_536).map(|_| ids.allocate().expect("none is in flight").get()).collect();
        assert!(allocated[..65_535].iter().copied().eq(1..=65_535));
        assert_eq!(allocated[65_535], 1);
    }

    /// FLO-7: an ID in flight is never allocated, even after all others were used.
    #[test]
    fn an_id_in_flight_is_skipped() {
        let mut ids = PacketIds::default();
        let kept = ids.allocate().expect("free");
        assert!(ids.insert(kept, WAITING));
        for _ in 0..140_000 {
            let id = ids.allocate().expect("free");
            assert_ne!(id, kept);
            assert!(ids.insert(id, WAITING));
            assert!(ids.remove(id).is_some());
        }
    }

    #[test]
    fn no_id_is_allocated_when_all_are_in_flight() {
        let mut ids = PacketIds::default();
        for _ in 0..65_535 {
            let id = ids.allocate().expect("free");
            assert!(ids.insert(id, WAITING));
        }
        assert_eq!(ids.allocate(), None);
        ids.remove(PacketId::MAX);
        assert_eq!(ids.allocate(), Some(PacketId::MAX));
    }

    #[test]
    fn ids_that_are_far_apart_need_no_large_table() {
        let mut ids = PacketIds::default();
        let scattered = || (1..=u16::MAX).step_by(1024).filter_map(PacketId::new);
        assert!(scattered().all(|id| ids.insert(id, WAITING)));
        assert!(ids.entries.len() <= 4 * ids.len(), "{} entries", ids.entries.len());
        for id in scattered() {
            assert!(!ids.insert(id, WAITING));
            ids.set_stage(id, Stage::Pubcomp);
            assert_eq!(ids.remove(id).map(|entry| entry.stage), Some(Stage::Pubcomp));
        }
    }

    proptest! {
        /// The table behaves like a map, and allocated ranges contain no ID in flight.
        #[test]
        fn the_table_behaves_like_a_map(
            steps in prop::collection::vec((0u8..4, 1u16..400), 0..400),
        ) {
            let mut ids = PacketIds::default();
            let mut model: HashMap<PacketId, InFlight> = HashMap::new();
            for (operation, number) in steps {
                // Spread the IDs over the whole range so that low bits collide.
                let id = PacketId::new(number.wrapping_mul(641).max(1)).expect("not 0");
                // Insert, remove, look up, or allocate a range.
                match operation {
                    0 => {
                        let fresh = !model.contains_key(&id);
                        prop_assert_eq!(ids.insert(id, WAITING), fresh);
                        model.insert(id, WAITING);
                    }
                    1 => prop_assert_eq!(ids.remove(id), model.remove(&id)),
                    2 => prop_assert_eq!(ids.get(id), model.get(&id).copied()),
                    _ => {
                        let (first, count) = ids.allocate_range(number).expect("some are free");
                        prop_assert!(count >= 1 && count <= number);
                        let mut id = first;
                        for _ in 0..count {
                            prop_assert!(!model.contains_key(&id));
                            id = id.next();
                        }
                    }
                }
                prop_assert_eq!(ids.len(), model.len());
            }
        }
    }
}
