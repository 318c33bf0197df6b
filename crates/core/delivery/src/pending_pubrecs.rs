//! The PUBRECs of queued messages that are being stored.

use std::collections::VecDeque;

use sluice_mqtt::PacketId;

/// The append ID of every storage write that reserves packet IDs. Writes that store PUBRECs have
/// higher append IDs, so `on_complete` can tell which kind of write has completed.
pub(super) const RESERVATION_APPEND_ID: u64 = 0;

/// PUBRECs that are being stored, oldest first. Bounded by the number of messages in flight.
#[derive(Debug)]
pub(super) struct PendingPubrecs {
    next_append_id: u64,
    /// The ID of each append, and the packet IDs of the PUBRECs that it stores.
    pending: VecDeque<(u64, Vec<PacketId>)>,
}

impl Default for PendingPubrecs {
    fn default() -> Self {
        Self { next_append_id: RESERVATION_APPEND_ID + 1, pending: VecDeque::new() }
    }
}

impl PendingPubrecs {
    /// Returns the ID for the append that stores these PUBRECs.
    pub(super) fn add(&mut self, ids: Vec<PacketId>) -> u64 {
        let append_id = self.next_append_id;
        self.next_append_id += 1;
        self.pending.push_back((append_id, ids));
        append_id
    }

    /// Removes the oldest append if it is not after `append_id`, and returns its packet IDs.
    pub(super) fn pop_stored(&mut self, append_id: u64) -> Option<Vec<PacketId>> {
        self.pending.pop_front_if(|(pending, _)| *pending <= append_id).map(|(_, ids)| ids)
    }
}
