//! All shared groups of a queue partition, as a function of its log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_storage::{MemberId, MemberRequest};

use super::entry::{GroupEntry, Holder};
use super::protocol::{Context, Correction, Filter, Found, GroupOp, GroupReply, Notice, Op, Query};
use super::state::Group;
use crate::burst::{Cut, Level, Limited};
use crate::effects::{Effects, Output, Size};
use crate::payloads::{Contents, NewPayload, PayloadId, Payloads};
use crate::record::{GroupCopy, Limits};

/// The messages of a group for which no member has room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub messages: u64,
    pub bytes: u64,
    /// The group has had an APPLICATION member since it last had no subscribers. The limit of
    /// DEVICE queues does not apply.
    pub application: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Groups {
    groups: BTreeMap<Filter, Group>,
    /// One counter serves all groups, so that a number does not repeat when a group begins again.
    next_number: u64,
    /// The groups that may have leases to push.
    #[serde(skip)]
    changed: BTreeSet<Filter>,
}

impl Groups {
    /// Adds a message, and creates its group if necessary.
    pub(crate) fn append(
        &mut self,
        copy: &GroupCopy,
        payload: NewPayload<'_>,
        effects: &mut Effects<'_>,
    ) {
        effects.hold(payload.id);
        self.change(&copy.filter, effects, |group, context| {
            // The time to live applies only to DEVICE queues.
            let expires_at_ms = match group.is_application() {
                true => payload.message.expires_at_ms(),
                false => Some(payload.info.expires_at_ms),
            };
            group.set_terms(copy.policy, context.effects.control());
            group.append(GroupEntry::new(payload.id, payload.message, expires_at_ms), context);
            let Limits { messages, bytes, .. } = context.effects.limits();
            group.apply_limit(group.limit(Size { messages, bytes }), context);
            let queue = || Limited::Group(Arc::clone(&copy.filter));
            context.effects.note_length(group.backlog().messages, queue);
        });
    }

    /// Notes the policy of a message that overflows, and comes back in [`Self::refill_entry`].
    pub(crate) fn set_terms(&mut self, copy: &GroupCopy, effects: &Effects<'_>) {
        let group = self.groups.entry(Arc::clone(&copy.filter)).or_default();
        group.set_terms(copy.policy, effects.control());
    }

    /// Adds a message from the overflow of an APPLICATION group, without any limit.
    pub(crate) fn refill_entry(
        &mut self,
        filter: &Arc<str>,
        entry: GroupEntry,
        effects: &mut Effects<'_>,
    ) {
        effects.hold(entry.payload);
        self.change(filter, effects, |group, context| group.append(entry, context));
    }

    /// `overflow` counts the messages of a group that wait in its topic.
    pub(crate) fn apply(
        &mut self,
        GroupOp(op): &GroupOp,
        overflow: impl Fn(&Arc<str>) -> u64,
        effects: &mut Effects<'_>,
    ) {
        match op {
            // A former member is forgotten with its last lease, which its connection may not know.
            Op::Request { group, member, epoch, request: MemberRequest::Read { from, .. } }
                if !self.knows(group, member) =>
            {
                let (end, leases) = (self.next_number, Vec::new());
                let notice = Notice::Page { numbers: *from..end, end, resumed_below: end, leases };
                let (group, member, epoch) = (Arc::clone(group), member.clone(), *epoch);
                effects.notify(
                    effects.writer(),
                    &GroupReply { group, member, epoch, notice },
                    Vec::new(),
                );
            }
            Op::Request { group: filter, member, epoch, request } => {
                if matches!(request, MemberRequest::Join { .. }) || self.groups.contains_key(filter)
                {
                    self.change(filter, effects, |group, context| {
                        group.request(member, *epoch, request, context);
                        group.distribute(context);
                    });
                }
            }
            Op::Correction { group, correction } => self.correct(group, correction, effects),
            Op::Query(query) => {
                let groups = self.groups.iter().filter_map(|(filter, group)| {
                    let backlog = group.backlog().messages + overflow(filter);
                    let is_found = match query {
                        Query::GroupsOf(member) => group.knows(member),
                        Query::Backlogs => backlog > 0 || group.entries().next().is_some(),
                    };
                    is_found.then(|| (Arc::clone(filter), backlog))
                });
                effects.answer(&groups.collect::<Found>(), Vec::new());
            }
            Op::Earlier { group: filter, members } => {
                let (group, has_overflow) = (self.groups.get(filter), overflow(filter) > 0);
                let end = |member| group.map_or(Some(0), |group| group.last_leases_end(member));
                let ends = members.iter().map(|member| end(member).filter(|_| !has_overflow));
                effects.answer(&ends.collect::<Vec<_>>(), Vec::new());
            }
        }
    }

    fn knows(&self, filter: &Filter, member: &MemberId) -> bool {
        self.groups.get(filter).is_some_and(|group| group.knows(member))
    }

    fn correct(&mut self, filter: &Filter, correction: &Correction, effects: &mut Effects<'_>) {
        let Some(group) = self.groups.get(filter) else { return };
        let ends_group = match correction {
            Correction::Abandoned { as_of } if !group.can_be_abandoned(*as_of) => return,
            Correction::Abandoned { .. } => group.members().next().is_none(),
            _ => false,
        };
        self.change(filter, effects, |group, context| {
            group.correct(correction, context);
            group.distribute(context);
        });
        if ends_group {
            self.groups.remove(filter);
        }
    }

    fn change(
        &mut self,
        filter: &Filter,
        effects: &mut Effects<'_>,
        change: impl FnOnce(&mut Group, &mut Context<'_, '_>),
    ) {
        let group = self.groups.entry(Arc::clone(filter)).or_default();
        change(group, &mut Context { group: filter, next_number: &mut self.next_number, effects });
        self.changed.insert(Arc::clone(filter));
    }

