//! All APPLICATION queues of a partition, as a function of its log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery, PacketId};
use sluice_storage::{Epoch, Incarnation, LogOffset};
use sluice_telemetry::DropReason;

use super::protocol::{ApplicationOp, Name, PageEnd, Refill, RestoredMessage, TopicId};
use super::queue::{Queue, group_entry};
use super::topics::TopicState;
use crate::codec::StoredMessage;
use crate::effects::{Effects, Output, Size};
use crate::group::{GroupEntry, Groups, Holder};
use crate::payloads::{Contents, NewPayload, PayloadId, Payloads};
use crate::record::{GroupCopy, SessionCopy};
use crate::trace::Key;

/// An APPLICATION group with a larger backlog overflows. Owners must agree on this size, so it is
/// part of the log's format.
pub(super) const MAX_BACKLOG: Size = Size { messages: 10_000, bytes: 8 << 20 };

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Applications {
    queues: BTreeMap<Name, Queue>,
    /// Removed queues, until their topics are deleted.
    ended: BTreeMap<TopicId, Queue>,
}

/// Whether an APPLICATION group can take more messages. `None` if there is no such group.
pub(super) fn has_room(groups: &Groups, filter: &str) -> Option<bool> {
    let backlog = groups.backlog(filter).filter(|backlog| backlog.application)?;
    Some(backlog.messages < MAX_BACKLOG.messages && backlog.bytes < MAX_BACKLOG.bytes)
}

/// Whether the members of a group keep up, so that its overflow should end.
pub(super) fn keeps_up(groups: &Groups, filter: &str) -> bool {
    groups.backlog(filter).is_some_and(|backlog| {
        backlog.messages < MAX_BACKLOG.messages / 2 && backlog.bytes < MAX_BACKLOG.bytes / 2
    })
}

impl Applications {
    pub(crate) fn append(
        &mut self,
        copy: &SessionCopy,
        payload: NewPayload<'_>,
        fx: &mut Effects<'_>,
    ) {
        let name = Name::Client(copy.client_id.clone());
        match self.get_or_create(TopicId { name, incarnation: copy.incarnation }, fx) {
            Some(queue) => queue.stage(payload, copy.delivery, &copy.subscription_ids, fx),
            None => {
                fx.dropped_message(
                    DropReason::SessionEnded,
                    copy.client_id.as_str(),
                    payload.message,
                );
            }
        }
    }

    /// Takes a group's copy if the group overflows. Otherwise, returns `false`.
    pub(crate) fn divert(
        &mut self,
        copy: &GroupCopy,
        payload: NewPayload<'_>,
        groups: &mut Groups,
        fx: &mut Effects<'_>,
    ) -> bool {
        if !copy.delivery.qos.is_acknowledged() {
            return false;
        }
        let Some(overflow) = self.overflow_for_next(&copy.filter, groups, fx) else { return false };
        groups.set_terms(copy, fx);
        overflow.stage(payload, copy.delivery, &[], fx);
        true
    }

    /// Returns the overflow if the group's next message must go there: the group is full, or the
    /// message would overtake others.
    fn overflow_for_next(
        &mut self,
        filter: &Arc<str>,
        groups: &Groups,
        fx: &Effects<'_>,
    ) -> Option<&mut Queue> {
        if has_room(groups, filter)? && self.overflow(filter) == 0 {
            return None;
        }
        let incarnation = Incarnation::at(fx.position());
        let new =
            |name: &Name| Queue::new(TopicId { name: name.clone(), incarnation }, fx.control());
        Some(self.queues.entry(Name::Group(Arc::clone(filter))).or_insert_with_key(new))
    }

    /// The number of a group's messages that are in its overflow.
    pub(crate) fn overflow(&self, filter: &Arc<str>) -> u64 {
        self.queues.get(&Name::Group(Arc::clone(filter))).map_or(0, Queue::overflow)
    }

