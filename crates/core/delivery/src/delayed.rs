//! Delayed messages: QoS 1 and 2 messages of a session without a durable queue. They wait in memory
//! while the client has no credit, or its connection is not writable. Messages of shared groups
//! also wait while the client's unacknowledged group messages have reached their size limit.
//! A message of any QoS waits while the topic service is asked about it, or about an earlier one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_mqtt::Delivery;
use sluice_storage::MessageRef;
use sluice_telemetry::FullQueue;
use tokio::time::Instant;

use super::Outgoing;
use super::config::DeliveryConfig;
use super::copy_notes::Age;
use super::delayed_memory::{DelayedMemory, ReservedMemory};
use super::output::Output;
use super::unacked_group_messages::{GroupCopy, ReturnedMessage, held_bytes, message_ref};

/// A connection is *stalled* if none of its delayed messages could be sent for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct DelayedMessage {
    message: MessageRef,
    delivery: Delivery,
    subscription_ids: Arc<[u32]>,
    delayed_at: Instant,
    pub(super) age: Age,
    bytes: usize,
    group: Option<GroupCopy>,
    memory: ReservedMemory,
}

impl DelayedMessage {
    /// A message from a group's backlog was stored durably, so it must not time out here.
    pub(super) fn has_timed_out(&self, ttl: Duration) -> bool {
        !self.group.is_some_and(|group| group.from_backlog) && self.delayed_at.elapsed() > ttl
    }

    pub(super) fn needs_ack(&self) -> bool {
        self.delivery.qos.is_acknowledged()
    }

    pub(super) fn is_of_group(&self) -> bool {
        self.group.is_some()
    }

    pub(super) fn outgoing(&self) -> Outgoing<'_> {
        Outgoing {
            batch: self.message.batch(),
            index: self.message.index(),
            delivery: self.delivery,
            subscription_ids: &self.subscription_ids,
            quota_charged: true,
            group: self.group,
        }
    }
}

/// The delayed messages of one connection, oldest first. [`DeliveryConfig`] limits their number
/// and total size. Allocates no memory while there are none.
#[derive(Debug, Default)]
pub(super) struct DelayedMessages(Option<Box<Waiting>>);

#[derive(Debug, Default)]
struct Waiting {
    messages: VecDeque<DelayedMessage>,
    /// How many of them have QoS 0.
    at_qos0: usize,
    bytes: usize,
    /// The part of `bytes` that is reserved in [`DelayedMemory`].
    reserved_bytes: usize,
    /// When the oldest message was last removed, or else when the first one was added.
    advanced_at: Option<Instant>,
    /// How much of [`DelayedMemory`] the other connections used at that time.
    others_used: usize,
}

/// The estimated memory that a delayed message uses in addition to its topic, properties and
/// payload.
const OVERHEAD_BYTES: usize = size_of::<DelayedMessage>() + 128;

/// Permission to delay one message.
pub(super) struct DelayPermit {
    /// The message's size with overhead. `memory` covers only the part above the high-water mark.
    bytes: usize,
    memory: ReservedMemory,
}

impl Waiting {
    fn push(&mut self, copy: &Outgoing<'_>, permit: DelayPermit) {
        let needs_ack = copy.delivery.qos.is_acknowledged();
        let message = DelayedMessage {
            message: message_ref(copy.batch, copy.index),
            delivery: copy.delivery,
            subscription_ids: Arc::from(copy.subscription_ids),
            delayed_at: Instant::now(),
            age: Age::New,
            bytes: permit.bytes,
            group: copy.group.filter(|_| needs_ack),
            memory: permit.memory,
        };
        self.add(&message);
        if self.messages.is_empty() {
            self.note_advance(&message.memory);
        }
        self.messages.push_back(message);
    }

    fn pop(&mut self) -> Option<DelayedMessage> {
        let next = self.messages.pop_front()?;
        self.note_advance(&next.memory);
        self.subtract(&next);
        Some(next)
    }

    /// Removes the newest message if it uses [`DelayedMemory`], unless it is from a group's
    /// backlog. The oldest message always stays, because sending it is what ends the stall.
    fn pop_newest_reserved(&mut self) -> Option<DelayedMessage> {
        self.messages.iter().skip(1).next_back().filter(|newest| {
            newest.memory.bytes > 0 && !newest.group.is_some_and(|group| group.from_backlog)
        })?;
        let newest = self.messages.pop_back()?;
        self.subtract(&newest);
        Some(newest)
    }

    fn add(&mut self, added: &DelayedMessage) {
        self.at_qos0 += usize::from(!added.needs_ack());
        self.bytes += added.bytes;
        self.reserved_bytes += added.memory.bytes;
    }

    fn subtract(&mut self, removed: &DelayedMessage) {
        self.at_qos0 -= usize::from(!removed.needs_ack());
        self.bytes -= removed.bytes;
        self.reserved_bytes -= removed.memory.bytes;
    }

    fn note_advance(&mut self, memory: &ReservedMemory) {
        self.advanced_at = Some(Instant::now());
        self.others_used = memory.used.load(Ordering::Acquire).saturating_sub(self.reserved_bytes);
    }

