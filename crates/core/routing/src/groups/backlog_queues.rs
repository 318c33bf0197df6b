//! Creates and deletes the queues that store the backlogs of shared groups.

use std::sync::Arc;

use sluice_storage::{Incarnation, QueueKey, QueueLifecycle, StorageError};

use super::backlogs::GroupBacklogs;

/// Keeps the queues in storage consistent with [`GroupBacklogs`].
pub(crate) struct BacklogQueues {
    backlogs: Arc<GroupBacklogs>,
    queues: Arc<dyn QueueLifecycle>,
}

impl BacklogQueues {
    pub(crate) fn new(backlogs: Arc<GroupBacklogs>, queues: Arc<dyn QueueLifecycle>) -> Self {
        Self { backlogs, queues }
    }

    /// Opens a backlog, unless it has been removed: opening would create its queue again, and
    /// nothing would delete it. Writes that were still waiting then count as dropped.
    pub(crate) async fn open(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> Result<(), StorageError> {
        let Some(filter) = queue.group_filter() else { return Ok(()) };
        let backlogs = &self.backlogs;
        if backlogs.is_open(filter, incarnation) || !backlogs.exists(filter, incarnation) {
            return Ok(());
        }
        // The incarnation also serves as the epoch, so that a late call cannot open an earlier
        // incarnation.
        let opened =
            self.queues.open_with_epoch(queue, incarnation, incarnation.first_epoch()).await;
        if !backlogs.exists(filter, incarnation) {
            // The backlog was removed meanwhile, and even a failed open may have recreated its
            // queue. Storage ignores this call if the queue has another incarnation.
            self.queues.remove(queue, incarnation);
            return Ok(());
        }
        match opened {
            Ok(_) => backlogs.set_open(filter, incarnation),
            Err(StorageError::Fenced) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Deletes a group's backlog after its last member has left.
    pub(crate) fn remove(&self, to: &QueueKey, incarnation: Incarnation) {
        if let Some(filter) = to.group_filter()
            && let Some(queue) = self.backlogs.remove(filter, incarnation)
        {
            self.queues.remove(&queue, incarnation);
        }
    }
}
