//! Kafka and Redis in memory.
//!
//! They give the guarantees of this crate's traits, and no more: requests are delayed, a record can
//! be stored although its response is lost, logs can lose their tails, and the cache can forget.
//! They are deterministic: they use Tokio's clock and seeded random numbers, and have no threads.

mod cache;
mod link;
mod log;
mod logs;
mod table_topics;
mod watched;
mod writer;

use std::sync::Arc;

use parking_lot::Mutex;

use self::cache::{CacheClient, CacheServer};
use self::link::{Link, Rng};
use self::log::LogServer;
use self::logs::LogClient;
use self::table_topics::{TableClient, TableServer};
use crate::layout::LogId;
use crate::logs::Record;
use crate::position::RecordNumber;
use crate::services::Services;

pub use self::link::{LinkFaults, Traffic};

/// The servers that all nodes share. Clones share the same state.
#[derive(Clone)]
pub struct Servers {
    logs: Arc<LogServer>,
    tables: Arc<Mutex<TableServer>>,
    cache: Arc<Mutex<CacheServer>>,
    rng: Arc<Mutex<Rng>>,
}

impl Servers {
    pub fn new(seed: u64) -> Self {
        Self::with_record_limit(seed, 8 << 20)
    }

    pub fn with_record_limit(seed: u64, max_record_bytes: usize) -> Self {
        Self {
            logs: Arc::new(LogServer::new(max_record_bytes)),
            tables: Arc::default(),
            cache: Arc::default(),
            rng: Arc::new(Mutex::new(Rng::new(seed))),
        }
    }

    /// Connects one run of a node.
    pub fn connect(&self) -> Connection {
        let link = Arc::new(Link::new(self.rng.lock().fork()));
        let services = Services {
            logs: Arc::new(LogClient::new(Arc::clone(&self.logs), Arc::clone(&link))),
            tables: Arc::new(TableClient::new(Arc::clone(&self.tables), Arc::clone(&link))),
            cache: Arc::new(CacheClient::new(Arc::clone(&self.cache), Arc::clone(&link))),
        };
        Connection { link, services }
    }

    /// Calls `observer` for each record that is stored from now on.
    pub fn observe(&self, observer: impl Fn(LogId, &Record) + Send + Sync + 'static) {
        self.logs.observe(Box::new(observer));
    }

    pub fn records(&self, log: LogId) -> Vec<Record> {
        self.logs.log(log).borrow().records().cloned().collect()
    }

    /// The number that the log's next record gets.
    pub fn end(&self, log: LogId) -> RecordNumber {
        self.logs.log(log).borrow().bounds().end
    }

    /// Starts a new term without losing anything.
    pub fn elect(&self, log: LogId) {
        self.lose_tail(log, self.end(log));
    }

    /// Loses the records from this number on, and starts a new term.
    pub fn lose_tail(&self, log: LogId, from: RecordNumber) {
        self.logs.log(log).change(|log| log.lose_tail(from));
    }

    /// Removes the records with a key that later ones have replaced.
    pub fn compact(&self, log: LogId) {
        self.logs.log(log).change(|log| log.compact());
    }

    /// Remembers the cache for [`Self::roll_back_cache`].
    pub fn save_cache(&self) {
        self.cache.lock().save();
    }

    pub fn roll_back_cache(&self) {
        self.cache.lock().roll_back();
    }

    pub fn empty_cache(&self) {
        self.cache.lock().empty();
    }

    pub fn limit_cache(&self, max_bytes: Option<u64>) {
        self.cache.lock().limit(max_bytes);
    }

    /// The size of all keys and values in the cache.
    pub fn cache_bytes(&self) -> u64 {
        self.cache.lock().memory().used_bytes
    }
}

/// One node's way to the [`Servers`].
#[derive(Clone)]
pub struct Connection {
    link: Arc<Link>,
    services: Services,
}

impl Connection {
    pub fn services(&self) -> Services {
        self.services.clone()
    }

    pub fn set_faults(&self, faults: LinkFaults) {
        self.link.set_faults(faults);
    }

    /// Simulates a power failure: no call completes any more, and new ones have no effect. Records
    /// that were already sent can still arrive.
    pub fn crash(&self) {
        self.link.close();
    }
}
