//! Messages of shared groups that were sent to a client without a queue and are not acknowledged
//! yet. When the connection ends, they go back to their groups (SHR-5).

use std::collections::HashMap;
use std::sync::Arc;

use sluice_mqtt::{PacketId, QoS};
use sluice_storage::{Batch, DecisionKey, MessageRef};

use super::Outgoing;
use super::backlog_memory::BacklogShare;

/// Once a connection's unacknowledged messages have this size, further QoS 1 and 2 messages of
/// shared groups wait as if the client had no credit. The last message may exceed the limit, so a
/// message of any size can be sent.
const MAX_BYTES: usize = 32 << 20;
/// The limit while half of the backlog budget is used. Otherwise, one member that does not
/// acknowledge could exhaust the budget for all clients.
const REDUCED_MAX_BYTES: usize = 1 << 20;

/// Marks a copy of a message (see [`Outgoing`]) as belonging to a shared group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupCopy {
    /// Identifies the group, and the original message's location in the log.
    pub source: DecisionKey,
    /// The message comes from the group's backlog. If the outbox cannot accept a QoS 1 or 2
    /// copy, the message goes back to the backlog instead of being dropped.
    pub from_backlog: bool,
}

/// A message that goes back to its shared group, and its [`GroupCopy::source`].
pub type ReturnedMessage = (MessageRef, DecisionKey);

/// Limited by Receive Maximum and [`MAX_BYTES`]. Allocates no memory while it is empty.
#[derive(Debug, Default)]
pub(super) struct UnackedGroupMessages(Option<Box<Unacked>>);

#[derive(Debug, Default)]
struct Unacked {
    /// Each message with its position in the send order: clients may acknowledge in any order.
    by_id: HashMap<PacketId, (u64, ReturnedMessage), ahash::RandomState>,
    next_position: u64,
    /// The sum of [`held_bytes`] for all messages.
    bytes: usize,
}

impl UnackedGroupMessages {
    /// Remembers a copy if it belongs to a group. QoS 2 copies are not tracked: once their delivery
    /// has begun, they must not be sent to another member (MQTT 5 section 4.8.2).
    pub(super) fn sent(&mut self, id: PacketId, copy: &Outgoing<'_>) {
        let Some(group) = copy.group.filter(|_| copy.delivery.qos == QoS::AtLeastOnce) else {
            return;
        };
        let message = message_ref(copy.batch, copy.index);
        let unacked = self.0.get_or_insert_default();
        unacked.by_id.insert(id, (unacked.next_position, (message, group.source)));
        unacked.next_position += 1;
        unacked.bytes += held_bytes(copy.batch, copy.index);
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |unacked| unacked.bytes)
    }

    pub(super) fn is_full(&self, backlog: &BacklogShare) -> bool {
        let bytes = self.bytes();
        bytes >= MAX_BYTES
            || (bytes >= REDUCED_MAX_BYTES && backlog.half_is_used())
            || backlog.is_too_large(bytes)
    }

    pub(super) fn acknowledged(&mut self, id: PacketId) {
        let Some(unacked) = &mut self.0 else { return };
        let Some((_, (message, _))) = unacked.by_id.remove(&id) else { return };
        unacked.bytes -= held_bytes(message.batch(), message.index());
        if unacked.by_id.is_empty() {
            self.0 = None;
        }
    }

    /// All messages, in the order in which they were sent.
    pub(super) fn iter(&self) -> impl Iterator<Item = &ReturnedMessage> {
        let unacked = self.0.iter().flat_map(|unacked| unacked.by_id.values());
        let mut messages: Vec<&(u64, ReturnedMessage)> = unacked.collect();
        messages.sort_unstable_by_key(|(position, _)| *position);
        messages.into_iter().map(|(_, message)| message)
    }
}

/// The memory held by a message from [`message_ref`]. Each such message may have its own copy of
/// the publisher's client ID.
pub(super) fn held_bytes(batch: &Batch, index: usize) -> usize {
    batch.message_bytes(index) + batch.publisher().client_id.as_str().len()
}

/// Whether a reference to this message keeps much more memory alive than the budgets count for it.
/// A reference keeps its whole batch in memory.
pub(super) fn pins_other_messages(batch: &Batch, index: usize) -> bool {
    batch.len() > 1 && batch.body().len() > held_bytes(batch, index) * 3 / 2
}

/// Returns a reference that can be held for a long time. Copies the message if necessary.
pub(super) fn message_ref(batch: &Arc<Batch>, index: usize) -> MessageRef {
    let message = MessageRef::new(Arc::clone(batch), index);
    if pins_other_messages(batch, index) { message.detached() } else { message }
}
