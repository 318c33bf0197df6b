//! One member of a group: its connection, its credit, and the messages that it holds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_mqtt::{PacketId, QoS};
use sluice_storage::{Epoch, IdBlock, MemberId, Membership, Pace};
use xxhash_rust::xxh3::xxh3_64;

use super::entry::{Entries, Flags, GroupEntry, Holder};
use super::protocol::{Context, Exchange, Filter, GroupReply, Notice, PagedLease};
use crate::effects::{NOTICE_BYTES, Output, Size};
use crate::payloads::PayloadId;

/// A member with this many unacknowledged bytes gets no further lease, even if it has credit.
pub(super) const MAX_LEASED_BYTES: u64 = 32 << 20;
/// The largest page. A larger message has a page of its own.
const MAX_PAGE: Size = Size { messages: 4096, bytes: NOTICE_BYTES as u64 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leased {
    pub seq: u64,
    pub entry: GroupEntry,
    pub exchange: Exchange,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Connection {
    node: Address,
    /// The serial number of the newest `Join`.
    serial: u64,
    credit: u16,
    /// The unused IDs of the credit, least recently used first.
    free_ids: VecDeque<u16>,
    pace: Pace,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) id: MemberId,
    /// `None` after UNSUBSCRIBE. The member stays while it has leases.
    pub(super) membership: Option<Membership>,
    /// Messages that wait for this member's credit.
    pub(super) assigned: Entries,
    hash: u64,
    /// The epoch of the newest connection.
    epoch: Epoch,
    connection: Option<Connection>,
    /// The newest connection has not said which leases it has sent.
    owes_close: bool,
    leases: BTreeMap<u64, Leased>,
    /// The leases of messages that were published at QoS 1 or 2, and at QoS 0.
    leased: Size,
    leased_qos0: Size,
    /// The leases below this number come from earlier connections.
    resumed_below: u64,
    /// All leases that the member has ever had are below this number.
    end: u64,
}

impl Member {
    pub(super) fn new(id: MemberId, next_number: u64) -> Self {
        Self {
            hash: xxh3_64(id.client_id.as_bytes()),
            id,
            membership: None,
            assigned: Entries::default(),
            epoch: Epoch::NONE,
            connection: None,
            owes_close: false,
            leases: BTreeMap::new(),
            leased: Size::default(),
            leased_qos0: Size::default(),
            resumed_below: next_number,
            end: next_number,
        }
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn owes_close(&self) -> bool {
        self.owes_close
    }

    /// 0 until the connection has offered credit.
    pub(super) fn credit(&self) -> u16 {
        self.connection.as_ref().map_or(0, |connection| connection.credit)
    }

    pub(super) fn pace(&self) -> Pace {
        self.connection.as_ref().map_or(Pace::Skipped, |connection| connection.pace)
    }

    /// The QoS 1 and 2 messages that the member has not acknowledged.
    pub(super) fn load(&self) -> Size {
        self.assigned.size().plus(self.leased)
    }

    pub(super) fn qos0_load(&self) -> Size {
        self.leased_qos0
    }

    /// The member's score for each key, for rendezvous hashing. The formula must not change, because
    /// a replay has to pick the same members.
    pub(super) fn scores(&self) -> impl Fn(u32) -> u64 + use<> {
        let hash = self.hash;
        move |key| xxh3_64(&(hash ^ u64::from(key)).to_le_bytes())
    }

    // === the connection ===

    pub(super) fn connect(&mut self, epoch: Epoch, node: Address) {
        let (free_ids, pace) = Default::default();
        self.connection = Some(Connection { node, serial: 0, credit: 0, free_ids, pace });
        self.epoch = epoch;
        self.owes_close = true;
        self.resumed_below = self.end;
    }

    /// Applies a `Join` of the current connection, and answers it.
    pub(super) fn join(
        &mut self,
        serial: u64,
        membership: Option<Membership>,
        context: &mut Context<'_, '_>,
    ) {
        let Some(connection) = self.connection.as_mut().filter(|known| known.serial <= serial)
        else {
            return;
        };
        connection.serial = serial;
        self.membership = membership;
        let numbers = self.leases.keys().next().map_or(self.end, |first| *first)..self.end;
        let packet_ids = self.packet_ids().collect();
        self.notify(Notice::Joined { serial, numbers, packet_ids }, Vec::new(), context);
    }

    /// The credit of a connection never changes, so only the first call has an effect.
    pub(super) fn set_credit(&mut self, block: IdBlock) {
        let used: BTreeSet<u16> = self.packet_ids().collect();
        if let Some(connection) = self.connection.as_mut().filter(|known| known.credit == 0) {
            connection.credit = block.count;
            let ids = block.ids().map(PacketId::get);
            connection.free_ids = ids.filter(|id| !used.contains(id)).collect();
        }
    }

    pub(super) fn set_pace(&mut self, pace: Pace) {
        if let Some(connection) = &mut self.connection {
            connection.pace = pace;
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Ends the connection, and returns the leases that no connection has sent. One without a
    /// packet ID would have been acknowledged when it was sent.
    pub(super) fn close(&mut self, sent_below: u64) -> Vec<Leased> {
        self.disconnect();
        self.owes_close = false;
        let sent_below = sent_below.max(self.resumed_below);
        self.take_leases(|number, leased| {
            number >= sent_below || leased.exchange.packet_id.is_none()
        })
    }

    // === leases ===

    pub(super) fn leases(&self) -> impl Iterator<Item = &Leased> {
        self.leases.values()
    }

    pub(super) fn numbered_leases(&self) -> impl Iterator<Item = (&u64, &Leased)> {
        self.leases.iter()
    }

    /// Leaves out messages that were published at QoS 0, which need no credit.
    pub(super) fn newest_credited_lease(&self) -> Option<u64> {
        self.leases.iter().rfind(|(_, leased)| leased.entry.may_wait()).map(|(number, _)| *number)
    }

    pub(super) fn lease_count(&self) -> u64 {
        self.leases.len() as u64
    }

    pub(super) fn leased_bytes(&self) -> u64 {
        self.leased.bytes + self.leased_qos0.bytes
    }

    pub(super) fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    fn packet_ids(&self) -> impl Iterator<Item = u16> {
        self.leases().filter_map(|leased| leased.exchange.packet_id)
    }

    /// Leases assigned messages as far as the credit allows.
    pub(super) fn lease_assigned(&mut self, next_number: &mut u64) {
        while let Some((seq, entry)) = self.assigned.first()
            && self.try_lease(seq, entry, next_number)
        {
            self.assigned.pop_first();
        }
    }

    /// A message that was published at QoS 0 needs no credit, and may overtake assigned ones.
    pub(super) fn assign(&mut self, seq: u64, entry: GroupEntry, next_number: &mut u64) {
        let is_next = self.assigned.is_empty() || !entry.may_wait();
        if !(is_next && self.try_lease(seq, entry, next_number)) {
            self.assigned.insert(seq, entry);
        }
    }

    fn try_lease(&mut self, seq: u64, entry: GroupEntry, next_number: &mut u64) -> bool {
        let Some((connection, membership)) = self.connection.as_mut().zip(self.membership) else {
            return false;
        };
        // Resumed leases count too, or a client could collect IDs by reconnecting.
        let limit = Size { messages: connection.credit.into(), bytes: MAX_LEASED_BYTES };
        if entry.may_wait() && (!self.leased.is_below(limit) || connection.free_ids.is_empty()) {
            return false;
        }
        let delivery = membership.delivery(entry.published.get());
        let exchange = Exchange {
            packet_id: connection.free_ids.pop_front_if(|_| delivery.qos.is_acknowledged()),
            delivery: Flags::new(delivery),
            subscription_id: membership.subscription_id(),
            has_pubrec: false,
        };
        self.add_lease(Leased { seq, entry, exchange }, next_number);
        true
    }

    pub(super) fn add_lease(&mut self, leased: Leased, next_number: &mut u64) {
        self.size_for(&leased.entry).add(&leased.entry);
        self.leases.insert(*next_number, leased);
        *next_number += 1;
        self.end = *next_number;
    }

    fn size_for(&mut self, entry: &GroupEntry) -> &mut Size {
        if entry.may_wait() { &mut self.leased } else { &mut self.leased_qos0 }
    }

    pub(super) fn mark_received(&mut self, number: u64) {
        if let Some(leased) = self.leases.get_mut(&number) {
            leased.exchange.has_pubrec = true;
        }
    }

    /// Ends a lease, and frees its packet ID.
    pub(super) fn take_lease(&mut self, number: u64) -> Option<Leased> {
        let leased = self.leases.remove(&number)?;
        self.size_for(&leased.entry).remove(&leased.entry);
        if let Some(connection) = self.connection.as_mut().filter(|_| number >= self.resumed_below)
        {
            connection.free_ids.extend(leased.exchange.packet_id);
        }
        Some(leased)
    }

    /// Like [`Self::take_lease`], but a QoS 2 exchange goes on with PUBREL and an `empty` payload.
    pub(super) fn shed(
        &mut self,
        number: u64,
        empty: impl FnOnce() -> PayloadId,
    ) -> Option<Leased> {
        let leased = self.leases.get_mut(&number)?;
        if leased.exchange.delivery.get().qos != QoS::ExactlyOnce {
            return self.take_lease(number);
        }
        let before = *leased;
        self.leased.bytes -= u64::from(std::mem::take(&mut leased.entry.bytes));
        (leased.entry.payload, leased.exchange.has_pubrec) = (empty(), true);
        Some(before)
    }

    pub(super) fn take_leases(&mut self, condition: impl Fn(u64, &Leased) -> bool) -> Vec<Leased> {
        let chosen = self.leases.iter().filter(|(number, leased)| condition(**number, leased));
        let numbers: Vec<u64> = chosen.map(|(number, _)| *number).collect();
        numbers.into_iter().filter_map(|number| self.take_lease(number)).collect()
    }

    pub(super) fn holder(&self, exchange: Exchange) -> Option<Holder> {
        Some(Holder {
            member: self.id.clone(),
            packet_id: PacketId::new(exchange.packet_id?)?,
            delivery: exchange.delivery.get(),
            subscription_id: exchange.subscription_id,
            has_pubrec: exchange.has_pubrec,
        })
    }

    // === notices ===

    pub(super) fn send_page(&self, from: u64, max_bytes: u64, context: &mut Context<'_, '_>) {
        let (page, payloads) = self.page(from, max_bytes);
        self.notify(page, payloads, context);
    }

    /// Sends a page that the connection has not asked for.
    pub(super) fn push_page(&self, group: &Filter, from: u64, output: &mut Output) {
        if let Some(connection) = &self.connection {
            let (page, payloads) = self.page(from, u64::MAX);
            output.notify(connection.node, &self.reply(group, page), payloads);
        }
    }

    /// The leases from this number on: up to `max_bytes`, but at least one if there is any.
    fn page(&self, from: u64, max_bytes: u64) -> (Notice, Vec<PayloadId>) {
        let limit = Size { bytes: max_bytes.min(MAX_PAGE.bytes), ..MAX_PAGE };
        let (mut leases, mut payloads, mut size) = (Vec::new(), Vec::new(), Size::default());
        let mut numbers = from..self.end;
        for (&number, &Leased { entry, exchange, .. }) in self.leases.range(from..) {
            size.add(&entry);
            if size.exceeds(limit) && !leases.is_empty() {
                numbers.end = number;
                break;
            }
            leases.push(PagedLease { number, exchange, expires_at_ms: entry.expires_at_ms() });
            payloads.push(entry.payload);
        }
        let Self { end, resumed_below, .. } = *self;
        (Notice::Page { numbers, end, resumed_below, leases }, payloads)
    }

    fn notify(&self, notice: Notice, payloads: Vec<PayloadId>, context: &mut Context<'_, '_>) {
        let Some(connection) = &self.connection else { return };
        context.effects.notify(connection.node, &self.reply(context.group, notice), payloads);
    }

    fn reply(&self, group: &Filter, notice: Notice) -> GroupReply {
        GroupReply { group: Arc::clone(group), member: self.id.clone(), epoch: self.epoch, notice }
    }
}
