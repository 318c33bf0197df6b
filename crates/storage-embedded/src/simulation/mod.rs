//! A simulated disk and an in-memory database, on which tests can run the engine. This module is
//! compiled only for tests, or with the `test-util` feature.

mod disk;
mod projection;

use std::sync::Arc;

use sluice_storage::{StorageError, Stores};

use crate::start::build;
use crate::startup_progress::StartupProgress;
use crate::wal::Disk;
use crate::{Driver, Embedded, EmbeddedSettings};

#[cfg(test)]
pub(crate) use disk::Random;
pub use disk::{SimDisk, SimOp};
pub use projection::MemoryProjection;

impl Embedded {
    /// Opens the engine on a simulated disk and database. Instead of threads, it uses tasks of the
    /// current runtime.
    pub fn simulated(
        disk: Arc<dyn Disk>,
        projection: Arc<MemoryProjection>,
        settings: EmbeddedSettings,
    ) -> Result<(Self, Stores), StorageError> {
        build(disk, projection, settings, Driver::Task, &StartupProgress::default())
    }
}
