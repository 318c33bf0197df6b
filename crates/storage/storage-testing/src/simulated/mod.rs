//! A simulated disk and an in-memory database, on which tests run the embedded engine.

mod database;
mod disk;

pub use database::MemoryDatabase;
pub use disk::{Random, SimDisk, SimOp};
