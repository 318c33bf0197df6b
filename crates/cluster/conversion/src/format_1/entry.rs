//! An entry of a queue in Redis.
//!
//! ```text
//! flags u8 · expires at ms u48 · received at ms u48 · subscription IDs (count, ids) · [group u64]
//! · publisher (length, id) · message flags u8 · [expiry s u32] · topic (length, text)
//! · properties (length, bytes) · payload
//! ```
//!
//! Numbers are little endian. Lengths, counts and subscription IDs are varints, with seven bits per
//! byte.

use std::sync::Arc;

use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    BatchBuilder, Epoch, FieldReader, GroupId, Incarnation, MessageKind, MessageRef, MessageView,
    Publisher, QueuedMessage, StorageError,
};

// The bits of `flags`, which describe the delivery to the subscriber.
const PUBREC_RECEIVED: u8 = 1;
const QOS_SHIFT: u8 = 1;
const RETAIN: u8 = 1 << 3;
/// Identifies this version of the format.
const VERSION: u8 = 1 << 4;
const VERSION_MASK: u8 = 0b1101_0000;
/// The ID of a shared group follows the subscription IDs.
const HAS_GROUP: u8 = 1 << 5;

// The bits of `message flags`, which describe the PUBLISH. The lowest two are its QoS.
const MESSAGE_RETAIN: u8 = 1 << 2;
const MESSAGE_WILL: u8 = 1 << 3;
const MESSAGE_EXPIRES: u8 = 1 << 4;

const QOS_MASK: u8 = 0b11;
/// Decodes the entries that one read of a queue returns. If consecutive entries have the same
/// publisher or subscription IDs, they share one allocation.
#[derive(Debug, Default)]
pub(crate) struct EntryDecoder {
    publisher: Option<Arc<Publisher>>,
    subscription_ids: Option<Arc<[u32]>>,
}

impl EntryDecoder {
    pub(crate) fn decode(&mut self, seq: u64, raw: &[u8]) -> Result<QueuedMessage, StorageError> {
        let mut input = FieldReader::new("a queue entry in Redis", raw);
        let flags = input.u8()?;
        let qos =
            QoS::from_bits(flags >> QOS_SHIFT & QOS_MASK).ok_or_else(|| invalid_qos(&input))?;
        if flags & VERSION_MASK != VERSION {
            return Err(input.damaged("unknown version"));
        }
        let expires_at_ms = read_u48(&mut input)?;
        let received_at_ms = read_u48(&mut input)?;
        let subscription_ids = self.read_subscription_ids(&mut input)?;
        let group = if flags & HAS_GROUP != 0 { Some(GroupId::new(input.u64()?)) } else { None };
        let publisher = self.publisher(read_text(&mut input)?);
        let message_flags = input.u8()?;
        let expiry_s = if message_flags & MESSAGE_EXPIRES != 0 { Some(input.u32()?) } else { None };
        let topic = read_text(&mut input)?;
        let properties = read_bytes(&mut input)?;
        let view = MessageView {
            kind: if message_flags & MESSAGE_WILL != 0 {
                MessageKind::Will
            } else {
                MessageKind::Publish
            },
            qos: QoS::from_bits(message_flags & QOS_MASK).ok_or_else(|| invalid_qos(&input))?,
            retain: message_flags & MESSAGE_RETAIN != 0,
            packet_id: None,
            expiry_s,
            topic,
            properties,
            payload: input.rest(),
        };
        let mut builder = BatchBuilder::new(publisher, received_at_ms);
        builder.reserve(view.bytes() + 32, 1);
        builder.push(&view);
        Ok(QueuedMessage {
            seq,
            message: MessageRef::new(builder.finish(), 0),
            delivery: Delivery { qos, retain: flags & RETAIN != 0 },
            subscription_ids,
            expires_at_ms: Some(expires_at_ms),
            group,
            has_pubrec: flags & PUBREC_RECEIVED != 0,
        })
    }

    fn read_subscription_ids(
        &mut self,
        input: &mut FieldReader<'_>,
    ) -> Result<Arc<[u32]>, StorageError> {
        let count = input.varint()?;
        let mut ids = Vec::new();
        for _ in 0..count {
            ids.push(input.varint()? as u32);
        }
        match &self.subscription_ids {
            Some(same) if **same == ids[..] => Ok(Arc::clone(same)),
            Some(_) | None => Ok(Arc::clone(self.subscription_ids.insert(Arc::from(ids)))),
        }
    }

    fn publisher(&mut self, id: &str) -> Arc<Publisher> {
        let known = self.publisher.as_ref();
        if let Some(known) = known.filter(|known| known.client_id.as_str() == id) {
            return Arc::clone(known);
        }
        let publisher = Publisher {
            client_id: ClientId::new(id),
            incarnation: Incarnation::NONE,
            epoch: Epoch::NONE,
        };
        Arc::clone(self.publisher.insert(Arc::new(publisher)))
    }
}

pub(super) fn read_u48(input: &mut FieldReader<'_>) -> Result<u64, StorageError> {
    let mut bytes = [0; 8];
    bytes[..6].copy_from_slice(input.take(6)?);
    Ok(u64::from_le_bytes(bytes))
}

fn read_bytes<'a>(input: &mut FieldReader<'a>) -> Result<&'a [u8], StorageError> {
    let len = input.varint()?;
    input.take(len as usize)
}

fn read_text<'a>(input: &mut FieldReader<'a>) -> Result<&'a str, StorageError> {
    std::str::from_utf8(read_bytes(input)?).map_err(|_| input.damaged("a string is not UTF-8"))
}

fn invalid_qos(input: &FieldReader<'_>) -> StorageError {
    input.damaged("invalid QoS")
}
