//! Keeps the payloads of one partition in a file, so that only their index needs memory.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;

use sluice_storage::{MessageRef, StorageError};

use crate::codec::decode_message;
use crate::payloads::PayloadId;

pub(super) struct Spool<'a> {
    file: &'a dyn FileExt,
    end: u64,
    /// The offset and the length of each payload.
    index: BTreeMap<PayloadId, (u64, usize)>,
}

impl<'a> Spool<'a> {
    /// Overwrites the file.
    pub(super) fn new(file: &'a dyn FileExt) -> Self {
        Self { file, end: 0, index: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    pub(super) fn contains(&self, id: PayloadId) -> bool {
        self.index.contains_key(&id)
    }

    pub(super) fn insert(&mut self, id: PayloadId, encoded: &[u8]) -> Result<(), StorageError> {
        self.file.write_all_at(encoded, self.end).map_err(failed)?;
        self.index.insert(id, (self.end, encoded.len()));
        self.end += encoded.len() as u64;
        Ok(())
    }

    pub(super) fn remove(&mut self, id: PayloadId) {
        self.index.remove(&id);
    }

    pub(super) fn get(&self, id: PayloadId) -> Result<Option<MessageRef>, StorageError> {
        let Some(&(offset, length)) = self.index.get(&id) else { return Ok(None) };
        let mut encoded = vec![0; length];
        self.file.read_exact_at(&mut encoded, offset).map_err(failed)?;
        decode_message(&encoded).map(Some)
    }
}

fn failed(error: io::Error) -> StorageError {
    StorageError::Unavailable(format!("cannot use a temporary file: {error}"))
}
