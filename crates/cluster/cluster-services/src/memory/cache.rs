//! The cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{BoxFuture, StorageError};

use super::link::{Link, Traffic};
use crate::cache::{Cache, CacheMemory};

type Shelf = BTreeMap<Bytes, Bytes>;
type Reply<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

#[derive(Default)]
pub(super) struct CacheServer {
    shelves: BTreeMap<String, Shelf>,
    saved: BTreeMap<String, Shelf>,
    max_bytes: Option<u64>,
}

impl CacheServer {
    pub(super) fn save(&mut self) {
        self.saved = self.shelves.clone();
    }

    pub(super) fn roll_back(&mut self) {
        self.shelves = self.saved.clone();
    }

    pub(super) fn empty(&mut self) {
        self.shelves.clear();
    }

    pub(super) fn limit(&mut self, max_bytes: Option<u64>) {
        self.max_bytes = max_bytes;
    }

    pub(super) fn memory(&self) -> CacheMemory {
        let sizes = self.shelves.values().flatten().map(|(key, value)| key.len() + value.len());
        CacheMemory { used_bytes: sizes.sum::<usize>() as u64, max_bytes: self.max_bytes }
    }

    fn shelf(&mut self, name: &str) -> &mut Shelf {
        self.shelves.entry(name.to_owned()).or_default()
    }
}

pub(super) struct CacheClient {
    server: Arc<Mutex<CacheServer>>,
    link: Arc<Link>,
}

impl CacheClient {
    pub(super) fn new(server: Arc<Mutex<CacheServer>>, link: Arc<Link>) -> Self {
        Self { server, link }
    }

    fn on_shelf<'a, T: Send + 'a>(
        &'a self,
        name: &'a str,
        execute: impl FnOnce(&mut Shelf) -> T + Send + 'a,
    ) -> Reply<'a, T> {
        Box::pin(self.link.call(Traffic::Cache, || Ok(execute(self.server.lock().shelf(name)))))
    }
}

impl Cache for CacheClient {
    fn put<'a>(&'a self, shelf: &'a str, entries: Vec<(Bytes, Bytes)>) -> Reply<'a, ()> {
        Box::pin(self.link.call(Traffic::Cache, || {
            let mut server = self.server.lock();
            if server.max_bytes.is_some_and(|max_bytes| server.memory().used_bytes >= max_bytes) {
                return Err(StorageError::Unavailable("the cache is full".into()));
            }
            server.shelf(shelf).extend(entries);
            Ok(())
        }))
    }

    fn get<'a>(&'a self, shelf: &'a str, keys: Vec<Bytes>) -> Reply<'a, Vec<Option<Bytes>>> {
        self.on_shelf(shelf, move |shelf| keys.iter().map(|key| shelf.get(key).cloned()).collect())
    }

    fn remove<'a>(&'a self, shelf: &'a str, keys: Vec<Bytes>) -> Reply<'a, ()> {
        self.on_shelf(shelf, move |shelf| keys.iter().for_each(|key| _ = shelf.remove(key)))
    }

    fn count<'a>(&'a self, shelf: &'a str) -> Reply<'a, u64> {
        self.on_shelf(shelf, |shelf| shelf.len() as u64)
    }

    fn keys<'a>(&'a self, shelf: &'a str, _cursor: u64) -> Reply<'a, (Vec<Bytes>, u64)> {
        self.on_shelf(shelf, |shelf| (shelf.keys().cloned().collect(), 0))
    }

    fn memory<'a>(&'a self, _shelf: &'a str) -> Reply<'a, CacheMemory> {
        Box::pin(self.link.call(Traffic::Cache, || Ok(self.server.lock().memory())))
    }
}
