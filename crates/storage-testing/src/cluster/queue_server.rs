//! The queues that all nodes share. In production, this is a Redis master with a replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{
    Appended, Epoch, Incarnation, PacketIdRange, Page, QueueEntry, QueueKey, QueueState,
    QueueSummary, ReplayStart, StorageError,
};
use tokio::sync::Notify;

use crate::memory::MemoryQueue;

/// The maximum number of unsent messages in a queue (DEV-5). APPLICATION queues have no limit here.
pub(super) const QUEUE_LIMIT: u64 = 10_000;

/// An idempotent change to one queue.
#[derive(Clone, Debug)]
pub(super) struct ServerWrite {
    pub(super) queue: QueueKey,
    pub(super) incarnation: Incarnation,
    /// The epoch of the connection that makes the change, or [`Epoch::NONE`], which is never
    /// fenced.
    pub(super) epoch: Epoch,
    pub(super) change: QueueChange,
}

#[derive(Clone, Debug)]
pub(super) enum QueueChange {
    Open,
    Append(Vec<QueueEntry>),
    Ack {
        seqs: Vec<u64>,
        /// The connection has sent the messages below this sequence number.
        sent_below: u64,
    },
    /// The connection has ended, and has sent nothing from `sent_below` on.
    Close {
        sent_below: u64,
        /// The master's term (the number of failovers), as the node knew it when it sent this
        /// change. `None` shortly after a failover.
        term_when_sent: Option<u64>,
    },
    /// The connection has sent the messages below this sequence number, and is still open.
    Sent(u64),
    RemoveEntries(Vec<u64>),
    /// The client has sent PUBREC for these entries.
    Received(Vec<u64>),
    Reserve(PacketIdRange),
    Remove,
    /// Recreates a queue that was lost completely or in part. Its next sequence number is at least
    /// `seq`. If `is_estimate` is set, `seq` is used only if the whole queue was lost.
    Restore(ReplayStart),
}

#[derive(Clone, Debug)]
pub(super) enum QueueRead {
    Page { epoch: Epoch, after: u64, max_messages: usize, max_bytes: usize },
    Summary,
}

#[derive(Debug)]
pub(super) enum ServerReply {
    Opened {
        state: QueueState,
        /// The `sent_below` that a connection last reported. The one in `state` can be higher.
        reported_sent_below: u64,
    },
    Appended(Appended),
    Page(Page),
    Summary(QueueSummary),
    Done,
    /// There is no such queue, or a newer connection uses it.
    Fenced,
}

type ServerQueues = BTreeMap<QueueKey, Arc<MemoryQueue>>;

#[derive(Default)]
pub(super) struct QueueServer {
    state: Mutex<QueueServerState>,
    replicated: Notify,
}

#[derive(Default)]
struct QueueServerState {
    queues: ServerQueues,
    /// The queues of a replica that lags behind. `None`: the replica is up to date.
    replica: Option<ServerQueues>,
    /// Increases with each new master.
    term: u64,
}

impl QueueServer {
    pub(super) fn term(&self) -> u64 {
        self.state.lock().term
    }

    pub(super) fn write(&self, write: ServerWrite) -> ServerReply {
        let mut state = self.state.lock();
        let ServerWrite { queue: key, incarnation, epoch, change } = write;
        let term = state.term;
        match change {
            QueueChange::Open => return state.open(key, incarnation, epoch),
            QueueChange::Restore(start) => {
                state.restore(key, incarnation, start);
                return ServerReply::Done;
            }
            _ => {}
        }
        let Some(queue) = state.queue(&key, incarnation) else { return ServerReply::Fenced };
        if queue.record_epoch_and_check_fenced(epoch) {
            return ServerReply::Fenced;
        }
        match change {
            QueueChange::Append(entries) => {
                let limit = if key.is_application() { u64::MAX } else { QUEUE_LIMIT };
                return ServerReply::Appended(queue.append(entries, limit));
            }
            QueueChange::Ack { seqs, sent_below } => queue.ack(&seqs, sent_below),
            QueueChange::Close { sent_below, term_when_sent } => {
                queue.close(sent_below);
                // After a failover, do not treat `sent_below` as exact: the new master may not know
                // that a later connection sent more messages.
                if term_when_sent != Some(term) {
                    queue.mark_sent_below_inexact();
                }
            }
            QueueChange::Sent(sent_below) => queue.mark_sent(sent_below),
            QueueChange::RemoveEntries(seqs) => queue.remove_entries(&seqs),
            QueueChange::Received(seqs) => queue.mark_received(&seqs),
            QueueChange::Reserve(range) => queue.reserve(range),
            QueueChange::Remove => {
                queue.count_discarded();
                state.queues.remove(&key);
            }
            QueueChange::Open | QueueChange::Restore(_) => {}
        }
        ServerReply::Done
    }

