//! Makes backups. A running broker writes one from its `source`, and the `command` downloads and
//! verifies it. The embedded engine exports its own data; `cluster` exports that of a cluster.

#[cfg(feature = "cluster")]
mod cluster;
mod command;
mod source;

pub use command::{BackupArgs, create_or_verify};
pub use source::source;
