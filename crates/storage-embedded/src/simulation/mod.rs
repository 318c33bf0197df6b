//! A simulated disk and an in-memory database that replaces fjall, on
//! which tests can run the engine. This module is compiled only for tests, or with the `test-util`
//! feature.

mod database;
mod disk;

use std::sync::Arc;

use sluice_storage::{StorageError, Stores};

use crate::start::build;
use crate::startup_progress::StartupProgress;
use crate::wal::Disk;
use crate::{Driver, Embedded, EmbeddedSettings};

pub use database::MemoryDatabase;
#[cfg(test)]
pub(crate) use disk::Random;
pub use disk::{SimDisk, SimOp};

impl Embedded {
    /// Opens the engine on a simulated disk and database. Instead of threads, it uses tasks of the
    /// current runtime.
    pub fn simulated(
        disk: Arc<dyn Disk>,
        database: Arc<MemoryDatabase>,
        settings: EmbeddedSettings,
    ) -> Result<(Self, Stores), StorageError> {
        build(disk, database, settings, Driver::Task, &StartupProgress::default())
    }
}
