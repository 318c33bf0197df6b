//! What a group knows about a message without loading it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{Delivery, PacketId, QoS};
use sluice_storage::{MemberId, MessageRef};
use xxhash_rust::xxh3::xxh3_64;

use crate::effects::Size;
use crate::payloads::PayloadId;

/// A [`Delivery`] in one byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Flags(u8);

impl Flags {
    const RETAIN: u8 = 0b100;

    pub(super) fn new(Delivery { qos, retain }: Delivery) -> Self {
        Self(qos.bits() | if retain { Self::RETAIN } else { 0 })
    }

    pub(super) fn get(self) -> Delivery {
        let qos = QoS::from_bits(self.0 & !Self::RETAIN).unwrap_or(QoS::AtLeastOnce);
        Delivery { qos, retain: self.0 & Self::RETAIN != 0 }
    }
}

/// A message of a group. It holds one reference to its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupEntry {
    pub(super) payload: PayloadId,
    pub(super) bytes: u32,
    /// `u64::MAX` if the message never expires.
    pub(super) expires_at_ms: u64,
    pub(super) topic_hash: u32,
    pub(super) publisher_hash: u32,
    pub(super) published: Flags,
}

impl GroupEntry {
    pub fn new(payload: PayloadId, message: &MessageRef, expires_at_ms: Option<u64>) -> Self {
        let view = message.view();
        let publisher = message.batch().publisher().client_id.as_str();
        Self {
            payload,
            bytes: (message.batch().message_bytes(message.index()) + publisher.len()) as u32,
            expires_at_ms: expires_at_ms.unwrap_or(u64::MAX),
            topic_hash: xxh3_64(view.topic.as_bytes()) as u32,
            publisher_hash: xxh3_64(publisher.as_bytes()) as u32,
            published: Flags::new(Delivery { qos: view.qos, retain: view.retain }),
        }
    }

    pub fn payload(&self) -> PayloadId {
        self.payload
    }

    pub fn expires_at_ms(&self) -> Option<u64> {
        (self.expires_at_ms != u64::MAX).then_some(self.expires_at_ms)
    }

    /// A message that was published at QoS 0 goes to a member at once, or is dropped.
    pub(super) fn may_wait(&self) -> bool {
        self.published.get().qos.is_acknowledged()
    }
}

/// The member to which a message may have been sent, for backups and conversions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub member: MemberId,
    pub packet_id: PacketId,
    pub delivery: Delivery,
    pub subscription_id: Option<u32>,
    pub has_pubrec: bool,
}

impl Size {
    pub(super) fn add(&mut self, entry: &GroupEntry) {
        self.messages += 1;
        self.bytes += u64::from(entry.bytes);
    }

    pub(super) fn remove(&mut self, entry: &GroupEntry) {
        self.messages -= 1;
        self.bytes -= u64::from(entry.bytes);
    }

    pub(super) fn plus(self, other: Self) -> Self {
        let messages = self.messages.saturating_add(other.messages);
        Self { messages, bytes: self.bytes.saturating_add(other.bytes) }
    }

    pub(super) fn times(self, factor: u64) -> Self {
        let messages = self.messages.saturating_mul(factor);
        Self { messages, bytes: self.bytes.saturating_mul(factor) }
    }

    pub(super) fn is_below(self, limit: Self) -> bool {
        self.messages < limit.messages && self.bytes < limit.bytes
    }
}

/// Entries by their sequence numbers in the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entries {
    by_seq: BTreeMap<u64, GroupEntry>,
    size: Size,
}

impl Entries {
    pub(super) fn size(&self) -> Size {
        self.size
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_seq.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, GroupEntry)> {
        self.by_seq.iter().map(|(seq, entry)| (*seq, *entry))
    }

    pub(super) fn first(&self) -> Option<(u64, GroupEntry)> {
        self.iter().next()
    }

    pub(super) fn insert(&mut self, seq: u64, entry: GroupEntry) {
        self.size.add(&entry);
        self.by_seq.insert(seq, entry);
    }

    pub(super) fn pop_first(&mut self) -> Option<(u64, GroupEntry)> {
        self.by_seq.pop_first().inspect(|(_, entry)| self.size.remove(entry))
    }

    /// Moves the entries that meet the condition to `other`.
    pub(super) fn move_to(
        &mut self,
        other: &mut Self,
        mut condition: impl FnMut(&GroupEntry) -> bool,
    ) {
        self.by_seq.retain(|seq, entry| {
            let moves = condition(entry);
            if moves {
                self.size.remove(entry);
                other.insert(*seq, *entry);
            }
            !moves
        });
    }
}
