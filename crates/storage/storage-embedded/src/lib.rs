//! The storage engine of a single node. It keeps everything in one folder and needs no other
//! service.
//!
//! Messages and table rows are written to one write-ahead log ([`wal`]). Checkpoints save the
//! tables and queues in a fjall database. After a crash, the engine replays the part of the log
//! that the last checkpoint does not cover.
//!
//! # Modules
//!
//! | folder | job |
//! |---|---|
//! | `wal` | the write-ahead log |
//! | `database` | the state database |
//! | `chunks` | the stored form of a queue's entries |
//! | `queue` | one queue, as a state machine |
//! | `queues` | all queues, with their locks and shared budgets |
//! | `checkpoint` | saves tables and queues, and frees space in the log and the database |
//! | `history`, `history_reader` | write and read the message history |
//! | `stores` | implements the traits of the log and the queues |
//! | `folder`, `backup`, `repair` | check, copy and repair a data folder |
//!
//! `start` connects these parts.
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
//! The numbers appear as `step=N` in the trace log. In step 5, `stores::publish_log` submits a
//! batch to the log thread. In **step 6**, that thread writes the batches of all connections, syncs
//! once, and invokes each callback (`write_frames` in `wal/writer.rs`). Once a batch is stored,
//! `applier` puts it into the dispatcher's buffer (`consumer_buffer`). Steps 9 and 12 add a copy to
//! a queue and remove it (`stores::durable_queues`). The dispatcher's commit is stored at the next
//! checkpoint.

mod applier;
mod backup;
mod checkpoint;
mod chunks;
mod consumer_buffer;
mod damage;
mod database;
mod driver;
mod event_files;
mod folder;
mod format;
mod history;
mod history_reader;
mod links;
mod log_items;
mod private_folders;
mod queue;
mod queues;
mod repair;
mod settings;
mod start;
mod startup_progress;
mod stores;
mod tables;
#[cfg(test)]
mod tests;
pub mod wal;

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{NearlyFull, QueueSetting, StorageError};

pub use self::backup::{
    Backup, BackupError, BackupInfo, BackupReader, Backups, ClusterBackupWriter, ClusterItem,
    Contents, RemoveWills,
};
pub use self::database::fjall_database::STATE_FILES;
#[cfg(any(test, feature = "test-util"))]
pub use self::database::state_files::parse_as_state_files;
pub use self::driver::Driver;
pub use self::event_files::EventFiles;
#[cfg(any(test, feature = "test-util"))]
pub use self::queues::conversion::convert_as_version_1;
pub use self::repair::Repair;
pub use self::settings::EmbeddedSettings;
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
