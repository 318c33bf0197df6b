//! An integration's access to its queue.

use std::time::Duration;

use super::lifecycle::QueueLifecycle;
use super::read::{Page, QueueReader};
use crate::ids::{Incarnation, QueueKey};
use crate::operation::{BoxFuture, StorageError};

/// The limits of an integration's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionLimits {
    pub max_bytes: u64,
    pub max_age: Duration,
}

/// Describes an integration's queue. Such a queue keeps messages after they have been sent, so that
/// they can be sent again. Its sequence numbers can have gaps ([`IntegrationQueues::count_from`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IntegrationProgress {
    /// The sequence number of the oldest message.
    pub first_seq: u64,
    /// All messages below this sequence number have been sent.
    pub position: u64,
    /// The sequence number that the next appended message will get.
    pub next_seq: u64,
    /// The approximate size of the unsent messages.
    pub unsent_bytes: u64,
    /// The number of messages that retention has removed before the position passed them, since
    /// this node opened the queue. It includes those that the integration had already read.
    pub lost: u64,
}

/// Keeps an integration's position in its queue, and limits the queue by size and age.
pub trait IntegrationQueues: QueueLifecycle + QueueReader {
    /// Applies the limits of an integration's queue, and describes its content. The age limit is
    /// enforced only by this call. Removed messages that were not sent are counted as
    /// `Queue limit exceeded`.
    fn apply_retention(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        limits: RetentionLimits,
    ) -> BoxFuture<'_, Result<IntegrationProgress, StorageError>>;

    /// The number of messages from `position` to the end of an integration's queue. Returns `None`
    /// if the queue's sequence numbers are consecutive, so that the caller can subtract them.
    fn count_from(&self, queue: &QueueKey, incarnation: Incarnation, position: u64) -> Option<u64>;

    /// Like [`QueueReader::read`], but includes the messages that were sent, and has no effect on the
    /// reader. It works on every node, and can also return the duplicates that a failed node has
    /// written.
    fn read_again(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        self.read(queue, incarnation, after, max_messages, max_bytes)
    }

    /// Sets the position of an integration: all messages below `position` were sent. The position
    /// can also move back. A crash may undo the last changes.
    fn set_position(&self, queue: &QueueKey, incarnation: Incarnation, position: u64);

    /// Waits until a crash can no longer undo the last [`Self::set_position`]. This can force a
    /// checkpoint, so do not call it for every batch.
    fn flush_position(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Returns the sequence number of the first message in an integration's queue that the broker
    /// received at this time or later.
    fn find_by_time(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        received_ms: u64,
    ) -> BoxFuture<'_, Result<u64, StorageError>>;
}
