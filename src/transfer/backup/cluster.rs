//! Backups of a running cluster: its tables, and the messages in its queues (docs/decisions/028).

use std::sync::Arc;
use std::time::Duration;

use sluice_admin::{BackupSource, WriteBackup};
use sluice_cluster::Cluster;
use sluice_storage::{MessageRef, QueuedMessage, StorageError, TableStore, with_blanks};
use sluice_storage_embedded::{BackupError, ClusterBackupWriter};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::transfer::cluster_format::{encode_message, encode_queue};
use crate::transfer::cluster_tables::write_tables;

/// How long a backup waits for the dispatchers.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(1);

/// Makes backups of a cluster.
#[derive(Clone)]
pub(super) struct ClusterBackups {
    cluster: Cluster,
    tables: Arc<dyn TableStore>,
    runtime: Handle,
    /// A node makes one backup at a time.
    turn: Arc<Semaphore>,
}

impl BackupSource for ClusterBackups {
    fn start(&self) -> Result<Option<WriteBackup>, StorageError> {
        let Ok(turn) = Arc::clone(&self.turn).try_acquire_owned() else { return Ok(None) };
        let this = self.clone();
        Ok(Some(Box::new(move |out| {
            let mut out = ClusterBackupWriter::start(out)?;
            let written = this.write(&mut out);
            drop(turn);
            Ok(out.finish(written)?)
        })))
    }
}

impl ClusterBackups {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            tables: cluster.tables(),
            cluster,
            runtime: Handle::current(),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    #[allow(clippy::disallowed_methods, reason = "a backup does not run on a worker thread")]
    fn write(&self, out: &mut ClusterBackupWriter<'_>) -> Result<(), BackupError> {
        self.runtime.block_on(self.catch_up())?;
        // The tables must have each erasure that the queues rely on.
        let erasures = self.cluster.history().policy().erasures.snapshot();
        let sessions = write_tables(&*self.tables, out)?;
        // A delayed message that has just left its table must first reach the queues.
        self.runtime.block_on(self.catch_up())?;
        self.runtime.block_on(self.cluster.queues().export(
            &sessions,
            |queue, message, packet_id| {
                let message = match (erasures.covers_message(&message.message), packet_id) {
                    (false, _) => encode_message(message, packet_id),
                    // The client may still hold the packet ID.
                    (true, Some(_)) => encode_message(&blank(message), packet_id),
                    (true, None) => return Ok(()),
                };
                let queue = encode_queue(queue);
                // The output may call `block_on` itself.
                tokio::task::block_in_place(|| out.message(&queue, &message))
            },
        ))
    }

    /// Waits until everything that any node has acknowledged is in this node's tables or in a queue
    /// log.
    async fn catch_up(&self) -> Result<(), StorageError> {
        let caught_up = async {
            self.cluster.control().read_back().await?;
            self.cluster.router().wait_until_routed().await
        };
        let text = "the cluster is still routing earlier messages; try again later";
        let timed_out = |_| StorageError::Unavailable(text.into());
        tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.map_err(timed_out)?
    }
}

fn blank(queued: &QueuedMessage) -> QueuedMessage {
    let message = MessageRef::new(with_blanks(queued.message.detached().batch(), &[0]), 0);
    QueuedMessage { message, ..queued.clone() }
}
