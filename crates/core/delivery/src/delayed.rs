//! Delayed messages: QoS 1 and 2 messages of a session without a durable queue. They wait in memory
//! while the client has no credit, or its connection is not writable. Messages of shared groups
//! also wait while the client's unacknowledged group messages have reached their size limit.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sluice_mqtt::Delivery;
use sluice_storage::MessageRef;
use sluice_telemetry::{DropReason, FullQueue, metrics};
use tokio::time::Instant;

use super::Outgoing;
use super::config::DeliveryConfig;
use super::copy_notes::Age;
use super::unacked_group_messages::{GroupCopy, ReturnedMessage, held_bytes, message_ref};
use super::write_state::WriteState;

/// A connection is *stalled* if none of its delayed messages could be sent for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// A memory budget for delayed messages, shared by all connections of a node. A connection's
/// buffered and delayed bytes are added up, and only the excess over the high-water mark counts.
#[derive(Clone, Debug)]
pub struct DelayedMemory {
    max: usize,
    /// The part of `max` that stalled connections must leave to the others.
    headroom: usize,
    used: Arc<AtomicUsize>,
}

impl DelayedMemory {
    pub fn new(max: usize) -> Self {
        Self::with_headroom(max, 0)
    }

    pub fn with_headroom(max: usize, headroom: usize) -> Self {
        Self { max, headroom, used: Arc::default() }
    }

    fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    fn headroom_is_used(&self) -> bool {
        self.headroom > 0 && self.used() + self.headroom > self.max
    }

    /// Returns `None` if the memory is used up, unless `bytes` is 0. The last reservation may
    /// exceed the maximum.
    fn reserve(&self, bytes: usize) -> Option<ReservedMemory> {
        if bytes > 0 {
            let add = |used| (used < self.max).then_some(used + bytes);
            self.used.fetch_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        }
        Some(ReservedMemory { bytes, used: Arc::clone(&self.used) })
    }
}

/// Lets [`DeliveryConfig`] derive `PartialEq`. Compares only the configured sizes.
impl PartialEq for DelayedMemory {
    fn eq(&self, other: &Self) -> bool {
        (self.max, self.headroom) == (other.max, other.headroom)
    }
}

impl Eq for DelayedMemory {}

/// Releases its bytes when it is dropped.
#[derive(Debug)]
struct ReservedMemory {
    bytes: usize,
    used: Arc<AtomicUsize>,
}

