//! The encoding of records, notices and checkpoints: a version, followed by postcard.
//!
//! Postcard stores a variant as its index and a field by its place. So add variants at the end, and
//! raise the version for any other change.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sluice_cluster_services::damaged;
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{Batch, MessageRef, StorageError};

const VERSION: u8 = 1;

/// Encodes a value with its version.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    put(&mut bytes, value);
    bytes
}

/// Decodes the result of [`encode`]. Also returns the bytes that follow.
pub(crate) fn decode<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), StorageError> {
    match bytes.split_first() {
        Some((&VERSION, mut rest)) => Ok((take(&mut rest)?, rest)),
        Some((version, _)) => Err(damaged(format!(
            "queue data has version {version}, but this release reads only version {VERSION}"
        ))),
        None => Err(damaged("queue data is empty")),
    }
}

/// Appends a value without a version.
pub(crate) fn put(bytes: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, bytes).expect("all sequences have a known length");
}

/// Removes a value from the start of `bytes`.
pub(crate) fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, StorageError> {
    let (value, rest) = postcard::take_from_bytes(bytes)
        .map_err(|error| damaged(format!("cannot decode queue data: {error:?}")))?;
    *bytes = rest;
    Ok(value)
}

/// The message as a batch of its own, which starts with its own version.
pub(crate) fn encode_message(message: &MessageRef) -> Bytes {
    let (batch, index) = (message.batch(), message.index());
    match batch.len() {
        1 => batch.body().clone(),
        _ => batch.encoded_parts(index..index + 1).concat().into(),
    }
}

/// Copies the bytes, so that the message does not keep a whole record in memory.
pub(crate) fn decode_message(bytes: &[u8]) -> Result<MessageRef, StorageError> {
    let batch = Batch::parse(Bytes::copy_from_slice(bytes))?;
    match batch.len() {
        1 => Ok(MessageRef::new(Arc::new(batch), 0)),
        count => Err(StorageError::Damaged(format!("a queued payload has {count} messages"))),
    }
}

/// A message inside a record.
#[derive(Clone, Debug)]
pub struct StoredMessage(pub MessageRef);

impl Serialize for StoredMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&encode_message(&self.0))
    }
}

impl<'de> Deserialize<'de> for StoredMessage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        decode_message(<&[u8]>::deserialize(deserializer)?).map(Self).map_err(D::Error::custom)
    }
}

/// For `#[serde(with)]`: a [`Delivery`] in one byte.
pub(crate) mod delivery {
    use super::{Delivery, Deserialize, Deserializer, Error, QoS, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &Delivery, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u8(value.qos.bits() << 1 | u8::from(value.retain))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Delivery, D::Error> {
        let bits = u8::deserialize(from)?;
        let qos = QoS::from_bits(bits >> 1).ok_or_else(|| D::Error::custom("invalid QoS"))?;
        Ok(Delivery { qos, retain: bits & 1 == 1 })
    }
}

/// For `#[serde(with)]`: a client ID.
pub(crate) mod client_id {
    use sluice_mqtt::ClientId;

    use super::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &ClientId, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(value.as_str())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ClientId, D::Error> {
        <&str>::deserialize(from).map(ClientId::new)
    }
}