    /// Whether this connection has stood still while others have used up much of the budget. Under
    /// heavy traffic, that shows a stall long before [`STALLED_AFTER`].
    fn is_falling_behind(&self, memory: &DelayedMemory) -> bool {
        let growth = memory.used().saturating_sub(self.reserved_bytes + self.others_used);
        growth > memory.without_headroom() / 2
    }

    fn is_stalled(&self) -> bool {
        self.advanced_at.is_some_and(|at| at.elapsed() >= STALLED_AFTER)
    }
}

impl DelayedMessages {
    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |waiting| waiting.messages.len())
    }

    pub(super) fn unreserved_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |waiting| waiting.bytes - waiting.reserved_bytes)
    }

    #[inline]
    pub(super) fn has_qos0(&self) -> bool {
        self.0.as_ref().is_some_and(|waiting| waiting.at_qos0 > 0)
    }

    /// Whether a message waits that needs credit.
    pub(super) fn needs_credit(&self) -> bool {
        self.0.as_ref().is_some_and(|waiting| waiting.messages.len() > waiting.at_qos0)
    }

    pub(super) fn oldest(&self) -> Option<&DelayedMessage> {
        self.0.as_ref()?.messages.front()
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = &str> {
        let messages = self.0.iter().flat_map(|waiting| &waiting.messages);
        messages.map(|entry| entry.message.view().topic)
    }

    /// Fails if a limit on delayed messages is reached.
    pub(super) fn permit(
        &self,
        copy: &Outgoing<'_>,
        output: &Output,
        config: &DeliveryConfig,
    ) -> Result<DelayPermit, FullQueue> {
        let delayed_bytes = self.0.as_ref().map_or(0, |delayed| delayed.bytes);
        if self.len() >= config.delayed_messages {
            return Err(FullQueue::DelayedMessages);
        }
        if delayed_bytes >= config.delayed_bytes {
            return Err(FullQueue::DelayedBytes);
        }
        let bytes = held_bytes(copy.batch, copy.index) + OVERHEAD_BYTES;
        let held = output.buffered() + delayed_bytes;
        let may_burst = || {
            !output.socket_is_full()
                && output.backlog().has_room_for_bursts()
                && !self.0.as_deref().is_some_and(Waiting::is_stalled)
        };
        let to_reserve = if output.backlog().is_too_large(held) && !may_burst() {
            bytes
        } else {
            (held + bytes).saturating_sub(config.write_buffer_high_bytes).min(bytes)
        };
        let memory = &config.delayed_memory;
        let is_slow = |own: &Waiting| own.is_stalled() || own.is_falling_behind(memory);
        if to_reserve > 0 && memory.headroom_is_used() && self.0.as_deref().is_some_and(is_slow) {
            return Err(FullQueue::DelayedTotalBytes);
        }
        let memory = memory.reserve(to_reserve).ok_or(FullQueue::DelayedTotalBytes)?;
        Ok(DelayPermit { bytes, memory })
    }

    pub(super) fn push(&mut self, copy: &Outgoing<'_>, permit: DelayPermit) {
        self.0.get_or_insert_default().push(copy, permit);
    }

    pub(super) fn pop(&mut self) -> Option<DelayedMessage> {
        self.0.as_mut()?.pop()
    }

    /// Undoes [`Self::pop`].
    pub(super) fn put_back(&mut self, oldest: DelayedMessage) {
        let waiting = self.0.get_or_insert_default();
        waiting.add(&oldest);
        waiting.messages.push_front(oldest);
    }

    /// Removes the newest message of a stalled connection while the headroom is in use. A burst can
    /// fill the whole budget before it is clear which connections are stalled.
    pub(super) fn pop_for_headroom(&mut self, memory: &DelayedMemory) -> Option<DelayedMessage> {
        let waiting = self.0.as_mut().filter(|it| memory.headroom_is_used() && it.is_stalled())?;
        waiting.pop_newest_reserved()
    }

    pub(super) fn free_if_empty(&mut self) {
        self.0.take_if(|waiting| waiting.messages.is_empty());
    }

    /// The messages that must be returned to their shared groups.
    pub(super) fn group_messages(&self) -> impl Iterator<Item = ReturnedMessage> {
        let messages = self.0.iter().flat_map(|waiting| &waiting.messages);
        messages.filter_map(|entry| Some((entry.message.clone(), entry.group?.source)))
    }

    /// Visits the QoS 1 and 2 messages that are not overdue, newest first.
    pub(super) fn each_until_overdue(&mut self, mut visit: impl FnMut(&Outgoing<'_>, &mut Age)) {
        let Some(waiting) = &mut self.0 else { return };
        let newest_first = waiting.messages.iter_mut().rev().filter(|entry| entry.needs_ack());
        for entry in newest_first.take_while(|entry| entry.age != Age::Overdue) {
            let mut age = entry.age;
            visit(&entry.outgoing(), &mut age);
            entry.age = age;
        }
    }

    /// Visits all messages, and drops those that do not belong to a shared group.
    pub(super) fn keep_group_messages(&mut self, mut visit: impl FnMut(&Outgoing<'_>)) {
        let Some(waiting) = &mut self.0 else { return };
        waiting.messages.retain(|entry| {
            visit(&entry.outgoing());
            entry.group.is_some()
        });
        waiting.at_qos0 = 0;
    }
}