    /// Sends the members their new leases. Call this after each batch of records. It changes no
    /// stored state, so it does not matter where a batch ends.
    pub(crate) fn push_leases(&mut self, output: &mut Output) {
        for filter in &std::mem::take(&mut self.changed) {
            if let Some(group) = self.groups.get_mut(filter) {
                group.push_leases(filter, output);
            }
        }
    }

    /// Tells every member where its leases end. Call this whenever replies may have been lost.
    pub(crate) fn announce(&self, output: &mut Output) {
        for (filter, group) in &self.groups {
            for member in group.members().filter(|member| member.has_leases()) {
                member.push_page(filter, member.end(), output);
            }
        }
    }

    /// The backlog of each DEVICE group, and its limit.
    pub(crate) fn usage(&self, queue_limit: Size) -> impl Iterator<Item = (&str, Size, Size)> {
        let groups = self.iter().filter(|(_, group)| !group.is_application());
        groups.map(move |(filter, group)| (&**filter, group.backlog(), group.limit(queue_limit)))
    }

    pub(crate) fn longer_than(&self, messages: u64) -> impl Iterator<Item = Limited> {
        let long = self.iter().filter(move |(_, group)| group.backlog().messages > messages);
        long.map(|(filter, _)| Limited::Group(Arc::clone(filter)))
    }

    /// Of a DEVICE group's backlog.
    pub(crate) fn level(&self, filter: &str, queue_limit: u64) -> Option<Level> {
        let group = self.groups.get(filter).filter(|group| !group.is_application())?;
        let Size { messages, bytes } = group.backlog();
        Some(Level {
            messages,
            limit: group.limit(Size { messages: queue_limit, bytes: 0 }).messages,
            average_bytes: bytes / messages.max(1),
            // As on a single node, the members get time to reconnect.
            has_reader: true,
            activity: group.activity(),
        })
    }

    pub(crate) fn cut(&mut self, filter: &Filter, cut: &Cut, effects: &mut Effects<'_>) {
        if self.groups.get(filter).is_some_and(|group| cut.holds_at(group.activity())) {
            let limit = Size { messages: cut.messages, bytes: u64::MAX };
            self.change(filter, effects, |group, context| group.apply_limit(limit, context));
        }
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = Contents<'_>> {
        self.iter().map(|(filter, group)| group.contents(filter)).filter(|it| it.messages > 0)
    }

    /// The most that any one group could drop.
    pub(crate) fn largest(&self) -> Size {
        self.groups.values().map(Group::size).fold(Size::default(), Size::max)
    }

    /// Drops the oldest messages of every group that could drop more than `limit`.
    pub(crate) fn trim(&mut self, limit: Size, effects: &mut Effects<'_>) {
        let large = self.iter().filter(|(_, group)| group.size().exceeds(limit));
        for filter in large.map(|(filter, _)| Arc::clone(filter)).collect::<Vec<_>>() {
            self.change(&filter, effects, |group, context| {
                group.trim(limit, context);
                group.distribute(context);
            });
        }
    }

    /// Drops the messages whose payloads Kafka has lost.
    pub(crate) fn lose(&mut self, lost: &BTreeSet<PayloadId>, effects: &mut Effects<'_>) {
        for filter in self.groups.keys().cloned().collect::<Vec<_>>() {
            self.change(&filter, effects, |group, context| {
                group.lose(lost, context);
                group.distribute(context);
            });
        }
    }

    /// Returns `None` if the group has ended. Leaves out declined messages, which delay nothing.
    pub(crate) fn backlog(&self, filter: &str) -> Option<Backlog> {
        let group = self.groups.get(filter)?;
        let Size { messages, bytes } = group.waiting();
        Some(Backlog { messages, bytes, application: group.is_application() })
    }

    /// The payloads of a group on which a member has a lease.
    pub(crate) fn holders(&self, filter: &str) -> BTreeMap<PayloadId, MemberId> {
        let entries = self.groups.get(filter).into_iter().flat_map(|group| group.entries());
        entries.filter_map(|(_, entry, holder)| Some((entry.payload, holder?.member))).collect()
    }

    /// All messages, group by group and oldest first.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&Arc<str>, GroupEntry, Option<Holder>)> {
        self.groups.iter().flat_map(|(filter, group)| {
            let mut entries: Vec<_> = group.entries().collect();
            entries.sort_unstable_by_key(|(seq, ..)| *seq);
            entries.into_iter().map(move |(_, entry, holder)| (filter, entry, holder))
        })
    }

    /// Adds a QoS 1 or 2 message to a state that is being built. No limit applies, and the sweep
    /// adds the members' subscriptions. The caller holds the payload for the entry.
    pub(crate) fn restore(&mut self, filter: &Arc<str>, entry: GroupEntry, holder: Option<Holder>) {
        let group = self.groups.entry(Arc::clone(filter)).or_default();
        group.restore(entry, holder, &mut self.next_number);
    }

    /// Forgets the groups that belong to another partition.
    pub(crate) fn retain(&mut self, stays: impl Fn(&str) -> bool, payloads: &mut Payloads) {
        for (_, group) in self.groups.extract_if(.., |filter, _| !stays(filter)) {
            group.entries().for_each(|(_, entry, _)| _ = payloads.release(entry.payload));
        }
    }

    /// Adds an APPLICATION group to a state that is being built.
    pub(crate) fn restore_application(&mut self, filter: &Arc<str>) {
        self.groups.entry(Arc::clone(filter)).or_default().set_application();
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Filter, &Group)> {
        self.groups.iter()
    }
}
