//! Reads the journals once, and keeps what they say about some messages and recipients.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::facts::{
    Attachment, CopyEvent, CopyKey, CopyNote, Facts, JournalPage, Omitted,
};
use sluice_storage::{GroupId, HistoryError, Incarnation, LogOffset, MessageRef, Position};

use super::records::{Noted, Notes, Records, Stretch};

/// A page from this long before a message can be about it, because clocks differ.
pub(super) const CLOCK_SKEW_MS: u64 = 5000;
/// Further ones count as omitted.
const MAX_ATTACHMENTS: usize = 100_000;

/// The key by which the journal names a message and its twins.
pub(super) fn key_of(message: &MessageRef) -> CopyKey {
    CopyKey::of(message.batch(), message.index(), false)
}

#[derive(Clone, Default)]
pub(super) struct Journals {
    /// For the key of each copy, that of its message, and its RETAIN flag.
    keys: HashMap<CopyKey, (CopyKey, bool)>,
    times: Vec<u64>,
    positions: BTreeSet<Position>,
    recipients: BTreeSet<Box<str>>,
    groups: HashSet<GroupId>,
    sessions: BTreeSet<Incarnation>,
    series: Vec<Series>,
    attachments: usize,
    notes: HashMap<CopyKey, Notes>,
    omitted_copies: Vec<(Box<str>, CopyEvent, Omitted)>,
    omitted_recipients: Vec<Omitted>,
}

/// A [`Stretch`], and the numbers of the pages from which its part about one message follows.
#[derive(Clone, Default)]
struct Series {
    stretch: Stretch,
    started_ms: u64,
    /// Ascending, for each partition.
    reached: BTreeMap<u32, Vec<(LogOffset, u64)>>,
    attachments: BTreeMap<Incarnation, Vec<(u64, Attachment)>>,
    /// The pages that omit attachments, with their times.
    omissions: Vec<(u64, u64)>,
}

impl Journals {
    pub(super) fn track_message(&mut self, message: &MessageRef, position: Position) {
        let (key, retained) =
            (key_of(message), CopyKey::of(message.batch(), message.index(), true));
        self.keys.extend([(key, (key, false)), (retained, (key, true))]);
        self.times.push(key.received_ms());
        self.positions.insert(position);
    }

    pub(super) fn track(&mut self, recipient: &str, session: Option<Incarnation>) {
        if !self.recipients.contains(recipient) {
            self.recipients.insert(recipient.into());
        }
        self.sessions.extend(session);
    }

    pub(super) fn track_group(&mut self, filter: &str) {
        self.track(filter, None);
        self.groups.insert(GroupId::of(filter));
    }

    /// When the tracked messages were received. `None` if there are none.
    pub(super) fn period(&self) -> Option<RangeInclusive<u64>> {
        Some(*self.times.iter().min()?..=*self.times.iter().max()?)
    }

    pub(super) async fn read(
        mut self,
        facts: &dyn Facts,
        period: RangeInclusive<u64>,
    ) -> Result<Self, HistoryError> {
        self.times.sort_unstable();
        let journals = Arc::new(Mutex::new(self));
        let shared = Arc::clone(&journals);
        let visit = move |bytes: &[u8]| {
            // An unreadable page leaves a hole in the numbers.
            if let Ok(page) = JournalPage::decode(bytes) {
                shared.lock().add(&page);
            }
        };
        facts.pages(period, Arc::new(visit)).await?;
        Ok(std::mem::take(&mut *journals.lock()))
    }

    pub(super) fn add(&mut self, page: &JournalPage) {
        let Some(index) = self.series_for(page) else { return };
        let Series { stretch, reached, attachments, omissions, .. } = &mut self.series[index];
        stretch.until_ms = page.time_ms;
        stretch.last_page = page.number;
        stretch.is_closed = page.is_last;
        for &end in &page.reached {
            let steps = reached.entry(end.partition).or_default();
            let start = Position { offset: steps.last().map_or(LogOffset::ZERO, |it| it.0), ..end };
            if self.positions.range(start..).next().is_some_and(|next| *next < end) {
                steps.push((end.offset, page.number));
            }
        }
        if page.omits_attachments || self.attachments >= MAX_ATTACHMENTS {
            omissions.push((page.number, page.time_ms));
        } else {
            for it in page.attachments.iter().filter(|it| self.sessions.contains(&it.session)) {
                attachments.entry(it.session).or_default().push((page.number, it.clone()));
                self.attachments += 1;
            }
        }
        self.omitted_recipients.extend(page.omitted.filter(|it| it.may_include_any(&self.times)));
        for (recipient, notes) in &page.notes {
            // The member that gets a group's copy may have joined after the message.
            if notes.iter().any(|note| self.is_taken(note)) {
                self.track(recipient, None);
            }
            if self.recipients.contains(recipient) {
                notes.iter().for_each(|note| self.add_note(recipient, note, index, page));
            }
        }
    }

