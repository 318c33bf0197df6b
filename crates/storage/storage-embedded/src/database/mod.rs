//! The state database, in which checkpoints save the tables and queues.
//!
//! | module | job |
//! |---|---|
//! | `fjall_database`, `fjall_journal` | implement `Database` with fjall, and keep its journal short |
//! | `keyspaces`, `long_keys` | where a row is stored |
//! | `records`, `relocated` | the stored form of the checkpoint, of rows and of messages |
//! | `state_files` | reads fjall's files without fjall, for checks and repairs |

pub(crate) mod fjall_database;
mod fjall_journal;
pub(crate) mod keyspaces;
pub(crate) mod long_keys;
pub(crate) mod records;
pub(crate) mod relocated;
pub(crate) mod state_files;

/// The approximate size of one batch of database writes, and of one block of a backup.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
