//! The settings of a node's queues.

use sluice_limits::DEFAULT_QUEUE_MESSAGES;

use crate::record::Limits;

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub limits: Limits,
    /// By how much the DEVICE queues of one partition may together exceed their limit in messages.
    pub burst_bytes: u64,
    /// The memory for the states of all partitions that this node owns while no node is away.
    /// The longest queues are closed, so that no node needs much more.
    pub index_bytes: u64,
    /// This process runs a stopped cluster alone, as for an import. Its index has no limit, because
    /// it must neither wait for other nodes nor refuse what they could hold.
    pub is_command: bool,
    /// The memory for payloads on this node.
    pub payload_bytes: u64,
    /// A checkpoint is due when the log has grown by this much, and by twice the size of the last
    /// checkpoint. A take-over replays about that much.
    pub checkpoint_bytes: u64,
}

impl Settings {
    /// A node loads no partition that would take its index above this. Half of the nodes can thus
    /// serve a cluster whose index is full.
    pub(crate) fn max_loaded_bytes(&self) -> u64 {
        (self.index_bytes / 8).saturating_mul(17)
    }

    /// If new messages take a node's index above this, its longest queues are closed.
    pub(crate) fn max_index_bytes(&self) -> u64 {
        (self.index_bytes / 8).saturating_mul(18)
    }

    /// Payloads are in memory for three reasons, each of which gets this much: they are not in the
    /// payload log yet, they are not in the cache yet, or a connection will soon send them.
    pub(crate) fn payload_share(&self) -> usize {
        (self.payload_bytes / 3) as usize
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            limits: Limits {
                messages: DEFAULT_QUEUE_MESSAGES as u64,
                bytes: 1 << 30,
                ttl_ms: 7 * 24 * 60 * 60 * 1000,
            },
            burst_bytes: 0,
            index_bytes: 1 << 30,
            is_command: false,
            payload_bytes: 256 << 20,
            checkpoint_bytes: 2 << 20,
        }
    }
}
