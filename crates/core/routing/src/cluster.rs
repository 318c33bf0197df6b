//! What sessions need from the routing of a cluster, and what it needs to know about sessions.

use std::sync::Arc;

use sluice_mqtt::{ClientId, Delivery};
use sluice_storage::{
    Batch, BoxFuture, Epoch, Incarnation, LogOffset, MessageRef, MessageView, QueueKey,
    StorageError,
};

/// The dispatchers of a cluster, as one node sees them. Messages reach them through
/// [`PublishLog`](sluice_storage::PublishLog).
///
/// All futures are cancel safe. The caller limits how long it waits, and retries after an error.
pub trait ClusterRouting: Send + Sync {
    /// The partition of the publish log that gets this client's messages.
    fn publish_partition(&self, client: &ClientId) -> u32;

    /// The end of the latest noticeable delay that Kafka has imposed because of a quota.
    fn throttled_until(&self) -> Option<tokio::time::Instant>;

    /// The room that a message needs if it is for a queue that waits for memory, and otherwise 0.
    fn shortage_cost(&self, publisher: &ClientId, message: &MessageView<'_>) -> u64;

    /// Waits until messages of this [cost](Self::shortage_cost) may be appended. That can take until
    /// other nodes return.
    fn admit_in_shortage(&self, cost: u64) -> BoxFuture<'_, ()>;

    /// Stores a marker in every publish partition and in the retained log. From then on, messages
    /// are matched against all table rows that this node had applied before the call. This waits
    /// for Kafka, but only briefly for a dispatcher.
    fn mark_all(&self) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Waits until all messages that this node has appended have reached the queue logs.
    fn route_all(&self) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Waits until this node's retained table has every message that precedes the table row at
    /// `since`, and its outboxes have their live copies. The caller has [marked](Self::mark_all)
    /// the logs after that row.
    fn wait_for_retained(&self, since: LogOffset) -> BoxFuture<'_, ()>;

    /// Waits until this node's retained table has every message that any node had acknowledged
    /// before the call.
    fn sync_retained(&self) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Adds retained messages to a queue, except for those that have been replaced meanwhile.
    /// Returns once the copies are in the queue log, so that a later request to the queue sees
    /// them. After an error, the queue may or may not get the copies.
    fn replay<'a>(&'a self, replay: &'a RetainedReplay) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Deletes a retained message, and waits until this node's table shows that.
    fn delete_retained<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<(), StorageError>>;
}

/// Retained messages for a new subscription of a session that has a queue.
#[derive(Clone, Debug)]
pub struct RetainedReplay {
    pub queue: QueueKey,
    pub incarnation: Incarnation,
    /// The position of the SUBSCRIBE's row.
    pub since: LogOffset,
    /// At most one page of the retained table. Unless there is only one message, their total size
    /// is within [`BATCH_BYTES`](sluice_limits::BATCH_BYTES).
    pub copies: Vec<(MessageRef, Delivery)>,
    pub subscription_ids: Arc<[u32]>,
}

/// What a resolved row of the sessions table means for routing.
#[derive(Clone, Debug)]
pub struct SessionRoute {
    pub incarnation: Incarnation,
    /// The epoch of the newest connection, which is the position of its claim.
    pub epoch: Epoch,
    /// The node that wrote the claim.
    pub node: String,
    /// An integration is never connected, although it publishes with its epoch.
    pub is_connected: bool,
    /// QoS 1 and 2 messages go to the session's queue. This never changes within an incarnation.
    pub has_queue: bool,
    pub is_application: bool,
    /// The Wills that become due at the position of this row, one per batch. No other row makes
    /// the same Will due, and a deletion makes none due. A batch of client events may follow.
    pub due_wills: Vec<Arc<Batch>>,
}

/// Decodes the value of a resolved session row. The result depends only on the arguments.
pub type DecodeSession = fn(&ClientId, &[u8]) -> Result<SessionRoute, StorageError>;
