//! Writes the payloads and the first checkpoints.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use sha2::{Digest, Sha256};
use sluice_cluster_control::{Checkpoint, FirstState};
use sluice_cluster_queues::{Import, PayloadId};
use sluice_cluster_routing::DispatcherState;
use sluice_cluster_services::{Layout, LogWriter, Logs, Topic, Written, write};
use sluice_storage::{
    Batch, BoxFuture, LogOffset, MessageRef, QueueKey, QueuedMessage, StorageError,
};
use sluice_telemetry::fail_point;

use crate::history::History;

const MAX_PENDING_BYTES: usize = 8 << 20;
const MAX_PENDING_RECORDS: usize = 8192;
/// The low bits of a payload's number count the payloads, and the others are the low bits of the
/// attempt.
const COUNTER_BITS: u32 = 36;

type Checksum = [u8; 32];

struct Partition {
    state: Import,
    writer: Arc<dyn LogWriter>,
    /// Redis has a broadcast once per queue. It becomes one payload per partition and expiry.
    payloads: HashMap<(Checksum, Option<u64>), PayloadId>,
}

pub(crate) struct Checkpoints<'a> {
    logs: &'a dyn Logs,
    layout: Layout,
    partitions: Vec<Partition>,
    last_number: u64,
    /// The copies of a message in the tail are consecutive.
    last_checksum: Option<(MessageRef, Checksum)>,
    /// The size and the outcome of each unconfirmed payload.
    pending: VecDeque<(usize, BoxFuture<'static, Written>)>,
    pending_bytes: usize,
}

impl<'a> Checkpoints<'a> {
    /// No other conversion of this cluster may have the same `attempt`. Queue owners later delete
    /// the payloads of failed attempts.
    pub(crate) fn new(logs: &'a dyn Logs, layout: Layout, attempt: u64) -> Self {
        let partition = |log| Partition {
            state: Import::default(),
            writer: logs.writer(log),
            payloads: HashMap::new(),
        };
        Self {
            logs,
            layout,
            partitions: layout.logs(Topic::Payload).map(partition).collect(),
            last_number: attempt << COUNTER_BITS,
            last_checksum: None,
            pending: VecDeque::new(),
            pending_bytes: 0,
        }
    }

    /// The state of the queue's partition.
    pub(crate) fn of(&mut self, queue: &QueueKey) -> &mut Import {
        &mut self.partitions[self.layout.queue_log(queue).partition as usize].state
    }

    /// Stores the payload for one entry of a queue.
    pub(crate) async fn payload(
        &mut self,
        queue: &QueueKey,
        QueuedMessage { message, expires_at_ms, .. }: &QueuedMessage,
    ) -> Result<PayloadId, StorageError> {
        let key = (self.checksum(message), *expires_at_ms);
        let partition = &mut self.partitions[self.layout.queue_log(queue).partition as usize];
        if let Some(&id) = partition.payloads.get(&key) {
            partition.state.share_payload(id);
            return Ok(id);
        }
        check_size(self.logs, message.batch())?;
        self.last_number += 1;
        let (id, record) = partition.state.add_payload(self.last_number, message, *expires_at_ms);
        let bytes = record.value.len();
        partition.payloads.insert(key, id);
        self.pending.push_back((bytes, Box::pin(write(&*partition.writer, record))));
        self.pending_bytes += bytes;
        while self.pending_bytes > MAX_PENDING_BYTES || self.pending.len() > MAX_PENDING_RECORDS {
            self.confirm_oldest().await?;
        }
        Ok(id)
    }

    fn checksum(&mut self, message: &MessageRef) -> Checksum {
        let (batch, index) = (message.batch(), message.index());
        self.last_checksum
            .take_if(|(last, _)| !Arc::ptr_eq(last.batch(), batch) || last.index() != index);
        let (_, checksum) = self.last_checksum.get_or_insert_with(|| {
            let [header, body] = batch.encoded_parts(index..index + 1);
            (
                message.clone(),
                Sha256::new().chain_update(header).chain_update(body).finalize().into(),
            )
        });
        *checksum
    }

    async fn confirm_oldest(&mut self) -> Result<(), StorageError> {
        if let Some((bytes, written)) = self.pending.pop_front() {
            written.await?;
            self.pending_bytes -= bytes;
            fail_point::hit("conversion.payload");
        }
        Ok(())
    }

    /// Stores the checkpoints of all queue owners and dispatchers, and adds them to `first`.
    pub(crate) async fn store(
        mut self,
        history: &History,
        seal: LogOffset,
        first: &mut FirstState,
    ) -> Result<(), StorageError> {
        while !self.pending.is_empty() {
            self.confirm_oldest().await?;
        }
        let mut exchanges = DispatcherState::default();
        for (client_id, incarnation, id) in history.open_exchanges() {
            exchanges.open_exchange(&client_id, incarnation, id);
        }
        let dispatchers = DispatcherState::split([exchanges], self.layout);
        let queues = self.partitions.into_iter().map(|partition| partition.state.encode());
        let states = queues.chain(dispatchers.iter().map(DispatcherState::encode));
        let logs = self.layout.logs(Topic::Queue).chain(self.layout.logs(Topic::Publish));
        for (log, state) in logs.zip(states) {
            let checkpoint =
                Checkpoint { position: LogOffset::ZERO, control_position: seal, state };
            first.add_checkpoint(self.logs, log, checkpoint).await?;
            fail_point::hit("conversion.checkpoint");
        }
        Ok(())
    }
}

/// Fails for a message that was stored before the operator lowered the limit for packets.
pub(crate) fn check_size(logs: &dyn Logs, batch: &Batch) -> Result<(), StorageError> {
    let bytes = batch.body().len();
    if size_of::<PayloadId>() + bytes <= logs.max_record_bytes() {
        return Ok(());
    }
    Err(StorageError::Rejected(format!(
        "cannot convert a message of {bytes} bytes: raise max_payload_size of a listener to that size"
    )))
}
