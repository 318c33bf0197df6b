//! Test support for storage: the tests that every engine must pass ([`contract`]), in-memory
//! engines that can inject faults, for a single node ([`memory`]) and for a cluster ([`cluster`]),
//! and a simulated disk and database for the embedded engine ([`simulated`]).
//! This crate is not part of the broker binary.

pub mod cluster;
pub mod contract;
pub mod memory;
pub mod simulated;
pub mod stored;

pub use memory::{Faults, Memory, MemoryConfig};
