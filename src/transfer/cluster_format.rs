//! The tables and queued messages in the backup of a cluster. A message contains no positions in
//! Kafka or Redis.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    Batch, GroupId, MessageRef, QueueKey, QueuedMessage, StorageError, Table, decode_row,
    encode_row,
};

/// The tables that do not belong to sessions.
pub(super) const NON_SESSION_TABLES: [Table; 5] =
    [Table::Credentials, Table::Blocked, Table::Settings, Table::Integrations, Table::Retained];

#[derive(Serialize, Deserialize)]
struct MessageFields<'a> {
    qos: u8,
    retain: bool,
    subscription_ids: Vec<u32>,
    expires_at_ms: Option<u64>,
    /// For a message of a shared group: the hash of the group's filter.
    group: Option<GroupId>,
    /// 0: the message was not sent.
    packet_id: u16,
    /// The client has sent PUBREC.
    has_pubrec: bool,
    /// A batch with one message.
    batch: &'a [u8],
}

pub(super) fn encode_queue(queue: &QueueKey) -> Bytes {
    let is_client = queue.client().is_some();
    encode_row(&(is_client, queue.is_application(), queue.name()))
}

pub(super) fn decode_queue(key: &[u8]) -> Result<QueueKey, StorageError> {
    let (is_client, is_application, name): (bool, bool, &str) = decode_row(key, "queue")?;
    Ok(match (is_client, is_application) {
        (true, _) => QueueKey::of(&ClientId::new(name), is_application),
        (false, true) => QueueKey::ApplicationGroup(name.into()),
        (false, false) => QueueKey::DeviceGroup(name.into()),
    })
}

pub(super) fn encode_message(queued: &QueuedMessage, packet_id: Option<PacketId>) -> Bytes {
    encode_row(&MessageFields {
        qos: queued.delivery.qos.bits(),
        retain: queued.delivery.retain,
        subscription_ids: queued.subscription_ids.to_vec(),
        expires_at_ms: queued.expires_at_ms,
        group: queued.group,
        packet_id: packet_id.map_or(0, PacketId::get),
        has_pubrec: queued.has_pubrec,
        batch: queued.message.detached().batch().body(),
    })
}

/// Returns the message, and its packet ID if the message may have been sent. The message's `seq` is
/// always 0, because a backup does not store sequence numbers.
pub(super) fn decode_message(
    value: &[u8],
) -> Result<(QueuedMessage, Option<PacketId>), StorageError> {
    let fields: MessageFields<'_> = decode_row(value, "queued message")?;
    let batch = Batch::parse(Bytes::copy_from_slice(fields.batch))?;
    let Some(qos) = QoS::from_bits(fields.qos).filter(|_| batch.len() == 1) else {
        return Err(StorageError::Damaged("the backup has an invalid message".into()));
    };
    let queued = QueuedMessage {
        seq: 0,
        message: MessageRef::new(Arc::new(batch), 0),
        delivery: Delivery { qos, retain: fields.retain },
        subscription_ids: fields.subscription_ids.into(),
        expires_at_ms: fields.expires_at_ms,
        group: fields.group,
        has_pubrec: fields.has_pubrec,
    };
    Ok((queued, PacketId::new(fields.packet_id)))
}
