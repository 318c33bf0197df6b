//! Sends the messages that shared groups have leased to a connection in a cluster
//! (docs/decisions/010). Groups push new leases. The connection keeps about a page of them in
//! memory, ignores the rest, and reads these when it has room.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use sluice_limits::QUEUE_PAGE_BYTES;
use sluice_mqtt::{PacketId, QoS, ReasonCode};
use sluice_storage::facts::CopyEvent;
use sluice_storage::{
    AppendCallback, AppendOutcome, GroupId, GroupNotice, Lease, LeaseHolder, MemberRequest,
    Membership, Pace,
};
use sluice_telemetry::{DropReason, clock, metrics};

use super::backlog_memory::UNIT_BYTES;
use super::client_acks::{pubrec_stored, send_pubrel};
use super::group_leases::{Filter, GroupLeases, GroupSettings, LeaseEnd};
use super::packet_ids::InFlight;
use super::write_state::{SendOutcome, WriteState};
use super::{DeliveryConfig, Outbox, Outgoing};

/// After this many leases in a row, other messages get half of the Receive Maximum.
const MAX_STREAK: u32 = 16;
/// How long leases leave that credit unused while the session's queue is being read.
const MAX_YIELD: Duration = Duration::from_millis(250);
/// While it takes a page that it has asked for, a connection may hold this many pages.
const MAX_WAITING_PAGES: usize = 4;
/// An APPLICATION client with more unsent messages in its queue counts as slow (SHR-4).
const MAX_APPLICATION_UNSENT: u64 = 1024;

impl Outbox {
    /// Lets the connection take leases. `resumed` lists every group in which an earlier connection
    /// may have left some. If there are any, call this before [`Self::attach_queue`].
    pub fn attach_groups(
        &self,
        settings: GroupSettings,
        resumed: &BTreeMap<Arc<str>, Option<Membership>>,
    ) {
        let mut state = self.state.lock();
        if !state.closing {
            let leases = state.leases.insert(Box::new(GroupLeases::new(settings)));
            resumed.iter().for_each(|(group, membership)| leases.resume(group, *membership));
        }
    }

    pub fn has_groups(&self) -> bool {
        self.state.lock().leases.is_some()
    }

    /// Joins and leaves groups, so that the connection has exactly these shared subscriptions.
    pub fn set_shared_subscriptions(&self, subscriptions: &BTreeMap<Arc<str>, Membership>) {
        if let Some(leases) = &mut self.state.lock().leases {
            leases.set_subscriptions(subscriptions);
        }
    }

    /// Waits until all groups know the subscriptions, or the outbox is closed. Cancel safe: yes.
    pub async fn groups_joined(&self) {
        self.wait_until(|state| state.leases.as_ref().is_none_or(|leases| !leases.is_joining()))
            .await;
    }

    /// Waits for a read of the session's queue, which must not hold up the leases for long.
    pub(super) async fn read_beside_leases<T>(&self, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        if self.has_groups() {
            if let Ok(page) = tokio::time::timeout(MAX_YIELD, &mut read).await {
                return page;
            }
            let mut state = self.state.lock();
            state.with_leases(|_, leases| leases.queue_is_slow = true);
            self.flush(state);
        }
        read.await
    }

    /// Stores the PUBRECs for the leases with these IDs. The state must not be locked.
    pub(super) fn store_lease_pubrecs(&self, ids: &[PacketId]) {
        let state = self.state.lock();
        let Some((outbox, leases)) = self.this.upgrade().zip(state.leases.as_ref()) else { return };
        let mut by_group = BTreeMap::<Filter, Vec<(PacketId, u64)>>::new();
        for id in ids {
            if let Some((group, number)) = leases.in_flight(*id) {
                by_group.entry(Arc::clone(group)).or_default().push((*id, *number));
            }
        }
        let link = Arc::clone(&leases.settings.link);
        drop(state);
        for (group, pubrecs) in by_group {
            let (ids, numbers) = pubrecs.into_iter().unzip();
            let callback = Arc::new(StoredPubrecs { outbox: Arc::clone(&outbox), ids });
            link.store(&group, MemberRequest::Received(numbers), callback, 0);
        }
    }
}

