//! Writes the fate of a copy to the node's journal, unless the client acknowledges it promptly
//! (docs/decisions/037). Queues and shared groups know which of their copies are unacknowledged.
//! This module tracks all others.

use std::collections::{HashMap, VecDeque};
use std::sync::Weak;

use sluice_mqtt::{ClientId, PacketId, ReasonCode};
use sluice_storage::facts::{CopyEvent, CopyKey, Journal, Sweep};

use super::Outgoing;

/// How many sweeps have found a copy unacknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Age {
    New,
    Seen,
    Overdue,
}

#[derive(Default)]
pub(super) struct CopyNotes {
    journal: Option<Journal>,
    /// Exists while the connection has unacknowledged copies, and until the next sweep.
    unacked: Option<Box<Unacked>>,
}

/// The copies in flight, limited by Receive Maximum. Delayed messages have their own [`Age`].
#[derive(Default)]
struct Unacked {
    /// In the order of sending, which is nearly always that of the acknowledgements.
    recent: VecDeque<(PacketId, (CopyKey, Age))>,
    /// The copies that a sweep or a later acknowledgement has passed.
    older: HashMap<PacketId, (CopyKey, Age), ahash::RandomState>,
    needs_sweep: bool,
    is_watched: bool,
}

impl Unacked {
    #[inline]
    fn remove(&mut self, id: PacketId) -> Option<(CopyKey, Age)> {
        if !self.older.is_empty()
            && let Some(copy) = self.older.remove(&id)
        {
            return Some(copy);
        }
        loop {
            match self.recent.pop_front()? {
                (first, copy) if first == id => return Some(copy),
                (passed, copy) => self.older.insert(passed, copy),
            };
        }
    }
}

impl CopyNotes {
    pub(super) fn new(journal: Option<Journal>) -> Self {
        Self { journal, unacked: None }
    }

    #[inline]
    fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref().filter(|journal| journal.is_on())
    }

    /// `id` is `None` if the copy is delayed. Returns the key of a copy in flight.
    #[inline]
    pub(super) fn track(&mut self, id: Option<PacketId>, copy: &Outgoing<'_>, age: Age) -> CopyKey {
        let mut key = CopyKey::NONE;
        if self.journal().is_some() {
            let unacked = self.unacked.get_or_insert_default();
            unacked.needs_sweep = true;
            if let Some(id) = id {
                key = key_of(copy);
                unacked.recent.push_back((id, (key, age)));
            }
        }
        key
    }

    /// Asks the journal for sweeps, if there are new copies.
    #[inline]
    pub(super) fn request_sweeps(&mut self, outbox: &Weak<impl Sweep + 'static>) {
        if let (Some(unacked), Some(journal)) = (&mut self.unacked, &self.journal)
            && unacked.needs_sweep
            && !std::mem::replace(&mut unacked.is_watched, true)
        {
            journal.watch(outbox.clone());
        }
    }

    /// The key with which a rejection of the copy would be noted.
    #[inline]
    pub(super) fn key(&self, copy: &Outgoing<'_>) -> CopyKey {
        if self.journal().is_some() { key_of(copy) } else { CopyKey::NONE }
    }

    pub(super) fn note_rejected(&self, client: &ClientId, key: CopyKey, code: ReasonCode) {
        if key != CopyKey::NONE {
            self.note_key(client, CopyEvent::Rejected(code.byte()), key);
        }
    }

    pub(super) fn note(&self, client: &ClientId, event: CopyEvent, copy: &Outgoing<'_>) {
        if self.journal().is_some() {
            self.note_key(client, event, key_of(copy));
        }
    }

    fn note_key(&self, client: &ClientId, event: CopyEvent, key: CopyKey) {
        if let Some(journal) = self.journal() {
            journal.note(client.as_str(), event, key);
        }
    }

    /// The client has sent PUBACK or PUBREC.
    #[inline]
    pub(super) fn note_acknowledged(&mut self, client: &ClientId, id: PacketId) {
        let Some(unacked) = &mut self.unacked else { return };
        if let Some((key, Age::Overdue)) = unacked.remove(id) {
            // The next sweep frees the table.
            unacked.needs_sweep |= unacked.older.is_empty();
            self.note_key(client, CopyEvent::Acknowledged, key);
        }
    }

    pub(super) fn note_abandoned(&mut self, client: &ClientId) {
        let Some(unacked) = self.unacked.take() else { return };
        let in_flight =
            unacked.older.into_iter().chain(unacked.recent).map(|(id, (key, _))| (id, key));
        self.note_in_order(client, CopyEvent::Abandoned, in_flight.collect());
    }

    /// Sorting keeps the journal independent of the hasher's random keys.
    fn note_in_order(
        &self,
        client: &ClientId,
        event: CopyEvent,
        mut copies: Vec<(PacketId, CopyKey)>,
    ) {
        copies.sort_unstable_by_key(|(id, _)| *id);
        copies.into_iter().for_each(|(_, key)| self.note_key(client, event, key));
    }

    /// Notes the copies that have become overdue, and returns whether another sweep is needed.
    /// `each_delayed` visits the delayed messages.
    pub(super) fn sweep(
        &mut self,
        client: &ClientId,
        each_delayed: impl FnOnce(&mut dyn FnMut(&Outgoing<'_>, &mut Age)),
    ) -> bool {
        let Some(mut unacked) = self.unacked.take() else { return false };
        let mut needs_sweep = false;
        let mut becomes_overdue = |age: &mut Age| {
            let earlier = *age;
            *age = if earlier == Age::New { Age::Seen } else { Age::Overdue };
            needs_sweep |= earlier == Age::New;
            earlier == Age::Seen
        };
        unacked.older.extend(unacked.recent.drain(..));
        let in_flight = unacked.older.iter_mut();
        let overdue =
            in_flight.filter_map(|(id, (key, age))| becomes_overdue(age).then_some((*id, *key)));
        self.note_in_order(client, CopyEvent::Overdue, overdue.collect());
        each_delayed(&mut |copy, age| {
            if becomes_overdue(age) {
                self.note(client, CopyEvent::Overdue, copy);
            }
        });
        (unacked.needs_sweep, unacked.is_watched) = (needs_sweep, needs_sweep);
        self.unacked = (needs_sweep || !unacked.older.is_empty()).then_some(unacked);
        needs_sweep
    }
}

fn key_of(copy: &Outgoing<'_>) -> CopyKey {
    CopyKey::of(copy.batch, copy.index, copy.delivery.retain)
}
