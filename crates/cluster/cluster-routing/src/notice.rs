//! What routing sends through a node's downlink.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_queues::{SessionCopy, Source, StoredMessage};
use sluice_storage::{LogOffset, StorageError};
use sluice_telemetry::{Direction, DropReason, metrics, record_dropped};

use crate::codec;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Notice {
    /// A dispatcher's output, in the order of its sources. The node confirms the milestone.
    Output { items: Vec<(Source, Item)>, milestone: Option<u64> },
    /// The sender has offered everything up to this milestone to its outboxes.
    Reached(u64),
    /// Numbers of tickets, each with the number of copies that its record has produced.
    Receipts(Vec<(u64, u64)>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Item {
    Copies(DirectCopies),
    /// The publisher's node counts a drop, because only a reader can tell whether it is a repeat.
    Dropped(Dropped),
}

/// Copies that need no queue: at QoS 0, or for sessions that end with their connections.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DirectCopies {
    /// The control position at which the message was matched.
    pub(crate) control: LogOffset,
    pub(crate) message: StoredMessage,
    pub(crate) recipients: Vec<SessionCopy>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Dropped {
    pub(crate) cause: Cause,
    pub(crate) publisher: String,
    pub(crate) topic: String,
    pub(crate) count: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Cause {
    NoSubscribers,
    SessionEnded,
    TooLarge,
    WillAboveQuota,
    WillNotRetained,
}

impl Item {
    pub(crate) fn copies(&self) -> usize {
        match self {
            Self::Copies(copies) => copies.recipients.len(),
            Self::Dropped(_) => 1,
        }
    }
}

impl Dropped {
    pub(crate) fn count(&self) {
        let (reason, direction) = match self.cause {
            Cause::NoSubscribers => (DropReason::NoSubscribers, Direction::Inbound),
            Cause::SessionEnded => (DropReason::SessionEnded, Direction::Outbound),
            Cause::TooLarge => (DropReason::PacketTooLarge, Direction::Outbound),
            Cause::WillNotRetained => (DropReason::QuotaExceeded, Direction::Inbound),
            Cause::WillAboveQuota => {
                metrics::LIMITED_BY_QUOTA.inc();
                (DropReason::RateLimits, Direction::Inbound)
            }
        };
        record_dropped(reason, direction, &self.publisher, &self.topic, self.count);
    }
}

impl Notice {
    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, StorageError> {
        codec::decode(body, "downlink")
    }
}