/// Sends the PUBRELs once their PUBRECs are durable (INV-1).
struct StoredPubrecs {
    outbox: Arc<Outbox>,
    ids: Vec<PacketId>,
}

impl AppendCallback for StoredPubrecs {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        self.outbox.continue_if_stored(outcome, |state| {
            self.ids.iter().for_each(|id| pubrec_stored(state, *id));
        });
    }
}

impl LeaseHolder for Outbox {
    fn notify(&self, group: &Arc<str>, notice: GroupNotice) {
        let mut state = self.state.lock();
        let is_answer = matches!(notice, GroupNotice::Joined { .. });
        state.with_leases(|state, leases| match notice {
            GroupNotice::Joined { serial, numbers, packet_ids } => {
                leases.joined(group, serial, numbers, packet_ids, &mut state.ids);
            }
            GroupNotice::Page { numbers, end, leases: page } => {
                if let Some(start) = leases.begin_page(group, numbers.clone(), end) {
                    let (count, rest) = state.take_page(leases, group, page, start, &self.config);
                    leases.taken(group, count, rest.unwrap_or(numbers.end));
                }
                leases.follow_up(group);
            }
        });
        // The session's queue may have waited for the IDs of resumed leases.
        let reservation = state.reserve_ids();
        self.flush(state);
        self.store_reservation(reservation);
        if is_answer {
            self.wake_waiters(self.state.lock());
        }
    }
}

impl WriteState {
    fn with_leases(&mut self, change: impl FnOnce(&mut Self, &mut GroupLeases)) {
        if let Some(mut leases) = self.leases.take() {
            change(self, &mut leases);
            self.leases = Some(leases);
        }
    }

    /// Sends the leases that the client can take, and makes all requests that are due.
    #[inline]
    pub(super) fn serve_groups(&mut self) {
        if self.leases.is_some() {
            self.with_leases(Self::serve);
        }
    }

    fn serve(&mut self, leases: &mut GroupLeases) {
        self.send_leases(leases);
        leases.report();
        leases.read(self.page_bytes());
        let receive_maximum = self.settings().receive_maximum;
        let queue = self.queue.as_deref();
        // The IDs of a session's queue are unknown until it is attached.
        if queue.is_some() || !leases.settings.persistent {
            let is_reserved = |id| queue.is_some_and(|queue| queue.is_reserved(id));
            leases.offer_credit(&mut self.ids, receive_maximum, is_reserved);
        }
    }

    /// Tells the groups if the client has become slow, or has caught up.
    #[inline]
    pub(super) fn report_pace(&mut self) {
        let Some(leases) = &mut self.leases else { return };
        let is_far_behind = self.queue.as_deref().is_some_and(|cursor| {
            cursor.queue.is_application() && cursor.unsent() > MAX_APPLICATION_UNSENT
        });
        leases.set_pace(match (leases.settings.skipped_when_slow, self.watermark.is_writable()) {
            (true, is_writable) if is_far_behind || !is_writable => Pace::Skipped,
            (false, false) => Pace::Slow,
            _ => Pace::Ready,
        });
    }

    /// Messages other than leases have had their turn.
    pub(super) fn end_lease_streak(&mut self) {
        if let Some(leases) = &mut self.leases {
            (leases.streak, leases.queue_is_slow) = (0, false);
        }
    }

    fn page_bytes(&self) -> usize {
        if self.backlog.budget_is_exhausted() { UNIT_BYTES } else { QUEUE_PAGE_BYTES }
    }

    /// Takes the leases from `next` on, as far as there is room. Returns how many it has taken, and
    /// the number of the first one that it has not.
    fn take_page(
        &mut self,
        leases: &mut GroupLeases,
        group: &Filter,
        page: Vec<Lease>,
        (next, was_requested): (u64, bool),
        config: &DeliveryConfig,
    ) -> (usize, Option<u64>) {
        let max_bytes = self.page_bytes() * if was_requested { MAX_WAITING_PAGES } else { 1 };
        let mut count = 0;
        for lease in page.into_iter().filter(|lease| lease.number >= next) {
            let view = lease.message.view();
            if !lease.is_resumed && !lease.has_pubrec && !self.may_receive(view.topic) {
                leases.finish(Arc::clone(group), lease.number, LeaseEnd::Decline);
            } else if view.qos == QoS::AtMostOnce {
                self.note(CopyEvent::Taken(GroupId::of(group)), &outgoing(&lease));
                self.send_or_drop(leases, &lease, config);
                leases.finish(Arc::clone(group), lease.number, LeaseEnd::Ack);
            } else if leases.waiting_bytes() < max_bytes {
                leases.push(group, lease);
                self.send_leases(leases);
            } else {
                return (count, Some(lease.number));
            }
            count += 1;
        }
        (count, None)
    }

