//! Implements `ClusterExport`, which reads the log and the queues of a cluster for a backup.

use std::sync::Arc;

use sluice_storage::{
    ClusterExport, Incarnation, LogOffset, QueueKey, ReturnedMessages, StorageError, VisitQueued,
};
use tokio::runtime::Handle;

use super::application::ApplicationExport;
use super::log::KafkaLog;
use super::position;
use crate::redis::RedisExport;

pub(super) struct Export {
    pub(super) log: Arc<KafkaLog>,
    pub(super) applications: ApplicationExport,
    pub(super) devices: RedisExport,
    pub(super) runtime: Handle,
}

impl ClusterExport for Export {
    fn log_end(&self) -> Result<LogOffset, StorageError> {
        let checkpointer = &self.log.checkpointer;
        let (_, end) = checkpointer.admin.watermarks(&checkpointer.log_topic)?;
        Ok(position(end).offset)
    }

    fn read_to(&self) -> LogOffset {
        self.log.queue.read_to()
    }

    fn redis_master_changes(&self) -> usize {
        self.devices.master_changes()
    }

    fn read_queues(
        &self,
        queues: &[(QueueKey, Incarnation)],
        visit: &mut VisitQueued<'_>,
    ) -> Result<(), StorageError> {
        let (applications, devices): (Vec<_>, Vec<_>) =
            queues.iter().partition(|(queue, _)| queue.is_application());
        self.devices.read_queues(&self.runtime, &devices, visit)?;
        for (queue, incarnation) in applications {
            self.applications.read_queue(queue, *incarnation, visit)?;
        }
        Ok(())
    }

    fn start_collecting_returns(&self) -> Option<Arc<ReturnedMessages>> {
        let mut current = self.log.returned.lock();
        (current.strong_count() == 0).then(|| {
            let returned = Arc::default();
            *current = Arc::downgrade(&returned);
            returned
        })
    }
}
