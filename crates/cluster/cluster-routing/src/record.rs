//! The records of the publish log and of the retained log.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sluice_cluster_control::Address;
use sluice_cluster_queues::{Recipient, Source};
use sluice_cluster_services::{NewRecord, damaged};
use sluice_storage::{Batch, LogOffset, MessageView, StorageError};

use crate::codec;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The writer had applied the control log up to here.
    pub(crate) control: LogOffset,
    pub(crate) ticket: Option<Ticket>,
    pub(crate) content: Content,
}

/// Asks for a receipt, once the output for a record is stored.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(crate) node: Address,
    pub(crate) number: u64,
    /// Somebody waits for the receipt.
    pub(crate) is_urgent: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Content {
    /// Only raises the control position of its log.
    Marker,
    /// In a publish log. If it is checked and its connection has ended, only QoS 0 counts.
    /// `is_checked` must stay the last byte of the record: see [`NewRecord::late_from`].
    Publish { messages: Messages, is_checked: bool },
    /// In a publish log: the output for its forwards up to this one is stored.
    Routed(Source),
    /// In the retained log: messages that take the detour.
    Forward { source: Source, messages: Messages },
    /// In the retained log: asks for the values of these topics, if they still precede `since`.
    Replay { since: LogOffset, now_ms: u64, copies: Vec<(String, Recipient)> },
    /// In the retained log: sets or deletes values, without publishing them.
    Rows(Vec<(Vec<u8>, Option<Vec<u8>>)>),
    /// In the retained log: deletes the values of these topics, if they expire by `now_ms`.
    Expire { now_ms: u64, topics: Vec<Vec<u8>> },
}

/// A publisher's batch. Both lists contain indices of its messages, in ascending order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Messages {
    #[serde(serialize_with = "serialize_batch", deserialize_with = "deserialize_batch")]
    pub(crate) batch: Arc<Batch>,
    /// These replace the retained messages of their topics. One that is also skipped is a
    /// duplicate.
    pub(crate) retained: Vec<u32>,
    /// A dispatcher has ruled these out: PUBRELs, duplicates, late messages, refused Wills.
    pub(crate) skipped: Vec<u32>,
}

impl Messages {
    pub(crate) fn new(batch: Arc<Batch>, retained: Vec<u32>) -> Self {
        Self { batch, retained, skipped: Vec::new() }
    }

    /// For a connection that has ended. Its client repeats the other messages, but not these.
    pub(crate) fn keep_only_qos_0(&mut self) {
        let is_repeated = |index: &u32| self.batch.view(*index as usize).qos.is_acknowledged();
        self.skipped = (0..self.batch.len() as u32).filter(is_repeated).collect();
        self.retained.retain(|index| !is_repeated(index));
    }

    pub(crate) fn is_skipped(&self, index: usize) -> bool {
        self.skipped.binary_search(&(index as u32)).is_ok()
    }
}

impl Entry {
    pub(crate) fn new(control: LogOffset, content: Content) -> Self {
        Self { control, ticket: None, content }
    }

    pub(crate) fn encode(&self) -> NewRecord {
        NewRecord::new(codec::encode(self))
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        codec::decode(value, "publish log").map_err(|error| match error {
            StorageError::Damaged(text) => damaged(text),
            other => other,
        })
    }
}

pub(crate) fn serialize_batch<S: Serializer>(batch: &Arc<Batch>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(batch.body())
}

pub(crate) fn deserialize_batch<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Arc<Batch>, D::Error> {
    let body = Bytes::copy_from_slice(<&[u8]>::deserialize(from)?);
    Batch::parse(body).map(Arc::new).map_err(D::Error::custom)
}

/// Fails for a record that would stop a dispatcher.
pub fn check_record(value: &[u8]) -> Result<(), StorageError> {
    Entry::decode(value).map(drop)
}

/// Describes a record of a publish partition or of the retained log in one line, for debugging.
pub fn describe_record(value: &[u8]) -> String {
    let Entry { control, content, .. } = match Entry::decode(value) {
        Ok(entry) => entry,
        Err(error) => return error.to_string(),
    };
    let mut line = format!("control={control} {content:?}");
    if let Content::Publish { messages, .. } | Content::Forward { messages, .. } = content {
        line += &format!(" epoch={}", messages.batch.publisher().epoch);
        for MessageView { kind, qos, packet_id, topic, payload, .. } in messages.batch.views() {
            let payload = payload[..payload.len().min(16)].escape_ascii();
            line += &format!(" [{kind:?} {qos:?} {packet_id:?} {topic} {payload}]");
        }
    }
    line
}
