//! One APPLICATION queue: the entries that wait for its topic, and the state of that topic.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_mqtt::Delivery;
use sluice_storage::{Epoch, Incarnation, LogOffset};
use sluice_telemetry::DropReason;

use super::protocol::{ApplicationNotice, Name, PageEnd, Refill, Status, TopicId};
use super::topics::TopicState;
use crate::codec;
use crate::effects::{Effects, Size};
use crate::group::GroupEntry;
use crate::payloads::{NewPayload, PayloadId};
use crate::trace::{Key, Place, UNTRACED};

/// The limit for the staged entries of a topic that does not accept them. Owners must agree on it,
/// so it is part of the log's format.
const MAX_STAGED: Size = Size { messages: u64::MAX, bytes: 1 << 30 };

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Staged {
    pub payload: PayloadId,
    pub bytes: u32,
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
    pub subscription_ids: Box<[u32]>,
    /// In an overflow, so that the entry can move to its group without its message.
    pub for_group: Option<Box<GroupEntry>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Queue {
    id: TopicId,
    /// The session existed at this position of the control log, or earlier.
    control: LogOffset,
    /// In the order of their payloads.
    staged: VecDeque<Staged>,
    staged_bytes: u64,
    end: u64,
    delivery: Vec<u8>,
    epoch: Epoch,
    reader: Option<Address>,
    /// That of the reader's last save.
    version: u64,
    /// For an overflow, the first record that has not moved to the group. `delivery` can be behind.
    refilled_below: u64,
}

/// The time to live of DEVICE queues does not apply.
pub(super) fn group_entry(payload: NewPayload<'_>) -> GroupEntry {
    GroupEntry::new(payload.id, payload.message, payload.message.expires_at_ms())
}

impl Queue {
    pub(super) fn new(id: TopicId, control: LogOffset) -> Self {
        Self {
            id,
            control,
            staged: VecDeque::new(),
            staged_bytes: 0,
            end: 1,
            delivery: Vec::new(),
            epoch: Epoch::NONE,
            reader: None,
            version: 0,
            refilled_below: 1,
        }
    }

    pub(super) fn restored(topic: TopicState, epoch: Epoch) -> Self {
        let TopicState { queue, incarnation, delivery, end } = topic;
        Self {
            end,
            delivery,
            epoch,
            ..Self::new(TopicId::of(&queue, incarnation), LogOffset::ZERO)
        }
    }

    pub(super) fn id(&self) -> &TopicId {
        &self.id
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        self.id.incarnation
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(super) fn control(&self) -> LogOffset {
        self.control
    }

    pub(super) fn topic(&self) -> TopicState {
        self.id.state(self.delivery.clone(), self.end)
    }

    pub(super) fn status(&self) -> Status {
        let ends = self.staged.front().zip(self.staged.back());
        Status {
            incarnation: self.id.incarnation,
            epoch: self.epoch,
            delivery: self.delivery.clone(),
            end: self.end,
            staged: self.staged.len() as u64,
            staged_range: ends.map(|(oldest, newest)| (oldest.payload, newest.payload)),
        }
    }

    // === staged entries ===

    pub(super) fn staged(&self) -> Size {
        Size { messages: self.staged.len() as u64, bytes: self.staged_bytes }
    }

    pub(super) fn staged_after(&self, last: Option<PayloadId>) -> impl Iterator<Item = &Staged> {
        self.staged.range(self.staged.partition_point(|entry| Some(entry.payload) <= last)..)
    }

    pub(super) fn stage(
        &mut self,
        payload: NewPayload<'_>,
        delivery: Delivery,
        subscription_ids: &[u32],
        fx: &mut Effects<'_>,
    ) {
        let for_group = matches!(self.id.name, Name::Group(_)).then(|| group_entry(payload).into());
        let (payload, bytes) = (payload.id, payload.info.bytes);
        let TopicId { name, incarnation } = &self.id;
        // A message comes back from an overflow as another payload.
        fx.trace(name.as_str(), [Key::Group(payload)], |copy, _| copy.end(UNTRACED));
        fx.trace(name.as_str(), [Key::Arriving], |copy, _| {
            copy.place = Place::Staged(*incarnation, self.end);
        });
        fx.hold(payload);
        let subscription_ids = subscription_ids.into();
        self.staged.push_back(Staged { payload, bytes, delivery, subscription_ids, for_group });
        self.staged_bytes += u64::from(bytes);
        self.trim(MAX_STAGED, DropReason::QueueLimitExceeded, fx);
    }

    /// Drops the oldest staged entries, until the others are within the limit.
    pub(super) fn trim(&mut self, limit: Size, reason: DropReason, fx: &mut Effects<'_>) {
        self.unstage_while(|queue| queue.staged().exceeds(limit), Some(reason), fx);
    }

    pub(super) fn lose(&mut self, lost: &BTreeSet<PayloadId>, fx: &mut Effects<'_>) {
        self.staged.retain(|entry| {
            let is_lost = lost.contains(&entry.payload);
            if is_lost {
                self.staged_bytes -= u64::from(entry.bytes);
                fx.release(entry.payload);
                let (name, reason) = (self.id.name.as_str(), DropReason::StorageDamaged);
                fx.trace_drop(name, reason, [Key::Staged(entry.payload)]);
                fx.dropped(reason, name, 1);
            }
            !is_lost
        });
    }

    pub(super) fn forwarded(
        &mut self,
        through: Option<PayloadId>,
        are_rejected: bool,
        end: u64,
        fx: &mut Effects<'_>,
    ) {
        let is_next = |queue: &Self| queue.staged.front().map(|entry| entry.payload) <= through;
        self.unstage_while(is_next, are_rejected.then_some(DropReason::DeliveryFailed), fx);
        self.end = self.end.max(end);
        let forwarded = Key::FIRST_STAGED..=through.map_or(Key::FIRST_STAGED, Key::Staged);
        fx.trace_range(self.id.name.as_str(), forwarded, |copy, _| {
            if let Place::Staged(session, start) = copy.place {
                copy.place = Place::Topic(session, start.min(self.end - 1)..self.end);
            }
        });
        if let Some((reader, notice)) = self.notice() {
            fx.notify(reader, &notice, Vec::new());
        }
    }

    /// Removes the staged entries that have reached their group, up to and including `through`.
    pub(super) fn unstage(&mut self, through: Option<PayloadId>, fx: &mut Effects<'_>) {
        self.forwarded(through, false, self.end, fx);
    }

    fn unstage_while(
        &mut self,
        condition: impl Fn(&Self) -> bool,
        dropped_as: Option<DropReason>,
        fx: &mut Effects<'_>,
    ) {
        let mut count = 0;
        while condition(self)
            && let Some(entry) = self.staged.pop_front()
        {
            self.staged_bytes -= u64::from(entry.bytes);
            fx.release(entry.payload);
            if let Some(reason) = dropped_as {
                fx.trace_drop(self.id.name.as_str(), reason, [Key::Staged(entry.payload)]);
            }
            count += 1;
        }
        if let Some(reason) = dropped_as.filter(|_| count > 0) {
            fx.dropped(reason, self.id.name.as_str(), count);
        }
        if self.staged.is_empty() {
            self.staged.shrink_to_fit();
        }
    }

    // === the reader ===

    pub(super) fn notice(&self) -> Option<(Address, ApplicationNotice)> {
        let Name::Client(client_id) = self.id.name.clone() else { return None };
        let incarnation = self.id.incarnation;
        Some((self.reader?, ApplicationNotice { client_id, incarnation, end: self.end }))
    }

    /// Returns `false` if the queue has a newer reader.
    pub(super) fn claim(&mut self, epoch: Epoch, reader: Address) -> bool {
        if epoch < self.epoch {
            return false;
        }
        self.epoch = epoch;
        if self.reader.replace(reader) != Some(reader) {
            self.version = 0;
        }
        true
    }

    /// A question can be repeated after a later one, so an older version is ignored.
    pub(super) fn save(&mut self, version: u64, delivery: Vec<u8>, end: u64) {
        if version > self.version {
            (self.version, self.delivery) = (version, delivery);
            self.end = self.end.max(end);
        }
    }

    // === an overflow ===

    pub(super) fn refilled_below(&self) -> u64 {
        self.refilled_below
    }

    /// The next record to move to the group, if there is one.
    pub(super) fn next_refill(&self) -> Option<u64> {
        (self.refilled_below < self.end).then_some(self.refilled_below)
    }

    /// The messages that have yet to move to the group, including duplicates in the topic.
    pub(super) fn overflow(&self) -> u64 {
        self.end.saturating_sub(self.refilled_below) + self.staged.len() as u64
    }

    /// Returns `false` unless this is the next page.
    pub(super) fn accept(&mut self, page: &Refill) -> bool {
        let is_next = page.from == self.refilled_below && page.next > page.from;
        if is_next {
            self.refilled_below = page.next;
            if let Some(PageEnd { delivery, .. }) = &page.page_end {
                self.delivery.clone_from(delivery);
            }
        }
        is_next
    }
}
