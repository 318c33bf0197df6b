//! The embedded engine does its I/O through two traits: [`Disk`] for the log, and [`Database`] for
//! checkpoints.
//!
//! `sluice-storage-embedded` implements these traits with files and fjall. `sluice-storage-testing`
//! simulates them, so that tests can run the engine through write errors and power failures.

mod database;
mod disk;

pub use database::{Database, Rows, Space, Visit, Write, WriteBatch};
pub use disk::{Disk, DiskFile};
