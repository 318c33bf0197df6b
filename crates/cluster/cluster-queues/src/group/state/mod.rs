//! One shared group. Every method is deterministic: it reads no clock, table or setting.

mod members;
mod shedding;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_storage::{Epoch, LogOffset, MemberId, Membership, Policy, split_part};
use sluice_telemetry::DropReason;

use super::entry::{Entries, Flags, GroupEntry, Holder};
use super::member::{Leased, Member};
use super::policy::{LARGE_SHARE, Picker, Slot};
use super::protocol::{Context, Exchange, Filter};
use crate::burst::Activity;
use crate::effects::{Output, Size};
use crate::trace::{Key, UNTRACED};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    members: BTreeMap<Slot, Member>,
    slots: BTreeMap<MemberId, Slot>,
    next_slot: Slot,
    picker: Picker,
    /// The backlog: messages for which no member has room.
    waiting: Entries,
    /// Declined messages that no other member can take now. They do not delay newer ones.
    parked: Entries,
    next_seq: u64,
    /// The highest number of members since the backlog was last empty. Each adds the limit of one
    /// queue to that of the backlog, which must not shrink when a member leaves.
    seats: u64,
    /// Added to the limit until the backlog is empty, so that restored messages all fit.
    restored: Size,
    /// The group has had an APPLICATION member. Its backlog overflows into a Kafka topic.
    is_application: bool,
    /// The highest position of the control log at which a message may have been matched.
    control: LogOffset,
    /// No message without a lease expires before this time.
    next_expiry_ms: Option<u64>,
    /// For each member with new leases, the number from which it has not been told of them.
    #[serde(skip)]
    unannounced: BTreeMap<Slot, u64>,
}

impl Group {
    pub(super) fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    pub(super) fn knows(&self, member: &MemberId) -> bool {
        self.slots.contains_key(member)
    }

    /// The end of a member's leases, unless further messages wait that it could get.
    pub(super) fn last_leases_end(&self, member: &MemberId) -> Option<u64> {
        let member = self.slots.get(member).and_then(|slot| self.members.get(slot));
        let is_last = self.waiting.is_empty() && member.is_none_or(|it| it.assigned.is_empty());
        is_last.then(|| member.map_or(0, Member::end))
    }

    pub(super) fn waiting(&self) -> Size {
        self.waiting.size()
    }

    pub(super) fn parked(&self) -> Size {
        self.parked.size()
    }

    pub(super) fn backlog(&self) -> Size {
        self.waiting().plus(self.parked())
    }

    pub(super) fn is_application(&self) -> bool {
        self.is_application
    }

    pub(super) fn set_application(&mut self) {
        self.is_application = true;
    }

    pub(super) fn has_declines(&self) -> bool {
        self.picker.has_declines() || !self.parked.is_empty()
    }

    pub(super) fn may_have_expired(&self, now_ms: u64) -> bool {
        self.next_expiry_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// Whether the group has something to give up if the tables show no subscriber at `as_of`. A
    /// later message or a subscribed member shows that the group has begun again.
    pub(super) fn can_be_abandoned(&self, as_of: LogOffset) -> bool {
        self.control <= as_of
            && (self.members.is_empty() || self.backlog().messages > 0 || self.is_application)
            && self.members().all(|member| member.membership.is_none())
    }

    /// All messages with their sequence numbers, in no particular order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u64, GroupEntry, Option<Holder>)> {
        let assigned = self.members().flat_map(|member| member.assigned.iter());
        let unleased = self.waiting.iter().chain(self.parked.iter()).chain(assigned);
        let leased = self.members().flat_map(|member| {
            member.leases().map(|leased| (leased.seq, leased.entry, member.holder(leased.exchange)))
        });
        unleased.map(|(seq, entry)| (seq, entry, None)).chain(leased)
    }

    pub(super) fn set_terms(&mut self, policy: Policy, control: LogOffset) {
        self.picker.set_policy(policy);
        self.control = self.control.max(control);
    }

    pub(super) fn append(&mut self, entry: GroupEntry, context: &mut Context<'_, '_>) {
        self.next_seq += 1;
        self.offer(self.next_seq, entry, context);
        self.distribute(context);
    }

    /// The limit of a DEVICE group's backlog.
    pub(super) fn limit(&self, queue_limit: Size) -> Size {
        queue_limit.times(self.seats + 1).plus(self.restored)
    }

    /// A member gets a further lease only after an acknowledgement, or with a new connection.
    pub(super) fn activity(&self) -> Activity {
        let newest = self.members().filter_map(Member::newest_credited_lease).max();
        Activity { epoch: Epoch::NONE, taken: newest.map_or(0, |number| number + 1) }
    }

    /// Drops the oldest messages of a backlog that is too large (SHR-3).
    pub(super) fn apply_limit(&mut self, limit: Size, context: &mut Context<'_, '_>) {
        while match self.is_application {
            true => self.parked().exceeds(LARGE_SHARE),
            false => self.backlog().exceeds(limit) && self.backlog().messages > 1,
        } && let Some((seq, entry)) =
            self.parked.pop_first().or_else(|| self.waiting.pop_first())
        {
            self.discard(seq, entry, Some(DropReason::QueueLimitExceeded), context);
        }
    }

