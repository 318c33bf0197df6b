//! Restores a backup into a stopped broker. The embedded engine restores its own folder. For a
//! cluster, `cluster` replaces the tables, and `queues` fills the queues.

mod cluster;
mod command;
mod queues;

pub use command::{RestoreArgs, run};