impl Drop for ReservedMemory {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[derive(Debug)]
struct DelayedMessage {
    message: MessageRef,
    delivery: Delivery,
    subscription_ids: Arc<[u32]>,
    delayed_at: Instant,
    age: Age,
    bytes: usize,
    group: Option<GroupCopy>,
    memory: ReservedMemory,
}

impl DelayedMessage {
    fn outgoing(&self) -> Outgoing<'_> {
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
/// and total size.
#[derive(Debug, Default)]
pub(super) struct DelayedMessages {
    messages: VecDeque<DelayedMessage>,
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

impl DelayedMessages {
    fn push(&mut self, copy: &Outgoing<'_>, permit: DelayPermit) {
        self.bytes += permit.bytes;
        self.reserved_bytes += permit.memory.bytes;
        if self.messages.is_empty() {
            self.note_advance(&permit.memory);
        }
        self.messages.push_back(DelayedMessage {
            message: message_ref(copy.batch, copy.index),
            delivery: copy.delivery,
            subscription_ids: Arc::from(copy.subscription_ids),
            delayed_at: Instant::now(),
            age: Age::New,
            bytes: permit.bytes,
            group: copy.group,
            memory: permit.memory,
        });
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

    fn subtract(&mut self, removed: &DelayedMessage) {
        self.bytes -= removed.bytes;
        self.reserved_bytes -= removed.memory.bytes;
    }

    pub(super) fn unreserved_bytes(&self) -> usize {
        self.bytes - self.reserved_bytes
    }

    fn note_advance(&mut self, memory: &ReservedMemory) {
        self.advanced_at = Some(Instant::now());
        self.others_used = memory.used.load(Ordering::Acquire).saturating_sub(self.reserved_bytes);
    }

    /// Whether this connection has stood still while others have used up much of the budget. Under
    /// heavy traffic, that shows a stall long before [`STALLED_AFTER`].
    fn is_falling_behind(&self, memory: &DelayedMemory) -> bool {
        let growth = memory.used().saturating_sub(self.reserved_bytes + self.others_used);
        growth > (memory.max - memory.headroom) / 2
    }

    fn is_stalled(&self) -> bool {
        self.advanced_at.is_some_and(|at| at.elapsed() >= STALLED_AFTER)
    }

    /// The messages that must be returned to their shared groups.
    pub(super) fn group_messages(&self) -> impl Iterator<Item = ReturnedMessage> {
        self.messages.iter().filter_map(|entry| Some((entry.message.clone(), entry.group?.source)))
    }

    /// Visits the messages that are not overdue, newest first.
    pub(super) fn each_until_overdue(&mut self, mut visit: impl FnMut(&Outgoing<'_>, &mut Age)) {
        for entry in self.messages.iter_mut().rev().take_while(|entry| entry.age != Age::Overdue) {
            let mut age = entry.age;
            visit(&entry.outgoing(), &mut age);
            entry.age = age;
        }
    }

    /// Visits all messages, and drops those that do not belong to a shared group.
    pub(super) fn keep_group_messages(&mut self, mut visit: impl FnMut(&Outgoing<'_>)) {
        self.messages.retain(|entry| {
            visit(&entry.outgoing());
            entry.group.is_some()
        });
    }
}

impl WriteState {
    pub(super) fn delayed_count(&self) -> usize {
        self.delayed.as_ref().map_or(0, |delayed| delayed.messages.len())
    }

    pub(super) fn can_send_delayed(&self) -> bool {
        let next = self.delayed.as_ref().and_then(|delayed| delayed.messages.front());
        next.is_some_and(|next| {
            next.group.is_none() || !self.unacked_group_messages.is_full(&self.backlog)
        }) && !self.closing
            && self.watermark.is_writable()
            && self.credit.left() > 0
            && self.ids.has_free()
    }

    /// Fails if a limit on delayed messages is reached.
    pub(super) fn delay_permit(
        &self,
        copy: &Outgoing<'_>,
        config: &DeliveryConfig,
    ) -> Result<DelayPermit, FullQueue> {
        let delayed_bytes = self.delayed.as_ref().map_or(0, |delayed| delayed.bytes);
        if self.delayed_count() >= config.delayed_messages {
            return Err(FullQueue::DelayedMessages);
        }
        if delayed_bytes >= config.delayed_bytes {
            return Err(FullQueue::DelayedBytes);
        }
        let bytes = held_bytes(copy.batch, copy.index) + OVERHEAD_BYTES;
        let held = self.watermark.buffered() + delayed_bytes;
        let may_burst = || {
            !self.socket_is_full
                && self.backlog.has_room_for_bursts()
                && !self.delayed.as_deref().is_some_and(DelayedMessages::is_stalled)
        };
        let to_reserve = if self.backlog.is_too_large(held) && !may_burst() {
            bytes
        } else {
            (held + bytes).saturating_sub(config.write_buffer_high_bytes).min(bytes)
        };
        let memory = &config.delayed_memory;
        let is_slow = |own: &DelayedMessages| own.is_stalled() || own.is_falling_behind(memory);
        if to_reserve > 0
            && memory.headroom_is_used()
            && self.delayed.as_deref().is_some_and(is_slow)
        {
            return Err(FullQueue::DelayedTotalBytes);
        }
        let memory = memory.reserve(to_reserve).ok_or(FullQueue::DelayedTotalBytes)?;
        Ok(DelayPermit { bytes, memory })
    }

    /// Drops the newest delayed messages of a stalled connection until the headroom is free. A
    /// burst can fill the whole budget before it is clear which connections are stalled.
    pub(super) fn release_headroom(&mut self, reason: DropReason, config: &DeliveryConfig) {
        while config.delayed_memory.headroom_is_used()
            && let Some(stalled) = self.delayed.as_mut().filter(|delayed| delayed.is_stalled())
            && let Some(newest) = stalled.pop_newest_reserved()
        {
            self.count_dropped(reason, &newest.outgoing());
        }
    }

    pub(super) fn delay(&mut self, copy: &Outgoing<'_>, permit: DelayPermit) {
        self.delayed.get_or_insert_default().push(copy, permit);
        self.notes.track(None, copy, Age::New);
    }

    /// Sends delayed messages as far as the client's credit and the high-water mark allow.
    pub(super) fn send_delayed(&mut self, config: &DeliveryConfig) {
        while self.can_send_delayed() {
            let Some(next) = self.delayed.as_mut().and_then(|delayed| delayed.pop()) else { break };
            let copy = next.outgoing();
            // A message from a group's backlog was stored durably, so it must not time out here.
            let from_backlog = next.group.is_some_and(|group| group.from_backlog);
            if !from_backlog && next.delayed_at.elapsed() > config.delayed_ttl {
                metrics::FLOW_DROPS_TTL.inc();
                self.count_dropped(DropReason::InflightWindowExceeded, &copy);
                continue;
            }
            self.send_with_new_id(&copy, next.age);
            self.end_lease_streak();
        }
        if self.delayed_count() == 0 {
            self.delayed = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RM-2: at most one reservation exceeds the budget, and dropping the reservations frees it.
    #[test]
    fn the_memory_budget_is_bounded_and_released() {
        let memory = DelayedMemory::new(100);
        let reserved: Vec<_> = std::iter::from_fn(|| memory.reserve(30)).collect();
        assert_eq!(reserved.len(), 4);
        assert!(
            memory.reserve(0).is_some(),
            "a message below the high-water mark does not use the budget"
        );
        drop(reserved);
        assert_eq!(memory.used.load(Ordering::Relaxed), 0);
    }
}
