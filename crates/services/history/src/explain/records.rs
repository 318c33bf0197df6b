//! What the journals of all nodes say about one message, and for which times they are complete.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::facts::{Attachment, CopyEvent, CopyKey, CopyNote, Facts, JournalPage};
use sluice_storage::{Epoch, HistoryError, Incarnation, MessageRef, Position};

/// Consecutive pages of one node.
#[derive(Clone, Default)]
pub(super) struct Stretch {
    pub(super) node: Box<str>,
    started_ms: u64,
    pub(super) first_epoch: Epoch,
    pub(super) since_ms: u64,
    pub(super) until_ms: u64,
    pub(super) last_page: u64,
    /// The node stopped in good order.
    pub(super) is_closed: bool,
    /// The node has later pages, so this stretch cannot grow.
    pub(super) is_superseded: bool,
    /// The page by which the node's connections were offered the message.
    pub(super) reached_in: Option<u64>,
    /// For the sessions whose connection came or went: whether it was there when the message was
    /// routed, or `None` if it changed at that moment.
    pub(super) attached: BTreeMap<Incarnation, Option<bool>>,
    pub(super) omits_attachments: bool,
}

/// All notes of one event for one recipient.
#[derive(Clone, Copy)]
pub(super) struct Noted {
    pub(super) event: CopyEvent,
    /// How often they name the message without the RETAIN flag, and with it.
    counts: [usize; 2],
    pub(super) may_be_omitted: bool,
    /// Where they last name it.
    pub(super) stretch: usize,
    pub(super) page: u64,
    pub(super) page_ms: u64,
}

impl Noted {
    /// `retain` is the flag of the copy, or `None` for either.
    pub(super) fn count(&self, retain: Option<bool>) -> usize {
        retain.map_or(self.counts[0] + self.counts[1], |retain| self.counts[usize::from(retain)])
    }
}

/// A summary whose size does not depend on the number of pages.
#[derive(Clone)]
pub(super) struct Records {
    keys: [CopyKey; 2],
    position: Position,
    sessions: BTreeSet<Incarnation>,
    stretches: Vec<Stretch>,
    notes: BTreeMap<Box<str>, Vec<Noted>>,
    has_overflowed: bool,
}

impl Records {
    pub(super) fn new(message: &MessageRef, position: Position) -> Self {
        Self {
            keys: [false, true].map(|retain| CopyKey::of(message.batch(), message.index(), retain)),
            position,
            sessions: BTreeSet::new(),
            stretches: Vec::new(),
            notes: BTreeMap::new(),
            has_overflowed: false,
        }
    }

    /// Asks for the notes about a client or a group.
    pub(super) fn track(&mut self, recipient: &str, session: Option<Incarnation>) {
        self.notes.entry(recipient.into()).or_default();
        self.sessions.extend(session);
    }

    pub(super) async fn read(
        &self,
        facts: &dyn Facts,
        period: RangeInclusive<u64>,
    ) -> Result<Self, HistoryError> {
        let records = Arc::new(Mutex::new(self.clone()));
        let shared = Arc::clone(&records);
        let visit = move |bytes: &[u8]| {
            // An unreadable page leaves a hole in the numbers.
            if let Ok(page) = JournalPage::decode(bytes) {
                shared.lock().add(&page);
            }
        };
        facts.pages(period, Arc::new(visit)).await?;
        Ok(records.lock().clone())
    }

    pub(super) fn add(&mut self, page: &JournalPage) {
        let Some(index) = self.stretch_for(page) else { return };
        let stretch = &mut self.stretches[index];
        stretch.until_ms = page.time_ms;
        stretch.last_page = page.number;
        stretch.is_closed = page.is_last;
        let Position { partition, offset } = self.position;
        if page.reached.iter().any(|it| it.partition == partition && it.offset > offset) {
            stretch.reached_in.get_or_insert(page.number);
        }
        if stretch.reached_in.is_none_or(|reached| page.number <= reached + 1) {
            stretch.omits_attachments |= page.omits_attachments;
            let tracked = page.attachments.iter().filter(|it| self.sessions.contains(&it.session));
            for Attachment { session, is_attached, routing } in tracked {
                if offset < routing.start {
                    stretch.attached.entry(*session).or_insert(Some(!is_attached));
                } else {
                    let known = (offset >= routing.end).then_some(*is_attached);
                    stretch.attached.insert(*session, known);
                }
            }
        }
        self.has_overflowed |= page.omitted.is_some_and(|it| it.may_include(self.received_ms()));
        for (recipient, notes) in &page.notes {
            self.add_notes(recipient, notes, index, page);
        }
    }

    /// Returns `None` if the page is a repeat.
    fn stretch_for(&mut self, page: &JournalPage) -> Option<usize> {
        if let Some(index) = self.stretches.iter().rposition(|it| it.node == page.node) {
            let last = &mut self.stretches[index];
            if last.started_ms == page.started_ms && page.number <= last.last_page + 1 {
                return (page.number > last.last_page).then_some(index);
            }
            last.is_superseded = true;
        }
        self.stretches.push(Stretch {
            node: page.node.clone(),
            started_ms: page.started_ms,
            first_epoch: page.first_epoch,
            since_ms: page.since_ms,
            ..Stretch::default()
        });
        Some(self.stretches.len() - 1)
    }

    fn add_notes(
        &mut self,
        recipient: &str,
        notes: &[CopyNote],
        stretch: usize,
        page: &JournalPage,
    ) {
        let (page, page_ms) = (page.number, page.time_ms);
        let (keys, received_ms) = (self.keys, self.received_ms());
        let counts =
            |note: &CopyNote| keys.map(|key| note.copies.iter().filter(|it| **it == key).count());
        // The member that gets a group's copy may have joined after the message.
        if notes.iter().any(|it| matches!(it.event, CopyEvent::Taken(_)) && counts(it) != [0, 0]) {
            self.track(recipient, None);
        }
        let Some(all) = self.notes.get_mut(recipient) else { return };
        for note in notes {
            let may_be_omitted = note.omitted.is_some_and(|it| it.may_include(received_ms));
            let (event, counts) = (note.event, counts(note));
            let Some(noted) = all.iter_mut().find(|noted| noted.event == event) else {
                all.push(Noted { event, counts, may_be_omitted, stretch, page, page_ms });
                continue;
            };
            noted.may_be_omitted |= may_be_omitted;
            if counts != [0, 0] {
                noted.counts = [noted.counts[0] + counts[0], noted.counts[1] + counts[1]];
                (noted.stretch, noted.page, noted.page_ms) = (stretch, page, page_ms);
            }
        }
    }

    pub(super) fn received_ms(&self) -> u64 {
        self.keys[0].received_ms()
    }

    pub(super) fn stretches(&self) -> &[Stretch] {
        &self.stretches
    }

    pub(super) fn about(&self, recipient: &str) -> &[Noted] {
        self.notes.get(recipient).map_or(&[], Vec::as_slice)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &Noted)> {
        self.notes.iter().flat_map(|(name, all)| all.iter().map(move |noted| (&**name, noted)))
    }

    /// Whether notes about the message may be missing for any recipient.
    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }
}
