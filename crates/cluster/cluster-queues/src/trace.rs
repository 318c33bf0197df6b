//! Records what happens to the copies of some messages while a part of the log is applied again. An
//! owner has no trace.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeBounds};

use sluice_storage::facts::{Gap, QueueFate};
use sluice_storage::{Epoch, Incarnation, LogOffset, MemberId};
use sluice_telemetry::DropReason;

use crate::payloads::PayloadId;
use crate::record::{Recipient, Source};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// On its way to the queue of a session.
    Arriving,
    Device {
        seq: u64,
    },
    Group,
    /// Waiting for the topic of an APPLICATION queue, whose end was this.
    Staged(Incarnation, u64),
    /// In one of these records of that topic.
    Topic(Incarnation, Range<u64>),
}

/// Finds an open copy among those of its queue, so that a change need not visit all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Arriving,
    Device(u64),
    Group(PayloadId),
    Staged(PayloadId),
    Topic(PayloadId),
}

impl Key {
    pub(crate) const FIRST_STAGED: Self = Self::Staged(PayloadId::new(LogOffset::ZERO, 0));
    const FIRST_IN_TOPIC: Self = Self::Topic(PayloadId::new(LogOffset::ZERO, 0));
}

/// A message, and the client ID or the group's filter that names the queue of its copy.
pub type CopyName = (Source, Box<str>);

#[derive(Debug)]
pub(crate) struct TracedCopy {
    pub payload: PayloadId,
    pub place: Place,
    pub fate: QueueFate,
    /// The fate can still change.
    pub is_open: bool,
    /// The member of a group that has taken the copy, unless it did so at QoS 0.
    pub member: Option<MemberId>,
    /// The last member that was sent the copy, and whose session ended with its connection.
    pub abandoned_by: Option<MemberId>,
    queued_ms: u64,
    /// The newest connection of the queue, and when it began.
    connection: (Epoch, u64),
}

impl TracedCopy {
    pub(crate) fn end(&mut self, fate: QueueFate) {
        (self.fate, self.is_open) = (fate, false);
    }

    /// The connection `epoch` has removed the copy. The clocks of two nodes can differ.
    pub(crate) fn consume(&mut self, epoch: Epoch, now_ms: u64) {
        let since_ms = if epoch == self.connection.0 { self.connection.1 } else { self.queued_ms };
        self.end(QueueFate::Consumed { during: Some(since_ms.min(now_ms)..=now_ms) });
    }

    pub(crate) fn discard(&mut self, reason: DropReason, now_ms: u64) {
        if reason == DropReason::SessionEnded {
            self.member = self.abandoned_by.take();
        }
        self.end(QueueFate::Dropped { reason, time_ms: Some(now_ms) });
    }

    pub(crate) fn connect(&mut self, epoch: Epoch, now_ms: u64) {
        if epoch > self.connection.0 {
            self.connection = (epoch, now_ms);
        }
    }

    pub(crate) fn seq(&self) -> Option<u64> {
        if let Place::Device { seq } = self.place { Some(seq) } else { None }
    }

    fn key(&self) -> Key {
        match self.place {
            Place::Arriving => Key::Arriving,
            Place::Device { seq } => Key::Device(seq),
            Place::Group => Key::Group(self.payload),
            Place::Staged(..) => Key::Staged(self.payload),
            Place::Topic(..) => Key::Topic(self.payload),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Trace {
    is_for_groups: bool,
    /// Sorted. A copy is `None` until it arrives.
    copies: Vec<(CopyName, Option<TracedCopy>)>,
    arrived: usize,
    /// For each queue, the indices of its open copies.
    open: BTreeMap<Box<str>, BTreeMap<Key, usize>>,
}

impl Trace {
    pub(crate) fn new(names: BTreeSet<CopyName>, is_for_groups: bool) -> Self {
        let copies = names.into_iter().map(|name| (name, None)).collect();
        Self { is_for_groups, copies, arrived: 0, open: BTreeMap::new() }
    }

    pub(crate) fn has_all(&self) -> bool {
        self.arrived == self.copies.len()
    }

    pub(crate) fn copies(&self) -> &[(CopyName, Option<TracedCopy>)] {
        &self.copies
    }

    pub(crate) fn open_copies(&self) -> impl Iterator<Item = (&str, &TracedCopy)> {
        self.open.values().flat_map(BTreeMap::values).filter_map(|index| self.copy(*index))
    }

    /// The oldest open copy in each topic.
    pub(crate) fn first_in_topics(&self) -> impl Iterator<Item = (&str, &TracedCopy)> {
        self.open
            .values()
            .filter_map(|open| self.copy(*open.range(Key::FIRST_IN_TOPIC..).next()?.1))
    }

    fn copy(&self, index: usize) -> Option<(&str, &TracedCopy)> {
        let ((_, name), copy) = &self.copies[index];
        Some((name, copy.as_ref()?))
    }

    /// Passes the open copies of a queue that have these keys to `change`.
    pub(crate) fn update(
        &mut self,
        name: &str,
        keys: impl RangeBounds<Key>,
        mut change: impl FnMut(&mut TracedCopy),
    ) {
        let Some(open) = self.open.get_mut(name) else { return };
        for (key, index) in Vec::from_iter(open.range(keys).map(|(key, index)| (*key, *index))) {
            let Some(copy) = &mut self.copies[index].1 else { continue };
            change(copy);
            if !copy.is_open || copy.key() != key {
                open.remove(&key);
                open.extend(copy.is_open.then(|| (copy.key(), index)));
            }
        }
    }

    /// Call this before the copies are added to their queues.
    pub(crate) fn arrive(
        &mut self,
        source: Source,
        recipients: &[Recipient],
        payload: PayloadId,
        now_ms: u64,
    ) {
        let source = Source { part: 0, ..source };
        if self.copies.binary_search_by_key(&source, |((source, _), _)| *source).is_err() {
            return;
        }
        for recipient in recipients {
            let (name, place) = match (recipient, self.is_for_groups) {
                (Recipient::Device(to) | Recipient::Application(to), false) => {
                    (to.client_id.as_str(), Place::Arriving)
                }
                (Recipient::Group(to), true) => (&*to.filter, Place::Group),
                (Recipient::RateLimited(name), _) => (name.as_str(), Place::Arriving),
                (Recipient::Device(_) | Recipient::Application(_) | Recipient::Group(_), _) => {
                    continue;
                }
            };
            let found = self.copies.binary_search_by(|(it, _)| (it.0, &*it.1).cmp(&(source, name)));
            let Ok(index) = found else { continue };
            let mut copy = TracedCopy {
                payload,
                place,
                fate: QueueFate::Waiting,
                is_open: true,
                member: None,
                abandoned_by: None,
                queued_ms: now_ms,
                connection: (Epoch::NONE, now_ms),
            };
            if matches!(recipient, Recipient::RateLimited(_)) {
                copy.discard(DropReason::RateLimits, now_ms);
            } else {
                self.open.entry(name.into()).or_default().insert(copy.key(), index);
            }
            self.arrived += usize::from(self.copies[index].1.replace(copy).is_none());
        }
    }
}

/// The fate of a copy whose way the log does not show.
pub(crate) const UNTRACED: QueueFate = QueueFate::Unknown(Gap::NotRecorded);
