//! Writes the fate of a copy to the node's journal, unless the client acknowledges it promptly
//! (docs/decisions/037). Queues and shared groups know which of their copies are unacknowledged.
//! This module tracks all others.

use std::collections::{HashMap, VecDeque};

use sluice_mqtt::{PacketId, ReasonCode};
use sluice_storage::facts::{CopyEvent, CopyKey, Journal, Sweep};

use super::write_state::WriteState;
use super::{Outbox, Outgoing};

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
    pub(super) fn request_sweeps(&mut self, outbox: &Outbox) {
        if let (Some(unacked), Some(journal)) = (&mut self.unacked, &self.journal)
            && unacked.needs_sweep
            && !std::mem::replace(&mut unacked.is_watched, true)
        {
            journal.watch(outbox.this.clone());
        }
    }
}

fn key_of(copy: &Outgoing<'_>) -> CopyKey {
    CopyKey::of(copy.batch, copy.index, copy.delivery.retain)
}

impl WriteState {
    pub(super) fn note(&self, event: CopyEvent, copy: &Outgoing<'_>) {
        if self.notes.journal().is_some() {
            self.note_key(event, key_of(copy));
        }
    }

    fn note_key(&self, event: CopyEvent, key: CopyKey) {
        if let Some(journal) = self.notes.journal() {
            journal.note(self.settings().client_id.as_str(), event, key);
        }
    }

    /// Like [`Self::add_in_flight`], for a queued or leased copy. Only an MQTT 5 client can reject it.
    #[inline]
    pub(super) fn add_stored_in_flight(&mut self, id: PacketId, seq: u64, copy: &Outgoing<'_>) {
        let needs_key = self.settings().version.is_v5() && self.notes.journal().is_some();
        let key = if needs_key { key_of(copy) } else { CopyKey::NONE };
        self.add_in_flight(id, seq, copy.delivery, key);
    }

    pub(super) fn note_rejected(&self, id: PacketId, code: ReasonCode) {
        if let Some(key) = self.ids.get(id).map(|it| it.key).filter(|key| *key != CopyKey::NONE) {
            self.note_key(CopyEvent::Rejected(code.byte()), key);
        }
    }

    /// The client has sent PUBACK or PUBREC.
    #[inline]
    pub(super) fn note_acknowledged(&mut self, id: PacketId) {
        let Some(unacked) = &mut self.notes.unacked else { return };
        if let Some((key, Age::Overdue)) = unacked.remove(id) {
            // The next sweep frees the table.
            unacked.needs_sweep |= unacked.older.is_empty();
            self.note_key(CopyEvent::Acknowledged, key);
        }
    }

    pub(super) fn note_abandoned(&mut self) {
        let Some(unacked) = self.notes.unacked.take() else { return };
        let in_flight =
            unacked.older.into_iter().chain(unacked.recent).map(|(id, (key, _))| (id, key));
        self.note_in_order(CopyEvent::Abandoned, in_flight.collect());
    }

    /// Sorting keeps the journal independent of the hasher's random keys.
    fn note_in_order(&self, event: CopyEvent, mut copies: Vec<(PacketId, CopyKey)>) {
        copies.sort_unstable_by_key(|(id, _)| *id);
        copies.into_iter().for_each(|(_, key)| self.note_key(event, key));
    }
}

impl Sweep for Outbox {
    fn sweep(&self) -> bool {
        let mut state = self.state.lock();
        let Some(mut unacked) = state.notes.unacked.take() else { return false };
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
        state.note_in_order(CopyEvent::Overdue, overdue.collect());
        if let Some(mut delayed) = state.delayed.take() {
            delayed.each_until_overdue(|copy, age| {
                if becomes_overdue(age) {
                    state.note(CopyEvent::Overdue, copy);
                }
            });
            state.delayed = Some(delayed);
        }
        (unacked.needs_sweep, unacked.is_watched) = (needs_sweep, needs_sweep);
        state.notes.unacked = (needs_sweep || !unacked.older.is_empty()).then_some(unacked);
        needs_sweep
    }
}
