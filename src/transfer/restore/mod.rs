//! Restores a backup into a stopped broker. The embedded engine restores its own folder. For a
//! cluster, `cluster` replaces the tables, and `queues` fills the queues.

#[cfg(feature = "cluster")]
mod cluster;
mod command;
#[cfg(feature = "cluster")]
mod queues;
#[cfg(feature = "cluster")]
mod seekable;

pub use command::{RestoreArgs, run};
