//! Stores copies in durable queues, and then offers them to the connections (DEV-1).

use std::sync::Arc;

use sluice_delivery::{SessionHandle, SessionSnapshot};
use sluice_storage::{
    Appended, LogBatch, QueueAppend, QueueAppender, QueuePointer, StorageError, is_integration,
};
use sluice_telemetry::{fail_point, metrics};
use tokio::time::Instant;

use super::queue_write::{QueueWrite, queue_of};
use crate::groups::backlog_queues::BacklogQueues;
use crate::matching::copies::MessageCopy;
use crate::moves::removals::remove_moved;
use crate::parallel;

/// Makes single attempts to change the queues. The caller decides when to retry.
pub(crate) struct QueueStore {
    queues: Arc<dyn QueueAppender>,
    backlog_queues: Arc<BacklogQueues>,
}

impl QueueStore {
    pub(crate) fn new(queues: Arc<dyn QueueAppender>, backlog_queues: Arc<BacklogQueues>) -> Self {
        Self { queues, backlog_queues }
    }

    /// Stores the writes in their queues, after opening the backlogs among these.
    pub(super) async fn append(
        &self,
        writes: &[QueueWrite],
    ) -> Result<Vec<Appended>, StorageError> {
        let started = Instant::now();
        for QueueWrite { append: QueueAppend { queue, incarnation, .. }, .. } in writes {
            if queue.group_filter().is_some() {
                self.backlog_queues.open(queue, *incarnation).await?;
            }
        }
        let appends = writes.iter().map(|write| write.append.clone()).collect();
        fail_point::hit("queue.appending");
        let results = self.queues.append(appends).await?;
        fail_point::hit("queue.appended");
        metrics::DEVICE_BATCH_TIME.observe(started.elapsed());
        Ok(results)
    }

    /// Tries to store only the messages' log positions in the queue, and returns whether it did.
    /// This happens only for an integration that lags behind. It saves memory,
    /// because no connection needs the messages now.
    pub(super) fn try_append_pointers(
        &self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: &SessionSnapshot,
        copies: &[MessageCopy],
    ) -> bool {
        if !is_integration(handle.client_id().as_str()) {
            return false;
        }
        let pointer = |&MessageCopy { item, index, delivery, .. }: &MessageCopy| QueuePointer {
            item,
            index,
            delivery,
        };
        let pointers: Vec<_> = copies.iter().map(pointer).collect();
        self.queues.try_append_pointers(
            &queue_of(handle, session),
            session.incarnation,
            batch,
            &pointers,
        )
    }

    /// See [`remove_moved`].
    pub(super) async fn remove_moved(&self, writes: &[QueueWrite]) -> Result<(), StorageError> {
        let removals = writes.iter().flat_map(|write| &write.removals);
        remove_moved(&*self.queues, removals).await.map(drop)
    }
}

/// Offers copies that were stored in their queues to the connections. Returns the appends that
/// were not stored, because their sessions have ended.
pub(super) async fn offer_stored(
    writes: Vec<QueueWrite>,
    results: Vec<Appended>,
) -> Vec<QueueAppend> {
    let copies = |write: &QueueWrite| write.append.entries.len();
    let in_parallel = parallel::is_large_fan_out(writes.len(), writes.iter().map(copies).sum())
        && has_distinct_sessions(&writes);
    let stored = writes.into_iter().zip(results).collect();
    if !in_parallel {
        return offer_stored_in_order(stored);
    }
    let job = |stored| async move { offer_stored_in_order(stored) };
    let lists = parallel::split_recipients(stored, |(write, _)| copies(write));
    let jobs = lists.into_iter().map(job).collect();
    parallel::run_all(jobs).await.into_iter().flatten().collect()
}

pub(super) fn offer_stored_in_order(stored: Vec<(QueueWrite, Appended)>) -> Vec<QueueAppend> {
    let mut unstored = Vec::new();
    for (write, result) in stored {
        let append = &write.append;
        let Appended::Added { first_seq, skipped } = result else {
            if !append.queue.is_application() {
                let failed = append.entries.len() as u64;
                metrics::DEVICE_TOTAL.add(failed);
                metrics::DEVICE_FAILED.add(failed);
            }
            unstored.push(write.append);
            continue;
        };
        let added = (append.entries.len() - skipped) as u64;
        tracing::trace!(step = 9, queue = %append.queue, first_seq, copies = added, "queued");
        if !append.queue.is_application() {
            metrics::DEVICE_TOTAL.add(added);
            metrics::DEVICE_SUCCESSFUL.add(added);
        }
        // Look up the outbox only after the append. A connection that is not attached yet will
        // then find these copies in the queue.
        if let Some(outbox) = write.handle.as_ref().and_then(|handle| handle.snapshot().outbox) {
            let new = &append.entries[skipped..];
            if new.is_empty() {
                // The queue already contains all these copies, because the log is being replayed.
                outbox.queue_extended(append.incarnation, first_seq);
                continue;
            }
            outbox.offer_queued(append.incarnation, first_seq, new, write.live);
        }
    }
    unstored
}

/// Whether each write is for a different session. Two writes for the same session must be offered
/// in order, so they cannot run in parallel.
fn has_distinct_sessions(writes: &[QueueWrite]) -> bool {
    let mut seen = ahash::AHashSet::with_capacity(writes.len());
    writes.iter().flat_map(|write| &write.handle).all(|handle| seen.insert(handle.id()))
}
