//! What a connection in a cluster knows about its shared groups: its credit, and the leases that it
//! has taken. This module talks to the groups; `lease_delivery` sends the leases to the client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use sluice_mqtt::PacketId;
use sluice_storage::{GroupLink, Lease, MemberRequest, Membership, Pace, split_part};

use super::group_cursor::{GroupCursor, Reading, Start, credit_size};
use super::id_set::IdSet;
use super::packet_ids::PacketIds;
use super::unacked_group_messages::{held_bytes, message_ref};

/// How many groups of a connection are read at the same time.
const MAX_READS: usize = 8;

/// How many groups hear at once that the client is slow. The others hear it when they send a page,
/// so that a slow client with thousands of groups does not flood the queue log.
const MAX_WARNED_AT_ONCE: usize = 16;

/// The whole filter of a shared group.
pub(super) type Filter = Arc<str>;

/// How a connection takes part in shared groups.
pub struct GroupSettings {
    pub link: Arc<dyn GroupLink>,
    /// The session has a queue, and may outlast the connection.
    pub persistent: bool,
    /// Groups skip the member while it is slow (SHR-2, SHR-4).
    pub skipped_when_slow: bool,
    /// Charges a QoS 0 message of this size against the subscriber's rate limit (OUT-5). Returns
    /// `false` if the limit is exceeded.
    pub rate_limit: Box<dyn Fn(usize) -> bool + Send>,
}

/// How a lease ends for this connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LeaseEnd {
    Ack,
    Decline,
}

pub(super) struct GroupLeases {
    pub(super) settings: GroupSettings,
    /// Leases sent since other messages last had a turn.
    pub(super) streak: u32,
    /// A read of the session's queue takes so long that leases no longer leave credit for it.
    pub(super) queue_is_slow: bool,
    groups: BTreeMap<Filter, GroupCursor>,
    last_serial: u64,
    /// The number of groups in the state [`Start::Resuming`].
    resuming: usize,
    /// Groups that must be offered credit.
    without_credit: BTreeSet<Filter>,
    /// The number of groups that have credit.
    with_credit: usize,
    /// Groups in the state [`Reading::Due`], in turn.
    due_reads: VecDeque<Filter>,
    requested_reads: usize,
    /// Leases that wait for the Receive Maximum or for buffer space.
    waiting: VecDeque<(Filter, Lease)>,
    waiting_bytes: usize,
    in_flight: BTreeMap<PacketId, (Filter, u64)>,
    /// The IDs of resumed leases that this connection has not sent yet.
    to_resend: IdSet,
    unreported: BTreeMap<(Filter, LeaseEnd), Vec<u64>>,
    pace: Pace,
    /// The groups that take the client for slow.
    warned: BTreeSet<Filter>,
}

fn memory(lease: &Lease) -> usize {
    held_bytes(lease.message.batch(), lease.message.index()) + size_of::<(Filter, Lease)>()
}

impl GroupLeases {
    pub(super) fn new(settings: GroupSettings) -> Self {
        Self {
            settings,
            streak: 0,
            queue_is_slow: false,
            groups: BTreeMap::new(),
            last_serial: 0,
            resuming: 0,
            without_credit: BTreeSet::new(),
            with_credit: 0,
            due_reads: VecDeque::new(),
            requested_reads: 0,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            in_flight: BTreeMap::new(),
            to_resend: IdSet::default(),
            unreported: BTreeMap::new(),
            pace: Pace::Ready,
            warned: BTreeSet::new(),
        }
    }

    // === membership ===

    /// Joins the groups in which earlier connections may have left leases.
    pub(super) fn resume(&mut self, groups: &BTreeMap<Filter, Option<Membership>>) {
        for (group, membership) in self.with_parts(groups) {
            let cursor = GroupCursor { start: Start::Resuming, ..GroupCursor::default() };
            self.groups.insert(Arc::clone(&group), cursor);
            self.resuming += 1;
            self.join(&group, membership);
        }
    }

