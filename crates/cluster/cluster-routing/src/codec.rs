//! The encoding of records, notices and checkpoints: a version, followed by postcard.
//!
//! Postcard stores a variant as its index and a field by its place. So add variants at the end, and
//! raise the version for any other change.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_storage::{FieldReader, StorageError};

const VERSION: u8 = 1;
/// Enough for most records with one small message.
const INITIAL_CAPACITY: usize = 512;

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    bytes.push(VERSION);
    postcard::to_extend(value, &mut bytes).expect("all sequences have a known length");
    bytes.into()
}

/// `name` identifies the data in an error.
pub(crate) fn decode<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    name: &'static str,
) -> Result<T, StorageError> {
    let mut reader = FieldReader::open(name, bytes, VERSION)?;
    postcard::from_bytes(reader.rest()).map_err(|error| reader.damaged(&format!("{error:?}")))
}
