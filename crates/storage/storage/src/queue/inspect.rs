//! Information about queues, for administrators and for routing decisions.

use super::read::Page;
use crate::ids::{Incarnation, QueueKey};
use crate::operation::{BoxFuture, StorageError};

/// A summary of the unacknowledged entries of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueSummary {
    pub messages: u64,
    /// When the broker received the oldest one, in milliseconds since the Unix epoch. `None`: there
    /// is none, or the engine does not know the time.
    pub oldest_ms: Option<u64>,
}

/// Describes queues without changing them.
pub trait QueueInspector: Send + Sync {
    /// All queues with their incarnations, so that a single node can find those without an owner.
    /// Empty in a cluster.
    fn list(&self) -> Vec<(QueueKey, Incarnation)>;

    /// The number of unacknowledged entries. In a cluster, a node knows this number only while it
    /// has the queue open.
    fn depth(&self, queue: &QueueKey) -> u64;

    /// The queues that are not empty, with their depths. A cluster returns only those of DEVICE
    /// clients.
    fn backlogs(&self) -> BoxFuture<'_, Result<Vec<(QueueKey, u64)>, StorageError>> {
        let with_depth = |(queue, _)| {
            let depth = self.depth(&queue);
            (depth > 0).then_some((queue, depth))
        };
        Box::pin(async move { Ok(self.list().into_iter().filter_map(with_depth).collect()) })
    }

    /// Like [`QueueReader::read`](crate::QueueReader::read), for a caller on any node that has not
    /// opened the queue.
    fn peek<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Page, StorageError>>;

    /// Describes the unacknowledged entries for an administrator. Unlike
    /// [`QueueReader::read`](crate::QueueReader::read), this has no effect on the queue and its
    /// connection. In a cluster, any node can query the queues of DEVICE clients.
    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>>;
}
