//! A connection's access to the queue of its session.

use std::sync::Arc;

use super::lifecycle::{PacketIdRange, QueueLifecycle};
use super::own_limits::OwnLimits;
use super::read::QueueReader;
use super::tenant_storage::TenantStorage;
use crate::append::AppendCallback;
use crate::ids::{Incarnation, QueueKey};
use crate::operation::{BoxFuture, StorageError};

/// Records how far a connection has delivered its queue.
///
/// `ack` removes entries and ignores unknown sequence numbers. A crash may undo it; then the
/// message is sent again with DUP=1. `mark_received` and `reserve_ids` are durable once their
/// callbacks report `Stored`. Until then, PUBREL must not be sent, and the packet IDs must not be
/// used.
pub trait SessionQueues: QueueLifecycle + QueueReader {
    /// Removes messages that need not be sent again: they were acknowledged, have expired, or are
    /// too large for the client.
    ///
    /// The connection has sent the messages below `sent_below`; a later connection resends them
    /// with DUP=1.
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64);

    /// Waits until a crash can no longer undo the earlier calls of [`Self::ack`]. This can force a
    /// checkpoint. The default is for queues that do not outlive the process.
    fn sync_acks<'a>(
        &'a self,
        _queue: &'a QueueKey,
        _incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async { Ok(()) })
    }

    /// Reports that the connection has ended, and guarantees that it sent nothing from `sent_below`
    /// on. Without this call, and after a crash, every message with a reserved packet ID counts as
    /// sent.
    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64);

    /// Reports that the connection has sent the messages below `sent_below`, so that the queue
    /// limit does not remove them (DEV-5). The connection stays open and may send more. A crash may
    /// undo the call. Only needed for queues with a [`Self::message_limit`].
    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64);

    /// How many unsent messages the queue keeps. `None` if their number is not limited.
    fn message_limit(&self, queue: &QueueKey) -> Option<u64>;

    /// Where sessions lower the [`Self::message_limit`] of their queues, if they can.
    fn own_limits(&self) -> Option<&OwnLimits> {
        None
    }

    /// Where the engine learns the tenants, and reports what queues store, if it measures that.
    fn tenant_storage(&self) -> Option<&Arc<TenantStorage>> {
        None
    }

    /// Marks entries whose PUBREC has arrived.
    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// Stores a range of packet IDs, so that its messages keep their IDs after a crash.
    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );
}
