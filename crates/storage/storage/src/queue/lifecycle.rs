//! Opening and removing queues.

use sluice_mqtt::PacketId;

use crate::ids::{Epoch, Incarnation, QueueKey};
use crate::operation::{BoxFuture, StorageError};

/// Assigns consecutive packet IDs, starting with `first_id`, to the sequence numbers
/// `first_seq..first_seq + count`. The packet ID 65,535 is followed by 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketIdRange {
    pub first_seq: u64,
    pub first_id: PacketId,
    pub count: u16,
}

/// The state of a queue when a client connects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueState {
    pub incarnation: Incarnation,
    /// The sequence number of the next entry. The first one is 1.
    pub next_seq: u64,
    /// Entries below this sequence number may already have been sent. They are sent again with
    /// DUP=1.
    pub sent_below: u64,
    /// The reserved ranges of packet IDs that cover unacknowledged or future entries, in order.
    pub id_ranges: Vec<PacketIdRange>,
}

impl QueueState {
    /// The packet ID of an entry that may have been sent. `None` for all other entries.
    pub fn sent_id(&self, seq: u64) -> Option<PacketId> {
        if seq >= self.sent_below {
            return None;
        }
        self.id_ranges.iter().rev().find_map(|range| {
            let index =
                seq.checked_sub(range.first_seq).filter(|offset| *offset < range.count.into())?;
            // Packet IDs wrap around from 65,535 to 1.
            let id = (u64::from(range.first_id.get()) - 1 + index) % u64::from(u16::MAX) + 1;
            PacketId::new(id as u16)
        })
    }
}

/// Opens and removes queues. The dispatcher does this for shared groups, and sessions and
/// integrations for themselves.
pub trait QueueLifecycle: Send + Sync {
    /// Opens the queue for the connection with this epoch, and creates it if necessary. If the
    /// existing queue belongs to another incarnation, its messages are removed and counted as
    /// `Session ended` (DEV-8).
    ///
    /// In a cluster, several nodes can own the queue in turn. After this call, calls from earlier
    /// connections have no effect, except for acknowledgements and PUBRECs.
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>>;

    /// Like [`Self::open_with_epoch`], but does not fence other connections.
    fn open(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        self.open_with_epoch(queue, incarnation, Epoch::NONE)
    }

    /// Removes the queue of an ended session, and counts its messages as `Session ended`. Later
    /// calls to `open` see an empty queue, but the removal may take some time.
    fn remove(&self, queue: &QueueKey, incarnation: Incarnation);
}
