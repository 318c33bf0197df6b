//! Records what happens to the copies of one message while a part of the log is applied again. An
//! owner has no trace.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use sluice_storage::facts::{Gap, QueueFate};
use sluice_storage::{Epoch, Incarnation, MemberId};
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

#[derive(Debug)]
pub(crate) struct TracedCopy {
    pub payload: PayloadId,
    pub place: Place,
    pub fate: QueueFate,
    /// The fate can still change.
    pub is_open: bool,
    /// The member of a group that has taken the copy, unless it did so at QoS 0.
    pub member: Option<MemberId>,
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
        self.end(QueueFate::Dropped { reason, time_ms: Some(now_ms) });
    }

    pub(crate) fn enter(&mut self, place: Place) {
        if self.place == Place::Arriving {
            self.place = place;
        }
    }

    pub(crate) fn is_staged(&self, payload: PayloadId) -> bool {
        self.payload == payload && matches!(self.place, Place::Staged(..))
    }

    pub(crate) fn is_in_group(&self, payload: PayloadId) -> bool {
        self.payload == payload && self.place == Place::Group
    }

    pub(crate) fn connect(&mut self, epoch: Epoch, now_ms: u64) {
        if epoch > self.connection.0 {
            self.connection = (epoch, now_ms);
        }
    }

    pub(crate) fn seq(&self) -> Option<u64> {
        if let Place::Device { seq } = self.place { Some(seq) } else { None }
    }

    pub(crate) fn is_among(&self, seqs: &[u64]) -> bool {
        self.seq().is_some_and(|seq| seqs.contains(&seq))
    }
}

#[derive(Debug)]
pub(crate) struct Trace {
    source: Source,
    /// Client IDs, or else the filters of groups.
    names: BTreeSet<Box<str>>,
    is_for_groups: bool,
    copies: BTreeMap<Box<str>, TracedCopy>,
}

impl Trace {
    pub(crate) fn new(source: Source, names: BTreeSet<Box<str>>, is_for_groups: bool) -> Self {
        Self { source, names, is_for_groups, copies: BTreeMap::new() }
    }

    pub(crate) fn has_all(&self) -> bool {
        self.copies.len() == self.names.len()
    }

    pub(crate) fn copy(&self, name: &str) -> Option<&TracedCopy> {
        self.copies.get(name)
    }

    pub(crate) fn open_copies(&self) -> impl Iterator<Item = (&str, &TracedCopy)> {
        self.copies.iter().filter(|(_, copy)| copy.is_open).map(|(name, copy)| (&**name, copy))
    }

    pub(crate) fn open_copy(&mut self, name: &str) -> Option<&mut TracedCopy> {
        self.copies.get_mut(name).filter(|copy| copy.is_open)
    }

    /// Call this before the copies are added to their queues.
    pub(crate) fn arrive(
        &mut self,
        source: Source,
        recipients: &[Recipient],
        payload: PayloadId,
        now_ms: u64,
    ) {
        if (Source { part: 0, ..source }) != self.source {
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
            let mut copy = TracedCopy {
                payload,
                place,
                fate: QueueFate::Waiting,
                is_open: true,
                member: None,
                queued_ms: now_ms,
                connection: (Epoch::NONE, now_ms),
            };
            if matches!(recipient, Recipient::RateLimited(_)) {
                copy.discard(DropReason::RateLimits, now_ms);
            }
            self.copies.extend(self.names.get(name).map(|name| (name.clone(), copy)));
        }
    }
}

/// The fate of a copy whose way the log does not show.
pub(crate) const UNTRACED: QueueFate = QueueFate::Unknown(Gap::NotRecorded);
