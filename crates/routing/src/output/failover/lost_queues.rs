//! Recreates the queues that Redis has lost.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_storage::{Appended, QueueAppend, QueueAppender, StorageError};
use sluice_telemetry::Throttle;

use crate::output::queue_write::QueueWrite;
use crate::ownership::handle_of;

static QUEUES_LOST: Throttle = Throttle::per_minute();

pub(crate) struct LostQueues {
    queues: Arc<dyn QueueAppender>,
    session_handles: Arc<SessionHandles>,
}

impl LostQueues {
    pub(crate) fn new(
        queues: Arc<dyn QueueAppender>,
        session_handles: Arc<SessionHandles>,
    ) -> Self {
        Self { queues, session_handles }
    }

    /// Recreates the DEVICE queues that Redis has lost although their sessions still exist. Repeats
    /// the appends to these queues, and updates `results`.
    pub(crate) async fn recreate(
        &self,
        writes: &[QueueWrite],
        results: &mut [Appended],
    ) -> Result<(), StorageError> {
        let session_exists = |append: &QueueAppend| {
            let session =
                handle_of(&self.session_handles, &append.queue).map(|handle| handle.snapshot());
            session.is_some_and(|session| {
                session.persistent && session.incarnation == append.incarnation
            })
        };
        let is_lost = |index: &usize| {
            let append = &writes[*index].append;
            results[*index] == Appended::NoQueue
                && !append.queue.is_application()
                && session_exists(append)
        };
        let lost: Vec<usize> = (0..writes.len()).filter(is_lost).collect();
        if lost.is_empty() {
            return Ok(());
        }
        if let Some(suppressed) = QUEUES_LOST.ready() {
            tracing::warn!(
                queues = lost.len(),
                suppressed,
                "Redis has lost queues; recreating them empty"
            );
        }
        // Send all requests before waiting for the first answer.
        let restore = |index: usize| {
            let QueueAppend { queue, incarnation, .. } = &writes[index].append;
            (index, self.queues.restore(queue, *incarnation))
        };
        let mut restored = Vec::new();
        let mut appends = Vec::new();
        for (index, restoring) in lost.into_iter().map(restore).collect::<Vec<_>>() {
            match restoring.await {
                Ok(()) => {
                    restored.push(index);
                    appends.push(writes[index].append.clone());
                }
                // This queue cannot be used; continue with the others.
                Err(StorageError::Damaged(_) | StorageError::Fenced) => {}
                Err(error) => return Err(error),
            }
        }
        let repeated = self.queues.append(appends).await?;
        for (index, result) in restored.into_iter().zip(repeated) {
            results[index] = result;
            let append = &writes[index].append;
            if !session_exists(append) {
                // The session has ended in the meantime, so delete the recreated queue.
                self.queues.remove(&append.queue, append.incarnation);
            }
        }
        Ok(())
    }
}
