//! Picks the recipient of a shared group's message: one member, or the group's backlog.
//!
//! This is a *decision*. A [`DecisionKey`] identifies the message and the group.

use std::cell::Cell;
use std::sync::Arc;

use sluice_delivery::HandleId;
use sluice_mqtt::QoS;
use sluice_storage::facts::Journal;
use sluice_storage::{Batch, DecisionKey, MessageView, Position, QueueKey};
use sluice_telemetry::{Direction, DropReason};

use super::copies::MatchedCopies;
use crate::addressed::decisions::Decisions;
use crate::groups::backlogs::GroupBacklogs;
use crate::groups::members::GroupMembers;
use crate::moves::state::MoveState;
use crate::replay::Replay;
use crate::subscriptions::shared_group::{Eligible, Group, MemberState, Pick};
use crate::subscriptions::table::{GroupMember, SubscriptionEntry};

/// Where a message of a shared group goes.
pub(crate) enum GroupRecipient {
    Member(HandleId, SubscriptionEntry),
    Backlog(QueueKey),
    /// Nobody can take the message. `pick_recipient` has counted it as dropped, unless the log is
    /// being replayed.
    Nobody,
}

/// Why the recipient of a group's message is picked later, rather than in `Matcher::route`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatePick {
    /// The message was held in memory so that the group's backlog could become empty (see
    /// `held_messages`). It goes to a member if possible, and otherwise to the backlog.
    Released,
    /// The message was held, but the dispatcher has abandoned the hold because the log is idle. The
    /// message goes to the backlog.
    Abandoned,
}

pub(crate) struct GroupPicker {
    members: Arc<GroupMembers>,
    backlogs: Arc<GroupBacklogs>,
    moves: Arc<MoveState>,
    /// Which members can be picked, as set by `mqtt.shared-subscriptions.skip-non-writable`.
    eligible: Eligible,
    replay: Replay,
    journal: Journal,
}

impl GroupPicker {
    pub(crate) fn new(
        members: Arc<GroupMembers>,
        backlogs: Arc<GroupBacklogs>,
        moves: Arc<MoveState>,
        eligible: Eligible,
        replay: Replay,
        journal: Journal,
    ) -> Self {
        Self { members, backlogs, moves, eligible, replay, journal }
    }

    /// Returns `true` if the message needs no pick now: the log already names its member,
    /// or the message is held until [`Self::release_held`] returns it.
    pub(super) fn try_defer(
        &self,
        decision: DecisionKey,
        batch: &Arc<Batch>,
        qos: QoS,
        decisions: &Decisions,
    ) -> bool {
        decisions.is_decided(&decision)
            || qos.is_acknowledged() && self.moves.held.lock().try_hold(decision, batch)
    }

    /// Returns the held messages (see `held_messages`) that need not wait any longer.
    pub(super) fn release_held(&self) -> Vec<(DecisionKey, Arc<Batch>)> {
        // A group's held messages wait until its backlog is empty.
        self.moves.held.lock().release(|filter| self.backlogs.may_have_messages(filter))
    }

    pub(super) fn pick_recipient(
        &self,
        group: &Group<HandleId, SubscriptionEntry>,
        decision: &DecisionKey,
        batch: &Batch,
        matches: &MatchedCopies,
        late: Option<LatePick>,
    ) -> GroupRecipient {
        let view = batch.view(decision.index as usize);
        let to_backlog = || {
            let backlog = self.members.backlog(group);
            self.backlogs.append_started_to(&backlog);
            GroupRecipient::Backlog(backlog)
        };
        let filter = group.filter().as_str();
        if view.qos.is_acknowledged() && self.backlogs.may_have_messages(filter) {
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
        match self.members.pick_member(group, publisher, topic, self.eligible, &load, state) {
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
                match self.members.pick_member(
                    group,
                    publisher,
                    topic,
                    self.eligible,
                    &load,
                    even_if_slow,
                ) {
                    Pick::Deliver(slow) => return GroupRecipient::Member(slow.key, slow.entry),
                    Pick::Backlog(_) => return to_backlog(),
                    Pick::Nobody => {}
                }
                let reason = match denied.get() {
                    true => DropReason::NotAuthorized,
                    false => DropReason::NoSubscribers,
                };
                if !self.replay.contains(decision.position) {
                    let direction = Direction::Outbound;
                    sluice_telemetry::record_dropped(reason, direction, publisher, topic, 1);
                    self.journal.note_dropped(filter, reason, batch, decision.index as usize);
                }
                GroupRecipient::Nobody
            }
        }
    }

    /// The number of messages that a member has not acknowledged, including those that it gets from
    /// this batch. Returns `None` if it is offline.
    fn member_load(&self, member: HandleId, matches: &MatchedCopies) -> Option<u64> {
        Some(self.members.unacknowledged(member)? + matches.copies_for(member) as u64)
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
        let session = self.members.session(member.key);
        let qos = member.entry.options.delivery(message.qos, message.retain).qos;
        let can_queue = session.persistent && qos.is_acknowledged();
        let Some(outbox) = session.outbox else {
            return MemberState::Offline { can_queue };
        };
        if !outbox.may_receive(message.topic) {
            denied.set(true);
            return MemberState::EXCLUDED;
        }
        if session.application && self.members.should_skip_slow_application(member.key, &outbox) {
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
        group.had_former_member_before(position.offset) || group.members().any(joined_before);
    had_members && !group.members().all(joined_before)
}
