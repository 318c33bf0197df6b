//! How a group changes when its members join, acknowledge and leave.

use sluice_storage::{Epoch, MemberId, MemberRequest, Membership, Policy};
use sluice_telemetry::DropReason;

use super::Group;
use crate::group::member::{Leased, Member};
use crate::group::policy::Slot;
use crate::group::protocol::{Context, Correction};
use crate::trace::{Key, UNTRACED};

impl Group {
    pub(in crate::group) fn request(
        &mut self,
        id: &MemberId,
        epoch: Epoch,
        request: &MemberRequest,
        context: &mut Context<'_, '_>,
    ) {
        if matches!(request, MemberRequest::Join { .. }) {
            self.enroll(id, *context.next_number);
        }
        let Some(&slot) = self.slots.get(id) else { return };
        let Some(member) = self.members.get_mut(&slot) else { return };
        if context.effects.is_tracing() {
            trace_request(member, epoch, request, context);
        }
        let take = |member: &mut Member, numbers: &[u64]| -> Vec<Leased> {
            numbers.iter().filter_map(|number| member.take_lease(*number)).collect()
        };
        match *request {
            // These two are true whichever connection reports them.
            MemberRequest::Ack(ref numbers) => {
                for Leased { seq, entry, .. } in take(member, numbers) {
                    self.discard(seq, entry, None, context);
                }
            }
            MemberRequest::Received(ref numbers) => {
                numbers.iter().for_each(|number| member.mark_received(*number));
            }
            MemberRequest::Join { serial, membership } if epoch > member.epoch() => {
                // A lease at QoS 0 may have been sent, and must not be repeated (SHR-16).
                let in_doubt = member.take_leases(|_, leased| leased.exchange.packet_id.is_none());
                member.connect(epoch, context.effects.writer());
                member.join(serial, membership, context);
                self.recall(in_doubt, context);
            }
            _ if epoch != member.epoch() => return,
            MemberRequest::Join { serial, membership } => member.join(serial, membership, context),
            MemberRequest::Credit(block) => member.set_credit(block),
            MemberRequest::Pace(pace) => member.set_pace(pace),
            MemberRequest::Read { from, max_bytes } => {
                member.send_page(from, max_bytes.into(), context)
            }
            MemberRequest::Decline(ref numbers) => {
                for leased in take(member, numbers) {
                    self.picker.decline(leased.seq, &leased.entry, slot);
                    self.release(leased, context);
                }
            }
            MemberRequest::Close { sent_below, ends_session } => {
                self.picker.deactivate(slot);
                for leased in member.close(sent_below) {
                    self.release(leased, context);
                }
                if ends_session {
                    self.end_session(slot, context);
                }
            }
        }
        self.settle(slot, context);
    }

    pub(in crate::group) fn correct(
        &mut self,
        correction: &Correction,
        context: &mut Context<'_, '_>,
    ) {
        match *correction {
            Correction::Disconnected { ref member, epoch } => {
                self.correct_member(member, epoch, Member::disconnect, context);
            }
            Correction::Subscription { ref member, epoch, membership } => {
                if epoch == Epoch::NONE {
                    self.enroll(member, *context.next_number);
                }
                // A former member keeps its sent leases until the sweep finds it offline. The end
                // of its connection is not enough, because a new one may be taking over.
                let mut leases = Vec::new();
                let change = |member: &mut Member| {
                    member.membership = membership;
                    if membership.is_none() {
                        leases = member.take_leases(|_, leased| leased.exchange.may_repeat());
                    }
                };
                self.correct_member(member, epoch, change, context);
                self.recall(leases, context);
            }
            Correction::SessionEnded { ref member } => {
                let Some(&slot) = self.slots.get(member) else { return };
                self.end_session(slot, context);
                self.settle(slot, context);
            }
            Correction::Abandoned { .. } => {
                self.drop_unleased(DropReason::SessionEnded, context, |_| true);
                self.is_application = false;
            }
            Correction::Expire { now_ms } => {
                let mut next = u64::MAX;
                self.drop_unleased(DropReason::MessageExpired, context, |entry| {
                    let has_expired = entry.expires_at_ms <= now_ms;
                    next = if has_expired { next } else { next.min(entry.expires_at_ms) };
                    has_expired
                });
                self.next_expiry_ms = Some(next);
            }
            Correction::RetryDeclined => {
                self.picker.forget_topics();
                self.parked.iter().for_each(|(seq, _)| self.picker.forget_message(seq));
                self.parked.move_to(&mut self.waiting, |_| true);
            }
        }
    }