    /// Each group precedes its parts.
    fn with_parts<T: Copy>(&self, groups: &BTreeMap<Filter, T>) -> BTreeMap<Filter, T> {
        let mut all = groups.clone();
        for (group, value) in groups {
            all.extend(self.settings.link.parts(group).into_iter().map(|part| (part, *value)));
        }
        all
    }

    pub(super) fn join_new_parts(&mut self) {
        let groups = self.groups.iter().filter(|(name, _)| split_part(name).is_none());
        let subscriptions =
            groups.filter_map(|(group, cursor)| Some((Arc::clone(group), cursor.membership?)));
        self.set_subscriptions(&subscriptions.collect());
    }

    /// See [`GroupNotice::Drained`](sluice_storage::GroupNotice::Drained).
    pub(super) fn drained(&mut self, group: &Filter, end: u64) {
        if let Some(cursor) = self.groups.get_mut(group) {
            (cursor.end, cursor.is_drained) = (cursor.end.max(end), true);
            self.follow_up(group);
        }
    }

    fn release_parts(&mut self, group: &Filter) {
        for part in self.settings.link.parts(group) {
            if let Some(cursor) = self.groups.get_mut(&part).filter(|cursor| cursor.is_held) {
                cursor.is_held = false;
                if cursor.unanswered_join.is_none() {
                    self.without_credit.insert(Arc::clone(&part));
                }
                self.follow_up(&part);
            }
        }
    }

    /// Tells each group whose subscription has changed.
    pub(super) fn set_subscriptions(&mut self, subscriptions: &BTreeMap<Filter, Membership>) {
        let subscriptions = self.with_parts(subscriptions);
        let has_changed = |group: &&Filter| {
            let known = self.groups.get(*group).and_then(|cursor| cursor.membership);
            known.as_ref() != subscriptions.get(*group)
        };
        let changed: BTreeSet<Filter> =
            self.groups.keys().chain(subscriptions.keys()).filter(has_changed).cloned().collect();
        for group in changed {
            self.join(&group, subscriptions.get(&group).copied());
        }
    }

    fn join(&mut self, group: &Filter, membership: Option<Membership>) {
        self.last_serial += 1;
        let serial = self.last_serial;
        let cursor = self.groups.entry(Arc::clone(group)).or_default();
        let is_new_part = cursor.membership.is_none() && split_part(group).is_some();
        cursor.is_held = membership.is_some() && (cursor.is_held || is_new_part);
        cursor.membership = membership;
        cursor.unanswered_join = Some(serial);
        self.without_credit.remove(group);
        self.settings.link.send(group, MemberRequest::Join { serial, membership });
        // The group may have forgotten the member meanwhile.
        self.warned.remove(group);
        self.warn_if_slow(group);
    }

    /// Handles the answer to a `Join`. The member's leases have `numbers` and `packet_ids`.
    pub(super) fn joined(
        &mut self,
        group: &Filter,
        serial: u64,
        numbers: std::ops::Range<u64>,
        packet_ids: Vec<PacketId>,
        ids: &mut PacketIds,
    ) {
        let Some(cursor) = self.groups.get_mut(group) else { return };
        cursor.next = cursor.next.max(numbers.start);
        if cursor.reading == Reading::Requested && cursor.read_from < numbers.start {
            // The link does not repeat a read of leases that are gone.
            cursor.reading = Reading::No;
            self.requested_reads -= 1;
        }
        if cursor.unanswered_join.take_if(|newest| *newest == serial).is_none() {
            return self.follow_up(group);
        }
        cursor.end = cursor.end.max(numbers.end);
        if cursor.start != Start::Known {
            self.resuming -= usize::from(cursor.start == Start::Resuming);
            cursor.start = Start::Known;
            for id in &packet_ids {
                ids.set_aside(*id);
                self.to_resend.insert(*id);
            }
            cursor.resumed_ids = packet_ids;
        }
        if cursor.membership.is_some() && !cursor.is_held {
            self.without_credit.insert(Arc::clone(group));
        }
        if cursor.is_spent() && numbers.is_empty() {
            // The group has applied all acknowledgements, so no crash brings these IDs back.
            cursor.ids_set_aside().for_each(|id| ids.put_back(id));
            self.with_credit -= usize::from(cursor.credit.is_some());
            self.requested_reads -= usize::from(cursor.reading == Reading::Requested);
            self.due_reads.retain(|due| due != group);
            self.groups.remove(group);
            self.warned.remove(group);
        }
        self.follow_up(group);
    }

