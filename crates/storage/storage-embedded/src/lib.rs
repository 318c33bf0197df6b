//! The storage engine of a single node. It keeps everything in one folder and needs no other
//! service.
//!
//! Messages and table rows are written to one write-ahead log ([`wal`]). Checkpoints save the
//! tables and queues in a fjall database. After a crash, the engine replays the part of the log
//! that the last checkpoint does not cover.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | log thread | 1, plus a short-lived one per new file | writes the log, tells sessions that their batches are stored, and under steady load reads TCP sockets (docs/decisions/031) |
//! | checkpoint thread | 1 | saves the tables and queues to fjall |
//!
//! # Steps of a PUBLISH
//!
//! The numbers appear as `step=N` in the trace log. In step 5, `publish_log` submits a batch to the
//! log thread. In **step 6**, that thread writes the batches of all connections, syncs once, and
//! invokes each callback (`write_frames` in `wal/writer.rs`). Once a batch is stored, `applier`
//! puts it into the dispatcher's buffer (`consumer_buffer`). Steps 9 and 12 add a copy to a queue
//! and remove it (`durable_queues`). The dispatcher's commit is stored at the next checkpoint.

mod applier;
mod backup;
mod bursts;
mod check;
mod checkpoint;
mod checkpoint_trigger;
mod chunk_entry;
mod chunks;
mod cold_read;
mod consumer;
mod consumer_buffer;
mod conversion;
mod damage;
mod database_size;
mod disk_pressure;
mod driver;
mod durable_queues;
mod event_files;
mod expiry_order;
mod fjall_database;
mod fjall_journal;
mod format;
mod format_file;
mod history;
mod history_reader;
mod keyspaces;
mod links;
mod log_hold;
mod log_items;
mod long_keys;
mod losses;
mod pointer_index;
mod pointers;
mod private_folders;
mod publish_log;
mod queue;
mod queue_bytes;
mod queue_limits;
mod queue_log;
mod queue_meta;
mod queues;
mod records;
mod relocated;
mod repair;
mod retention;
mod settings;
mod start;
mod startup_progress;
mod state_files;
mod tables;
mod tenant_usage;
#[cfg(test)]
mod tests;
mod unfinished_repair;
mod unused_segments;
mod version_1;
pub mod wal;

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{NearlyFull, QueueSetting, StorageError};

pub use self::backup::{
    Backup, BackupError, BackupInfo, BackupReader, Backups, ClusterBackupWriter, ClusterItem,
    Contents, RemoveWills,
};
#[cfg(any(test, feature = "test-util"))]
pub use self::conversion::convert_as_version_1;
pub use self::driver::Driver;
pub use self::event_files::EventFiles;
pub use self::fjall_database::STATE_FILES;
pub use self::repair::Repair;
pub use self::settings::EmbeddedSettings;
#[cfg(any(test, feature = "test-util"))]
pub use self::state_files::parse_as_state_files;
pub use self::wal::SyncMode;

use self::checkpoint::{CheckpointKind, Checkpointer};
use self::driver::LoopHandle;
use self::wal::FolderLock;

/// The running storage of one node.
///
/// If it is dropped without [`Embedded::stop`], no last checkpoint is written. The next start then
/// replays the log, as it does after a crash.
#[derive(Debug)]
pub struct Embedded {
    checkpointer: Arc<Checkpointer>,
    /// `None` after [`Embedded::stop`].
    checkpoint_loop: Mutex<Option<LoopHandle>>,
    lock: Mutex<Option<FolderLock>>,
}

impl Embedded {
    /// Completes all pending appends, writes a last checkpoint and unlocks the folder. Blocks.
    pub fn stop(&self) -> Result<(), StorageError> {
        let Some(checkpoint_loop) = self.checkpoint_loop.lock().take() else { return Ok(()) };
        self.checkpointer.wal.stop();
        end_checkpoint_loop(&self.checkpointer, checkpoint_loop);
        let last_checkpoint = self.checkpointer.write(CheckpointKind::Final);
        self.checkpointer.database.flush();
        self.checkpointer.database.close();
        // After a clean shutdown, the LOCK file no longer marks the folder as in use.
        if let Some(lock) = self.lock.lock().take()
            && last_checkpoint.is_ok()
            && let Err(error) = lock.clear_in_use_mark()
        {
            tracing::warn!(%error, "cannot write the LOCK file");
        }
        last_checkpoint
    }

    /// Writes a checkpoint now. Blocks.
    pub fn checkpoint(&self) -> Result<(), StorageError> {
        self.checkpointer.write(CheckpointKind::Regular)
    }

    /// Returns a handle for making backups. `folder` must be the data folder of this storage.
    pub fn backups(&self, folder: &Path) -> Backups {
        Backups::new(Arc::clone(&self.checkpointer), folder)
    }

    /// Returns a function that raises a limit, or returns `false` if the limit is already higher.
    pub fn limit_raiser(&self) -> impl Fn(QueueSetting, u64) -> bool + Send + Sync + use<> {
        let queues = Arc::clone(&self.checkpointer.queues);
        move |setting, value| queues.raise_limit(setting, value)
    }

    /// Returns a function that visits all queues.
    pub fn nearly_full_queues(&self) -> impl Fn() -> NearlyFull + Send + Sync + use<> {
        let queues = Arc::clone(&self.checkpointer.queues);
        move || queues.nearly_full()
    }
}

fn end_checkpoint_loop(checkpointer: &Checkpointer, checkpoint_loop: LoopHandle) {
    checkpointer.checkpoint_trigger.stop();
    checkpoint_loop.join();
}

impl Drop for Embedded {
    fn drop(&mut self) {
        if let Some(checkpoint_loop) = self.checkpoint_loop.lock().take() {
            end_checkpoint_loop(&self.checkpointer, checkpoint_loop);
            self.checkpointer.wal.stop();
            self.checkpointer.database.close();
            self.lock.lock().take();
        }
    }
}