    fn is_taken(&self, note: &CopyNote) -> bool {
        matches!(note.event, CopyEvent::Taken(group) if self.groups.contains(&group))
            && note.copies.iter().any(|copy| self.keys.contains_key(copy))
    }

    /// Returns `None` if the page is a repeat.
    fn series_for(&mut self, page: &JournalPage) -> Option<usize> {
        if let Some(index) = self.series.iter().rposition(|it| it.stretch.node == page.node) {
            let Series { stretch, started_ms, .. } = &mut self.series[index];
            if *started_ms == page.started_ms && page.number <= stretch.last_page + 1 {
                return (page.number > stretch.last_page).then_some(index);
            }
            stretch.is_superseded = true;
        }
        let (node, first_epoch, since_ms) = (page.node.clone(), page.first_epoch, page.since_ms);
        let stretch = Stretch { node, first_epoch, since_ms, ..Stretch::default() };
        self.series.push(Series { stretch, started_ms: page.started_ms, ..Series::default() });
        Some(self.series.len() - 1)
    }

    fn add_note(&mut self, recipient: &str, note: &CopyNote, stretch: usize, page: &JournalPage) {
        if let Some(omitted) = note.omitted.filter(|it| it.may_include_any(&self.times)) {
            self.omitted_copies.push((recipient.into(), note.event, omitted));
        }
        for &(message, retain) in note.copies.iter().filter_map(|copy| self.keys.get(copy)) {
            let noted = entry(self.notes.entry(message).or_default(), recipient, note.event);
            noted.counts[usize::from(retain)] += 1;
            (noted.stretch, noted.page, noted.page_ms) = (stretch, page.number, page.time_ms);
        }
    }

    /// The messages that a note names.
    pub(super) fn named(&self) -> impl Iterator<Item = CopyKey> {
        self.notes.keys().copied()
    }

    /// The message and the sessions must have been tracked.
    pub(super) fn records(
        &self,
        message: CopyKey,
        position: Position,
        sessions: &[Incarnation],
    ) -> Records {
        let received_ms = message.received_ms();
        let mut notes = self.notes.get(&message).cloned().unwrap_or_default();
        for (recipient, event, omitted) in &self.omitted_copies {
            if omitted.may_include(received_ms) {
                entry(&mut notes, recipient, *event).may_be_omitted = true;
            }
        }
        let stretches = self.series.iter().map(|it| it.stretch(received_ms, position, sessions));
        let has_overflowed = self.omitted_recipients.iter().any(|it| it.may_include(received_ms));
        Records::new(received_ms, stretches.collect(), notes, has_overflowed)
    }
}

impl Series {
    fn stretch(&self, received_ms: u64, position: Position, sessions: &[Incarnation]) -> Stretch {
        let Position { partition, offset } = position;
        let steps = self.reached.get(&partition).map_or(&[][..], Vec::as_slice);
        let reached_in = steps.get(steps.partition_point(|it| it.0 <= offset)).map(|it| it.1);
        let old = self.omissions.partition_point(|(_, ms)| ms + CLOCK_SKEW_MS < received_ms);
        // An attachment from before an omission may be out of date.
        let first_page = self.omissions[..old].last().map_or(0, |(page, _)| page + 1);
        let last_page = reached_in.map_or(u64::MAX, |page| page + 1);
        let attached = sessions.iter().filter_map(|session| {
            let all = self.attachments.get(session)?;
            let all = &all[all.partition_point(|(page, _)| *page < first_page)..];
            let all = &all[..all.partition_point(|(page, _)| *page <= last_page)];
            let earlier = &all[..all.partition_point(|(_, it)| it.routing.start <= offset)];
            let is_attached = match earlier.last() {
                Some((_, last)) => (offset >= last.routing.end).then_some(last.is_attached),
                None => Some(!all.first()?.1.is_attached),
            };
            Some((*session, is_attached))
        });
        Stretch {
            reached_in,
            attached: attached.collect(),
            omits_attachments: self.omissions.get(old).is_some_and(|(page, _)| *page <= last_page),
            ..self.stretch.clone()
        }
    }
}

fn entry<'a>(notes: &'a mut Notes, recipient: &str, event: CopyEvent) -> &'a mut Noted {
    let all = notes.entry(recipient.into()).or_default();
    let index = all.iter().position(|noted| noted.event == event).unwrap_or(all.len());
    if index == all.len() {
        let (counts, may_be_omitted, stretch, page, page_ms) = Default::default();
        all.push(Noted { event, counts, may_be_omitted, stretch, page, page_ms });
    }
    &mut all[index]
}
