//! The format of rows that contain JSON.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_storage::StorageError;

const VERSION: u8 = 1;

/// Encodes the value of a row: a version byte, then JSON.
pub fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    // Serializing these types to memory cannot fail.
    bytes.extend(serde_json::to_vec(value).unwrap_or_default());
    Bytes::from(bytes)
}

pub fn decode<'a, T: Deserialize<'a>>(value: &'a [u8], row_kind: &str) -> Result<T, StorageError> {
    match value.split_first() {
        Some((&VERSION, json)) => serde_json::from_slice(json)
            .map_err(|error| StorageError::Damaged(format!("invalid {row_kind} row: {error}"))),
        Some((version, _)) => {
            Err(StorageError::Damaged(format!("{row_kind} row with unknown version {version}")))
        }
        None => Err(StorageError::Damaged(format!("empty {row_kind} row"))),
    }
}
