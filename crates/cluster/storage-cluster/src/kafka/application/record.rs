//! The format of a single message in an application log. Integrations use [packs](super::pack).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{
    Batch, GroupId, MessageRef, QueueEntry, QueuedMessage, SourceId, StorageError,
};

use crate::kafka::format::{damaged, decode_state, encode_state_with_capacity};

/// A flag in the QoS byte: the record ends with the ID of a shared group (u64, little endian).
const HAS_GROUP: u8 = 0x80;
/// Enough for the fields of a typical record, without its message.
const ESTIMATED_HEADER_BYTES: usize = 64;

#[derive(Serialize, Deserialize)]
struct StoredMessage<'a> {
    source: SourceId,
    /// May include the [`HAS_GROUP`] flag.
    qos: u8,
    retain: bool,
    subscription_ids: Vec<u32>,
    expires_at_ms: Option<u64>,
    /// A batch with one message.
    #[serde(serialize_with = "serialize_bytes")]
    batch: &'a [u8],
}

/// Copies the slice as a whole. By default, Serde would write the same output byte by byte.
fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub(super) fn encode(entry: &QueueEntry) -> Vec<u8> {
    let message = entry.message.detached();
    let group_flag = if entry.group.is_some() { HAS_GROUP } else { 0 };
    let stored = StoredMessage {
        source: entry.source,
        qos: entry.delivery.qos.bits() | group_flag,
        retain: entry.delivery.retain,
        subscription_ids: entry.subscription_ids.to_vec(),
        expires_at_ms: entry.expires_at_ms,
        batch: message.batch().body(),
    };
    let mut record =
        encode_state_with_capacity(&stored, ESTIMATED_HEADER_BYTES + stored.batch.len());
    if let Some(group) = entry.group {
        record.extend_from_slice(&group.get().to_le_bytes());
    }
    record
}

/// Returns the [`SourceId`], by which readers detect duplicates, and the message.
pub(super) fn decode(seq: u64, payload: &[u8]) -> Result<(SourceId, QueuedMessage), StorageError> {
    let stored: StoredMessage<'_> = decode_state(payload)?;
    let group = match (stored.qos & HAS_GROUP, payload.last_chunk::<8>()) {
        (HAS_GROUP, Some(group)) => Some(GroupId::new(u64::from_le_bytes(*group))),
        _ => None,
    };
    let qos = QoS::from_bits(stored.qos & !HAS_GROUP)
        .ok_or_else(|| damaged("a stored message has no valid QoS"))?;
    let batch = Batch::parse(Bytes::copy_from_slice(stored.batch))?;
    if batch.len() != 1 {
        return Err(damaged("a stored batch does not contain exactly one message"));
    }
    let message = QueuedMessage {
        seq,
        message: MessageRef::new(Arc::new(batch), 0),
        delivery: Delivery { qos, retain: stored.retain },
        subscription_ids: Arc::from(stored.subscription_ids),
        expires_at_ms: stored.expires_at_ms,
        group,
        has_pubrec: false,
    };
    Ok((stored.source, message))
}

#[cfg(test)]
mod tests {
    use sluice_storage::{LogIncarnation, LogOffset, Position};
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    /// STO-14: records that earlier releases have written must remain readable.
    #[test]
    fn the_stored_form_does_not_change() {
        let batch = batch_of("publisher", &[&"x".repeat(200)], None);
        let position = Position { partition: 0, offset: LogOffset::new(2) };
        let entry = QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(9), position, index: 3 },
            message: MessageRef::new(Arc::clone(&batch), 0),
            delivery: Delivery { qos: QoS::ExactlyOnce, retain: true },
            subscription_ids: Arc::from([7]),
            expires_at_ms: None,
            group: Some(GroupId::new(5)),
        };
        let body = batch.body();
        // The length of the batch, as a varint of two bytes.
        let length = [body.len() as u8 | 0x80, (body.len() >> 7) as u8];
        // Version, source (four numbers), QoS with `HAS_GROUP`, retain, one subscription ID (count
        // and value), no expiry.
        let fields = [1, 9, 0, 2, 3, 0x82, 1, 1, 7, 0];
        let stored = [&fields[..], &length, body, &5_u64.to_le_bytes()].concat();
        assert_eq!(encode(&entry), stored);

        let (source, decoded) = decode(1, &stored).expect("decodes");
        assert_eq!((source, decoded.group), (entry.source, entry.group));
        assert_eq!(decoded.message.view(), entry.message.view());
    }
}
