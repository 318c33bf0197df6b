//! The durability that an append requests, and the callback that receives its outcome.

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

    /// Whether a clustered engine reports `Stored` only after this node has read the record back
    /// from the log. The [table observers](crate::TableObserver) have then seen all earlier session
    /// rows, including those of other nodes. Later appends with other callbacks do not wait, and
    /// may complete first.
    fn waits_for_read_back(&self) -> bool {
        false
    }

    /// Called before `on_complete` if the log has stored the messages, and the append now waits
    /// only for the read-back (see [`Self::waits_for_read_back`]). That wait has no time limit.
    fn on_awaiting_read_back(&self, _append_id: u64) {}
}
