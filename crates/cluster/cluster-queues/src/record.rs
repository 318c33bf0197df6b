//! The records of the queue log.
//!
//! ```text
//! record:   version · Header · (Copies … | request …)
//! request:  Part · the number of the question, or 0 · the part's change
//! ```

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_cluster_services::{LogId, NewRecord};
use sluice_mqtt::{ClientId, Delivery};
use sluice_storage::{Incarnation, LogOffset, Policy};
use sluice_telemetry::{clock, running_time};

use crate::codec::{self, StoredMessage};

/// How far the time of a record may be ahead of the time for expiry.
const MAX_LEAD_MS: u64 = 60 * 60 * 1000;

/// The limits of a DEVICE queue. Records carry them, so that owners with different settings agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The number of unsent messages (DEV-5).
    pub messages: u64,
    /// The total size of topics, properties and payloads.
    pub bytes: u64,
    /// The time to live of a message without an expiry of its own (DEV-6).
    pub ttl_ms: u64,
}

impl Limits {
    /// The time for a new record. Explain shows it, so it is normally the wall clock's. But a queue
    /// that overflows also expires its entries by it, so it stays close to the running time.
    pub(crate) fn record_time_ms(&self) -> u64 {
        let latest_ms = running_time::expiry_ms(self.ttl_ms).saturating_add(MAX_LEAD_MS);
        clock::wall_ms().min(latest_ms)
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub writer: Address,
    /// [`Limits::record_time_ms`] or, in a request to expire entries, the writer's time for expiry.
    pub now_ms: u64,
    /// The writer had applied the control log up to here.
    pub control: LogOffset,
    pub limits: Limits,
    pub content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    Copies,
    /// The serial numbers of a writer rise. A repeated record has the same one, and is skipped.
    Requests {
        serial: u64,
    },
}

/// The parts of a partition's state. Each has its own changes and notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Part {
    /// The partition as a whole.
    Partition,
    Devices,
    Groups,
    Applications,
}

/// The one type of a part's changes, or the one type of its notices.
pub(crate) trait OfPart: Serialize + DeserializeOwned {
    const PART: Part;
}

/// The origin of copies. A partition skips a source that is not above the highest from that log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    pub log: LogId,
    pub position: LogOffset,
    /// The index of the message in its record.
    pub index: u32,
    /// Counts the [`Copies`] of a message whose recipients do not fit into one record.
    pub part: u32,
}

/// One message, and its recipients in one partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Copies {
    pub source: Source,
    pub message: StoredMessage,
    /// `false` for a retained message that is replayed after a SUBSCRIBE.
    pub is_live: bool,
    pub recipients: Vec<Recipient>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Recipient {
    Device(SessionCopy),
    /// An APPLICATION client or an integration.
    Application(SessionCopy),
    Group(GroupCopy),
    /// The client's rate limit (DEV-7) has refused the copy. The owner only counts it.
    RateLimited(#[serde(with = "codec::client_id")] ClientId),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionCopy {
    #[serde(with = "codec::client_id")]
    pub client_id: ClientId,
    pub incarnation: Incarnation,
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
    pub subscription_ids: Vec<u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupCopy {
    pub filter: Arc<str>,
    pub policy: Policy,
    /// The QoS and the RETAIN flag with which the message was published.
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
}

/// Builds a dispatcher's record for one partition.
#[derive(Debug, Default)]
pub struct AppendRecord {
    body: Vec<u8>,
}

impl AppendRecord {
    /// The most that [`Self::finish`] adds to [`Self::bytes`].
    pub const HEADER_BYTES: usize = Header::MAX_BYTES;

    pub fn push(&mut self, copies: &Copies) {
        codec::put(&mut self.body, copies);
    }

    pub fn bytes(&self) -> usize {
        self.body.len()
    }

    /// `control` is at least the control position at which the last message was matched.
    pub fn finish(self, writer: Address, control: LogOffset, limits: Limits) -> NewRecord {
        let now_ms = limits.record_time_ms();
        Header { writer, now_ms, control, limits, content: Content::Copies }.with_body(&self.body)
    }
}

impl Header {
    pub(crate) const MAX_BYTES: usize = 128;

    pub(crate) fn with_body(&self, body: &[u8]) -> NewRecord {
        NewRecord::new([&codec::encode(self), body].concat())
    }
}
