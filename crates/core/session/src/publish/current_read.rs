//! Collects what one socket read has to store and to acknowledge.

use std::sync::Arc;

use sluice_limits::quota::Charge;
use sluice_mqtt::PacketId;
use sluice_storage::{Batch, BatchBuilder, MessageRef};

use super::ack_window::Acks;
use super::delayed::DelayedRows;
use super::gate::{Load, Ticket};
use crate::client::inbound_state::ExchangeState;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchSize {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

impl BatchSize {
    fn of(batch: &BatchBuilder) -> Self {
        Self { messages: batch.len(), bytes: batch.bytes() }
    }
}

/// The messages from the current socket read and their acknowledgements, until the messages are
/// appended to the log.
#[derive(Default)]
pub(super) struct CurrentRead {
    pub(super) batch: Option<BatchBuilder>,
    /// The retained copies of the Sparkplug births in `batch`.
    pub(super) certificates: Option<Box<BatchBuilder>>,
    pub(super) delayed: Option<Box<DelayedRows>>,
    pub(super) acks: Acks,
    /// `acks` contains a PUBREC for a retransmitted message whose first copy may be in the log.
    pub(super) has_repeats: bool,
    /// The batch contains a QoS 1 or 2 message or a PUBREL, so it has to be synced.
    pub(super) needs_sync: bool,
    /// The indexes of the retained messages in the batch.
    pub(super) retained: Vec<usize>,
    /// States of QoS 2 exchanges after this batch, the newest last. They take effect when the batch
    /// is passed to the log. A batch that never gets there therefore changes nothing.
    pub(super) staged: Vec<(PacketId, ExchangeState)>,
    /// Number of PUBLISH packets in the batch, which may also contain PUBRELs.
    pub(super) publishes: u64,
    /// Number of QoS 0 messages. They are counted as dropped if the batch is not stored, because
    /// the client does not resend them.
    pub(super) qos0_messages: u64,
    /// Number of QoS 1 and 2 messages that count towards the broker's Receive Maximum: all except
    /// repeated QoS 2 messages.
    pub(super) exchanges: usize,
    /// The amount charged to the quota for the batch.
    pub(super) charge: Charge,
    /// The cost of the messages for queues that wait for memory, until they are admitted.
    pub(super) shortage_cost: u64,
    /// The work that `batch` causes, and the ticket that admits it.
    pub(super) load: Load,
    pub(super) ticket: Option<Ticket>,
}

impl CurrentRead {
    /// The size of everything to store.
    pub(super) fn size(&self) -> BatchSize {
        let mut size = self.batch.as_ref().map(BatchSize::of).unwrap_or_default();
        if let Some(certificates) = &self.certificates {
            size.messages += certificates.len();
            size.bytes += certificates.bytes();
        }
        if let Some(rows) = &self.delayed {
            size.messages += rows.len();
            size.bytes += rows.bytes();
        }
        size
    }

    /// Takes the certificates and the batch, in the order in which they enter the log.
    pub(super) fn take_batches(&mut self) -> [Option<FinishedBatch>; 2] {
        let certificates = self.certificates.take().map(|builder| {
            let batch = builder.finish();
            FinishedBatch { retained: (0..batch.len()).collect(), batch }
        });
        let retained = std::mem::take(&mut self.retained);
        let batch = self.batch.take().map(BatchBuilder::finish);
        [certificates, batch.map(|batch| FinishedBatch { batch, retained })]
    }
}

pub(super) struct FinishedBatch {
    pub(super) batch: Arc<Batch>,
    /// The indexes of the retained messages.
    pub(super) retained: Vec<usize>,
}

impl FinishedBatch {
    pub(super) fn retained_messages(&self) -> impl Iterator<Item = MessageRef> {
        self.retained.iter().map(|index| MessageRef::new(Arc::clone(&self.batch), *index))
    }
}
