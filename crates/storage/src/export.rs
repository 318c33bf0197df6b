//! Reads the queues of a running cluster for a backup (docs/decisions/028).

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::PacketId;

use crate::ids::{GroupId, Incarnation, LogOffset, QueueKey};
use crate::log::{CopyOrigin, LogItem, SourceQueue};
use crate::operation::StorageError;
use crate::queue::QueuedMessage;
use crate::record::MessageRef;

/// A backup fails if its [`ReturnedMessages`] exceed this size.
const MAX_RETURNED_BYTES: usize = 64 << 20;

/// A callback for each message of a queue. Its last argument is the message's packet ID, if the
/// message may already have been sent to the client.
pub type VisitQueued<'a> =
    dyn FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), StorageError> + 'a;

/// Reads the storage of a cluster without affecting queues or connections.
pub trait ClusterExport: Send + Sync {
    /// Returns a log offset above all records that any node has stored so far. This call blocks.
    fn log_end(&self) -> Result<LogOffset, StorageError>;

    /// Returns the offset below which this node has read all records of the log.
    fn read_to(&self) -> LogOffset;

    /// A counter that increases whenever this node notices a restart or failover of Redis.
    fn redis_master_changes(&self) -> usize;

    /// Visits the unacknowledged messages of each queue (given by key and incarnation) in order.
    /// Messages added after the queue's first page was read are omitted. A queue that does not
    /// exist is empty. The call may hold one page of every queue in memory at once. This call
    /// blocks.
    fn read_queues(
        &self,
        queues: &[(QueueKey, Incarnation)],
        visit: &mut VisitQueued<'_>,
    ) -> Result<(), StorageError>;

    /// Starts to collect [`ReturnedMessages`] from the log, and continues until the returned `Arc`
    /// is dropped. Returns `None` if an earlier call is still collecting.
    fn start_collecting_returns(&self) -> Option<Arc<ReturnedMessages>>;
}

/// Unacknowledged messages that members have returned to their shared groups during a backup. They
/// are collected separately, because they may move to a queue that the backup has already read.
#[derive(Debug, Default)]
pub struct ReturnedMessages(Mutex<ReturnedMessagesState>);

#[derive(Debug, Default)]
struct ReturnedMessagesState {
    /// Each message with its group.
    messages: Vec<(GroupId, MessageRef)>,
    /// The queue and the sequence number of each entry collected so far. This detects duplicates:
    /// several nodes can return the same entry.
    entries: HashSet<(Arc<SourceQueue>, u64)>,
    bytes: usize,
}

impl ReturnedMessages {
    /// Adds the messages that this log record moves from a member's queue back to a shared group.
    pub fn add(&self, item: &LogItem) {
        let LogItem::Addressed(record) = item else { return };
        let mut collected = self.0.lock();
        for (index, copy) in record.copies().iter().enumerate() {
            if let CopyOrigin::Moved(moved) = &copy.origin
                && moved.from.queue.client().is_some()
                && collected.bytes <= MAX_RETURNED_BYTES
                && collected.entries.insert((Arc::clone(&moved.from), moved.seq))
            {
                let message = MessageRef::new(Arc::clone(record.batch()), index).detached();
                collected.bytes += message.batch().memory();
                collected.messages.push((moved.group, message));
            }
        }
    }

    /// Takes the collected messages, each with its group. Fails if they
    /// exceeded the size limit.
    pub fn take(&self) -> Result<Vec<(GroupId, MessageRef)>, StorageError> {
        let collected = std::mem::take(&mut *self.0.lock());
        if collected.bytes > MAX_RETURNED_BYTES {
            let text = "shared subscribers returned too many messages; try the backup again later";
            return Err(StorageError::Unavailable(text.into()));
        }
        Ok(collected.messages)
    }
}
