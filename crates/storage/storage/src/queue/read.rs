//! Reading the messages of a queue.

use std::sync::Arc;

use sluice_mqtt::Delivery;

use crate::ids::{GroupId, Incarnation, QueueKey};
use crate::operation::{BoxFuture, StorageError};
use crate::record::MessageRef;

/// A [`QueueEntry`](crate::QueueEntry) that was read from its queue.
#[derive(Clone, Debug)]
pub struct QueuedMessage {
    pub seq: u64,
    pub message: MessageRef,
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    pub expires_at_ms: Option<u64>,
    pub group: Option<GroupId>,
    /// The client has sent PUBREC. The server must send PUBREL, and not PUBLISH.
    pub has_pubrec: bool,
}

/// The result of [`QueueReader::read`].
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Unacknowledged messages in the order of their sequence numbers.
    pub messages: Vec<QueuedMessage>,
    /// The sequence number after the queue's last entry. The reader has reached the end if
    /// `messages` is empty, or if its last message is `next_seq - 1`.
    pub next_seq: u64,
}

/// Reads a queue for the connection or the integration that has opened it.
pub trait QueueReader: Send + Sync {
    /// Reads messages above the sequence number `after`: up to `max_messages` and about
    /// `max_bytes`, but at least one if there is any. A page may be shorter than requested even if
    /// more messages follow: see [`Page::next_seq`].
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>>;
}
