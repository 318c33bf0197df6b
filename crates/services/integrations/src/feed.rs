//! A *source* is an integration in reverse: its queue is in another system, and its target is Sluice.

use std::sync::Arc;

use sluice_mqtt::codec::{ForwardedProperty, put_forwarded_property};
use tokio::sync::mpsc::{Receiver, Sender};

use crate::Message;

/// As for a bridge. The log of a single node has no limit of its own.
pub(crate) const MAX_RECORD_BYTES: usize = 16 << 20;
/// The content type of a dead letter that lacks the content of its record.
pub(crate) const INCOMPLETE: &str = "incomplete";

/// The next records, or none while the source is idle. An error ends the feed.
pub type FeedBatch = Result<Arc<Vec<Message>>, String>;

/// The records of a source, which [`crate::Target::deliver`] publishes.
///
/// A record has the form of a [`Message`], so that it can become a dead letter: its key is the
/// correlation data, its headers are the user properties, and its ID has its partition and offset.
pub struct Feed {
    /// A batch follows only when the previous one is completed.
    pub batches: Receiver<FeedBatch>,
    /// Takes the number of completed records at the start of the current batch, and commits them.
    pub completed: Sender<usize>,
}

impl Feed {
    /// Waits for the last commit, and until another reader can take over.
    pub async fn close(mut self) {
        drop(self.completed);
        while self.batches.recv().await.is_some() {}
    }
}

pub fn is_source(kind: &str) -> bool {
    kind == "KAFKA_SOURCE"
}

/// The properties and the payload for the dead letter of a record. If they do not fit, the letter
/// has no content, and cannot be published later.
pub fn dead_letter_content(record: &Message, max_bytes: usize) -> (Vec<u8>, &[u8]) {
    let bytes = record.topic.len() + record.payload.len();
    if let Ok(properties) = record.encode_properties(false, std::iter::empty())
        && bytes + properties.len() <= max_bytes.min(MAX_RECORD_BYTES)
    {
        return (properties, &record.payload);
    }
    let mut properties = Vec::new();
    // This fails only for strings longer than 64 KiB.
    put_forwarded_property(&mut properties, ForwardedProperty::ContentType(INCOMPLETE)).ok();
    (properties, &[])
}