    pub(super) fn is_joining(&self) -> bool {
        self.groups.values().any(|cursor| cursor.unanswered_join.is_some())
    }

    /// While this is `true`, any packet ID may belong to a lease, so none may be assigned.
    pub(super) fn is_resuming(&self) -> bool {
        self.resuming > 0
    }

    /// Whether an earlier connection may have sent a lease with this ID, and this one has not.
    pub(super) fn may_resend(&self, id: PacketId) -> bool {
        self.is_resuming() || self.to_resend.contains(id)
    }

    /// Sets packet IDs aside for the groups that have none. `is_reserved` names the IDs that belong
    /// to the session's queue.
    pub(super) fn offer_credit(
        &mut self,
        ids: &mut PacketIds,
        receive_maximum: u16,
        is_reserved: impl Fn(PacketId) -> bool,
    ) {
        while self.resuming == 0
            && let Some(group) = self.without_credit.first()
            && let Some(cursor) = self.groups.get_mut(group)
        {
            if cursor.credit.is_none() {
                let size = credit_size(receive_maximum, self.with_credit + 1);
                cursor.credit = ids.set_block_aside(size, &is_reserved);
                self.with_credit += usize::from(cursor.credit.is_some());
            }
            let Some(block) = cursor.credit else { return };
            self.settings.link.send(group, MemberRequest::Credit(block));
            self.without_credit.pop_first();
        }
    }

    pub(super) fn set_pace(&mut self, pace: Pace) {
        if std::mem::replace(&mut self.pace, pace) == pace {
            return;
        }
        if pace != Pace::Ready {
            self.warned.extend(self.groups.keys().take(MAX_WARNED_AT_ONCE).cloned());
        }
        self.warned.retain(|group| {
            self.settings.link.send(group, MemberRequest::Pace(pace));
            pace != Pace::Ready
        });
    }

    fn warn_if_slow(&mut self, group: &Filter) {
        if self.pace != Pace::Ready
            && self.groups.contains_key(group)
            && self.warned.insert(Arc::clone(group))
        {
            self.settings.link.send(group, MemberRequest::Pace(self.pace));
        }
    }

    pub(super) fn close(mut self) {
        self.report();
        let ends_session = !self.settings.persistent;
        for (group, GroupCursor { sent_below, .. }) in self.groups {
            self.settings.link.send(&group, MemberRequest::Close { sent_below, ends_session });
        }
    }

    // === pages ===

    /// Returns the number of the next lease to take from a page with `numbers`, and whether the
    /// page was asked for. Returns `None` if the page is a repeat or follows a gap.
    pub(super) fn begin_page(
        &mut self,
        group: &Filter,
        numbers: std::ops::Range<u64>,
        end: u64,
    ) -> Option<(u64, bool)> {
        self.warn_if_slow(group);
        let cursor = self.groups.get_mut(group)?;
        cursor.end = cursor.end.max(end);
        let was_requested = cursor.reading == Reading::Requested;
        if was_requested && numbers.contains(&cursor.read_from) {
            cursor.reading = Reading::No;
            self.requested_reads -= 1;
        }
        let is_next =
            cursor.start == Start::Known && !cursor.is_held && numbers.contains(&cursor.next);
        is_next.then_some((cursor.next, was_requested))
    }

    /// The connection has taken `count` further leases, and now has all below `next`.
    pub(super) fn taken(&mut self, group: &Filter, count: usize, next: u64) {
        if let Some(cursor) = self.groups.get_mut(group) {
            cursor.unfinished += count;
            cursor.next = next;
        }
    }