    fn correct_member(
        &mut self,
        id: &MemberId,
        epoch: Epoch,
        change: impl FnOnce(&mut Member),
        context: &mut Context<'_, '_>,
    ) {
        let Some(&slot) = self.slots.get(id) else { return };
        if let Some(member) = self.members.get_mut(&slot).filter(|known| known.epoch() == epoch) {
            change(member);
            self.settle(slot, context);
        }
    }

    fn end_session(&mut self, slot: Slot, context: &mut Context<'_, '_>) {
        let Some(member) = self.members.get_mut(&slot) else { return };
        member.disconnect();
        member.membership = None;
        let leases = member.take_leases(|_, _| true);
        self.recall(leases, context);
    }

    /// Takes back a lease that was never sent. It has a PUBREC only if its message was shed.
    fn release(&mut self, leased: Leased, context: &mut Context<'_, '_>) {
        match leased.exchange.has_pubrec {
            true => self.discard(leased.seq, leased.entry, None, context),
            false => self.offer(leased.seq, leased.entry, context),
        }
    }

    /// Takes back leases that may have been sent. Only at QoS 1 may another member get the same
    /// message (MQTT 5 section 4.8.2).
    fn recall(&mut self, leases: Vec<Leased>, context: &mut Context<'_, '_>) {
        for Leased { seq, entry, exchange } in leases {
            if exchange.may_repeat() {
                self.wait(seq, entry);
            } else {
                // Only the client knows whether it has received the message.
                let key = Key::Group(entry.payload);
                context.effects.trace(context.group, [key], |copy, _| copy.end(UNTRACED));
                let reason = (!exchange.has_pubrec).then_some(DropReason::SessionEnded);
                self.discard(seq, entry, reason, context);
            }
        }
    }

    /// Draws the consequences of any change to a member.
    fn settle(&mut self, slot: Slot, context: &mut Context<'_, '_>) {
        let Some(member) = self.members.get_mut(&slot) else { return };
        self.is_application |= member.membership.is_some_and(Membership::is_application);
        if member.is_connected() && member.membership.is_some() {
            self.lease_assigned(slot, context);
            if self.picker.activate(slot) {
                self.make_room_for(slot);
            }
            return;
        }
        self.picker.deactivate(slot);
        member.assigned.move_to(&mut self.waiting, |_| true);
        if member.membership.is_none() && !member.has_leases() {
            self.slots.remove(&member.id);
            self.members.remove(&slot);
        }
    }

    /// Offers a new member the declined messages, and the assigned ones whose keys are now its own.
    fn make_room_for(&mut self, slot: Slot) {
        self.parked.move_to(&mut self.waiting, |_| true);
        if !matches!(self.picker.policy(), Policy::HashClient | Policy::HashTopic) {
            return;
        }
        self.picker.reopen_all();
        let Some(newcomer) = self.members.get(&slot).map(Member::scores) else { return };
        for member in self.members.values_mut() {
            let holder = member.scores();
            member.assigned.move_to(&mut self.waiting, |entry| {
                self.picker.key(entry).is_some_and(|key| newcomer(key) > holder(key))
            });
        }
    }
}

fn trace_request(
    member: &Member,
    epoch: Epoch,
    request: &MemberRequest,
    context: &mut Context<'_, '_>,
) {
    if let MemberRequest::Ack(numbers) | MemberRequest::Received(numbers) = request {
        for (_, leased) in member.numbered_leases().filter(|(number, _)| numbers.contains(number)) {
            let key = Key::Group(leased.entry.payload);
            context.effects.trace(context.group, [key], |copy, now_ms| {
                copy.member = leased.exchange.packet_id.map(|_| member.id.clone());
                copy.consume(epoch, now_ms);
            });
        }
    } else if let MemberRequest::Close { sent_below, ends_session: true } = request
        && epoch == member.epoch()
    {
        let sent = member.numbered_leases().filter(|(number, _)| *number < sent_below);
        for (_, leased) in sent.filter(|(_, leased)| leased.exchange.packet_id.is_some()) {
            let key = Key::Group(leased.entry.payload);
            context.effects.trace(context.group, [key], |copy, now_ms| {
                copy.abandoned_by = Some(member.id.clone());
                if !leased.exchange.may_repeat() {
                    copy.discard(DropReason::SessionEnded, now_ms);
                }
            });
        }
    } else if matches!(request, MemberRequest::Join { .. }) && epoch > member.epoch() {
        context.effects.trace_connection(context.group, epoch);
    }
}
