//! A *source* is an integration in reverse: its queue is in another system, and its target is Sluice.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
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

/// Where each topic ended when it was added to a source. This is stored with the integration.
pub type Starts = BTreeMap<String, Start>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Start {
    /// The end of each partition. `None` if Kafka did not answer.
    pub(crate) offsets: Option<BTreeMap<i32, i64>>,
    /// Records from this time on are new, even if their topic was recreated with lower offsets.
    /// `None` if some existing records were dated later.
    pub(crate) since_ms: Option<u64>,
}

/// For each topic and partition, the offset of the first record that a source has not completed.
pub type Positions = BTreeMap<String, BTreeMap<i32, i64>>;

/// Accounts for the records that a source has not committed.
#[derive(Debug, Default)]
pub struct Lag {
    pub waiting: u64,
    /// Kafka has deleted these records, and the source has yet to move past them.
    pub deleted: u64,
    /// The deleted records that the source has moved past since the previous report.
    pub lost: u64,
    /// Leaves out the topics that cannot be read.
    pub positions: Positions,
    pub notices: Vec<String>,
    /// Why the records of an existing topic can be neither read nor counted.
    pub error: Option<String>,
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
