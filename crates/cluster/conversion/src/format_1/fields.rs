//! Decodes fields that have no version byte of their own.

use serde::Deserialize;
use sluice_storage::StorageError;

pub(super) fn decode<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    kind: &str,
) -> Result<T, StorageError> {
    postcard::from_bytes(bytes)
        .map_err(|error| damaged(&format!("cannot decode {kind}: {error:?}")))
}

pub(super) fn damaged(text: &str) -> StorageError {
    StorageError::Damaged(text.to_owned())
}
