//! Answers who can take a message of a shared group: the state of each member,
//! the next member according to the group's policy, and the group's backlog. All answers
//! come from memory.

use std::sync::Arc;

use sluice_delivery::{HandleId, Outbox, SessionHandles, SessionSnapshot};
use sluice_storage::{GroupId, QueueInspector, QueueKey};
use sluice_topic_index::Subscriber;

use super::backlogs::GroupBacklogs;
use crate::subscriptions::shared_group::{
    Eligible, Group, MemberState, Pick, Policy, Selection, rendezvous,
};
use crate::subscriptions::table::{GroupMember, SubscriptionEntry, Subscriptions};

/// With `mqtt.shared-subscriptions.app-leave-when-non-writable`, an APPLICATION member with more
/// unsent messages than this is skipped when a recipient is picked.
const MAX_APPLICATION_UNSENT: u64 = 1024;

pub(crate) struct GroupMembers {
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    backlogs: Arc<GroupBacklogs>,
    /// Used only for the cached depths of queues.
    queues: Arc<dyn QueueInspector>,
    /// A member gets messages from the backlogs of its groups while its queue has fewer messages
    /// than this.
    refill_limit: u64,
}

impl GroupMembers {
    pub(crate) fn new(
        session_handles: Arc<SessionHandles>,
        subscriptions: Arc<Subscriptions>,
        backlogs: Arc<GroupBacklogs>,
        queues: Arc<dyn QueueInspector>,
        refill_limit: u64,
    ) -> Self {
        Self { session_handles, subscriptions, backlogs, queues, refill_limit }
    }

    /// Picks a member according to the group's policy.
    pub(crate) fn pick_member<'a>(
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

    /// The member's session, or the default if it has ended.
    pub(crate) fn session(&self, member: HandleId) -> SessionSnapshot {
        self.session_handles.by_id(member).map(|handle| handle.snapshot()).unwrap_or_default()
    }

    /// Whether a member is allowed to receive the topic. An offline member might be.
    pub(crate) fn may_receive(&self, member: HandleId, topic: &str) -> bool {
        self.session(member).outbox.is_none_or(|outbox| outbox.may_receive(topic))
    }

    /// The number of messages that a member has not acknowledged. Returns `None` if it is offline.
    pub(crate) fn unacknowledged(&self, member: HandleId) -> Option<u64> {
        let handle = self.session_handles.by_id(member)?;
        let session = handle.snapshot();
        let outbox = session.outbox?;
        let unacknowledged = match session.persistent {
            true => self.queues.depth(&QueueKey::of(handle.client_id(), session.application)),
            false => u64::from(outbox.in_flight()),
        };
        Some(unacknowledged)
    }

    /// Whether an APPLICATION member is so slow that it is treated as offline (SHR-4). Its
    /// connection may be writable although many messages wait in its queue.
    pub(crate) fn should_skip_slow_application(&self, member: HandleId, outbox: &Outbox) -> bool {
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

    /// How many waiting messages a member can take now.
    pub(crate) fn capacity(&self, member: HandleId) -> usize {
        let Some(handle) = self.session_handles.by_id(member) else { return 0 };
        let SessionSnapshot { persistent, application, outbox, .. } = handle.snapshot();
        let Some(outbox) = outbox.filter(|outbox| outbox.is_writable()) else { return 0 };
        if !persistent {
            return usize::from(outbox.available_credit());
        }
        let queue = QueueKey::of(handle.client_id(), application);
        let limit = outbox.refill_limit(&queue, self.refill_limit);
        limit.saturating_sub(self.queues.depth(&queue)) as usize
    }

    /// The key of a group's backlog. If the group has APPLICATION members, a new backlog is stored
    /// like the queue of an APPLICATION client.
    pub(crate) fn backlog(&self, group: &Group<HandleId, SubscriptionEntry>) -> QueueKey {
        let is_application = |member: &Subscriber<HandleId, SubscriptionEntry>| {
            self.session_handles
                .by_id(member.key)
                .is_some_and(|handle| handle.snapshot().application)
        };
        let filter = group.filter().to_arc_str();
        self.backlogs.queue(&filter, || group.members().any(is_application))
    }

    /// Like [`Self::backlog`], for the group whose filter has this hash. Returns `None` if the
    /// group has no members.
    pub(crate) fn backlog_of(&self, group: GroupId) -> Option<QueueKey> {
        let subscriptions = self.subscriptions.read();
        subscriptions.index().groups().by_filter_hash(group).map(|group| self.backlog(group))
    }
}