    pub(crate) fn apply(&mut self, op: ApplicationOp, groups: &mut Groups, fx: &mut Effects<'_>) {
        let writer = fx.writer();
        match op {
            ApplicationOp::Claim { topic, epoch } => {
                fx.trace_connection(topic.name.as_str(), epoch);
                let queue = self.get_or_create(topic, fx);
                let status =
                    queue.and_then(|queue| queue.claim(epoch, writer).then(|| queue.status()));
                fx.answer(&status, Vec::new());
            }
            ApplicationOp::Save { topic, epoch, version, delivery, end } => {
                let queue = self.get_mut(&topic);
                let claimed = queue.and_then(|queue| queue.claim(epoch, writer).then_some(queue));
                fx.answer(&claimed.is_some(), Vec::new());
                if let Some(queue) = claimed {
                    queue.save(version, delivery, end);
                }
            }
            ApplicationOp::Inspect { name } => {
                fx.answer(&self.queues.get(&name).map(Queue::status), Vec::new());
            }
            ApplicationOp::Forwarded { topic, through, are_rejected, end } => {
                if let Some(queue) = self.get_mut(&topic) {
                    queue.forwarded(through, are_rejected, end, fx);
                }
            }
            ApplicationOp::Refill { topic, page } => self.refill(&topic, &page, groups, fx),
            ApplicationOp::Remove { topic } => {
                // A group may have begun again since the sweep.
                let is_in_use = matches!(&topic.name, Name::Group(filter) if has_room(groups, filter).is_some());
                if self.get_mut(&topic).is_some() && !is_in_use {
                    self.end(&topic.name, fx);
                }
            }
            ApplicationOp::Deleted { topic, messages } => {
                if self.ended.remove(&topic).is_some() && messages > 0 {
                    fx.dropped(DropReason::SessionEnded, topic.name.as_str(), messages);
                }
            }
            ApplicationOp::ClearGroups => self.clear_groups(groups, fx),
            ApplicationOp::Restore { filter, is_application, message } => {
                if is_application {
                    groups.restore_application(&filter);
                }
                self.restore_message(&filter, message, groups, fx);
            }
        }
    }

    fn get_mut(&mut self, id: &TopicId) -> Option<&mut Queue> {
        self.queues.get_mut(&id.name).filter(|queue| queue.incarnation() == id.incarnation)
    }

    /// Ends the queue of an earlier session. Returns `None` if this session is known to have ended.
    fn get_or_create(&mut self, id: TopicId, fx: &mut Effects<'_>) -> Option<&mut Queue> {
        let current = self.queues.get(&id.name).map(Queue::incarnation);
        if current < Some(id.incarnation) && !self.ended.contains_key(&id) {
            self.end(&id.name, fx);
            self.queues.insert(id.name.clone(), Queue::new(id.clone(), fx.control()));
        }
        self.get_mut(&id)
    }

    fn end(&mut self, name: &Name, fx: &mut Effects<'_>) {
        if let Some(mut queue) = self.queues.remove(name) {
            queue.trim(Size::default(), DropReason::SessionEnded, fx);
            self.ended.insert(queue.id().clone(), queue);
        }
    }

    fn refill(&mut self, id: &TopicId, page: &Refill, groups: &mut Groups, fx: &mut Effects<'_>) {
        let Name::Group(filter) = &id.name else { return };
        let Some(overflow) = self.get_mut(id) else { return };
        if !overflow.accept(page) {
            return;
        }
        for StoredMessage(message) in &page.messages {
            fx.with_payload(message, message.expires_at_ms(), |payload, fx| {
                groups.refill_entry(filter, group_entry(payload), fx);
            });
        }
        let Some(PageEnd { through, removed, .. }) = page.page_end else { return };
        if removed > 0 {
            fx.dropped(DropReason::QueueLimitExceeded, filter, removed);
        }
        overflow.unstage(through, fx);
        // Under a steady load, some entries are always staged. They skip the topic, which is never
        // read again, so it does not matter whether an owner is still writing them.
        if overflow.next_refill().is_none()
            && keeps_up(groups, filter)
            && !overflow.staged().exceeds(MAX_BACKLOG)
        {
            let mut last = None;
            for entry in overflow.staged_after(None).filter_map(|entry| entry.for_group.as_deref())
            {
                groups.refill_entry(filter, *entry, fx);
                last = Some(entry.payload());
            }
            overflow.unstage(last, fx);
            self.end(&id.name, fx);
        }
    }

    fn clear_groups(&mut self, groups: &mut Groups, fx: &mut Effects<'_>) {
        for (filter, entry, _) in std::mem::take(groups).entries() {
            fx.trace_drop(filter, DropReason::SessionEnded, [Key::Group(entry.payload())]);
            fx.release(entry.payload());
        }
        let overflows = self.queues.keys().filter(|name| matches!(name, Name::Group(_)));
        for name in overflows.cloned().collect::<Vec<_>>() {
            self.end(&name, fx);
        }
    }

    fn restore_message(
        &mut self,
        filter: &Arc<str>,
        restored: RestoredMessage,
        groups: &mut Groups,
        fx: &mut Effects<'_>,
    ) {
        let RestoredMessage {
            message,
            expires_at_ms,
            sent_to,
            delivery,
            subscription_id,
            has_pubrec,
        } = restored;
        let holder = sent_to.and_then(|(member, packet_id)| {
            let packet_id = PacketId::new(packet_id)?;
            Some(Holder { member, packet_id, delivery, subscription_id, has_pubrec })
        });
        fx.with_payload(&message.0, expires_at_ms, |payload, fx| {
            if holder.is_none()
                && let Some(overflow) = self.overflow_for_next(filter, groups, fx)
            {
                return overflow.stage(payload, delivery, &[], fx);
            }
            fx.hold(payload.id);
            groups.restore(filter, GroupEntry::new(payload.id, &message.0, expires_at_ms), holder);
        });
    }

