//! Moves data into and out of Sluice: [`backup`], [`restore`] and [`import`].
//!
//! These three do not use each other. They share the following modules:
//!
//! * `backup_file` opens a backup, and shows the progress of reading it
//! * `cluster_format` encodes the contents of a cluster's backup
//! * `folder_owner` writes to a data folder as the user who owns it
//! * `offline` provides the storage of a stopped broker
//! * `writer` writes rows, messages and queues to that storage

pub mod backup;
mod backup_file;
mod cluster_format;
mod folder_owner;
pub mod import;
mod offline;
pub mod restore;
mod writer;

pub(crate) use folder_owner::as_folder_owner;
