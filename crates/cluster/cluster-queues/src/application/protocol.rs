//! The changes of APPLICATION queues in the queue log, and what their owner tells other nodes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery};
use sluice_storage::{Epoch, Incarnation, MemberId, QueueKey};

use super::topics::TopicState;
use crate::codec::{self, StoredMessage};
use crate::payloads::PayloadId;
use crate::record::{OfPart, Part};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Name {
    Client(#[serde(with = "codec::client_id")] ClientId),
    Group(Arc<str>),
}

impl Name {
    pub(super) fn of(queue: &QueueKey) -> Self {
        match queue {
            QueueKey::Application(id) | QueueKey::Device(id) => Self::Client(id.clone()),
            QueueKey::ApplicationGroup(filter) | QueueKey::DeviceGroup(filter) => {
                Self::Group(Arc::clone(filter))
            }
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        match self {
            Self::Client(id) => id.as_str(),
            Self::Group(filter) => filter,
        }
    }
}

/// Identifies a topic. The incarnation of an overflow is the queue log's position when it began.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TopicId {
    pub name: Name,
    pub incarnation: Incarnation,
}

impl TopicId {
    pub(super) fn of(queue: &QueueKey, incarnation: Incarnation) -> Self {
        Self { name: Name::of(queue), incarnation }
    }

    pub(super) fn state(&self, delivery: Vec<u8>, end: u64) -> TopicState {
        let queue = match &self.name {
            Name::Client(id) => QueueKey::Application(id.clone()),
            Name::Group(filter) => QueueKey::ApplicationGroup(Arc::clone(filter)),
        };
        TopicState { queue, incarnation: self.incarnation, delivery, end }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ApplicationOp {
    /// Answered with an `Option<Status>`, which is `None` if there is a newer reader.
    Claim { topic: TopicId, epoch: Epoch },
    /// Answered with `false` if there is a newer reader. The versions of a run rise.
    Save { topic: TopicId, epoch: Epoch, version: u64, delivery: Vec<u8>, end: u64 },
    /// Answered with an `Option<Status>`.
    Inspect { name: Name },
    /// The topic has stored or rejected the staged entries up to and including `through`.
    Forwarded { topic: TopicId, through: Option<PayloadId>, are_rejected: bool, end: u64 },
    /// Moves a page of an overflow to its group, unless another owner has done so.
    Refill { topic: TopicId, page: Refill },
    /// The session or the group has ended.
    Remove { topic: TopicId },
    /// The topic of a removed queue is gone, with this many undelivered messages.
    Deleted { topic: TopicId, messages: u64 },
    /// Deletes all groups with their overflows, before a backup is restored.
    ClearGroups,
    /// Adds a message from a backup to a group or its overflow.
    Restore { filter: Arc<str>, is_application: bool, message: RestoredMessage },
}

impl OfPart for ApplicationOp {
    const PART: Part = Part::Applications;
}

/// The records `from..next` of a [`TopicPage`](super::TopicPage).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Refill {
    pub from: u64,
    pub messages: Vec<StoredMessage>,
    pub next: u64,
    /// Only in the last part of the page.
    pub page_end: Option<PageEnd>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PageEnd {
    pub delivery: Vec<u8>,
    /// The entry from which the last message was forwarded. With two owners, it can still be staged.
    pub through: Option<PayloadId>,
    pub removed: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestoredMessage {
    pub message: StoredMessage,
    pub expires_at_ms: Option<u64>,
    /// The member to which the message may have been sent, and its packet ID.
    pub sent_to: Option<(MemberId, u16)>,
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
    pub subscription_id: Option<u32>,
    pub has_pubrec: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub incarnation: Incarnation,
    pub epoch: Epoch,
    pub delivery: Vec<u8>,
    pub end: u64,
    pub staged: u64,
    /// The oldest and the newest staged entry.
    pub staged_range: Option<(PayloadId, PayloadId)>,
}

/// Tells the reader's node where a topic ends.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ApplicationNotice {
    #[serde(with = "codec::client_id")]
    pub(super) client_id: ClientId,
    pub(super) incarnation: Incarnation,
    pub(super) end: u64,
}

impl OfPart for ApplicationNotice {
    const PART: Part = Part::Applications;
}
