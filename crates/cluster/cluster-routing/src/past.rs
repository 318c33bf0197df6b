//! What a later reader needs to see the publish log as its dispatcher did.
//!
//! A dispatcher writes a [`Ruling`] only where a record alone would mislead: for a Will, a duplicate
//! or a late message. Rulings are part of its output, so they are stored before its receipts.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_cluster_queues::Source;
use sluice_mqtt::is_integration_topic;
use sluice_storage::{Batch, LogOffset, MessageKind, StorageError};

use crate::codec;
use crate::record::{Content, Entry, Messages, deserialize_batch, serialize_batch};

/// An upper bound for the fixed fields of a ruling.
const RULING_BYTES: usize = 48;

#[derive(Debug, Serialize, Deserialize)]
pub struct Ruling {
    /// With `index`, the source of the batch's first message.
    pub position: LogOffset,
    pub index: u32,
    /// `None` if this is about the batch in the record.
    pub will: Option<DueWill>,
    /// The indices of the messages that were not routed, in ascending order.
    pub skipped: Vec<u32>,
}

/// A Will or a delayed message, which no record of the publish log contains.
#[derive(Debug, Serialize, Deserialize)]
pub struct DueWill {
    /// The control position at which it was matched.
    pub due_at: LogOffset,
    #[serde(serialize_with = "serialize_batch", deserialize_with = "deserialize_batch")]
    pub batch: Arc<Batch>,
}

impl Ruling {
    /// `None` if a reader needs none.
    pub(crate) fn of(
        first: Source,
        messages: &Messages,
        due_at: Option<LogOffset>,
    ) -> Option<Self> {
        let Messages { batch, skipped, .. } = messages;
        let is_needed = due_at.is_some()
            || first.index > 0
            || skipped.iter().any(|index| batch.kind(*index as usize) != MessageKind::Release);
        (is_needed && !batch.views().all(|it| is_integration_topic(it.topic))).then(|| Self {
            position: first.position,
            index: first.index,
            will: due_at.map(|due_at| DueWill { due_at, batch: Arc::clone(batch) }),
            skipped: skipped.clone(),
        })
    }

    pub fn decode_all(value: &[u8]) -> Result<Vec<Self>, StorageError> {
        codec::decode(value, "rulings")
    }

    pub fn bytes(&self) -> usize {
        let will_bytes = self.will.as_ref().map_or(0, |will| will.batch.body().len());
        RULING_BYTES + will_bytes + size_of_val(&*self.skipped)
    }
}

/// The parts of a record of the publish log, or of the retained log, that matter later.
pub struct Outline {
    pub control: LogOffset,
    pub published: Option<Arc<Batch>>,
    /// The source of a batch that takes the detour.
    pub forwarded: Option<Source>,
    /// The record only asks for a receipt.
    pub is_question: bool,
}

impl Outline {
    pub fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let Entry { control, ticket, content } = Entry::decode(value)?;
        let mut outline = Self { control, published: None, forwarded: None, is_question: false };
        match content {
            Content::Publish { messages, .. } => outline.published = Some(messages.batch),
            Content::Forward { source, .. } => outline.forwarded = Some(source),
            Content::Marker => outline.is_question = ticket.is_some(),
            Content::Routed(_)
            | Content::Replay { .. }
            | Content::Rows(_)
            | Content::Expire { .. } => {}
        }
        Ok(outline)
    }
}