    /// Plans a read if leases are missing, and asks to be forgotten if the cursor is spent.
    pub(super) fn follow_up(&mut self, group: &Filter) {
        let Some(cursor) = self.groups.get_mut(group) else { return };
        let has_all = cursor.start == Start::Known && !cursor.is_behind();
        let releases_parts = has_all && std::mem::take(&mut cursor.is_drained);
        if cursor.is_behind() && cursor.reading == Reading::No && !cursor.is_held {
            cursor.reading = Reading::Due;
            self.due_reads.push_back(Arc::clone(group));
        } else if cursor.is_spent() {
            self.join(group, None);
        }
        if releases_parts {
            self.release_parts(group);
        }
    }

    /// Asks for the missing leases while fewer than `page_bytes` are waiting. All reads together
    /// ask for less than three times that size.
    pub(super) fn read(&mut self, page_bytes: usize) {
        while self.waiting_bytes < page_bytes
            && self.requested_reads < MAX_READS
            && let Some(group) = self.due_reads.pop_front()
            && let Some(cursor) = self.groups.get_mut(&group)
        {
            cursor.reading = Reading::No;
            if cursor.is_behind() {
                cursor.reading = Reading::Requested;
                cursor.read_from = cursor.next;
                self.requested_reads += 1;
                let max_bytes = (page_bytes / self.requested_reads) as u32;
                let read = MemberRequest::Read { from: cursor.next, max_bytes };
                self.settings.link.send(&group, read);
            }
        }
    }

    // === leases ===

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub(super) fn push(&mut self, group: &Filter, mut lease: Lease) {
        lease.message = message_ref(lease.message.batch(), lease.message.index());
        self.waiting_bytes += memory(&lease);
        self.waiting.push_back((Arc::clone(group), lease));
    }

    pub(super) fn peek(&self) -> Option<&Lease> {
        self.waiting.front().map(|(_, lease)| lease)
    }

    /// The topics of the waiting leases, oldest first.
    pub(super) fn topics(&self) -> impl Iterator<Item = &str> {
        self.waiting.iter().map(|(_, lease)| lease.message.view().topic)
    }

    /// Removes the oldest waiting lease, which counts as sent from now on.
    pub(super) fn pop(&mut self) -> Option<(Filter, Lease)> {
        let (group, lease) = self.waiting.pop_front()?;
        self.waiting_bytes -= memory(&lease);
        self.streak = self.streak.saturating_add(1);
        if let Some(id) = lease.packet_id {
            self.to_resend.remove(id);
        }
        self.groups.get_mut(&group)?.sent_below = lease.number + 1;
        Some((group, lease))
    }

    pub(super) fn add_in_flight(&mut self, id: PacketId, group: Filter, number: u64) {
        self.in_flight.insert(id, (group, number));
    }

    pub(super) fn in_flight(&self, id: PacketId) -> Option<&(Filter, u64)> {
        self.in_flight.get(&id)
    }

    pub(super) fn in_flight_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Ends the exchange with this ID. Returns `false` if it does not belong to a lease.
    pub(super) fn acknowledged(&mut self, id: PacketId) -> bool {
        let Some((group, number)) = self.in_flight.remove(&id) else { return false };
        self.finish(group, number, LeaseEnd::Ack);
        true
    }

    /// The group learns of this with the next [`Self::report`].
    pub(super) fn finish(&mut self, group: Filter, number: u64, end: LeaseEnd) {
        self.unreported.entry((group, end)).or_default().push(number);
    }

    pub(super) fn report(&mut self) {
        while let Some(((group, end), numbers)) = self.unreported.pop_first() {
            if let Some(cursor) = self.groups.get_mut(&group) {
                cursor.unfinished -= numbers.len();
            }
            let request = match end {
                LeaseEnd::Ack => MemberRequest::Ack(numbers),
                LeaseEnd::Decline => MemberRequest::Decline(numbers),
            };
            self.settings.link.send(&group, request);
            self.follow_up(&group);
        }
    }
}
