//! An in-memory storage engine that can inject faults.
//!
//! It exercises every behaviour that the storage traits allow: delayed outcomes, rejected appends,
//! appends in doubt, and crashes that restore an older state. It is deterministic: it has one task,
//! uses Tokio's clock and a seeded random generator, and needs no threads or files.

mod engine;
mod log;
mod queue;
mod queues;
mod tables;

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::facts::NoFacts;
use sluice_storage::{LocalBucket, NoHistory, QueueHandles, Stores, Window};
use sluice_telemetry::task;

use self::engine::Engine;
use self::log::MemoryLog;
use self::queues::MemoryQueues;
use self::tables::MemoryTables;

/// Faults to inject. By default, there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The maximum delay before an append completes. Appends still complete in order.
    pub delay: Duration,
    /// How many appends per thousand are rejected (`NotStored`).
    pub not_stored_per_mille: u32,
    /// How many appends per thousand end as `InDoubt`. Some of these are stored.
    pub in_doubt_per_mille: u32,
    /// Rejects all messages, but not table rows or queue updates.
    pub reject_messages: bool,
    /// The rows that await a checkpoint, in percent of their limit.
    pub unsaved_rows: u64,
    /// If set, a crash may store pending appends, lose unsynced records, and restore an older
    /// snapshot of the engine's state. Even if it is not set, a crash loses the commits since the
    /// newest snapshot.
    pub rollback: bool,
}

impl Faults {
    fn rejects_all(self) -> bool {
        self.not_stored_per_mille >= 1000
    }
}

#[derive(Clone, Debug)]
pub struct MemoryConfig {
    pub seed: u64,
    /// Maximum number of unsent messages in a DEVICE queue (DEV-5).
    pub queue_limit: u64,
    /// Time to live of queued messages (DEV-6).
    pub queue_ttl: Duration,
    /// Rate limits of the token bucket. Empty: no limit.
    pub quota_windows: Vec<Window>,
}

impl Default for MemoryConfig {
    fn default() -> Self {
        let queue_ttl = Duration::from_hours(7 * 24);
        Self { seed: 1, queue_limit: 10_000, queue_ttl, quota_windows: Vec::new() }
    }
}

/// A running engine. It needs a Tokio runtime. As in a crash, dropping it leaves pending appends
/// without an outcome.
#[derive(Debug)]
pub struct Memory {
    engine: Arc<Engine>,
    config: MemoryConfig,
    writer: tokio::task::JoinHandle<()>,
}

impl Memory {
    pub fn new(config: MemoryConfig) -> Self {
        let engine = Engine::new(&config);
        Self::start(Arc::new(engine), config)
    }

    fn start(engine: Arc<Engine>, config: MemoryConfig) -> Self {
        let writer = task::spawn("memory storage", engine::complete_appends(Arc::clone(&engine)));
        Self { engine, config, writer }
    }

    pub fn stores(&self) -> Stores {
        let engine = || Arc::clone(&self.engine);
        Stores {
            history: Arc::new(NoHistory),
            facts: Arc::new(NoFacts::default()),
            log: Arc::new(MemoryLog { engine: engine() }),
            local_log: Some(Arc::new(MemoryLog { engine: engine() })),
            tables: Arc::new(MemoryTables { engine: engine() }),
            queues: QueueHandles::new(Arc::new(MemoryQueues { engine: engine() })),
            leases: None,
            quota_bucket: Arc::new(LocalBucket::new(&self.config.quota_windows)),
            device_bucket: Arc::new(LocalBucket::new(&[])),
            peers: None,
        }
    }

    pub fn set_faults(&self, faults: Faults) {
        self.engine.state.lock().faults = faults;
    }

    /// Simulates a power failure. The old stores stop working.
    #[must_use]
    pub fn crash(self) -> Self {
        let state = self.engine.state.lock().crash();
        self.reopen(state)
    }

    /// Shuts the engine down cleanly, and opens it again. Pending appends complete first.
    #[must_use]
    pub fn restart(self) -> Self {
        engine::complete_now(&self.engine);
        let state = self.engine.state.lock().restart();
        self.reopen(state)
    }

    fn reopen(&self, state: engine::EngineState) -> Self {
        Self::start(Arc::new(Engine::from(state)), self.config.clone())
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.writer.abort();
        self.engine.stop();
    }
}

#[cfg(test)]
mod tests;
