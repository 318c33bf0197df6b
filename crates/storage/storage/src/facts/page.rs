//! The stored form of the journal. Times are Unix times in milliseconds.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_telemetry::DropReason;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::codec::{decode_leading_row, decode_row, encode_row};
use crate::ids::{Epoch, GroupId, Incarnation, LogOffset, Position};
use crate::operation::StorageError;
use crate::record::Batch;

/// A key covers this much of each end of a message's topic, properties and payload together.
const HASHED_BYTES: usize = 128;

/// Recognizes a message by its content, because a connection does not know its place in the log.
/// Messages of the same millisecond can share a key, so a reader must look for such twins.
/// It is packed, because a connection keeps one for each message in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(C, packed(2))]
pub struct CopyKey {
    received_ms: u64,
    hash: u32,
}

impl CopyKey {
    /// Names no message.
    pub const NONE: Self = Self { received_ms: 0, hash: 0 };

    /// `retain` is the RETAIN flag of the copy. It sets a later retained replay apart.
    pub fn of(batch: &Batch, index: usize, retain: bool) -> Self {
        // Unlike `Batch::view`, this does not validate the topic.
        let [_, encoded] = batch.encoded_parts(index..index + 1);
        let content = &encoded[encoded.len() - batch.message_bytes(index)..];
        let (head, rest) = content.split_at(content.len().min(HASHED_BYTES));
        let tail = &rest[rest.len().saturating_sub(HASHED_BYTES)..];
        let seed = (content.len() as u64) << 1 | u64::from(retain);
        let hash = xxh3_64_with_seed(head, seed) ^ xxh3_64_with_seed(tail, !seed);
        Self { received_ms: batch.received_at_ms(), hash: hash as u32 }
    }

    pub fn received_ms(self) -> u64 {
        self.received_ms
    }
}

/// Something that happened to a copy, and that cannot be derived. An *unqueued* copy is neither in
/// a durable queue nor leased.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyEvent {
    Dropped(#[serde(with = "reason")] DropReason),
    /// A QoS 0 copy reached a cluster node after the connection of a persistent session had ended.
    Offline,
    /// An unqueued QoS 1 or 2 copy was in flight or delayed at two sweeps in a row.
    Overdue,
    /// The client has acknowledged an overdue copy.
    Acknowledged,
    /// The connection ended while an unqueued copy was in flight.
    Abandoned,
    /// A connection was given an unqueued copy of this shared group.
    Taken(GroupId),
    /// An integration's condition or template left the message out.
    Filtered,
    /// The client has answered with this error code in its PUBACK or PUBREC.
    Rejected(u8),
}

/// The copies for one recipient to which the same thing happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyNote {
    pub event: CopyEvent,
    pub copies: Vec<CopyKey>,
    pub omitted: Option<Omitted>,
}

/// Stands for notes that did not fit into a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omitted {
    oldest_ms: u64,
    newest_ms: u64,
}

impl Omitted {
    pub(super) fn add(omitted: &mut Option<Self>, received_ms: u64) {
        let range = omitted.get_or_insert(Self { oldest_ms: received_ms, newest_ms: received_ms });
        range.oldest_ms = range.oldest_ms.min(received_ms);
        range.newest_ms = range.newest_ms.max(received_ms);
    }

    /// Whether one of the notes may be about a message that was received at this time.
    pub fn may_include(self, received_ms: u64) -> bool {
        (self.oldest_ms..=self.newest_ms).contains(&received_ms)
    }

    /// The same for any of these times, which must be sorted.
    pub fn may_include_any(self, received_ms: &[u64]) -> bool {
        let first = received_ms.partition_point(|time_ms| *time_ms < self.oldest_ms);
        received_ms.get(first).is_some_and(|time_ms| self.may_include(*time_ms))
    }
}

/// On a single node, the dispatcher has gained or lost the connection of a session. That happens
/// outside the order of the log, so the session's rows do not show which messages it affects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub session: Incarnation,
    pub is_attached: bool,
    /// The messages below this range were routed earlier, and those above it later.
    pub routing: Range<LogOffset>,
}

