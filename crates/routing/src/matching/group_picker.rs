//! Finds the recipients of one message: all clients with a matching non-shared ("plain")
//! subscription, and one member of each matching shared group.
//!
//! Picking that member is a *decision*. A [`DecisionKey`] identifies the message and the group.

use std::cell::Cell;
use std::sync::Arc;

use sluice_delivery::{HandleId, Outbox};
use sluice_mqtt::ClientId;
use sluice_storage::{
    Batch, DecisionKey, LogBatch, LogItem, MessageView, Position, QueueKey, is_integration,
};
use sluice_telemetry::{Direction, DropReason};

use super::decisions::Decisions;
use super::dispatcher::Dispatcher;
use super::matched_copies::{BackloggedMessage, MatchedCopies, MessageCopy};
use super::subscriptions::{GroupMember, SubscriptionEntry, SubscriptionState};
use super::{Eligible, Group, MemberState, Pick, Policy, Selection, rendezvous};

/// With `mqtt.shared-subscriptions.app-leave-when-non-writable`, an APPLICATION member with more
/// unsent messages than this is skipped when a recipient is picked.
const MAX_APPLICATION_UNSENT: u64 = 1024;

/// Where a message of a shared group goes.
enum GroupRecipient {
    Member(HandleId, SubscriptionEntry),
    Backlog(QueueKey),
    /// Nobody can take the message. `pick_recipient` has counted it as dropped, unless the log is
    /// being replayed.
    Nobody,
}

/// Why the recipient of a group's message is picked later, rather than in `Dispatcher::route`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LatePick {
    /// This node has become the group's coordinator, for example because the previous one failed.
    TakenOver,
    /// The message was held in memory so that the group's backlog could become empty (see
    /// `held_messages`). It goes to a member if possible, and otherwise to the backlog.
    Released,
    /// The message was held, but the dispatcher has abandoned the hold because the log is idle. The
    /// message goes to the backlog.
    Abandoned,
}

impl Dispatcher {
    /// Adds a copy for each recipient of a message. `at` consists of two indexes: that of `batch`
    /// in [`LogBatch::items`], and that of the message in `batch`.
    pub(super) fn route(
        &self,
        subscriptions: &SubscriptionState,
        matches: &mut MatchedCopies,
        batch: &Arc<Batch>,
        position: Position,
        at: (usize, usize),
        decisions: &Decisions,
    ) {
        let (item, index) = at;
        let view = batch.view(index);
        let copies_before = matches.copies();
        let mut has_group = false;
        // Take the buffers, so that the closures can fill them while `pick_recipient` reads
        // `matches`.
        let mut plain = std::mem::take(&mut matches.plain);
        let mut picked = std::mem::take(&mut matches.picked);
        let mut backlogged = std::mem::take(&mut matches.backlogged);
        subscriptions.index.matches(
            view.topic,
            &mut |subscriber| {
                if subscriber.entry.since < position.offset {
                    plain.push((subscriber.key, subscriber.entry));
                }
            },
            &mut |group| {
                has_group = true;
                let decision =
                    DecisionKey { position, index: index as u32, group: group.filter_hash() };
                if self.leave_to_coordinator(&decision, batch) || decisions.is_decided(&decision) {
                    return;
                }
                if view.qos.is_acknowledged()
                    && self.group_state.held.lock().try_hold(decision, batch)
                {
                    return;
                }
                match self.pick_recipient(group, &decision, batch, matches, None) {
                    GroupRecipient::Member(handle_id, entry) => {
                        picked.push((handle_id, entry, decision.group))
                    }
                    GroupRecipient::Backlog(backlog) => {
                        let group = decision.group;
                        backlogged.push(BackloggedMessage { backlog, group, item, index });
                    }
                    GroupRecipient::Nobody => {}
                }
            },
        );
        for (handle_id, entry) in plain.drain(..) {
            // MQTT-3.8.3-3. No Local applies to the client ID, not to the connection (SUB-5).
            if entry.options.no_local
                && self.belongs_to(handle_id, &entry, &batch.publisher().client_id)
            {
                continue;
            }
            let copy = MessageCopy::new(at, &view, &entry.options);
            matches.add(handle_id, if entry.queues_qos_0 { copy.queued() } else { copy });
        }
        for (handle_id, entry, group) in picked.drain(..) {
            matches.add(handle_id, MessageCopy::new(at, &view, &entry.options).for_group(group));
        }
        (matches.plain, matches.picked, matches.backlogged) = (plain, picked, backlogged);
        let client = &batch.publisher().client_id;
        let copies = matches.copies() - copies_before;
        tracing::trace!(step = 8, %client, topic = view.topic, position = position.offset, copies,
            "matched");
        // If no member of a group can take the message, `pick_recipient` counts the drop.
        // A retained message is not lost: it is stored for later subscribers.
        let is_lost = copies == 0 && !has_group && !view.retain;
        if is_lost && self.counts_unmatched() && !self.is_replay(position) {
            let reason = DropReason::NoSubscribers;
            let client = client.as_str();
            sluice_telemetry::record_dropped(reason, Direction::Inbound, client, view.topic, 1);
        }
    }

