//! Moves data into and out of Sluice: [`backup`], [`restore`] and [`import`].
//!
//! `partitions` adds partitions to a stopped cluster, and `repair` saves what is readable in one.
//!
//! These commands do not use each other. They share the following modules:
//!
//! * `backup_file` opens or writes a backup, and shows the progress of reading it
//! * `backup_keys` reads the keys that encrypt and decrypt it
//! * `cluster_format` encodes the contents of a cluster's backup
//! * `cluster_tables` writes the tables into it
//! * `folder_owner` writes to a data folder as the user who owns it
//! * `local_log` moves imported messages from a single node's log to their queues
//! * `offline` provides the storage of a stopped broker
//! * `only_node` runs a stopped cluster in this process
//! * `writer` writes rows, messages and queues to that storage

pub mod backup;
mod backup_file;
mod backup_keys;
#[cfg(feature = "cluster")]
mod cluster_format;
#[cfg(feature = "cluster")]
mod cluster_tables;
mod folder_owner;
pub mod import;
mod local_log;
mod offline;
#[cfg(feature = "cluster")]
mod only_node;
#[cfg(feature = "cluster")]
pub mod partitions;
#[cfg(feature = "cluster")]
pub(crate) mod repair;
pub mod restore;
mod writer;

pub(crate) use backup_keys::EncryptionArgs;
pub(crate) use folder_owner::as_folder_owner;
