//! The dispatcher's access to queues.

use std::sync::Arc;

use sluice_mqtt::Delivery;

use super::lifecycle::QueueLifecycle;
use crate::ids::{GroupId, Incarnation, QueueKey, SourceId};
use crate::log::LogBatch;
use crate::operation::{BoxFuture, StorageError};
use crate::record::MessageRef;

/// A message to be added to a queue.
#[derive(Clone, Debug)]
pub struct QueueEntry {
    pub source: SourceId,
    /// The message at `source`. An engine may store only the position.
    pub message: MessageRef,
    /// The QoS is 1 or 2.
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    /// The message is not delivered after this time, in milliseconds since the Unix epoch (DEV-4,
    /// DEV-6).
    pub expires_at_ms: Option<u64>,
    /// Set for a message of a shared group.
    pub group: Option<GroupId>,
}

/// Entries for one queue. Their messages are from the same partition of the log, in log order.
#[derive(Clone, Debug)]
pub struct QueueAppend {
    pub queue: QueueKey,
    /// The entries are ignored if the queue has a different incarnation.
    pub incarnation: Incarnation,
    pub entries: Vec<QueueEntry>,
}

/// Refers to a message of a [`LogBatch`] that is to be added to a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueuePointer {
    /// The index of the item in the log batch.
    pub item: u32,
    /// The index of the message in the item.
    pub index: u32,
    pub delivery: Delivery,
}

/// The result of a [`QueueAppend`]. The first `skipped` entries were already in the queue, because
/// of a replay. The others have the sequence numbers `first_seq`, `first_seq + 1`, …
///
/// A queue in Kafka reports all entries as skipped, so that the connection reads them from Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    Added {
        first_seq: u64,
        skipped: usize,
    },
    /// The queue does not exist or has a different incarnation. No entry was added.
    NoQueue,
}

/// Adds routed messages to the queues of a single node. A cluster uses it only for restores and
/// imports.
///
/// * A queue contains each message ([`SourceId`]) only once. An entry is visible to `read` when the
///   future of `append` resolves. It becomes durable no later than the consumer commit that covers
///   it. If a crash removes the end of a queue, it also removes the commits that cover the lost
///   entries, so the replay adds the entries again. The replay must route them in the same way.
///   Then each entry gets the same sequence number, packet ID and `has_pubrec` flag as before.
/// * When a queue exceeds its limit, the oldest entries are removed and counted as
///   `Queue limit exceeded` (DEV-5). Entries that the connection has reported as sent are kept, and
///   do not count towards a limit on the number of messages. Entries whose PUBREC has arrived are
///   also kept. The connection may have sent a removed entry without reporting it yet; such an
///   entry counts as dropped only if it is never acknowledged.
/// * Entries without an expiry time get the configured time to live, counted from the time of
///   receipt (DEV-6).
pub trait QueueAppender: QueueLifecycle {
    /// Appends to many queues. The results are in the same order.
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>>;

    /// A faster [`Self::append`] that stores only the messages' positions in the log. It works only
    /// for an integration that lags so far behind that its queue keeps no messages in memory. If it
    /// returns `false`, nothing was added, and the caller must use `append`.
    fn try_append_pointers(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        batch: &LogBatch,
        pointers: &[QueuePointer],
    ) -> bool;

    /// Removes entries that were moved to another queue or dropped. Unlike
    /// [`SessionQueues::ack`](crate::SessionQueues::ack), the caller need not be the connection
    /// that uses the queue, and `sent_below` does not change. The removal is as durable as an
    /// append, and ignores unknown sequence numbers.
    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>>;
}