    /// Returns `true` if another node coordinates the group, and so picks the member.
    fn leave_to_coordinator(&self, decision: &DecisionKey, batch: &Arc<Batch>) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.leave_to_coordinator(decision, batch))
    }

    fn pick_recipient(
        &self,
        group: &Group<HandleId, SubscriptionEntry>,
        decision: &DecisionKey,
        batch: &Batch,
        matches: &MatchedCopies,
        late: Option<LatePick>,
    ) -> GroupRecipient {
        let view = batch.view(decision.index as usize);
        let to_backlog = || {
            let backlog = self.backlog(group);
            self.backlog_append_started(&backlog);
            GroupRecipient::Backlog(backlog)
        };
        let filter = group.filter().as_str();
        if view.qos.is_acknowledged() && self.group_state.backlogs.may_have_messages(filter) {
            // Earlier messages must be delivered first.
            return to_backlog();
        }
        if late == Some(LatePick::Abandoned) {
            return to_backlog();
        }
        let denied = Cell::new(false);
        let state =
            |member: &GroupMember| self.member_state(member, decision, batch, &view, &denied);
        let load = |member: &GroupMember| self.member_load(member.key, matches);
        let publisher = batch.publisher().client_id.as_str();
        let even_if_slow = |member: &GroupMember| match state(member) {
            MemberState::Congested { .. } => MemberState::Available,
            other => other,
        };
        let topic = view.topic;
        match self.pick_member(group, publisher, topic, self.eligible, &load, state) {
            Pick::Deliver(member) => GroupRecipient::Member(member.key, member.entry),
            Pick::Backlog(_) => to_backlog(),
            // A held message counts as part of the backlog, so members that joined after it was
            // published may receive it.
            Pick::Nobody if late == Some(LatePick::Released) => to_backlog(),
            // Members that joined after the message will get it from the backlog.
            Pick::Nobody
                if view.qos.is_acknowledged()
                    && !denied.get()
                    && gained_members_since(group, decision.position) =>
            {
                to_backlog()
            }
            Pick::Nobody => {
                // Try the slow members. Their outboxes delay the message, or count it as dropped.
                match self.pick_member(group, publisher, topic, self.eligible, &load, even_if_slow)
                {
                    Pick::Deliver(slow) => return GroupRecipient::Member(slow.key, slow.entry),
                    Pick::Backlog(_) => return to_backlog(),
                    Pick::Nobody => {}
                }
                let reason = match denied.get() {
                    true => DropReason::NotAuthorized,
                    false => DropReason::NoSubscribers,
                };
                if !self.is_replay(decision.position) {
                    let direction = Direction::Outbound;
                    sluice_telemetry::record_dropped(reason, direction, publisher, topic, 1);
                }
                GroupRecipient::Nobody
            }
        }
    }

    /// Picks a member according to the group's policy.
    pub(super) fn pick_member<'a>(
        &self,
        group: &'a Group<HandleId, SubscriptionEntry>,
        publisher: &str,
        topic: &str,
        eligible: Eligible,
        load: &dyn Fn(&GroupMember) -> Option<u64>,
        state: impl Fn(&GroupMember) -> MemberState,
    ) -> Pick<'a, HandleId, SubscriptionEntry> {
        let score = |member: &GroupMember, key: &str| {
            let handle = self.session_handles.by_id(member.key);
            handle.map_or(0, |handle| rendezvous(handle.client_id().as_str(), key))
        };
        let by_publisher = |member: &GroupMember| score(member, publisher);
        let by_topic = |member: &GroupMember| score(member, topic);
        let selection = match self.subscriptions.shared().policy(group.filter()) {
            Policy::RoundRobin => Selection::RoundRobin,
            Policy::Sticky => Selection::Sticky,
            Policy::HashClient => Selection::HighestScore(&by_publisher),
            Policy::HashTopic => Selection::HighestScore(&by_topic),
            Policy::LeastInflight => Selection::LeastLoad(load),
        };
        group.pick(eligible, &selection, state)
    }

    /// Like [`Self::match_messages`], but only picks group members for messages that were routed
    /// earlier. Returns the messages as a batch, to be delivered.
    pub(super) fn pick_late(
        &self,
        messages: Vec<(DecisionKey, Arc<Batch>)>,
        reason: LatePick,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> LogBatch {
        matches.clear(self.session_handles.id_upper_bound());
        let subscriptions = self.subscriptions.read();
        let mut items: Vec<(Position, LogItem)> = Vec::new();
        for (decision, batch) in messages {
            if decisions.is_decided(&decision) {
                continue;
            }
            let index = decision.index as usize;
            let view = batch.view(index);
            let Some(group) = subscriptions.index.groups().by_filter_hash(decision.group) else {
                if !self.is_replay(decision.position) {
                    let (ended, direction) = (DropReason::SessionEnded, Direction::Outbound);
                    let publisher = batch.publisher().client_id.as_str();
                    sluice_telemetry::record_dropped(ended, direction, publisher, view.topic, 1);
                }
                continue;
            };
            // Put messages from the same log record into one item, so that their copies can be
            // appended to the log together.
            if items.last().is_none_or(|(position, _)| *position != decision.position) {
                items.push((decision.position, LogItem::Publishes(Arc::clone(&batch))));
            }
            let item = items.len() - 1;
            let recipient = self.pick_recipient(group, &decision, &batch, matches, Some(reason));
            let group = decision.group;
            match recipient {
                GroupRecipient::Member(handle_id, entry) => {
                    let copy = MessageCopy::new((item, index), &view, &entry.options);
                    matches.add(handle_id, copy.for_group(group));
                }
                GroupRecipient::Backlog(backlog) => {
                    matches.backlogged.push(BackloggedMessage { backlog, group, item, index });
                }
                GroupRecipient::Nobody => {}
            }
        }
        // All fields except `items` are placeholders. They are not needed, because a group's copies
        // are appended to the log again before they are queued.
        LogBatch { incarnation: 0, changes: Vec::new(), items, end: Position::default() }
    }

    pub(super) fn is_connected_remotely(&self, handle_id: HandleId) -> bool {
        self.cluster.is_some()
            && self
                .session_handles
                .by_id(handle_id)
                .is_some_and(|handle| handle.is_connected_remotely())
    }

    /// Whether this node counts messages without subscribers. In a cluster, only one node does.
    fn counts_unmatched(&self) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.counts_unmatched())
    }

    /// Whether this subscription belongs to `client_id`.
    fn belongs_to(
        &self,
        handle_id: HandleId,
        entry: &SubscriptionEntry,
        client_id: &ClientId,
    ) -> bool {
        // A subscription with `queues_qos_0` belongs to an integration, so it cannot be that of an
        // ordinary client. This shortcut avoids a lookup in `session_handles`, which takes a lock.
        // Integrations always use No Local, so each of their copies would need that lookup.
        if entry.queues_qos_0 && !is_integration(client_id.as_str()) {
            return false;
        }
        self.session_handles.by_id(handle_id).is_some_and(|handle| handle.client_id() == client_id)
    }

    /// The number of messages that a member has not acknowledged, including those that it gets from
    /// this batch. Returns `None` if it is offline or connected to another node.
    fn member_load(&self, member: HandleId, matches: &MatchedCopies) -> Option<u64> {
        let handle = self.session_handles.by_id(member)?;
        let session = handle.snapshot();
        let outbox = session.outbox?;
        let unacknowledged = match session.persistent {
            true => self.queues.depth(&QueueKey::of(handle.client_id(), session.application)),
            false => u64::from(outbox.in_flight()),
        };
        Some(unacknowledged + matches.copies_for(member) as u64)
    }

    /// Whether an APPLICATION member is so slow that it is treated as offline (SHR-4). Its
    /// connection may be writable although many messages wait in its queue.
    fn should_skip_slow_application(&self, member: HandleId, outbox: &Outbox) -> bool {
        if !self.subscriptions.shared().excludes_slow_applications() {
            return false;
        }
        let unsent = || {
            let handle = self.session_handles.by_id(member)?;
            let queue = QueueKey::Application(handle.client_id().clone());
            Some(self.queues.depth(&queue).saturating_sub(u64::from(outbox.in_flight())))
        };
        !outbox.is_writable() || unsent().unwrap_or(0) > MAX_APPLICATION_UNSENT
    }

    /// Whether the member can take `message`, whose location in the log is given by `decision`.
    /// Sets `denied` if the member is connected and not allowed to receive the topic. The
    /// permissions of an offline member are unknown, and are checked once it is online.
    fn member_state(
        &self,
        member: &GroupMember,
        decision: &DecisionKey,
        batch: &Batch,
        message: &MessageView<'_>,
        denied: &Cell<bool>,
    ) -> MemberState {
        if member.entry.since >= decision.position.offset {
            // The member joined the group after this message.
            return MemberState::EXCLUDED;
        }
        let session = self
            .session_handles
            .by_id(member.key)
            .map(|handle| handle.snapshot())
            .unwrap_or_default();
        let qos = message.qos.min(member.entry.options.qos);
        let can_queue = session.persistent && qos.is_acknowledged();
        let Some(outbox) = session.outbox else {
            if !self.is_connected_remotely(member.key) {
                return MemberState::Offline { can_queue };
            }
            if !self.may_receive(member.key, message.topic) {
                denied.set(true);
                return MemberState::EXCLUDED;
            }
            // This node cannot see the member's socket, but a long queue shows that the member is
            // slow.
            let is_slow = self.eligible == Eligible::Available
                && session.persistent
                && self.capacity(member.key) == 0;
            return if is_slow {
                MemberState::Congested { can_queue }
            } else {
                MemberState::Available
            };
        };
        if !outbox.may_receive(message.topic) {
            denied.set(true);
            return MemberState::EXCLUDED;
        }
        if session.application && self.should_skip_slow_application(member.key, &outbox) {
            return MemberState::Offline { can_queue };
        }
        if outbox.has_space_for(batch, decision.index as usize, qos) {
            MemberState::Available
        } else {
            MemberState::Congested { can_queue }
        }
    }
}

/// Whether the group had members when the message at `position` was stored, and has gained new ones
/// since. If the earlier members have left, the new ones must receive the message.
fn gained_members_since(group: &Group<HandleId, SubscriptionEntry>, position: Position) -> bool {
    let joined_before = |member: &GroupMember| member.entry.since < position.offset;
    let had_members =
        group.former_member_joined_at < position.offset || group.members().any(joined_before);
    had_members && !group.members().all(joined_before)
}
