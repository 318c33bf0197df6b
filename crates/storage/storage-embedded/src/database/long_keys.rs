//! Stores rows whose key is too long for fjall, which panics if a key exceeds 65,535 bytes.
//!
//! Clients choose such keys: the key of a subscription contains a client ID and a topic filter, and
//! each of them can have 65,535 bytes. These rows are stored in [`Space::Meta`] under a hash of
//! their key, and a backup copies them like any other record of that space.
//!
//! ```text
//! key:    "long/" · name of the row's keyspace · "/" · SHA-256 of the row's key
//! record: version u8 · key length u32 · key · value
//! ```

use bytes::BufMut;
use sha2::{Digest, Sha256};
use sluice_storage::StorageError;
use sluice_storage_io::{Space, Write};

use super::keyspaces::{KEYSPACES, keyspace_name};
use crate::format::{new_record, open_record};

pub(crate) fn is_long(key: &[u8]) -> bool {
    key.len() > usize::from(u16::MAX)
}

/// Whether a space can have long keys.
pub(crate) fn can_occur_in(space: Space) -> bool {
    matches!(space, Space::Queues | Space::Table(_))
}

/// The start of all hashed keys of a space.
pub(crate) fn prefix(space: Space) -> Vec<u8> {
    format!("long/{}/", keyspace_name(space)).into_bytes()
}

/// If this key of [`Space::Meta`] is a hashed one, returns the space of its row.
pub(crate) fn space_of(key: &[u8]) -> Option<Space> {
    KEYSPACES.into_iter().map(|(space, _)| space).find(|space| key.starts_with(&prefix(*space)))
}

/// The hash is cryptographic, so that a client cannot overwrite the row of another client.
pub(crate) fn hashed_key(space: Space, key: &[u8]) -> Vec<u8> {
    let mut out = prefix(space);
    out.extend_from_slice(&Sha256::digest(key));
    out
}

/// Redirects a write with a long key to its hashed key. Other writes stay unchanged.
pub(crate) fn redirect(write: Write) -> Write {
    if !is_long(&write.key) {
        return write;
    }
    let Write { space, key, value } = write;
    let value = value.map(|value| record(&key, &value));
    Write { space: Space::Meta, key: hashed_key(space, &key), value }
}

fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = new_record(5 + key.len() + value.len());
    out.put_u32_le(key.len() as u32);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    out
}

/// Returns the row's key and value.
pub(crate) fn read_record(bytes: &[u8]) -> Result<(&[u8], &[u8]), StorageError> {
    let mut reader = open_record("row with a long key", bytes)?;
    let key_len = reader.u32()?;
    Ok((reader.take(key_len as usize)?, reader.rest()))
}