    pub(super) fn read(
        &self,
        key: &QueueKey,
        incarnation: Incarnation,
        read: &QueueRead,
    ) -> ServerReply {
        let mut state = self.state.lock();
        let Some(queue) = state.queue(key, incarnation) else { return ServerReply::Fenced };
        match *read {
            QueueRead::Page { epoch, .. } if queue.record_epoch_and_check_fenced(epoch) => {
                ServerReply::Fenced
            }
            QueueRead::Page { after, max_messages, max_bytes, .. } => {
                ServerReply::Page(queue.page(after, max_messages, max_bytes))
            }
            QueueRead::Summary => ServerReply::Summary(queue.summary()),
        }
    }

    pub(super) fn depth(&self, key: &QueueKey) -> u64 {
        self.state.lock().queues.get(key).map_or(0, |queue| queue.depth())
    }

    pub(super) fn backlogs(&self) -> Vec<(String, u64)> {
        let state = self.state.lock();
        let depths = state.queues.iter().map(|(key, queue)| (key.to_string(), queue.depth()));
        depths.filter(|(_, depth)| *depth > 0).collect()
    }

    // === replication ===

    pub(super) fn stop_replication(&self) {
        let mut state = self.state.lock();
        let queues = state.queues.clone();
        state.replica.get_or_insert(queues);
    }

    pub(super) fn resume_replication(&self) {
        self.state.lock().replica = None;
        self.replicated.notify_waiters();
    }

    pub(super) fn fail_over(&self) {
        let mut state = self.state.lock();
        if let Some(queues) = state.replica.take() {
            state.queues = queues;
        }
        // The new master does not know which messages were sent after replication stopped.
        state.queues.values_mut().for_each(|queue| Arc::make_mut(queue).after_recovery());
        state.term += 1;
        drop(state);
        self.replicated.notify_waiters();
    }

    /// Waits until the replica has caught up or has been promoted.
    pub(super) async fn wait_for_replica(&self) {
        loop {
            let replicated = self.replicated.notified();
            tokio::pin!(replicated);
            replicated.as_mut().enable();
            if self.state.lock().replica.is_none() {
                return;
            }
            replicated.await;
        }
    }
}

impl QueueServerState {
    fn queue(&mut self, key: &QueueKey, incarnation: Incarnation) -> Option<&mut MemoryQueue> {
        let queue = self.queues.get_mut(key)?;
        (queue.incarnation == incarnation).then(|| Arc::make_mut(queue))
    }

    fn open(&mut self, key: QueueKey, incarnation: Incarnation, epoch: Epoch) -> ServerReply {
        let queue =
            self.queues.entry(key).or_insert_with(|| Arc::new(MemoryQueue::new(incarnation)));
        let queue = Arc::make_mut(queue);
        if queue.record_epoch_and_check_fenced(epoch) {
            return ServerReply::Fenced;
        }
        if queue.incarnation != incarnation {
            queue.count_discarded();
            *queue = MemoryQueue::new(incarnation);
            queue.record_epoch_and_check_fenced(epoch);
        }
        let reported_sent_below = queue.sent_below;
        let state = queue.attach();
        queue.mark_sent_below_inexact();
        ServerReply::Opened { state, reported_sent_below }
    }

    fn restore(&mut self, key: QueueKey, incarnation: Incarnation, start: ReplayStart) {
        let existing = self.queues.get(&key).map(|queue| queue.incarnation);
        if existing > Some(incarnation) || (existing == Some(incarnation) && start.is_estimate) {
            return;
        }
        let queue =
            self.queues.entry(key).or_insert_with(|| Arc::new(MemoryQueue::new(incarnation)));
        if queue.incarnation != incarnation {
            *queue = Arc::new(MemoryQueue::new(incarnation));
        }
        Arc::make_mut(queue).continue_at(start.seq);
    }
}

impl ServerReply {
    pub(super) fn unexpected(&self) -> StorageError {
        StorageError::Damaged(format!("unexpected reply {self:?}"))
    }
}
