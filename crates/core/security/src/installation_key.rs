//! A random key that all nodes share. It is generated at the first start, so every installation has
//! a different one.
//!
//! Its first part lasts as long as the data, and is in backups. A cluster appends a second part
//! before it signs tokens with the key, and leaves that part out of backups. Both are in one row,
//! so that nodes of releases up to 0.3.0, which sign with the whole row, accept the same tokens.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use sluice_storage::{Row, StorageError, Table};

use super::credentials::credential::random;
use super::json_row::{decode, encode};

const ROW: &str = "signing-key";
/// HS512 requires a key that is at least as long as its hash.
const PART_BYTES: usize = 64;

#[derive(Default)]
pub struct InstallationKey(RwLock<Option<Arc<[u8]>>>);

fn row(key: &[u8]) -> Row {
    Row { table: Table::Settings, key: ROW.into(), value: Some(encode(&key)) }
}

fn parse(value: &[u8]) -> Result<Vec<u8>, StorageError> {
    decode(value, "signing key")
}

fn first_part(key: &[u8]) -> &[u8] {
    key.get(..PART_BYTES).unwrap_or(key)
}

impl InstallationKey {
    /// Returns the row that stores a new key.
    pub(super) fn generate() -> Row {
        row(&random::<PART_BYTES>())
    }

    /// Returns the row that appends the second part, if that is missing.
    pub fn completion(&self) -> Option<Row> {
        let first = self.get().filter(|_| self.for_signing().is_none())?;
        Some(row(&[&*first, &random::<PART_BYTES>()].concat()))
    }

    /// If this is the row of the key, returns the value that a backup gets instead.
    pub fn for_backup(
        table: Table,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        if table != Table::Settings || key != ROW.as_bytes() {
            return Ok(None);
        }
        Ok(row(first_part(&parse(value)?)).value)
    }

    /// Applies a stored row, if it is that of the key.
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        if key == ROW.as_bytes() {
            *self.0.write() = value.map(parse).transpose()?.map(Arc::from);
        }
        Ok(())
    }

    /// The first part, once it is stored. SCRAM derives the fake salts of unknown users from it. If
    /// those changed while the real ones stay, they would show which users exist.
    pub fn get(&self) -> Option<Arc<[u8]>> {
        self.0.read().as_deref().map(|key| first_part(key).into())
    }

    /// The whole key, once it has its second part.
    pub fn for_signing(&self) -> Option<Arc<[u8]>> {
        self.0.read().clone().filter(|key| key.len() > PART_BYTES)
    }
}