/// PUBLISH packets that never reached the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub client_id: Box<str>,
    pub topic: Box<str>,
    #[serde(with = "reason")]
    pub reason: DropReason,
    pub count: u64,
    /// The time of the last one.
    pub time_ms: u64,
}

/// A Will that was not published when its connection ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WillNote {
    pub client_id: Box<str>,
    pub topic: Box<str>,
    pub fate: WillFate,
    pub time_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WillFate {
    Delayed {
        by_ms: u64,
    },
    /// The client has ended its connection with a normal DISCONNECT.
    Disconnected,
    /// The client has returned before the Will was due.
    Reconnected,
    Denied,
}

/// What one node has noted since its previous page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPage {
    pub node: Box<str>,
    /// When the node began to record. It identifies a series of pages.
    pub started_ms: u64,
    /// In a cluster, the connections with lower epochs belonged to an earlier run of the node.
    pub first_epoch: Epoch,
    /// Counts the pages of a series from 0.
    pub number: u64,
    /// The time of the previous page, or `started_ms`.
    pub since_ms: u64,
    pub time_ms: u64,
    /// The series ends here in good order.
    pub is_last: bool,
    /// This node's connections were offered all unqueued copies of the messages below these
    /// positions. A partition is listed only if its position has changed.
    pub reached: Vec<Position>,
    /// By client ID, or by the complete filter of a shared group.
    pub notes: BTreeMap<Box<str>, Vec<CopyNote>>,
    /// The notes for recipients that did not fit.
    pub omitted: Option<Omitted>,
    pub attachments: Vec<Attachment>,
    pub omits_attachments: bool,
    pub refusals: Vec<Refusal>,
    pub omits_refusals: bool,
    /// Those that fit, so a missing one proves nothing.
    #[serde(skip)]
    pub wills: Vec<WillNote>,
}

/// Follows a stored page that has Wills or `rejections`.
#[derive(Serialize, Deserialize)]
struct Appendix {
    /// Only releases up to 0.3.0 write these notes here instead of in the page.
    rejections: Vec<(Box<str>, CopyNote)>,
    wills: Vec<WillNote>,
}

impl JournalPage {
    pub fn encode(&self) -> Bytes {
        if self.wills.is_empty() {
            return encode_row(self);
        }
        let appendix = Appendix { rejections: Vec::new(), wills: self.wills.clone() };
        [encode_row(self), encode_row(&appendix)].concat().into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        let (mut page, rest) = decode_leading_row::<Self>(bytes, "journal page")?;
        if !rest.is_empty() {
            let Appendix { rejections, wills } = decode_row(rest, "journal page")?;
            for (recipient, note) in rejections {
                page.notes.entry(recipient).or_default().push(note);
            }
            page.wills = wills;
        }
        Ok(page)
    }
}

/// Stores a [`DropReason`] as its label, which never changes.
mod reason {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use sluice_telemetry::DropReason;

    pub(super) fn serialize<S: Serializer>(reason: &DropReason, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(reason.text())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<DropReason, D::Error> {
        let label = <&str>::deserialize(from)?;
        let reason = DropReason::ALL.into_iter().find(|reason| reason.text() == label);
        reason.ok_or_else(|| D::Error::custom("unknown drop reason"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_read_from_the_page_and_from_its_appendix() {
        let note = |event| CopyNote { event, copies: vec![CopyKey::NONE], omitted: None };
        let mut earlier = JournalPage::default();
        earlier.notes.insert("c".into(), vec![note(CopyEvent::Overdue)]);
        let (mut page, mut rejections) = (earlier.clone(), Vec::new());
        for client in ["c", "d"] {
            page.notes.entry(client.into()).or_default().push(note(CopyEvent::Rejected(0x99)));
            rejections.push((client.into(), note(CopyEvent::Rejected(0x99))));
        }
        let fate = WillFate::Denied;
        page.wills.push(WillNote { client_id: "c".into(), topic: "t".into(), fate, time_ms: 1 });
        let appendix = Appendix { rejections, wills: page.wills.clone() };
        let stored = [encode_row(&earlier), encode_row(&appendix)].concat();
        assert_eq!(JournalPage::decode(&stored).unwrap(), page);
        assert_eq!(JournalPage::decode(&page.encode()).unwrap(), page);
    }
}
