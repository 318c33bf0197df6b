//! The encoding of table rows: a version byte, and then the fields.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::operation::StorageError;

const VERSION: u8 = 1;

/// Encodes the value of a row.
pub fn encode_row(fields: &impl Serialize) -> Bytes {
    let mut encoded = vec![VERSION];
    postcard::to_extend(fields, &mut encoded).expect("these types can be serialized to memory");
    Bytes::from(encoded)
}

/// Decodes the value of a row. `row_kind` names the row in errors.
pub fn decode_row<'a, T: Deserialize<'a>>(
    value: &'a [u8],
    row_kind: &str,
) -> Result<T, StorageError> {
    decode_leading_row(value, row_kind).map(|(row, _)| row)
}

/// Like [`decode_row`], but also returns the bytes that follow the row.
pub fn decode_leading_row<'a, T: Deserialize<'a>>(
    value: &'a [u8],
    row_kind: &str,
) -> Result<(T, &'a [u8]), StorageError> {
    match value.split_first() {
        Some((&VERSION, fields)) => postcard::take_from_bytes(fields)
            .map_err(|error| StorageError::Damaged(format!("invalid {row_kind} row: {error:?}"))),
        Some((version, _)) => {
            Err(StorageError::Damaged(format!("{row_kind} row with unknown version {version}")))
        }
        None => Err(StorageError::Damaged(format!("empty {row_kind} row"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_version_is_refused() {
        let mut value = encode_row(&1_u64).to_vec();
        value[0] = 9;
        assert!(decode_row::<u64>(&value, "test").is_err());
        assert!(decode_row::<u64>(&[], "test").is_err());
    }
}
