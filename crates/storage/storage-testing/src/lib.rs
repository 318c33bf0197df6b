//! Test support for storage. This crate is not part of the broker binary.
//!
//! * [`contract`]: the tests that every engine must pass.
//! * [`memory`]: an in-memory engine that can inject faults.
//! * [`simulated`]: a disk and a database on which tests run the embedded engine.
//! * [`compatibility`]: checks that the records of earlier releases can still be read.
//! * [`slow_kafka`]: checks that producers do not busy-wait for a slow Kafka broker.

pub mod compatibility;
pub mod contract;
pub mod memory;
pub mod simulated;
pub mod slow_kafka;

pub use memory::{Faults, Memory, MemoryConfig};
