//! Derives the outcome for one copy from the engine's answer and the journals.

use std::ops::RangeInclusive;

use sluice_mqtt::{ClientId, QoS};
use sluice_routing::SessionRoute;
use sluice_storage::facts::{CopyEvent, Gap, QueueFate, RowHistory};
use sluice_storage::{GroupId, Incarnation};
use sluice_telemetry::DropReason;

use super::answer::{Doubt, Outcome};
use super::records::{Noted, Records, Stretch};
use super::tables::Session;

/// A page that is missing for longer than this counts as lost.
const PAGE_DELAY_MS: u64 = 10_000;

/// One message for one client or group.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) recipient: &'a str,
    pub(super) session: &'a Session,
    /// The RETAIN flag, if known.
    pub(super) retain: Option<bool>,
    /// How many copies of the message the recipient may have been given.
    pub(super) copies: usize,
}

pub(super) struct Evidence<'a> {
    pub(super) records: &'a Records,
    /// How many messages have this message's key, including itself.
    pub(super) twins: usize,
    pub(super) is_cluster: bool,
    pub(super) now_ms: u64,
}

impl Evidence<'_> {
    pub(super) fn queued(&self, copy: Subject<'_>, fate: &QueueFate) -> Outcome {
        // A member can abandon a group's copy, and then get it again through a queue.
        let notes = self.records.about(copy.recipient).iter();
        let exception =
            self.exception_in(copy, &mut notes.filter(|it| it.event != CopyEvent::Abandoned));
        match fate {
            QueueFate::Waiting => Outcome::Waiting,
            QueueFate::Dropped { reason, .. } => Outcome::Dropped(*reason),
            QueueFate::Unknown(gap) => exception.unwrap_or((*gap).into()),
            QueueFate::Consumed { during } if self.may_be_undone(copy, during.as_ref()) => {
                Gap::Lost.into()
            }
            QueueFate::Consumed { during } => {
                let hole = || Some(self.hole(copy.session, during.as_ref()?)?.into());
                exception.or_else(hole).unwrap_or(Outcome::Acknowledged)
            }
        }
    }

    /// A connection notes a drop before it removes the copy. If a crash or a take-over comes in
    /// between, the next connection may deliver the copy, under other rules or limits.
    fn may_be_undone(&self, copy: Subject<'_>, removal: Option<&RangeInclusive<u64>>) -> bool {
        let drops = self.records.about(copy.recipient).iter().filter(|noted| {
            matches!(noted.event, CopyEvent::Dropped(_) | CopyEvent::Rejected(_))
                && noted.count(copy.retain) > 0
        });
        let Some(last) = drops.max_by_key(|noted| noted.page_ms) else { return false };
        if let Some(removal) = removal {
            return *removal.start() > last.page_ms;
        }
        let stretch = &self.records.stretches()[last.stretch];
        let has_crashed = stretch.is_superseded && !stretch.is_closed;
        let has_returned = copy.session.after.iter().any(|version| {
            version.time_ms.is_none_or(|time_ms| time_ms > last.page_ms)
                && version.value.as_ref().is_some_and(|row| row.is_connected)
        });
        has_crashed && stretch.last_page == last.page && has_returned
    }

    /// For a copy that goes straight to the connection, if there is one.
    pub(super) fn unqueued(&self, copy: Subject<'_>, qos: QoS, session: Incarnation) -> Outcome {
        let is_persistent = copy.session.value().is_some_and(|row| row.has_queue);
        match self.at_connection(copy, qos, session) {
            // A node notes this whenever the connection is gone, but this session outlives it.
            Outcome::Dropped(DropReason::SessionEnded) if is_persistent => Outcome::Offline,
            outcome => outcome,
        }
    }

    fn at_connection(&self, copy: Subject<'_>, qos: QoS, session: Incarnation) -> Outcome {
        // On a single node, a clean session may have no row.
        let row = copy.session.value();
        let is_connected = row.map_or(!self.is_cluster, |row| row.is_connected);
        let offline = match row.is_some_and(|row| row.has_queue) {
            true => Outcome::Offline,
            false => Outcome::Dropped(DropReason::SessionEnded),
        };
        // A cluster routes by the rows. A single node also serves a client that has just returned.
        let mut later = copy.session.after.iter().filter_map(|version| version.value.as_ref());
        if !is_connected && (self.is_cluster || !later.any(|row| row.is_connected)) {
            return offline;
        }
        let received_ms = self.records.received_ms();
        let node = row.map_or("", |row| &row.node);
        let is_same_run = |it: &Stretch| row.is_none_or(|row| it.first_epoch <= row.epoch);
        let stretch =
            self.stretches(node).rfind(|it| it.since_ms <= received_ms && is_same_run(it));
        let Some((stretch, page)) = stretch.and_then(|it| Some((it, it.reached_in?))) else {
            return self.exception(copy).unwrap_or(self.missing(stretch, received_ms).into());
        };
        match stretch.attached.get(&session).copied().unwrap_or(Some(is_connected)) {
            _ if stretch.omits_attachments => Gap::Overflow.into(),
            Some(true) => self.offered(copy, qos, stretch, page),
            Some(false) => offline,
            None => self.exception(copy).unwrap_or(Outcome::Unknown(Doubt::Race)),
        }
    }

    /// The members whose connections were given the copy of a group, or why none is known.
    pub(super) fn takers(&self, group: &str) -> Result<Vec<(ClientId, Noted)>, Outcome> {
        let event = CopyEvent::Taken(GroupId::of(group));
        let notes = || self.records.all().filter(|(_, noted)| noted.event == event);
        let named = notes().filter(|(_, noted)| noted.count(None) > 0);
        let takers: Vec<_> = named.map(|(id, noted)| (ClientId::new(id), *noted)).collect();
        match &takers[..] {
            [] if notes().any(|(_, noted)| noted.may_be_omitted) => Err(Gap::Overflow.into()),
            [] => Err(self.missing(None, self.records.received_ms()).into()),
            [(_, only)] if only.count(None) >= self.twins => Ok(takers),
            _ if self.twins > 1 => Err(Outcome::Unknown(Doubt::Twins)),
            _ => Ok(takers),
        }
    }

    pub(super) fn taken(&self, copy: Subject<'_>, qos: QoS, taken: &Noted) -> Outcome {
        let copies = copy.copies.max(taken.count(None) / self.twins);
        // The note may have followed the sweep of its own page.
        let stretch = &self.records.stretches()[taken.stretch];
        self.offered(Subject { copies, ..copy }, qos, stretch, taken.page + 1)
    }

    /// For a copy that a connection was offered before the sweep of this page.
    fn offered(&self, copy: Subject<'_>, qos: QoS, stretch: &Stretch, page: u64) -> Outcome {
        if let Some(outcome) = self.exception(copy) {
            return outcome;
        }
        if stretch.last_page <= page && !stretch.is_closed {
            return self.missing(Some(stretch), stretch.until_ms).into();
        }
        if !qos.is_acknowledged() {
            return Outcome::Sent;
        }
        let notes = self.records.about(copy.recipient);
        let [overdue, late] = [CopyEvent::Overdue, CopyEvent::Acknowledged]
            .map(|event| notes.iter().find(|noted| noted.event == event));
        if overdue.iter().chain(&late).any(|noted| noted.may_be_omitted) {
            return Gap::Overflow.into();
        }
        let count = |noted: Option<&Noted>| noted.map_or(0, |noted| noted.count(copy.retain));
        let open = count(overdue).saturating_sub(count(late));
        let epoch = copy.session.value().map(|row| row.epoch);
        let is_same = |row: &SessionRoute| row.is_connected && Some(row.epoch) == epoch;
        match copy.session.after.iter().find(|it| !it.value.as_ref().is_some_and(is_same)) {
            _ if open == 0 => Outcome::Acknowledged,
            _ if stretch.is_superseded || stretch.is_closed => Gap::Lost.into(),
            Some(end) => self.missing(Some(stretch), end.time_ms.unwrap_or(0)).into(),
            None => self.if_all(copy, open, Outcome::Waiting),
        }
    }

    /// Returns `None` if no stored page can mean that the copy failed.
    pub(super) fn exception(&self, copy: Subject<'_>) -> Option<Outcome> {
        self.exception_in(copy, &mut self.records.about(copy.recipient).iter())
    }

    fn exception_in(
        &self,
        copy: Subject<'_>,
        notes: &mut dyn Iterator<Item = &Noted>,
    ) -> Option<Outcome> {
        let mut doubt = self.records.has_overflowed().then_some(Doubt::Gap(Gap::Overflow));
        for noted in notes {
            let outcome = match noted.event {
                CopyEvent::Dropped(reason) => Outcome::Dropped(reason),
                CopyEvent::Offline => Outcome::Offline,
                CopyEvent::Abandoned => Outcome::Unacknowledged,
                CopyEvent::Filtered => Outcome::Filtered,
                CopyEvent::Rejected(code) => Outcome::Rejected(code),
                CopyEvent::Overdue | CopyEvent::Acknowledged | CopyEvent::Taken(_) => continue,
            };
            match (noted.count(copy.retain), outcome) {
                (0, _) if !noted.may_be_omitted => {}
                (0, Outcome::Dropped(reason)) => doubt = Some(Doubt::ManyDropped(reason)),
                (0, _) => doubt = Some(Doubt::Gap(Gap::Overflow)),
                (count, outcome) => return Some(self.if_all(copy, count, outcome)),
            }
        }
        doubt.map(Outcome::Unknown)
    }

    /// A note applies to this copy for certain only if it applies to all copies with its key.
    fn if_all(&self, copy: Subject<'_>, count: usize, outcome: Outcome) -> Outcome {
        match count >= self.twins.saturating_mul(copy.copies) {
            true => outcome,
            false => Outcome::Unknown(Doubt::Twins),
        }
    }

    /// Looks for a hole in the journals of the nodes that served a session during a period.
    fn hole(&self, session: &Session, during: &RangeInclusive<u64>) -> Option<Gap> {
        let later = session.after.iter().map(|it| (it.time_ms.unwrap_or(0), it.value.as_ref()));
        let versions = std::iter::once((0, session.value())).chain(later);
        let mut stays = Vec::new();
        let mut last_row = None;
        for (index, (start_ms, row)) in versions.enumerate() {
            // A removal can reach the queue just after the session has ended.
            last_row = row.or(last_row);
            let end_ms = session.after.get(index).and_then(|next| next.time_ms).unwrap_or(u64::MAX);
            let period = start_ms.max(*during.start())..=end_ms.min(*during.end());
            if period.is_empty() {
                continue;
            }
            if index == RowHistory::MAX_CHANGES {
                return Some(Gap::Overflow);
            }
            stays.extend(last_row.map(|row| (&row.node, period)));
        }
        if stays.is_empty() {
            return Some(Gap::NotRecorded);
        }
        stays.into_iter().find_map(|(node, period)| {
            let stretch = self.stretches(node).rfind(|it| it.since_ms <= *period.start());
            let is_complete = stretch.is_some_and(|it| it.is_closed || it.until_ms > *period.end());
            (!is_complete).then(|| self.missing(stretch, *period.end()))
        })
    }

    fn stretches(&self, node: &str) -> impl DoubleEndedIterator<Item = &Stretch> {
        self.records.stretches().iter().filter(move |it| !self.is_cluster || *it.node == *node)
    }

    /// Why there is no page for this time.
    fn missing(&self, stretch: Option<&Stretch>, time_ms: u64) -> Gap {
        let may_grow = stretch.is_none_or(|it| !it.is_superseded && !it.is_closed);
        match may_grow && self.now_ms.saturating_sub(time_ms) < PAGE_DELAY_MS {
            true => Gap::NotYet,
            false => Gap::Lost,
        }
    }
}
