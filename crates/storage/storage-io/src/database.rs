//! The database in which checkpoints save the tables and queues: an ordered key-value store with
//! atomic batches. The broker uses fjall for it. Simulations keep it in memory, where a crash can
//! discard batches that were not synced.

use std::fmt;

use sluice_storage::{StorageError, Table};

/// A separate key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Space {
    /// The record that describes the last checkpoint. If a key in another space is too long for
    /// fjall, its row is also stored here.
    Meta,
    /// The metadata of each queue, by queue key.
    Queues,
    /// Queue entries, packed into *chunks* of consecutive entries. The key consists of a number
    /// that identifies the queue, and the sequence number of the chunk's first entry.
    Entries,
    /// Messages that queues still need, copied here before their log segment was removed. The key
    /// is their offset in the log.
    Relocated,
    Table(Table),
}

#[derive(Debug)]
pub struct Write {
    pub space: Space,
    pub key: Vec<u8>,
    /// `None` deletes the key.
    pub value: Option<Vec<u8>>,
}

/// Changes that are applied atomically.
#[derive(Debug, Default)]
pub struct WriteBatch {
    pub list: Vec<Write>,
    bytes: usize,
}

impl WriteBatch {
    pub fn put(&mut self, space: Space, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += key.len() + value.len();
        self.list.push(Write { space, key, value: Some(value) });
    }

    pub fn delete(&mut self, space: Space, key: Vec<u8>) {
        self.bytes += key.len();
        self.list.push(Write { space, key, value: None });
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The total size of the keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A callback that receives a key and its value, and returns whether the scan should continue.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool, StorageError>;

/// The key-value pairs of one space, in order of their keys.
pub type Rows = Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), StorageError>> + Send>;

pub trait Database: Send + Sync + fmt::Debug {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Visits the keys in `from..to` in order. An empty `to` means no upper limit. Keys longer than
    /// 65,535 bytes may come last, in any order. A space that can contain such keys must therefore
    /// be read in one scan, not in pages.
    ///
    /// # Panics
    ///
    /// May panic if `from` or `to` is longer than 65,535 bytes.
    fn scan(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StorageError>;

    /// The current contents of all spaces. Later changes, including `delete_range`, do not affect
    /// the snapshot.
    fn snapshot(&self) -> Result<Vec<(Space, Rows)>, StorageError>;

    /// Applies all changes or none. They are durable after the next `sync`.
    fn commit(&self, changes: WriteBatch) -> Result<(), StorageError>;

    fn sync(&self) -> Result<(), StorageError>;

    /// Deletes the keys in `from..to`, but may leave some of them. This needs no free space. A crash
    /// does not roll the deletion back, so recovery must not depend on these keys.
    fn delete_range(&self, space: Space, from: &[u8], to: &[u8]) -> Result<(), StorageError>;

    /// Approximate size on disk.
    fn bytes(&self, space: Space) -> u64;

    /// If recent changes take more than `max_bytes` in the journal or in memory, tries to move them
    /// to their final files. This also frees the files that `compact` and `delete_range` have left.
    fn trim_journal(&self, _max_bytes: u64) -> Result<(), StorageError> {
        Ok(())
    }

    /// Rewrites a space without its deleted and replaced rows. Needs room for the remaining ones.
    fn compact(&self, _space: Space) -> Result<(), StorageError> {
        Ok(())
    }

    /// Makes the database usable again if a write has failed, and otherwise does nothing. After a
    /// failed write, reads may return `Unavailable` until this call or the next write. If committed
    /// changes were lost, this call always fails.
    fn reopen_if_failed(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Called before a clean shutdown, to make the next start faster.
    fn flush(&self) {}

    /// Closes the database. Later calls return `Unavailable`.
    fn close(&self);
}
