//! The numbers of a day, or of a part of it.

use serde::{Deserialize, Serialize};

/// Rows store the fields in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub messages_in: u64,
    pub bytes_in: u64,
    pub messages_out: u64,
    pub bytes_out: u64,
    pub connects: u64,
    pub refusals: u64,
    /// On all nodes together, so peaks are never added up.
    pub peak_connections: u64,
}

impl Totals {
    pub(super) fn merge(&mut self, other: &Self, combine: fn(u64, u64) -> u64) {
        *self = Self {
            messages_in: combine(self.messages_in, other.messages_in),
            bytes_in: combine(self.bytes_in, other.bytes_in),
            messages_out: combine(self.messages_out, other.messages_out),
            bytes_out: combine(self.bytes_out, other.bytes_out),
            connects: combine(self.connects, other.connects),
            refusals: combine(self.refusals, other.refusals),
            peak_connections: self.peak_connections.max(other.peak_connections),
        };
    }
}
