//! The state of a cluster that starts with data.

use bytes::Bytes;
use sluice_cluster_services::{Layout, LogId, Logs};
use sluice_storage::{LogIncarnation, LogOffset, StorageError};

use crate::checkpoint::{self, Checkpoint};
use crate::run::Run;
use crate::state::ClusterState;
use crate::table_writer::next_save;
use crate::tables::SavedState;

/// A cluster without members. It takes effect when it is
/// [saved](sluice_cluster_services::TableWriter::save) together with the rows.
pub struct FirstState(ClusterState);

impl FirstState {
    /// Nodes will read the control log after `position`.
    pub fn new(incarnation: LogIncarnation, layout: Layout, position: LogOffset) -> Self {
        Self(ClusterState::new(incarnation, layout, position))
    }

    /// Stores the first checkpoint of a log. A log without one starts with an empty state.
    pub async fn add_checkpoint(
        &mut self,
        logs: &dyn Logs,
        log: LogId,
        checkpoint: Checkpoint,
    ) -> Result<(), StorageError> {
        let stored = checkpoint::store(logs, self.0.layout(), log, checkpoint).await?;
        self.0.set_first_checkpoint(log, stored);
        Ok(())
    }

    pub fn encode(&self) -> Bytes {
        SavedState::new(self.0.clone()).encode()
    }
}

/// See [`Control::save_with_layout`](crate::Control::save_with_layout).
pub(crate) async fn save_with_layout(
    run: &Run,
    layout: Layout,
    checkpoints: Vec<(LogId, Checkpoint)>,
) -> Result<(), StorageError> {
    let (mut writer, saved) = run.services.tables.take_over().await?;
    let saved = saved.as_ref().map(SavedState::decode).transpose()?;
    let is_outdated = saved.as_ref().is_some_and(|saved| {
        saved.cluster.layout() != run.layout || saved.cluster.position() > run.position()
    });
    if is_outdated || run.peers.members().alive().next().is_some() {
        return Err(StorageError::Unavailable("another node is using the cluster".into()));
    }
    let mut first = FirstState::new(run.state.lock().incarnation(), layout, run.position());
    for (log, checkpoint) in checkpoints {
        first.add_checkpoint(&*run.services.logs, log, checkpoint).await?;
    }
    // With this as the saved position, the save takes all rows, whatever their size.
    let saved = match saved {
        Some(saved) => SavedState { cluster: first.0, ..saved },
        None => SavedState::new(first.0),
    };
    let (rows, state) = next_save(run, Some(&saved), run.position());
    writer.save(rows, SavedState { cluster: saved.cluster, ..state }.encode()).await
}