    fn drop_unleased(
        &mut self,
        reason: DropReason,
        context: &mut Context<'_, '_>,
        mut condition: impl FnMut(&GroupEntry) -> bool,
    ) {
        let mut dropped = Entries::default();
        let assigned = self.members.values_mut().map(|member| &mut member.assigned);
        for entries in [&mut self.parked].into_iter().chain(assigned).chain([&mut self.waiting]) {
            entries.move_to(&mut dropped, &mut condition);
        }
        dropped.iter().for_each(|(seq, entry)| self.discard(seq, entry, Some(reason), context));
        // The members may have room and credit again.
        for slot in self.picker.reopen_all().clone() {
            self.lease_assigned(slot, context);
        }
    }

    fn lease_assigned(&mut self, slot: Slot, context: &mut Context<'_, '_>) {
        if let Some(member) = self.members.get_mut(&slot) {
            self.unannounced.entry(slot).or_insert(member.end());
            member.lease_assigned(context.next_number);
        }
    }

    pub(super) fn restore(
        &mut self,
        entry: GroupEntry,
        holder: Option<Holder>,
        next_number: &mut u64,
    ) {
        self.next_seq += 1;
        self.restored.add(&entry);
        let seq = self.next_seq;
        let Some(Holder { member, packet_id, delivery, subscription_id, has_pubrec }) = holder
        else {
            return self.wait(seq, entry);
        };
        let (packet_id, delivery) = (Some(packet_id.get()), Flags::new(delivery));
        let exchange = Exchange { packet_id, delivery, subscription_id, has_pubrec };
        let slot = self.enroll(&member, *next_number);
        if let Some(member) = self.members.get_mut(&slot) {
            member.add_lease(Leased { seq, entry, exchange }, next_number);
        }
    }

    fn wait(&mut self, seq: u64, entry: GroupEntry) {
        self.next_expiry_ms = self.next_expiry_ms.into_iter().chain(entry.expires_at_ms()).min();
        self.waiting.insert(seq, entry);
    }

    /// Takes a message that is new, or that comes back from a member.
    fn offer(&mut self, seq: u64, entry: GroupEntry, context: &mut Context<'_, '_>) {
        if entry.may_wait() {
            self.wait(seq, entry);
        } else if !self.try_assign(seq, entry, context) {
            let reason = if self.picker.is_declined_by_all(seq) {
                DropReason::NotAuthorized
            } else if !self.picker.has_active() {
                DropReason::NoSubscribers
            } else {
                DropReason::ChannelNotWritable
            };
            self.discard(seq, entry, Some(reason), context);
        }
    }

    /// Assigns waiting messages, oldest first, while any member has room.
    pub(super) fn distribute(&mut self, context: &mut Context<'_, '_>) {
        while let Some((seq, entry)) = self.waiting.first() {
            if !self.try_assign(seq, entry, context) {
                if !self.picker.is_declined(seq) {
                    return;
                }
                self.park(seq, entry, context);
            }
            self.waiting.pop_first();
        }
        if self.parked.is_empty() {
            (self.seats, self.restored) = (self.members.len() as u64, Size::default());
        }
    }

    fn try_assign(&mut self, seq: u64, entry: GroupEntry, context: &mut Context<'_, '_>) -> bool {
        let is_part = || split_part(context.group).is_some();
        let Some(slot) = self.picker.pick(seq, &entry, &self.members, is_part) else {
            return false;
        };
        let Some(member) = self.members.get_mut(&slot) else { return false };
        self.unannounced.entry(slot).or_insert(member.end());
        member.assign(seq, entry, context.next_number);
        true
    }

    /// The topic rules of an offline member are unknown, so a message waits for it.
    fn park(&mut self, seq: u64, entry: GroupEntry, context: &mut Context<'_, '_>) {
        let may_read_later = |member: &Member| {
            !member.is_connected() && member.membership.is_some_and(Membership::is_durable)
        };
        if self.picker.is_declined_by_all(seq) && !self.members().any(may_read_later) {
            self.discard(seq, entry, Some(DropReason::NotAuthorized), context);
        } else {
            self.parked.insert(seq, entry);
        }
    }

    /// Every message leaves the group here. `reason` is `None` if it was delivered.
    fn discard(
        &mut self,
        seq: u64,
        entry: GroupEntry,
        reason: Option<DropReason>,
        context: &mut Context<'_, '_>,
    ) {
        self.picker.forget_message(seq);
        context.effects.trace(context.group, [Key::Group(entry.payload)], |copy, now_ms| {
            match reason {
                Some(reason) => copy.discard(reason, now_ms),
                None => copy.end(UNTRACED),
            }
        });
        context.effects.release(entry.payload);
        if let Some(reason) = reason {
            context.effects.dropped(reason, context.group, 1);
        }
    }

    /// Sends each member the leases that it has got since the last call.
    pub(super) fn push_leases(&mut self, filter: &Filter, output: &mut Output) {
        for (slot, from) in std::mem::take(&mut self.unannounced) {
            if let Some(member) = self.members.get(&slot).filter(|member| from < member.end()) {
                member.push_page(filter, from, output);
            }
        }
    }

    fn enroll(&mut self, id: &MemberId, next_number: u64) -> Slot {
        *self.slots.entry(id.clone()).or_insert_with(|| {
            self.next_slot += 1;
            self.members.insert(self.next_slot, Member::new(id.clone(), next_number));
            self.seats = self.seats.max(self.members.len() as u64);
            self.next_slot
        })
    }
}
