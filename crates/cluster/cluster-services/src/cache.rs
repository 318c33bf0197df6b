//! Values that can be lost at any time.

use bytes::Bytes;
use sluice_storage::{BoxFuture, StorageError};

/// Named *shelves* of keys and values.
///
/// The cache can forget everything, return to an earlier state, or show different states to two
/// nodes. It only never invents a value. Every call has a time limit, and can take effect in part
/// although it fails. A full cache refuses only [`Self::put`].
pub trait Cache: Send + Sync {
    fn put<'a>(
        &'a self,
        shelf: &'a str,
        entries: Vec<(Bytes, Bytes)>,
    ) -> BoxFuture<'a, Result<(), StorageError>>;

    /// The values, in the order of the keys.
    fn get<'a>(
        &'a self,
        shelf: &'a str,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, StorageError>>;

    fn remove<'a>(
        &'a self,
        shelf: &'a str,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<(), StorageError>>;

    /// The number of keys on a shelf. This is cheap.
    fn count<'a>(&'a self, shelf: &'a str) -> BoxFuture<'a, Result<u64, StorageError>>;

    /// Some keys of a shelf, and the cursor for more. The first and the last cursor are 0. A key
    /// that exists throughout is returned at least once.
    fn keys<'a>(
        &'a self,
        shelf: &'a str,
        cursor: u64,
    ) -> BoxFuture<'a, Result<(Vec<Bytes>, u64), StorageError>>;

    /// The memory of the server that has this shelf.
    fn memory<'a>(&'a self, shelf: &'a str) -> BoxFuture<'a, Result<CacheMemory, StorageError>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheMemory {
    pub used_bytes: u64,
    pub max_bytes: Option<u64>,
}
