//! A connection's position among the leases of one shared group. The cursor does no I/O.

use sluice_mqtt::PacketId;
use sluice_storage::{IdBlock, Membership};

/// The bounds of a group's credit. An ID is free again only after a round trip through the queue
/// log, so the credit exceeds the Receive Maximum.
const MIN_CREDIT: u16 = 64;
const MAX_CREDIT: u16 = 1024;
const CREDIT_PER_RECEIVE_MAXIMUM: u16 = 16;
/// A client's nth group gets at most this number divided by n. So 256 groups use a third of all
/// packet IDs, and 4096 groups use half.
const SHARED_CREDIT: usize = 4096;

/// How many packet IDs to set aside for the `nth` group of a client, counted from 1.
pub(super) fn credit_size(receive_maximum: u16, nth: usize) -> u16 {
    let wanted = receive_maximum.saturating_mul(CREDIT_PER_RECEIVE_MAXIMUM);
    wanted.clamp(MIN_CREDIT, MAX_CREDIT).min((SHARED_CREDIT / nth).max(1) as u16)
}

/// Whether the connection knows the leases that the member had when it joined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Start {
    /// Not yet, and earlier connections may have left some.
    Resuming,
    /// Not yet, but there are none with packet IDs.
    #[default]
    Joining,
    Known,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reading {
    #[default]
    No,
    /// The group waits for its turn.
    Due,
    Requested,
}

#[derive(Debug, Default)]
pub(super) struct GroupCursor {
    /// `None` after UNSUBSCRIBE. The cursor stays until the remaining leases are acknowledged.
    pub membership: Option<Membership>,
    /// The serial number of the newest `Join`, until it is answered.
    pub unanswered_join: Option<u64>,
    pub start: Start,
    /// Only for a part of a group: the group itself may still have earlier messages for the client.
    /// Until it has none, the part gets no credit, and is not read.
    pub is_held: bool,
    /// Only for a group with parts: they are released once its leases below `end` are taken.
    pub is_drained: bool,
    pub credit: Option<IdBlock>,
    /// The IDs of the leases of earlier connections. They stay set aside after the client's
    /// acknowledgement, which a crash can undo.
    pub resumed_ids: Vec<PacketId>,
    /// The connection has taken all leases below this number.
    pub next: u64,
    /// All leases that the group has announced are below this number.
    pub end: u64,
    /// No lease with a packet ID was sent from this number on.
    pub sent_below: u64,
    /// Leases that were taken, and neither acknowledged nor declined.
    pub unfinished: usize,
    pub reading: Reading,
    /// Where the newest read begins.
    pub read_from: u64,
}

impl GroupCursor {
    pub(super) fn is_behind(&self) -> bool {
        self.start == Start::Known && self.next < self.end
    }

    /// Whether the client has unsubscribed, and has finished all leases.
    pub(super) fn is_spent(&self) -> bool {
        self.membership.is_none()
            && self.unanswered_join.is_none()
            && self.unfinished == 0
            && !self.is_behind()
    }

    pub(super) fn ids_set_aside(&self) -> impl Iterator<Item = PacketId> {
        self.credit.unwrap_or_default().ids().chain(self.resumed_ids.iter().copied())
    }
}
