//! A random key that all nodes share. It is generated at the first start, so every installation has
//! a different one.

use std::sync::Arc;

use parking_lot::RwLock;
use sluice_storage::{Row, StorageError, Table};

use super::credentials::credential::random;
use super::json_row::{decode, encode};

const ROW: &str = "signing-key";
/// HS512 requires a key that is at least as long as its hash.
const KEY_BYTES: usize = 64;

#[derive(Default)]
pub struct InstallationKey(RwLock<Option<Arc<[u8]>>>);

impl InstallationKey {
    /// Returns the row that stores a new key.
    pub(super) fn generate() -> Row {
        let value = Some(encode(&random::<KEY_BYTES>().as_slice()));
        Row { table: Table::Settings, key: ROW.into(), value }
    }

    /// Applies a stored row, if it is that of the key.
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        if key == ROW.as_bytes() {
            let decoded = value.map(|value| decode::<Vec<u8>>(value, "signing key")).transpose()?;
            *self.0.write() = decoded.map(Arc::from);
        }
        Ok(())
    }

    /// The key, once it is stored. SCRAM derives the fake salts of unknown users from it.
    pub fn get(&self) -> Option<Arc<[u8]>> {
        self.0.read().clone()
    }
}
