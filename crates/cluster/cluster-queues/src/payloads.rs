//! The payloads that a partition's entries refer to. A *payload* is a whole message, with its topic
//! and properties. The state has only its description; `store` has the bytes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, PacketId, QoS};
use sluice_storage::{
    BatchBuilder, Epoch, Incarnation, LogOffset, MessageKind, MessageRef, MessageView, Publisher,
};

/// Names a payload by the record of the queue log that added it. No name is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PayloadId {
    position: LogOffset,
    index: u64,
}

impl PayloadId {
    pub(crate) const fn new(position: LogOffset, index: u64) -> Self {
        Self { position, index }
    }

    pub fn position(self) -> LogOffset {
        self.position
    }

    /// Counts the payloads of one record.
    pub fn index(self) -> u64 {
        self.index
    }

    /// The key in the payload log and in the cache.
    pub(crate) fn key(self) -> Bytes {
        let key = u128::from(self.position.get()) << 64 | u128::from(self.index);
        Bytes::copy_from_slice(&key.to_be_bytes())
    }

    pub(crate) fn from_key(key: &[u8]) -> Option<Self> {
        let key = u128::from_be_bytes(key.try_into().ok()?);
        Some(Self::new(LogOffset::new((key >> 64) as u64), key as u64))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PayloadInfo {
    /// The size of topic, properties and payload.
    pub bytes: u32,
    pub received_ms: u64,
    /// The message's own expiry, or else the end of the time to live for DEVICE queues.
    pub expires_at_ms: u64,
}

impl PayloadInfo {
    pub(crate) fn new(message: &MessageRef, expires_at_ms: Option<u64>, ttl_ms: u64) -> Self {
        let received_ms = message.batch().received_at_ms();
        Self {
            bytes: message.batch().message_bytes(message.index()) as u32,
            received_ms,
            expires_at_ms: expires_at_ms.unwrap_or(received_ms.saturating_add(ttl_ms)),
        }
    }
}

/// A payload of the record that is being applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewPayload<'a> {
    pub id: PayloadId,
    pub info: PayloadInfo,
    pub message: &'a MessageRef,
}

/// What one queue has in the index.
pub(crate) struct Contents<'a> {
    pub queue: &'a str,
    pub messages: u64,
    /// 0 for an APPLICATION queue, whose messages do not count towards a quota.
    pub bytes: u64,
    /// The oldest first.
    pub entries: Box<dyn Iterator<Item = PayloadId> + 'a>,
}

/// The payloads in use, each with the number of its holders.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Payloads {
    used: BTreeMap<PayloadId, (PayloadInfo, u32)>,
    bytes: u64,
    holders: u64,
}

impl Payloads {
    /// Adds a payload with one holder.
    pub(crate) fn insert(&mut self, id: PayloadId, info: PayloadInfo) {
        self.used.insert(id, (info, 1));
        self.bytes += u64::from(info.bytes);
        self.holders += 1;
    }

    pub(crate) fn hold(&mut self, id: PayloadId) {
        debug_assert!(self.contains(id), "{id:?} is free");
        if let Some((_, holders)) = self.used.get_mut(&id) {
            *holders += 1;
            self.holders += 1;
        }
    }

    /// Returns whether this was the last holder.
    pub(crate) fn release(&mut self, id: PayloadId) -> bool {
        debug_assert!(self.contains(id), "{id:?} is free");
        let Entry::Occupied(mut entry) = self.used.entry(id) else { return false };
        self.holders -= 1;
        entry.get_mut().1 -= 1;
        let is_free = entry.get().1 == 0;
        if is_free {
            self.bytes -= u64::from(entry.remove().0.bytes);
        }
        is_free
    }

    /// Describes a payload that the caller holds.
    pub(crate) fn info(&self, id: PayloadId) -> PayloadInfo {
        self.used.get(&id).map(|(info, _)| *info).unwrap_or_default()
    }

    pub(crate) fn holders_of(&self, id: PayloadId) -> u32 {
        self.used.get(&id).map_or(0, |(_, holders)| *holders)
    }

    pub(crate) fn contains(&self, id: PayloadId) -> bool {
        self.used.contains_key(&id)
    }

    pub(crate) fn ids(&self) -> impl DoubleEndedIterator<Item = PayloadId> {
        self.used.keys().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.used.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of entries in all queues.
    pub(crate) fn copies(&self) -> u64 {
        self.holders
    }

    /// An estimate of the memory for this table and for the entries that refer to it. It allows
    /// for half-empty tree nodes and for the spare capacity of queues.
    pub(crate) fn index_bytes(&self) -> u64 {
        self.used.len() as u64 * 96 + self.holders * INDEX_BYTES_PER_COPY
    }
}

pub(crate) const INDEX_BYTES_PER_COPY: u64 = 48;

/// The size of the [`placeholder`].
pub(crate) const PLACEHOLDER_BYTES: u32 = PLACEHOLDER_TOPIC.len() as u32;
const PLACEHOLDER_TOPIC: &str = "$dropped";

/// An empty message that is never sent.
pub(crate) fn placeholder() -> MessageRef {
    let publisher = Publisher {
        client_id: ClientId::new(""),
        incarnation: Incarnation::NONE,
        epoch: Epoch::NONE,
    };
    let mut builder = BatchBuilder::new(Arc::new(publisher), 0);
    builder.push(&MessageView {
        kind: MessageKind::Publish,
        qos: QoS::ExactlyOnce,
        retain: false,
        packet_id: Some(PacketId::MIN),
        expiry_s: None,
        topic: PLACEHOLDER_TOPIC,
        properties: &[],
        payload: &[],
    });
    MessageRef::new(builder.finish(), 0)
}
