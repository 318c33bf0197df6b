//! How a group gives up messages, including leased ones, when memory is short or payloads are lost.

use std::collections::BTreeSet;

use sluice_telemetry::DropReason;

use super::Group;
use crate::effects::Size;
use crate::group::entry::GroupEntry;
use crate::group::member::Leased;
use crate::group::policy::Slot;
use crate::group::protocol::Context;
use crate::payloads::{Contents, PayloadId};

impl Group {
    /// What [`Self::trim`] limits: the number of messages without a lease, and the bytes of all.
    pub(in crate::group) fn size(&self) -> Size {
        self.members().fold(self.backlog(), |sum, member| {
            sum.plus(member.assigned.size())
                .plus(Size { messages: 0, bytes: member.leased_bytes() })
        })
    }

    /// The messages that members have count only by their number.
    pub(in crate::group) fn contents<'a>(&'a self, filter: &'a str) -> Contents<'a> {
        let handed_out: u64 =
            self.members().map(|it| it.assigned.size().messages + it.lease_count()).sum();
        let backlog = self.parked.iter().chain(self.waiting.iter());
        Contents {
            queue: filter,
            messages: self.backlog().messages + handed_out,
            bytes: if self.is_application() { 0 } else { self.backlog().bytes },
            entries: Box::new(backlog.map(|(_, entry)| entry.payload)),
        }
    }

    /// Drops the oldest messages until the group is within `limit`. Leases may use half of it, so
    /// that stalled members do not cost the group its whole backlog.
    pub(in crate::group) fn trim(&mut self, limit: Size, context: &mut Context<'_, '_>) {
        let reason = DropReason::QueueLimitExceeded;
        let (mut size, leases) = (self.size(), self.all_leases());
        let mut leased_bytes: u64 = leases.iter().map(|(.., entry)| u64::from(entry.bytes)).sum();
        for (number, slot, entry) in leases.into_iter().filter(|(.., entry)| entry.bytes > 0) {
            if size.bytes <= limit.bytes || leased_bytes <= limit.bytes / 2 {
                break;
            }
            self.shed(slot, number, reason, context);
            size.bytes -= u64::from(entry.bytes);
            leased_bytes -= u64::from(entry.bytes);
        }
        self.drop_unleased(reason, context, |entry| {
            let is_too_large = size.exceeds(limit);
            if is_too_large {
                size.remove(entry);
            }
            is_too_large
        });
    }

    /// Drops the messages whose payloads Kafka has lost.
    pub(in crate::group) fn lose(
        &mut self,
        lost: &BTreeSet<PayloadId>,
        context: &mut Context<'_, '_>,
    ) {
        let reason = DropReason::StorageDamaged;
        for (number, slot, entry) in self.all_leases() {
            if lost.contains(&entry.payload) {
                self.shed(slot, number, reason, context);
            }
        }
        self.drop_unleased(reason, context, |entry| lost.contains(&entry.payload));
    }

    /// With their numbers and holders, oldest first.
    fn all_leases(&self) -> Vec<(u64, Slot, GroupEntry)> {
        let mut all = Vec::new();
        for (slot, member) in &self.members {
            all.extend(
                member.numbered_leases().map(|(number, leased)| (*number, *slot, leased.entry)),
            );
        }
        all.sort_unstable_by_key(|(number, ..)| *number);
        all
    }

    /// Drops a leased message. A connection that has sent it uses its packet ID again only after
    /// the client's acknowledgement. But at QoS 2, the client remembers the ID beyond the
    /// connection, and would ignore the next message with it. That lease therefore stays, with an
    /// empty message, and continues with PUBREL.
    fn shed(&mut self, slot: Slot, number: u64, reason: DropReason, context: &mut Context<'_, '_>) {
        let Some(member) = self.members.get_mut(&slot) else { return };
        let shed = member.shed(number, || context.effects.hold_placeholder());
        if let Some(Leased { seq, entry, exchange }) = shed {
            self.discard(seq, entry, (!exchange.has_pubrec).then_some(reason), context);
        }
    }
}