    /// A message that was published at QoS 0 never waits.
    fn send_or_drop(&mut self, leases: &GroupLeases, lease: &Lease, config: &DeliveryConfig) {
        let copy = outgoing(lease);
        if !self.has_space_for(copy.batch, copy.index, QoS::AtMostOnce, config) {
            self.count_dropped(DropReason::ChannelNotWritable, &copy);
        } else if (leases.settings.rate_limit)(lease.message.view().bytes()) {
            self.send_now(&copy);
        } else {
            metrics::LIMITED_OUTGOING.inc();
            self.count_dropped(DropReason::RateLimits, &copy);
        }
    }

    /// Whether the oldest waiting lease could be sent now.
    pub(super) fn can_send_lease(&self, leases: &GroupLeases) -> bool {
        let Some(lease) = leases.peek() else { return false };
        let Some(id) = lease.packet_id else { return self.watermark.is_writable() };
        let queue = self.queue.as_deref();
        // Reading the queue takes time, in which leases would use up all credit again.
        let must_yield = leases.streak >= MAX_STREAK
            && !leases.queue_is_slow
            && leases.in_flight_count() >= usize::from(self.settings().receive_maximum / 2)
            && (self.delayed_count() > 0 || queue.is_some_and(|cursor| cursor.has_more()));
        let can_publish = self.watermark.is_writable()
            && self.credit.left() > 0
            && queue.is_none_or(|cursor| cursor.pause.allows_sending())
            && !must_yield;
        // If a crash has undone an acknowledgement, a queued message may have the same ID.
        (lease.has_pubrec || can_publish) && self.ids.get(id).is_none()
    }

    fn send_leases(&mut self, leases: &mut GroupLeases) {
        while self.can_send_lease(leases)
            && let Some((group, lease)) = leases.pop()
        {
            match (self.send_lease(&lease), lease.packet_id) {
                (SendOutcome::Sent, Some(id)) => leases.add_in_flight(id, group, lease.number),
                (SendOutcome::Denied, _) if !lease.is_resumed => {
                    leases.finish(group, lease.number, LeaseEnd::Decline);
                }
                (outcome, _) => {
                    self.count_unsent(outcome, &outgoing(&lease));
                    leases.finish(group, lease.number, LeaseEnd::Ack);
                }
            }
        }
    }

    fn send_lease(&mut self, lease: &Lease) -> SendOutcome {
        if let Some(id) = lease.packet_id.filter(|_| lease.has_pubrec) {
            if self.ids.insert(id, InFlight::released(0)) {
                send_pubrel(self, id, ReasonCode::Success);
            }
            return SendOutcome::Sent;
        }
        // A QoS 2 message that may have been sent is sent again even if it has expired (QOS-8).
        let is_qos2_resend = lease.is_resumed && lease.delivery.qos == QoS::ExactlyOnce;
        if !is_qos2_resend && lease.expires_at_ms.is_some_and(|at| at <= clock::expiry_ms()) {
            return SendOutcome::Expired;
        }
        let outcome = self.send(&outgoing(lease), lease.packet_id, lease.is_resumed);
        if let (SendOutcome::Sent, Some(id)) = (outcome, lease.packet_id) {
            self.add_stored_in_flight(id, 0, &outgoing(lease));
        }
        outcome
    }
}

fn outgoing(lease: &Lease) -> Outgoing<'_> {
    Outgoing {
        batch: lease.message.batch(),
        index: lease.message.index(),
        delivery: lease.delivery,
        subscription_ids: lease.subscription_id.as_slice(),
        quota_charged: true,
        group: None,
    }
}
