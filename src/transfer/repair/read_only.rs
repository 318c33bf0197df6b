//! Table topics and a cache that refuse every change.

use std::future::{pending, ready};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_cluster_services::{Cache, CacheMemory, SavedTables, TableTopics, TableWriter};
use sluice_storage::{BoxFuture, StorageError};

type Reply<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

/// Can be loaded once.
pub(super) struct ReadOnlyTables(pub(super) Mutex<SavedTables>);

impl TableTopics for ReadOnlyTables {
    fn load(&self) -> Reply<'_, SavedTables> {
        Box::pin(ready(Ok(std::mem::take(&mut *self.0.lock()))))
    }

    fn take_over(&self) -> Reply<'_, (Box<dyn TableWriter>, Option<Bytes>)> {
        Box::pin(pending())
    }
}

pub(super) struct ReadOnlyCache(pub(super) Arc<dyn Cache>);

fn refused() -> Reply<'static, ()> {
    Box::pin(ready(Err(StorageError::Rejected("a repair changes nothing".into()))))
}

impl Cache for ReadOnlyCache {
    fn put<'a>(&'a self, _: &'a str, _: Vec<(Bytes, Bytes)>) -> Reply<'a, ()> {
        refused()
    }

    fn remove<'a>(&'a self, _: &'a str, _: Vec<Bytes>) -> Reply<'a, ()> {
        refused()
    }

    fn get<'a>(&'a self, shelf: &'a str, keys: Vec<Bytes>) -> Reply<'a, Vec<Option<Bytes>>> {
        self.0.get(shelf, keys)
    }

    fn count<'a>(&'a self, shelf: &'a str) -> Reply<'a, u64> {
        self.0.count(shelf)
    }

    fn keys<'a>(&'a self, shelf: &'a str, cursor: u64) -> Reply<'a, (Vec<Bytes>, u64)> {
        self.0.keys(shelf, cursor)
    }

    fn memory<'a>(&'a self, shelf: &'a str) -> Reply<'a, CacheMemory> {
        self.0.memory(shelf)
    }
}