    /// Adds an existing topic to a state that is being built.
    pub(crate) fn restore(&mut self, topic: TopicState, epoch: Epoch, groups: &mut Groups) {
        if let Some(filter) = topic.queue.group_filter() {
            groups.restore_application(filter);
        }
        self.queues.insert(Name::of(&topic.queue), Queue::restored(topic, epoch));
    }

    /// Forgets the queues that belong to another partition. Their topics stay.
    pub(crate) fn retain(&mut self, stays: impl Fn(&str) -> bool, payloads: &mut Payloads) {
        self.ended.retain(|id, _| stays(id.name.as_str()));
        for (_, queue) in self.queues.extract_if(.., |name, _| !stays(name.as_str())) {
            queue.staged_after(None).for_each(|entry| _ = payloads.release(entry.payload));
        }
    }

    /// Tells every reader where its topic ends.
    pub(crate) fn announce(&self, output: &mut Output) {
        for (reader, notice) in self.queues().filter_map(Queue::notice) {
            output.notify(reader, &notice, Vec::new());
        }
    }

    pub(crate) fn largest(&self) -> Size {
        self.queues().map(Queue::staged).fold(Size::default(), Size::max)
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = Contents<'_>> {
        self.queues().filter(|queue| queue.staged().messages > 0).map(|queue| Contents {
            queue: queue.id().name.as_str(),
            messages: queue.staged().messages,
            bytes: 0,
            entries: Box::new(queue.staged_after(None).map(|entry| entry.payload)),
        })
    }

    pub(crate) fn trim(&mut self, limit: Size, fx: &mut Effects<'_>) {
        for queue in self.queues.values_mut() {
            queue.trim(limit, DropReason::QueueLimitExceeded, fx);
        }
    }

    pub(crate) fn lose(&mut self, lost: &BTreeSet<PayloadId>, fx: &mut Effects<'_>) {
        self.queues.values_mut().for_each(|queue| queue.lose(lost, fx));
    }

    /// Finds the queues of ended sessions and groups. `session` knows the control log up to
    /// `control`.
    pub(crate) fn sweep(
        &self,
        groups: &Groups,
        control: LogOffset,
        session: &dyn Fn(&ClientId) -> Option<Incarnation>,
    ) -> Vec<ApplicationOp> {
        let ended = self.queues().filter(|queue| match &queue.id().name {
            Name::Client(id) => {
                queue.control() <= control && session(id) != Some(queue.incarnation())
            }
            Name::Group(filter) => has_room(groups, filter).is_none(),
        });
        ended.map(|queue| ApplicationOp::Remove { topic: queue.id().clone() }).collect()
    }

    /// Each with the sequence number below which its messages have moved to a group.
    pub(crate) fn topics(&self) -> impl Iterator<Item = (TopicState, u64)> {
        self.queues().map(|queue| (queue.topic(), queue.refilled_below()))
    }

    /// The entries that wait for a topic, each with its subscription IDs.
    pub(crate) fn staged_after(
        &self,
        topic: &TopicState,
        last: Option<PayloadId>,
    ) -> impl Iterator<Item = (PayloadId, Delivery, &[u32])> {
        let queue = self.queues.get(&Name::of(&topic.queue));
        let queue = queue.filter(|queue| queue.incarnation() == topic.incarnation);
        let staged = queue.into_iter().flat_map(move |queue| queue.staged_after(last));
        staged.map(|entry| (entry.payload, entry.delivery, &*entry.subscription_ids))
    }

    pub(crate) fn is_current(&self, client: &str, session: Incarnation) -> bool {
        self.queues.get(&Name::Client(ClientId::new(client))).map(Queue::incarnation)
            == Some(session)
    }

    /// The topic of a session, even if that has ended, and the epoch of its reader.
    pub(crate) fn topic_of(
        &self,
        client: &str,
        incarnation: Incarnation,
    ) -> Option<(TopicState, Epoch)> {
        let id = TopicId { name: Name::Client(ClientId::new(client)), incarnation };
        let queue = self.queues.get(&id.name).filter(|queue| *queue.id() == id);
        queue.or(self.ended.get(&id)).map(|queue| (queue.topic(), queue.epoch()))
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values()
    }

    pub(super) fn ended(&self) -> impl Iterator<Item = &Queue> {
        self.ended.values()
    }
}
