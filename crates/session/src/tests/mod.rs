//! Tests whole nodes with in-memory storage.

mod batches;
mod claims;
mod cluster;
mod groups;
mod storage_faults;
mod support;
mod wills;
