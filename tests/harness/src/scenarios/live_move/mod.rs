//! Moves from a broker that keeps running (docs/migration-live.md).

pub mod apis;
mod fleet;
pub mod guide;
pub mod sessions;
