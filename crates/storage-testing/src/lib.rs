//! Test support for storage: the tests that every engine must pass ([`contract`]), and in-memory
//! engines that can inject faults, for a single node ([`memory`]) and for a cluster ([`cluster`]).
//! This crate is not part of the broker binary.

pub mod cluster;
pub mod contract;
pub mod memory;
pub mod stored;

pub use memory::{Faults, Memory, MemoryConfig};
