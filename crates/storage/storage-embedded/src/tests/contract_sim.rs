//! Runs the tests that every storage engine must pass, with a simulated disk and database. A crash
//! loses a random part of the log's unsynced writes, and a random number of the database's latest
//! unsynced write batches.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{BoxFuture, Stores};
use sluice_storage_testing::contract::{Backend, Factory, Options};
use sluice_storage_testing::simulated::{MemoryDatabase, SimDisk};

use crate::{Embedded, EmbeddedSettings};

struct Sim;

struct SimBackend {
    disk: SimDisk,
    database: Arc<MemoryDatabase>,
    config: EmbeddedSettings,
    open: Option<(Embedded, Stores)>,
    rng: u64,
}

impl SimBackend {
    fn reopen(&mut self) {
        let database = Arc::clone(&self.database);
        let opened = Embedded::simulated(self.disk.disk(), database, self.config.clone());
        self.open = Some(opened.expect("stored data can be opened"));
    }

    fn random_below(&mut self, bound: usize) -> usize {
        // A linear congruential generator. Its upper bits are the most random ones.
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(99);
        (self.rng >> 33) as usize % bound
    }
}

impl Backend for SimBackend {
    fn stores(&self) -> Stores {
        self.open.as_ref().expect("a backend under test is open").1.clone()
    }

    fn crash(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            // Take the crash image before dropping the engine, because the engine writes when it is
            // dropped.
            self.disk = self.disk.crash();
            let keep = self.random_below(self.database.unsynced() + 1);
            let after_crash = Arc::new(self.database.crash(keep));
            drop(self.open.take());
            self.database = after_crash;
            self.reopen();
        })
    }

    fn restart(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let (embedded, _) = self.open.take().expect("a backend under test is open");
            embedded.stop().expect("stops");
            drop(embedded);
            self.reopen();
        })
    }
}

impl Factory for Sim {
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>> {
        Box::pin(async move {
            let mut config = super::contract_real::config(options);
            // Small sizes and intervals make even short tests remove log segments, and copy the
            // messages that queues still need into the database.
            config.wal.segment_bytes = 2 << 10;
            config.checkpoint_every = Duration::from_millis(1);
            config.sync_every = Duration::from_millis(10);
            config.max_log_bytes = 6 << 10;
            let disk = SimDisk::new(options.seed);
            let database = Arc::new(MemoryDatabase::default());
            let rng = options.seed;
            let mut backend = SimBackend { disk, database, config, open: None, rng };
            backend.reopen();
            Box::new(backend) as Box<dyn Backend>
        })
    }

    fn seeds(&self) -> u64 {
        400
    }
}

sluice_storage_testing::contract::suite!(Sim);
