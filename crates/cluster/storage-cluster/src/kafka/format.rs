//! The format of records in the table topics and the state topic.
//!
//! ```text
//! header `sluice`: version u8 · kind u8 · writer u64 · number u64, little endian
//!
//! kind      payload                                     number
//! TableRow  version u8 · value; no payload if deleted   the row's position
//! State     version u8 · fields                         0
//! ```
//!
//! The other kinds up to 9 were log records of data format 1, and must not be used again.

use bytes::Bytes;
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use serde::{Deserialize, Serialize};
use sluice_storage::{RunId, StorageError};

/// The whole header of a record in the control log. That topic may also contain records of data
/// format 1, or of TBMQ. Releases that read only format 1 stop at this header.
pub(super) const CONTROL_HEADER: &[u8] = &[2];

/// The version byte of all formats in this module. Records of another version are rejected.
const VERSION: u8 = 1;
pub(super) const HEADER_NAME: &str = "sluice";
const HEADER_BYTES: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    /// A row in its table's topic.
    TableRow = 4,
    /// A record of the state topic.
    State = 5,
}

/// The header of every record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: RecordKind,
    /// In data format 1, the random ID of the run that wrote the record. Otherwise, zero.
    pub(super) writer: RunId,
    /// Depends on `kind` (see the module comment).
    pub(super) number: u64,
}

impl RecordHeader {
    pub(super) fn new(kind: RecordKind, number: u64) -> Self {
        Self { kind, writer: RunId::new(0), number }
    }

    pub(super) fn is_format_1(self) -> bool {
        self.writer.get() != 0
    }

    pub(super) fn to_headers(self) -> OwnedHeaders {
        let mut bytes = [0_u8; HEADER_BYTES];
        bytes[0] = VERSION;
        bytes[1] = self.kind as u8;
        bytes[2..10].copy_from_slice(&self.writer.get().to_le_bytes());
        bytes[10..].copy_from_slice(&self.number.to_le_bytes());
        let header = Header { key: HEADER_NAME, value: Some(&bytes) };
        OwnedHeaders::new_with_capacity(1).insert(header)
    }

    /// Returns `None` if another program wrote the record, or it has the [`CONTROL_HEADER`].
    pub(super) fn of<M: Message>(message: &M) -> Result<Option<Self>, StorageError> {
        let Some(headers) = message.headers() else { return Ok(None) };
        let header = headers.iter().find(|header| header.key == HEADER_NAME);
        let Some(value) = header.and_then(|header| header.value) else { return Ok(None) };
        (value != CONTROL_HEADER).then(|| Self::decode(value)).transpose()
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let bytes: &[u8; HEADER_BYTES] =
            value.try_into().map_err(|_| damaged("a record header has the wrong size"))?;
        if bytes[0] != VERSION {
            return Err(damaged(&format!("a record has unknown version {}", bytes[0])));
        }
        let kind = match bytes[1] {
            4 => RecordKind::TableRow,
            5 => RecordKind::State,
            other => return Err(damaged(&format!("a record has unknown kind {other}"))),
        };
        let u64_at = |index: usize| {
            let mut eight = [0_u8; 8];
            eight.copy_from_slice(&bytes[index..index + 8]);
            u64::from_le_bytes(eight)
        };
        Ok(Self { kind, writer: RunId::new(u64_at(2)), number: u64_at(10) })
    }
}

/// Encodes a row's value for its table's topic. Deleted rows have no payload there.
pub(super) fn encode_value(value: &[u8]) -> Vec<u8> {
    let mut payload = Vec::with_capacity(1 + value.len());
    payload.push(VERSION);
    payload.extend_from_slice(value);
    payload
}

pub(super) fn decode_value(payload: &[u8]) -> Result<Bytes, StorageError> {
    match payload.split_first() {
        Some((&VERSION, value)) => Ok(Bytes::copy_from_slice(value)),
        _ => Err(damaged("a row has an unknown version")),
    }
}

/// Encodes a version byte and the fields. The state topic and the application logs use this.
pub(super) fn encode_state<T: Serialize>(state: &T) -> Vec<u8> {
    encode_state_with_capacity(state, 0)
}

/// Like [`encode_state`], for callers that know the approximate size of the result.
pub(super) fn encode_state_with_capacity<T: Serialize>(state: &T, capacity: usize) -> Vec<u8> {
    let mut payload = Vec::with_capacity(capacity);
    payload.push(VERSION);
    postcard::to_extend(state, &mut payload)
        .expect("serializing plain data into a `Vec` cannot fail");
    payload
}

pub(super) fn decode_state<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<T, StorageError> {
    match payload.split_first() {
        Some((&VERSION, fields)) => decode(fields, "a state record"),
        _ => Err(damaged("a state record has an unknown version")),
    }
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], kind: &str) -> Result<T, StorageError> {
    postcard::from_bytes(bytes)
        .map_err(|error| damaged(&format!("cannot decode {kind}: {error:?}")))
}

pub(super) fn damaged(text: &str) -> StorageError {
    sluice_cluster_services::damaged(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_versions_and_kinds_are_rejected() {
        let header =
            RecordHeader { kind: RecordKind::TableRow, writer: RunId::new(1), number: u64::MAX };
        let headers = header.to_headers();
        let bytes = headers.get(0).value.expect("has a value").to_vec();
        assert_eq!(RecordHeader::decode(&bytes).expect("decodes"), header);
        // Byte 0 is the version, and byte 1 the kind.
        for (offset, value) in [(0, 2), (0, 0), (1, 0), (1, 10)] {
            let mut other = bytes.clone();
            other[offset] = value;
            assert!(RecordHeader::decode(&other).is_err());
        }
        assert!(RecordHeader::decode(&bytes[1..]).is_err());
        assert!(decode_value(&[9, 9]).is_err() && decode_value(&[]).is_err());
    }
}
