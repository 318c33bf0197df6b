//! One entry of a chunk, and the location of its message.

use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::Delivery;
use sluice_storage::{GroupId, LogOffset};

/// Where the message of an entry is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MessageLocation {
    /// In the log: the offset of a frame, and the message's index in the frame's batch.
    Pointer { offset: LogOffset, index: u32 },
    /// In the entry: a batch that contains only this message.
    Inline(Bytes),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChunkEntry {
    pub(crate) location: MessageLocation,
    /// Where the message is, if `location` points to a link (see `links`).
    pub(crate) original: Option<(LogOffset, u32)>,
    pub(crate) delivery: Delivery,
    pub(crate) subscription_ids: Arc<[u32]>,
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) group: Option<GroupId>,
}

impl ChunkEntry {
    /// The frame that contains the message, and the index in it. `None` if the entry contains it.
    pub(crate) fn stored_at(&self) -> Option<(LogOffset, u32)> {
        match self.location {
            MessageLocation::Pointer { offset, index } => self.original.or(Some((offset, index))),
            MessageLocation::Inline(_) => None,
        }
    }
}
