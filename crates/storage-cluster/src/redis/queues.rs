//! The queues of DEVICE clients and of their shared groups, stored in Redis.

use std::sync::Arc;

use redis::Value;
use sluice_mqtt::PacketId;
use sluice_storage::{
    AppendCallback, Appended, BoxFuture, Epoch, Incarnation, LogBatch, PacketIdRange, Page,
    QueueAppend, QueueAppender, QueueInspector, QueueKey, QueueLifecycle, QueuePointer,
    QueueReader, QueueState, QueueSummary, QueuedMessage, SessionQueues, StorageError,
};
use sluice_telemetry::DropReason;
use sluice_telemetry::clock::wall_ms;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::append::Appender;
use super::connection::unavailable;
use super::entry::EntryDecoder;
use super::keys::RedisKeys;
use super::open_queues::{OpenQueue, PreviousSendPosition};
use super::pipeline::{Call, QueueOperation, ReplyWaiter, SEQ_BYTES, SendPositionKind};
use super::shards::Shards;

/// The queues in Redis. They do not serve integrations, whose queues are in Kafka.
pub trait DeviceQueues: QueueAppender + SessionQueues + QueueInspector {}

impl DeviceQueues for RedisQueues {}

pub(super) struct RedisQueues {
    pub(super) shards: Arc<Shards>,
    pub(super) appender: Appender,
}

pub(super) fn unexpected() -> StorageError {
    StorageError::Damaged("Redis sent an unexpected reply to a script".into())
}

/// Waits for the reply to a call.
async fn receive(
    reply: oneshot::Receiver<Result<Value, StorageError>>,
) -> Result<Value, StorageError> {
    reply.await.unwrap_or_else(|_| Err(unavailable("the Redis backend has stopped")))
}

impl RedisQueues {
    fn keys(&self, queue: &QueueKey) -> Arc<RedisKeys> {
        Arc::new(RedisKeys::new(&self.shards.settings.prefix, queue))
    }

    fn push(&self, call: Call) {
        let shard = self.shards.of_slot(call.keys.slot);
        match call.operation {
            QueueOperation::Received { .. } | QueueOperation::Reserve { .. } => {
                shard.durable.push(call)
            }
            _ => shard.general.push(call),
        }
    }

    /// Queues a call without waiting. The returned receiver gets the reply.
    fn call(
        &self,
        keys: Arc<RedisKeys>,
        incarnation: Incarnation,
        epoch: Epoch,
        operation: QueueOperation,
    ) -> oneshot::Receiver<Result<Value, StorageError>> {
        let (sender, reply) = oneshot::channel();
        let deadline = Instant::now() + self.shards.settings.read_timeout;
        let waiter = ReplyWaiter::Task { reply: sender, deadline };
        self.push(Call { keys, incarnation, epoch, operation, waiter });
        reply
    }

    /// Queues a call, and waits for the reply.
    async fn call_and_wait(
        &self,
        keys: Arc<RedisKeys>,
        incarnation: Incarnation,
        epoch: Epoch,
        operation: QueueOperation,
    ) -> Result<Value, StorageError> {
        receive(self.call(keys, incarnation, epoch, operation)).await
    }

