//! Wills, as a session's row contains them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, QoS};
use sluice_rules::sender;
use sluice_security::Sender;
use sluice_storage::{
    Batch, BatchBuilder, Epoch, Incarnation, MessageKind, MessageView, Publisher,
};

/// A session with this many pending Wills cannot be taken over. Otherwise, every take-over would
/// add one while storage is unavailable.
pub(crate) const MAX_PENDING_WILLS: usize = 16;

/// If a session's pending Wills exceed this size in total, a CONNECT with a Will is refused. The
/// session's row can therefore exceed this size by at most two Wills: that of the replaced
/// connection, and that of the new one. This keeps the row small enough for a Kafka record.
const MAX_PENDING_BYTES: usize = 128 << 10;

/// The Will of a session, until it is published or cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WillRow {
    pub(crate) delay_s: u32,
    pub(super) topic: String,
    pub(super) payload: Vec<u8>,
    pub(super) qos: u8,
    pub(crate) retain: bool,
    pub(super) expiry_s: Option<u32>,
    pub(super) properties: Vec<u8>,
    /// An encoded [`Sender`], which follows the other fields of the session's row. It is empty in a
    /// pending Will, and in a row of release 0.3.0 or earlier.
    #[serde(skip)]
    pub(super) sender: Box<[u8]>,
}

/// The most bytes of a payload that a [`WillView`] has.
const SHOWN_BYTES: usize = 4096;

/// A Will as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WillView {
    pub topic: String,
    pub qos: u8,
    pub retain: bool,
    pub delay_s: u32,
    pub payload_start: Vec<u8>,
    pub payload_bytes: usize,
}

impl WillRow {
    pub(crate) fn new(will: sluice_mqtt::codec::Will, sender: &Sender) -> Self {
        Self {
            delay_s: will.delay_s,
            topic: will.topic,
            payload: will.payload,
            qos: will.qos.bits(),
            retain: will.retain,
            expiry_s: will.expiry_s,
            properties: will.properties,
            sender: sender.to_compact(),
        }
    }

    pub(crate) fn sender(&self) -> Option<Sender> {
        Sender::from_compact(&self.sender)
    }

    pub(crate) fn view(&self) -> WillView {
        WillView {
            topic: self.topic.clone(),
            qos: self.qos,
            retain: self.retain,
            delay_s: self.delay_s,
            payload_start: self.payload[..self.payload.len().min(SHOWN_BYTES)].to_vec(),
            payload_bytes: self.payload.len(),
        }
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    pub(crate) fn bytes(&self) -> usize {
        self.topic.len() + self.payload.len() + self.properties.len()
    }

    /// Returns a batch with the Will. Its expiry counts from `at_ms`, the time of its publication
    /// (MQTT 5 section 3.1.3.2.4).
    pub(crate) fn batch(&self, publisher: Arc<Publisher>, at_ms: u64) -> Arc<Batch> {
        let mut builder = BatchBuilder::new(publisher, at_ms);
        builder.push(&MessageView {
            kind: MessageKind::Will,
            qos: QoS::from_bits(self.qos).unwrap_or(QoS::AtMostOnce),
            retain: self.retain,
            packet_id: None,
            expiry_s: self.expiry_s,
            topic: &self.topic,
            properties: &sender::with_timestamp(&self.properties, at_ms),
            payload: &self.payload,
        });
        builder.finish()
    }
}

/// A Will that is to be published. The session's row contains it until it is stored in the log, so
/// that a crash cannot lose it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingWill {
    pub(crate) incarnation: Incarnation,
    /// The epoch of the connection that set the Will.
    pub(crate) epoch: Epoch,
    pub(crate) will: Box<WillRow>,
}

impl PendingWill {
    pub(crate) fn new(incarnation: Incarnation, epoch: Epoch, mut will: Box<WillRow>) -> Self {
        // The decision to publish the Will is made.
        will.sender = Box::default();
        Self { incarnation, epoch, will }
    }

    /// See [`WillRow::batch`].
    pub(crate) fn batch(&self, client_id: &ClientId, at_ms: u64) -> Arc<Batch> {
        let Self { incarnation, epoch, .. } = *self;
        let publisher = Publisher { client_id: client_id.clone(), incarnation, epoch };
        self.will.batch(Arc::new(publisher), at_ms)
    }
}

/// Whether a session with these pending Wills accepts a connection that has a Will.
pub(crate) fn has_space(pending_wills: &[PendingWill]) -> bool {
    let bytes = |pending: &PendingWill| size_of::<WillRow>() + pending.will.bytes();
    pending_wills.iter().map(bytes).sum::<usize>() <= MAX_PENDING_BYTES
}
