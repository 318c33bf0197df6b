//! The durability that an append requests, and the callback that receives its outcome.

use std::sync::Arc;

use crate::ids::Position;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The append completes once the record would survive a power failure (embedded engine:
    /// `fdatasync`; Kafka: `acks=all`).
    Durable,
    /// The append completes when its position is known. A crash may lose the record. QoS 0 messages
    /// use this.
    Unsynced,
}

/// The outcome of an append. Each append has exactly one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// Stored at this position, with the requested durability.
    Stored(Position),
    /// Not stored, and it never will be. It is safe to report an error to the client (IN-2).
    NotStored,
    /// It is unknown whether the record is stored. Only a retransmission by the client can resolve
    /// this (docs/decisions/021).
    InDoubt,
}

/// Receives the outcomes of appends. An append is complete when its callback has been called.
///
/// The engine runs the callback on one of its own threads, or directly if it rejects the append at
/// once. The callback must not block, and must not use the store that invoked it, except for
/// [`SessionQueues::ack`](crate::SessionQueues::ack): the engine must hold no lock that `ack`
/// takes.
///
/// The caller can use one callback for many appends, and tell them apart by the `append_id` that it
/// passes with each. This avoids an allocation per append.
pub trait AppendCallback: Send + Sync {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome);

    /// Like `on_complete`, but may leave system calls to a callback that it returns. The engine then
    /// soon [flushes](Self::flush) that one on another thread.
    fn on_complete_unflushed(
        self: Arc<Self>,
        append_id: u64,
        outcome: AppendOutcome,
    ) -> Option<Arc<dyn AppendCallback>> {
        self.on_complete(append_id, outcome);
        None
    }

    fn flush(&self) {}

    /// Called before `on_complete` if a cluster has stored and checked an append, which now waits
    /// only for its retained messages to reach this node's table. That wait has no time limit.
    fn on_awaiting_read_back(&self, _append_id: u64) {}

    /// Whether a cluster should call [`Self::on_routed`] promptly, which costs more records.
    fn waits_for_routing(&self) -> bool {
        false
    }

    /// A cluster calls this once for each append of messages, before or after `on_complete`, with
    /// the number of their copies. The number is unknown if the append has failed or was lost.
    fn on_routed(&self, _append_id: u64, _copies: Option<u64>) {}
}