    /// Opens a queue for the connection that holds `epoch`, and fences earlier connections. With
    /// [`Epoch::NONE`], there is no fencing.
    pub(super) async fn open_with_epoch(
        &self,
        queue: QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> Result<QueueState, StorageError> {
        let keys = self.keys(&queue);
        let open = QueueOperation::Open;
        let value = self.call_and_wait(Arc::clone(&keys), incarnation, epoch, open).await?;
        let Value::Array(fields) = value else { return Err(unexpected()) };
        // `lua/open.lua` describes the fields of the reply.
        let number = |index: usize| match fields.get(index) {
            Some(Value::Int(number)) => Ok(*number as u64),
            Some(_) | None => Err(unexpected()),
        };
        if number(0)? == 0 {
            return Err(StorageError::Fenced);
        }
        let dropped_from_earlier_session = number(1)?;
        keys.count_dropped(DropReason::SessionEnded, dropped_from_earlier_session);
        let trimmed = number(2)?;
        keys.count_dropped(DropReason::QueueLimitExceeded, trimmed);
        let Some(Value::BulkString(id_ranges)) = fields.get(7) else { return Err(unexpected()) };
        let state = QueueState {
            incarnation,
            next_seq: number(3)?,
            sent_below: number(4)?,
            id_ranges: parse_ranges(id_ranges)?,
        };
        let has_final_position = number(6)? == 1;
        // The send position that a connection last reported. `state.sent_below` can be higher,
        // because it includes entries that may have been sent after that report.
        let reported_sent_below = number(8)?;
        // An earlier connection may have ended before its reservation of packet IDs reached a
        // replica. Repeat the reservation, and wait for a replica to confirm it.
        if let Some(range) = state.unconfirmed_range(reported_sent_below) {
            let reserve = QueueOperation::Reserve { range };
            let replicated = self.call(Arc::clone(&keys), incarnation, epoch, reserve);
            let no_replica = |_| unavailable("no Redis replica is responding");
            let replicated = timeout(self.shards.settings.read_timeout, receive(replicated)).await;
            if let Err(error) = replicated.map_err(no_replica).flatten() {
                // The new connection has sent nothing, so the final send position of the previous
                // one is still valid (see `SendPositionKind`). Store it again, because opening the
                // queue has marked it as provisional.
                if has_final_position {
                    let sent_below = state.sent_below;
                    let kind = SendPositionKind::Final;
                    let operation = QueueOperation::Ack { seqs: Vec::new(), sent_below, kind };
                    self.push(Call {
                        keys,
                        incarnation,
                        epoch,
                        operation,
                        waiter: ReplyWaiter::None,
                    });
                }
                return Err(error);
            }
        }
        let previous_position = has_final_position.then(|| {
            let sent_below = state.sent_below;
            PreviousSendPosition { queue, incarnation, sent_below }
        });
        let next_seq = state.next_seq;
        let open_queue = OpenQueue { depth: number(5)?, next_seq, epoch, previous_position };
        self.shards.open_queues.insert(keys.tag, open_queue);
        Ok(state)
    }

    async fn read_page(
        &self,
        keys: Arc<RedisKeys>,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Result<Page, StorageError> {
        let epoch = self.shards.open_queues.epoch(keys.tag);
        let read = QueueOperation::Read {
            after,
            max_messages: max_messages.max(1),
            // Lua numbers are exact only up to 2^53.
            max_bytes: max_bytes.min(1 << 48),
        };
        let value = self.call_and_wait(Arc::clone(&keys), incarnation, epoch, read).await?;
        let fields = match value {
            Value::Array(fields) => fields,
            Value::Int(0) => return Err(StorageError::Fenced),
            _ => return Err(unexpected()),
        };
        let mut fields = fields.into_iter();
        let mut number = || match fields.next() {
            Some(Value::Int(number)) => Ok(number as u64),
            Some(_) | None => Err(unexpected()),
        };
        let next_seq = number()?;
        let depth = number()?;
        let dropped = number()?;
        let spilled = number()?;
        keys.count_dropped(DropReason::QueueLimitExceeded, dropped);
        self.shards.open_queues.update_after_read(keys.tag, depth, next_seq);
        let messages = parse_page(&mut fields, spilled)?;
        Ok(Page { messages, next_seq })
    }
}

/// Parses reserved packet IDs. Each range consists of its first sequence number, its first packet
/// ID (`u16`) and its length (`u16`).
pub(super) fn parse_ranges(raw: &[u8]) -> Result<Vec<PacketIdRange>, StorageError> {
    let range = |raw: &[u8]| {
        let (seq, ids) = raw.split_at(SEQ_BYTES);
        let mut first_seq = [0; 8];
        first_seq[..SEQ_BYTES].copy_from_slice(seq);
        let first_id = PacketId::new(u16::from_le_bytes([ids[0], ids[1]]));
        Ok(PacketIdRange {
            first_seq: u64::from_le_bytes(first_seq),
            first_id: first_id.ok_or_else(unexpected)?,
            count: u16::from_le_bytes([ids[2], ids[3]]),
        })
    };
    raw.chunks_exact(SEQ_BYTES + 4).map(range).collect()
}

/// Parses the entries of a page. First come `spilled` pairs of sequence number and entry: old
/// entries that were moved from the queue's list to a hash (see `lua/core.lua`). Then come one
/// sequence number, and the consecutive list entries from that number on. An entry that has been
/// removed is an empty string.
pub(super) fn parse_page(
    fields: &mut impl Iterator<Item = Value>,
    spilled: u64,
) -> Result<Vec<QueuedMessage>, StorageError> {
    let mut messages = Vec::new();
    let mut decoder = EntryDecoder::default();
    for _ in 0..spilled {
        let (Some(Value::Int(seq)), Some(Value::BulkString(raw))) = (fields.next(), fields.next())
        else {
            return Err(unexpected());
        };
        messages.push(decoder.decode(seq as u64, &raw)?);
    }
    let Some(first) = fields.next() else { return Ok(messages) };
    let Value::Int(mut seq) = first else { return Err(unexpected()) };
    for field in fields {
        let Value::BulkString(raw) = field else { return Err(unexpected()) };
        if !raw.is_empty() {
            messages.push(decoder.decode(seq as u64, &raw)?);
        }
        seq += 1;
    }
    Ok(messages)
}

impl QueueLifecycle for RedisQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        Box::pin(Self::open_with_epoch(self, queue.clone(), incarnation, epoch))
    }

    fn remove(&self, queue: &QueueKey, incarnation: Incarnation) {
        let keys = self.keys(queue);
        self.shards.open_queues.remove(keys.tag);
        let operation = QueueOperation::Remove;
        self.push(Call {
            keys,
            incarnation,
            epoch: Epoch::NONE,
            operation,
            waiter: ReplyWaiter::None,
        });
    }
}

impl QueueReader for RedisQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        let keys = self.keys(queue);
        Box::pin(self.read_page(keys, incarnation, after, max_messages, max_bytes))
    }
}

