//! Tests whole nodes with in-memory storage.

mod batches;
mod claims;
mod client_events;
mod cluster;
pub(crate) mod cluster_support;
mod groups;
mod moves;
mod prefixes;
mod server_order;
mod storage_faults;
mod storms;
mod support;
mod wills;
