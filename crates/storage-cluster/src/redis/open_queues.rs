//! Cached state of the queues that this node has opened or read.
//!
//! In this module, a *connection* is the MQTT connection of the client that owns a queue.

use std::collections::HashMap;

use parking_lot::Mutex;
use sluice_storage::{Epoch, Incarnation, QueueKey};

const STRIPES: usize = 16;

/// Open queues by their Redis hash tag. The map uses lock striping to reduce contention.
#[derive(Debug, Default)]
pub(super) struct OpenQueues {
    stripes: [Mutex<HashMap<u128, OpenQueue>>; STRIPES],
}

#[derive(Clone, Debug)]
pub(super) struct OpenQueue {
    /// The number of unacknowledged entries, as Redis last reported it.
    pub(super) depth: u64,
    /// The sequence number of the next entry.
    pub(super) next_seq: u64,
    /// The epoch with which this node opened the queue, or 0 if it has only read it.
    pub(super) epoch: Epoch,
    /// The final send position of the previous connection, until the current one sends something.
    pub(super) previous_position: Option<PreviousSendPosition>,
}

/// The send position that a queue's previous connection reported when it ended: no entry at or
/// above `sent_below` was sent. The position is still valid, because the current connection has not
/// sent anything.
#[derive(Clone, Debug)]
pub(super) struct PreviousSendPosition {
    pub(super) queue: QueueKey,
    pub(super) incarnation: Incarnation,
    pub(super) sent_below: u64,
}

impl OpenQueues {
    fn stripe(&self, tag: u128) -> &Mutex<HashMap<u128, OpenQueue>> {
        // Tags are hashes, so they are distributed evenly.
        &self.stripes[tag as usize % STRIPES]
    }

    pub(super) fn insert(&self, tag: u128, queue: OpenQueue) {
        self.stripe(tag).lock().insert(tag, queue);
    }

    pub(super) fn remove(&self, tag: u128) {
        self.stripe(tag).lock().remove(&tag);
    }

    pub(super) fn depth(&self, tag: u128) -> u64 {
        self.stripe(tag).lock().get(&tag).map_or(0, |queue| queue.depth)
    }

    /// Updates the depth of an open queue. Other queues are ignored.
    pub(super) fn set_depth(&self, tag: u128, depth: u64) {
        if let Some(queue) = self.stripe(tag).lock().get_mut(&tag) {
            queue.depth = depth;
        }
    }

    /// Updates the depth and the next sequence number of an open queue. Other queues are ignored.
    pub(super) fn update_after_append(&self, tag: u128, depth: u64, next_seq: u64) {
        if let Some(queue) = self.stripe(tag).lock().get_mut(&tag) {
            queue.depth = depth;
            queue.next_seq = queue.next_seq.max(next_seq);
        }
    }

    /// Updates the depth and the next sequence number after a read. Adds the queue if this node has
    /// not opened it.
    pub(super) fn update_after_read(&self, tag: u128, depth: u64, next_seq: u64) {
        let mut stripe = self.stripe(tag).lock();
        let queue = stripe.entry(tag).or_insert(OpenQueue {
            depth,
            next_seq,
            epoch: Epoch::NONE,
            previous_position: None,
        });
        queue.depth = depth;
        queue.next_seq = queue.next_seq.max(next_seq);
    }

    /// The next sequence number of the queue, or `None` if this node has not opened or read it.
    pub(super) fn next_seq(&self, tag: u128) -> Option<u64> {
        self.stripe(tag).lock().get(&tag).map(|queue| queue.next_seq)
    }

    /// The epoch with which this node has opened the queue, or 0 if it has not. Redis skips the
    /// fencing check for a call with [`Epoch::NONE`], and leaves the queue's epoch unchanged.
    pub(super) fn epoch(&self, tag: u128) -> Epoch {
        self.stripe(tag).lock().get(&tag).map_or(Epoch::NONE, |queue| queue.epoch)
    }

    /// Discards the previous send position, because the current connection has started to send.
    pub(super) fn discard_previous_position(&self, tag: u128) {
        if let Some(queue) = self.stripe(tag).lock().get_mut(&tag) {
            queue.previous_position = None;
        }
    }

    /// All previous send positions that are still valid, with the epoch of their queue.
    pub(super) fn previous_positions(&self) -> Vec<(Epoch, PreviousSendPosition)> {
        let mut positions = Vec::new();
        for stripe in &self.stripes {
            for queue in stripe.lock().values() {
                if let Some(position) = &queue.previous_position {
                    positions.push((queue.epoch, position.clone()));
                }
            }
        }
        positions
    }
}
