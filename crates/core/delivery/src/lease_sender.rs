//! Sends the leases that a connection holds, as far as its credit and its buffer allow.

use std::sync::Arc;

use sluice_limits::QUEUE_PAGE_BYTES;
use sluice_mqtt::{QoS, ReasonCode};
use sluice_storage::facts::CopyEvent;
use sluice_storage::{GroupId, GroupNotice, Lease};
use sluice_telemetry::{DropReason, metrics};

use super::backlog_memory::UNIT_BYTES;
use super::client_topics::may_receive;
use super::copy_notes::Age;
use super::encoder::SendOutcome;
use super::group_leases::{Filter, GroupLeases, LeaseEnd};
use super::packet_ids::InFlight;
use super::questions::Source;
use super::write_state::WriteState;
use super::{DeliveryConfig, Outgoing};

/// While it takes a page that it has asked for, a connection may hold this many pages.
const MAX_WAITING_PAGES: usize = 4;

/// Sends the leases that the client can take, and makes all requests that are due.
#[inline]
pub(super) fn serve_groups(state: &mut WriteState) {
    if state.leases.is_some() {
        LeaseSender::with(state, |sender| sender.serve());
    }
}

/// The leases of a connection, borrowed beside the rest of its state.
pub(super) struct LeaseSender<'a> {
    state: &'a mut WriteState,
    leases: &'a mut GroupLeases,
}

impl LeaseSender<'_> {
    /// Does nothing if the connection takes no leases.
    pub(super) fn with(state: &mut WriteState, change: impl FnOnce(&mut LeaseSender<'_>)) {
        if let Some(mut leases) = state.leases.take() {
            change(&mut LeaseSender { state, leases: &mut leases });
            state.leases = Some(leases);
        }
    }

    pub(super) fn receive(&mut self, group: &Filter, notice: GroupNotice, config: &DeliveryConfig) {
        match notice {
            GroupNotice::Joined { serial, numbers, packet_ids } => {
                self.leases.joined(group, serial, numbers, packet_ids, &mut self.state.ids);
            }
            GroupNotice::Page { numbers, end, leases: page } => {
                if let Some(start) = self.leases.begin_page(group, numbers.clone(), end) {
                    let (count, rest) = self.take_page(group, page, start, config);
                    self.leases.taken(group, count, rest.unwrap_or(numbers.end));
                }
                self.leases.follow_up(group);
            }
            GroupNotice::Spread => self.leases.join_new_parts(),
            GroupNotice::Drained { end } => self.leases.drained(group, end),
        }
    }

    fn may_receive(&self, topic: &str) -> bool {
        let (settings, client_topic) =
            (self.state.settings(), self.state.client_topics.restore(topic));
        may_receive(&settings.mount, settings.permissions.as_ref(), topic, client_topic.as_deref())
    }

    fn serve(&mut self) {
        self.send_leases();
        self.leases.report();
        let page_bytes = self.page_bytes();
        self.leases.read(page_bytes);
        let receive_maximum = self.state.settings().receive_maximum;
        let queue = self.state.queue.as_deref();
        // The IDs of a session's queue are unknown until it is attached.
        if queue.is_some() || !self.leases.settings.persistent {
            let is_reserved = |id| queue.is_some_and(|queue| queue.is_reserved(id));
            self.leases.offer_credit(&mut self.state.ids, receive_maximum, is_reserved);
        }
    }

    fn page_bytes(&self) -> usize {
        if self.state.output.backlog().budget_is_exhausted() {
            UNIT_BYTES
        } else {
            QUEUE_PAGE_BYTES
        }
    }

    /// Takes the leases from `next` on, as far as there is room. Returns how many it has taken, and
    /// the number of the first one that it has not.
    fn take_page(
        &mut self,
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
                self.leases.finish(Arc::clone(group), lease.number, LeaseEnd::Decline);
            } else if view.qos == QoS::AtMostOnce {
                self.state.note(CopyEvent::Taken(GroupId::of(group)), &outgoing(&lease));
                self.send_or_drop(&lease, config);
                self.leases.finish(Arc::clone(group), lease.number, LeaseEnd::Ack);
            } else if self.leases.waiting_bytes() < max_bytes {
                self.leases.push(group, lease);
                self.send_leases();
            } else {
                return (count, Some(lease.number));
            }
            count += 1;
        }
        (count, None)
    }

    /// A message that was published at QoS 0 waits only for the topic service.
    fn send_or_drop(&mut self, lease: &Lease, config: &DeliveryConfig) {
        let copy = outgoing(lease);
        if !self.state.has_space_for(copy.batch, copy.index, QoS::AtMostOnce, config) {
            self.state.count_dropped(DropReason::ChannelNotWritable, &copy);
        } else if (self.leases.settings.rate_limit)(lease.message.view().bytes()) {
            if self.state.holds_all_in_memory() || !self.state.send_now(&copy, Age::New) {
                self.state.hold(&copy, config);
            }
        } else {
            metrics::LIMITED_OUTGOING.inc();
            self.state.count_dropped(DropReason::RateLimits, &copy);
        }
    }

    fn send_leases(&mut self) {
        while self.state.can_send_lease(self.leases)
            && let Some(next) = self.leases.peek()
        {
            let outcome = send_lease(self.state, next);
            if outcome == SendOutcome::Undecided {
                return self.state.ask_about(Source::Leases, self.leases.topics());
            }
            let Some((group, lease)) = self.leases.pop() else { return };
            match (outcome, lease.packet_id) {
                (SendOutcome::Sent, Some(id)) => self.leases.add_in_flight(id, group, lease.number),
                // Also a resumed lease, because a crash may have undone its decline.
                (SendOutcome::Denied, _) => {
                    self.leases.finish(group, lease.number, LeaseEnd::Decline);
                }
                (outcome, _) => {
                    self.state.count_unsent(outcome, &outgoing(&lease));
                    self.leases.finish(group, lease.number, LeaseEnd::Ack);
                }
            }
        }
    }
}

fn send_lease(state: &mut WriteState, lease: &Lease) -> SendOutcome {
    let is_released = lease.has_pubrec
        || (lease.is_resumed && state.encoder.needs_release(&lease.message, lease.delivery.qos));
    if let Some(id) = lease.packet_id.filter(|_| is_released) {
        if state.ids.insert(id, InFlight::released(0)) {
            state.send_pubrel(id, ReasonCode::Success);
        }
        return SendOutcome::Sent;
    }
    // A QoS 2 message that may have been sent is sent again even if it has expired (QOS-8).
    let is_qos2_resend = lease.is_resumed && lease.delivery.qos == QoS::ExactlyOnce;
    if !is_qos2_resend && lease.message.has_expired(lease.expires_at_ms) {
        return SendOutcome::Expired;
    }
    let outcome = state.send(&outgoing(lease), lease.packet_id, lease.is_resumed);
    if let (SendOutcome::Sent, Some(id)) = (outcome, lease.packet_id) {
        state.add_stored_in_flight(id, 0, &outgoing(lease));
    }
    outcome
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
