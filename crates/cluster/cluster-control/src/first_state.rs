//! The state of a cluster that starts with data.

use bytes::Bytes;
use sluice_cluster_services::{Layout, LogId, Logs};
use sluice_storage::{LogIncarnation, LogOffset, StorageError};

use crate::checkpoint::{self, Checkpoint};
use crate::state::ClusterState;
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
