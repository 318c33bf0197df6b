//! What the settings table remembers about the credentials file.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{Row, Table};

use crate::json_row::{decode, encode};

const FINGERPRINT_KEY: &[u8] = b"credentials-file";
/// Followed by the ID of a credential that has come from the file.
const ORIGIN_PREFIX: &str = "from-credentials-file/";

#[derive(Default)]
pub(crate) struct FileRows {
    fingerprint: Mutex<Option<String>>,
    ids: Mutex<HashSet<Arc<str>>>,
}

impl FileRows {
    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) {
        if key == FINGERPRINT_KEY {
            *self.fingerprint.lock() = value.and_then(|value| decode(value, "fingerprint").ok());
        } else if let Some(id) = key.strip_prefix(ORIGIN_PREFIX.as_bytes()) {
            let (id, mut ids) = (String::from_utf8_lossy(id), self.ids.lock());
            match value {
                Some(_) => ids.insert(id.into()),
                None => ids.remove(&*id),
            };
        }
    }

    pub(super) fn fingerprint(&self) -> Option<String> {
        self.fingerprint.lock().clone()
    }

    /// The credentials that have come from the file, on any node. They may have been deleted since.
    pub(super) fn ids(&self) -> HashSet<Arc<str>> {
        self.ids.lock().clone()
    }
}

pub(super) fn fingerprint_row(fingerprint: &str) -> Row {
    let (key, value) = (Bytes::from_static(FINGERPRINT_KEY), Some(encode(&fingerprint)));
    Row { table: Table::Settings, key, value }
}

pub(super) fn origin_row(id: &str, is_from_file: bool) -> Row {
    let (key, value) = (format!("{ORIGIN_PREFIX}{id}").into(), is_from_file.then(|| encode(&true)));
    Row { table: Table::Settings, key, value }
}
