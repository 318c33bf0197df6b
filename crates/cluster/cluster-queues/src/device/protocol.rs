//! What connections and the owners of their queues tell each other.
//!
//! Every answer is an `Option`. `None` means that the queue does not exist, or that a later session
//! or connection has it.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery, PacketId};
use sluice_storage::{
    Epoch, Incarnation, MessageRef, PacketIdRange, QueueState, QueuedMessage, SourceId,
};

use crate::codec::{self, StoredMessage};
use crate::record::{OfPart, Part};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    #[serde(with = "codec::client_id")]
    pub client_id: ClientId,
    pub incarnation: Incarnation,
    /// [`Epoch::NONE`] if the writer does not have the queue open.
    pub epoch: Epoch,
    pub change: Change,
}

impl OfPart for Request {
    const PART: Part = Part::Devices;
}

/// A request that has an answer can be repeated, so it is idempotent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Answered with [`Opened`].
    Open,
    /// Answered with a [`Listing`].
    Read {
        after: u64,
        max_messages: u32,
        max_bytes: u32,
    },
    /// Answered with `false` if a later connection has the queue.
    ReserveIds(IdRange),
    /// The client has sent PUBREC.
    Received(Vec<u64>),
    Ack {
        seqs: Vec<u64>,
        sent_below: u64,
        reason: AckReason,
    },
    Close {
        sent_below: u64,
    },
    Remove(RemoveReason),
    /// Answered with a [`Summary`].
    Describe,
    /// Adds a message that no dispatcher has routed, such as one from a backup.
    Fill(Box<Filling>),
    /// The sweep has found that the connection ended without [`Self::Close`].
    Disconnect,
    /// The sweep has found that entries may have expired.
    Expire,
    /// The connection has ended before its first read, so it has sent nothing.
    Abandon,
    /// Answered with the [`Backlogs`] of the queues that follow `client_id`.
    ListBacklogs,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum AckReason {
    /// The client has acknowledged the messages, or its connection has dropped and counted them.
    Settled,
    /// Somebody other than the connection has removed them.
    Withdrawn,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum RemoveReason {
    SessionEnded,
    /// The sweep has found no such session.
    Orphaned,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Filling {
    pub source: SourceId,
    pub message: StoredMessage,
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    pub expires_at_ms: Option<u64>,
}

/// The stored form of a [`PacketIdRange`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct IdRange {
    first_seq: u64,
    first_id: u16,
    count: u16,
}

impl IdRange {
    pub(super) fn seqs(&self) -> Range<u64> {
        self.first_seq..self.first_seq + u64::from(self.count)
    }
}

impl From<PacketIdRange> for IdRange {
    fn from(PacketIdRange { first_seq, first_id, count }: PacketIdRange) -> Self {
        Self { first_seq, first_id: first_id.get(), count }
    }
}

impl From<IdRange> for PacketIdRange {
    fn from(IdRange { first_seq, first_id, count }: IdRange) -> Self {
        Self { first_seq, first_id: PacketId::new(first_id).unwrap_or(PacketId::MIN), count }
    }
}

/// A queue at one moment. The first three fields only rise, so a later status compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Status {
    pub next_seq: u64,
    /// How many entries the queue has removed without the connection's knowledge.
    pub evicted: u64,
    /// How many sequence numbers the connection has acknowledged.
    pub acks: u64,
    pub depth: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Opened {
    pub status: Status,
    /// The queue has no entry below this number.
    pub first_seq: u64,
    pub sent_below: u64,
    pub id_ranges: Vec<IdRange>,
}

impl Opened {
    pub(super) fn into_state(self, incarnation: Incarnation) -> QueueState {
        QueueState {
            incarnation,
            next_seq: self.status.next_seq,
            sent_below: self.sent_below,
            id_ranges: self.id_ranges.into_iter().map(Into::into).collect(),
        }
    }
}

/// An entry without its payload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub seq: u64,
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
    pub subscription_ids: Vec<u32>,
    pub expires_at_ms: u64,
    pub has_pubrec: bool,
}

impl Listed {
    pub(crate) fn with(self, message: MessageRef) -> QueuedMessage {
        let has_ids = !self.subscription_ids.is_empty();
        QueuedMessage {
            seq: self.seq,
            message,
            delivery: self.delivery,
            // The default needs no allocation.
            subscription_ids: if has_ids { self.subscription_ids.into() } else { Arc::default() },
            expires_at_ms: Some(self.expires_at_ms),
            group: None,
            has_pubrec: self.has_pubrec,
        }
    }
}

/// All entries within `seqs`. Their payloads accompany the notice.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub status: Status,
    pub seqs: Range<u64>,
    pub entries: Vec<Listed>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Summary {
    pub status: Status,
    pub oldest_ms: Option<u64>,
}

/// The names and depths of some queues that are not empty, in the order of their names.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Backlogs {
    pub depths: Vec<(Box<str>, u64)>,
    pub has_more: bool,
}

/// Tells a connection that its queue has changed. The listing has new, consecutive entries, or
/// none.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Push {
    #[serde(with = "codec::client_id")]
    pub(super) client_id: ClientId,
    pub(super) epoch: Epoch,
    pub(super) is_live: bool,
    pub(super) listing: Listing,
}

impl OfPart for Push {
    const PART: Part = Part::Devices;
}