impl QueueAppender for RedisQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        Box::pin(async move { self.appender.append(&appends).await })
    }

    /// These queues store whole messages.
    fn try_append_pointers(
        &self,
        _queue: &QueueKey,
        _incarnation: Incarnation,
        _batch: &LogBatch,
        _pointers: &[QueuePointer],
    ) -> bool {
        false
    }

    fn restore(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        let keys = self.keys(queue);
        // If the queue is not open here, another node may have it open. In that case, use the Unix
        // time in milliseconds as the next sequence number: it is far above any that a node has
        // used.
        let next_seq = self.shards.open_queues.next_seq(keys.tag).unwrap_or_else(wall_ms);
        let restored =
            self.call(keys, incarnation, Epoch::NONE, QueueOperation::Restore { next_seq });
        Box::pin(async move { receive(restored).await.map(|_| ()) })
    }

    fn shard(&self, queue: &QueueKey) -> usize {
        self.shards.shard_index(self.keys(queue).slot)
    }

    fn durable_before(&self) -> Option<Instant> {
        self.shards.durable_before()
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        let keys = self.keys(queue);
        let operation = QueueOperation::Ack {
            seqs: seqs.to_vec(),
            sent_below: 0,
            kind: SendPositionKind::Unchanged,
        };
        Box::pin(async move {
            let removal = Call {
                keys: Arc::clone(&keys),
                incarnation,
                epoch: Epoch::NONE,
                operation,
                waiter: ReplyWaiter::None,
            };
            self.push(removal);
            // The barrier is in the same pipeline, so it is executed after the removal.
            self.call_and_wait(keys, incarnation, Epoch::NONE, QueueOperation::Barrier)
                .await
                .map(|_| ())
        })
    }
}

impl SessionQueues for RedisQueues {
    fn ack(&self, queue: &QueueKey, incarnation: Incarnation, seqs: &[u64], sent_below: u64) {
        let keys = self.keys(queue);
        let open_queues = &self.shards.open_queues;
        let epoch = open_queues.epoch(keys.tag);
        open_queues.discard_previous_position(keys.tag);
        let kind = SendPositionKind::Provisional;
        let operation = QueueOperation::Ack { seqs: seqs.to_vec(), sent_below, kind };
        self.push(Call { keys, incarnation, epoch, operation, waiter: ReplyWaiter::None });
    }

    fn close(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let keys = self.keys(queue);
        let open_queues = &self.shards.open_queues;
        let epoch = open_queues.epoch(keys.tag);
        open_queues.remove(keys.tag);
        let kind = SendPositionKind::Final;
        let operation = QueueOperation::Ack { seqs: Vec::new(), sent_below, kind };
        self.push(Call { keys, incarnation, epoch, operation, waiter: ReplyWaiter::None });
    }

    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        let keys = self.keys(queue);
        let open_queues = &self.shards.open_queues;
        let epoch = open_queues.epoch(keys.tag);
        open_queues.discard_previous_position(keys.tag);
        let kind = SendPositionKind::Provisional;
        let operation = QueueOperation::Ack { seqs: Vec::new(), sent_below, kind };
        self.push(Call { keys, incarnation, epoch, operation, waiter: ReplyWaiter::None });
    }

    fn message_limit(&self, _queue: &QueueKey) -> Option<u64> {
        Some(self.shards.settings.queue_limit)
    }

    fn mark_received(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let keys = self.keys(queue);
        let epoch = self.shards.open_queues.epoch(keys.tag);
        let operation = QueueOperation::Received { seqs: seqs.to_vec() };
        self.push(Call {
            keys,
            incarnation,
            epoch,
            operation,
            waiter: ReplyWaiter::Callback(callback, append_id),
        });
    }

    fn reserve_ids(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let keys = self.keys(queue);
        let epoch = self.shards.open_queues.epoch(keys.tag);
        self.shards.open_queues.discard_previous_position(keys.tag);
        let operation = QueueOperation::Reserve { range };
        self.push(Call {
            keys,
            incarnation,
            epoch,
            operation,
            waiter: ReplyWaiter::Callback(callback, append_id),
        });
    }
}

impl QueueInspector for RedisQueues {
    /// A cluster does not list its queues.
    fn list(&self) -> Vec<(QueueKey, Incarnation)> {
        Vec::new()
    }

    fn depth(&self, queue: &QueueKey) -> u64 {
        self.shards.open_queues.depth(self.keys(queue).tag)
    }

    fn summary(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<QueueSummary, StorageError>> {
        let reply = self.call(self.keys(queue), incarnation, Epoch::NONE, QueueOperation::Summary);
        Box::pin(async move {
            match receive(reply).await? {
                Value::Array(fields) => match fields[..] {
                    [Value::Int(messages), Value::Int(oldest_ms)] => Ok(QueueSummary {
                        messages: messages as u64,
                        oldest_ms: (messages > 0).then_some(oldest_ms as u64),
                    }),
                    _ => Err(unexpected()),
                },
                Value::Int(0) => Err(StorageError::Fenced),
                _ => Err(unexpected()),
            }
        })
    }
}
