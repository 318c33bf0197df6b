//! The thread that reads the log.
//!
//! It passes messages to the dispatcher through the `ConsumerQueue`, and applies rows to the
//! tables. When it reads a record that this node has written, it completes the corresponding
//! append.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::consumer::BaseConsumer;
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Message};
use rdkafka::topic_partition_list::Offset;
use sluice_storage::cluster::{Members, MembershipRecord};
use sluice_storage::{
    AppendOutcome, Batch, ClusterChange, LogItem, LogOffset, MessageKind, Peers, Position,
    ReturnedMessages, Row, StorageError, Table,
};
use sluice_telemetry::clock::steady_ms;

use super::consumer_queue::{ConsumerQueue, NewBatch};
use super::format::{
    PauseRequest, RecordKind, decode_messages, decode_rows, decode_state, retained_rows,
};
use super::health::{HealthCallbacks, KafkaHealth};
use super::scan::{
    StoredRecord, is_missing, is_out_of_range, is_permanent, is_unsupported, may_have_skipped,
    parse, unreadable,
};
use super::tables::KafkaTableStore;
use super::writer::LogWriter;
use super::{FIRST_OFFSET, position};

/// `poll` sleeps for the remaining time rounded down to whole milliseconds, and busy-polls for the
/// rest. Without the extra 0.1 ms, it would busy-poll for almost a millisecond.
const POLL_TIMEOUT: Duration = Duration::from_micros(50_100);
/// The node stops after this many consecutive fetches have returned invalid data.
const MAX_INVALID_FETCHES: u32 = 10;
/// A node is at the end of the log if it reads its own heartbeat within this time.
const CAUGHT_UP_WITHIN_MS: u64 = 1000;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct LogReader {
    pub(super) consumer: BaseConsumer<HealthCallbacks>,
    pub(super) topic: String,
    pub(super) queue: Arc<ConsumerQueue>,
    pub(super) writer: Arc<LogWriter>,
    pub(super) tables: Arc<KafkaTableStore>,
    pub(super) health: Arc<KafkaHealth>,
    /// The rows and membership records below this position were applied when the node started.
    pub(super) applied_at_start: LogOffset,
    pub(super) peers: Arc<Peers>,
    /// The cluster members at this thread's position in the log.
    pub(super) members: Mutex<Members>,
    /// Collects the messages returned to shared groups while a backup is running.
    pub(super) returned: Arc<Mutex<Weak<ReturnedMessages>>>,
}

impl LogReader {
    /// Reads until `stopped` returns true. If the next record is damaged or gone, fences this node
    /// and returns. The node would otherwise keep its clients without delivering anything to them.
    pub(super) fn run(&self, stopped: &dyn Fn() -> bool) {
        // A malformed response causes the same error as a wrong checksum, but must not stop the
        // node. Assume a wrong checksum only if offsets are then skipped or the error persists.
        let mut invalid_fetches = 0;
        while !stopped() {
            if !self.queue.wait_for_space(POLL_TIMEOUT) {
                continue;
            }
            match self.consumer.poll(POLL_TIMEOUT) {
                Some(Ok(message)) => {
                    if std::mem::take(&mut invalid_fetches) > 0 && self.follows_gap(&message) {
                        self.peers.fence(&format!(
                            "a record before offset {} of topic {} has a wrong checksum",
                            message.offset(),
                            self.topic,
                        ));
                        return;
                    }
                    if let Err(error) = self.read(&message) {
                        self.peers.fence(&format!(
                            "this node cannot decode the record at offset {} of topic {} ({error})",
                            message.offset(),
                            self.topic,
                        ));
                        return;
                    }
                }
                Some(Err(KafkaError::PartitionEOF(_))) | None => {}
                // The deleted records may include the one that declared this node failed.
                Some(Err(error)) if is_out_of_range(&error) => {
                    self.peers.fence(&format!(
                        "topic {} no longer contains the next record that this node must read, \
                         probably because the node was suspended or cut off from Kafka ({error})",
                        self.topic,
                    ));
                    return;
                }
                Some(Err(error)) if is_unsupported(&error) => {
                    self.peers.fence(&format!(
                        "the next record of topic {} is damaged, or has an unsupported format or \
                         compression",
                        self.topic,
                    ));
                    return;
                }
                Some(Err(error)) if may_have_skipped(&error) => {
                    tracing::warn!(topic = self.topic, %error, "received invalid data from Kafka");
                    invalid_fetches += 1;
                    if invalid_fetches == MAX_INVALID_FETCHES {
                        self.peers.fence(&format!(
                            "the next record of topic {} has a wrong checksum, or Kafka keeps \
                             sending malformed responses",
                            self.topic,
                        ));
                        return;
                    }
                }
                Some(Err(error)) => self.handle_error(&error),
            }
        }
    }

    /// Whether records are missing between the last one that was read and `message`.
    fn follows_gap(&self, message: &BorrowedMessage<'_>) -> bool {
        let offset = u64::try_from(message.offset()).unwrap_or(0);
        position(offset).offset > self.queue.read_to().max(FIRST_OFFSET)
    }

    fn handle_error(&self, error: &KafkaError) {
        if !is_permanent(error) && !is_missing(error) {
            self.health.client_error(error, "");
            return;
        }
        let error = unreadable(&self.topic, error);
        tracing::error!(%error, "cannot read the log; will retry");
        self.health.set_problem(error.to_string());
        self.queue.fail(error);
        std::thread::sleep(RETRY_DELAY);
    }

    fn read(&self, message: &BorrowedMessage<'_>) -> Result<(), StorageError> {
        let Some(record) = parse(&self.topic, message)? else {
            // Another program wrote the record.
            let offset = u64::try_from(message.offset()).unwrap_or(0);
            self.queue.skip(position(offset).offset);
            return Ok(());
        };
        if self.is_void(&record)? {
            self.skip_void(&record);
            return Ok(());
        }
        let position = position(record.offset);
        match record.header.kind {
            RecordKind::Publishes
            | RecordKind::Addressed
            | RecordKind::Moved
            | RecordKind::PublishesWithRetained => self.read_messages(position, &record),
            RecordKind::Rows | RecordKind::UnsyncedRows => self.read_rows(position, &record),
            RecordKind::Membership => self.read_membership(position, &record),
            RecordKind::TableRow | RecordKind::State => {
                self.queue.skip(position.offset);
                Ok(())
            }
        }
    }

    /// Whether a record has no effect because the node that wrote it was not a cluster member at
    /// that position. For example, the node may not know yet that it was declared failed. Messages
    /// that clients published through such a node are still delivered, but the Wills that the node
    /// publishes are ignored.
    fn is_void(&self, record: &StoredRecord<'_>) -> Result<bool, StorageError> {
        if self.members.lock().is_active(record.header.writer) {
            return Ok(false);
        }
        Ok(match record.header.kind {
            RecordKind::Rows
            | RecordKind::UnsyncedRows
            | RecordKind::Addressed
            | RecordKind::Moved => true,
            RecordKind::Publishes | RecordKind::PublishesWithRetained => {
                let payload = record.payload.unwrap_or_default();
                let item = decode_messages(record.header.kind, payload)?;
                matches!(item, LogItem::Publishes(batch) if is_will(&batch))
            }
            RecordKind::Membership | RecordKind::TableRow | RecordKind::State => false,
        })
    }

    fn skip_void(&self, record: &StoredRecord<'_>) {
        self.complete_append(record, AppendOutcome::NotStored);
        self.queue.skip(position(record.offset).offset);
    }

    /// Completes the append of a record, if this node wrote it.
    fn complete_append(&self, record: &StoredRecord<'_>, outcome: AppendOutcome) {
        if record.header.writer != self.writer.run {
            return;
        }
        let pending = &self.writer.pending;
        let (appends, bytes) = match record.header.kind {
            RecordKind::Rows | RecordKind::UnsyncedRows => (&pending.rows, 0),
            _ => (&pending.messages, record.payload.unwrap_or_default().len() as u64),
        };
        appends.set_read_outcome(record.header.number, bytes, outcome);
        appends.run_callbacks();
    }

    fn read_messages(
        &self,
        position: Position,
        record: &StoredRecord<'_>,
    ) -> Result<(), StorageError> {
        let payload = record.payload.unwrap_or_default();
        let item = decode_messages(record.header.kind, payload)?;
        if record.header.kind == RecordKind::Moved
            && let Some(returned) = self.returned.lock().upgrade()
        {
            returned.add(&item);
        }
        let unrouted_bytes = self.queue.add_lag(position.offset, &item);
        self.writer.set_unrouted_bytes(unrouted_bytes);
        let retained = if record.header.kind == RecordKind::PublishesWithRetained {
            retained_rows(payload, item.batch())?
        } else {
            Vec::new()
        };
        if !retained.is_empty() {
            self.apply_rows(position, retained.clone(), record.header.kind);
        }
        // Complete the append first, so that the publisher is acknowledged before this node passes
        // the messages to subscribers.
        self.complete_append(record, AppendOutcome::Stored(position));
        self.queue.push_messages(position.offset, item, retained);
        Ok(())
    }

    fn read_rows(&self, position: Position, record: &StoredRecord<'_>) -> Result<(), StorageError> {
        let rows = decode_rows(record.payload.unwrap_or_default())?;
        let retained = rows.iter().filter(|row| row.table == Table::Retained).cloned().collect();
        self.apply_rows(position, rows, record.header.kind);
        self.queue.push_retained(position.offset, retained);
        self.complete_append(record, AppendOutcome::Stored(position));
        Ok(())
    }

    /// Applies the rows of a record to the tables, and tells the dispatcher about claimed sessions.
    fn apply_rows(&self, position: Position, rows: Vec<Row>, kind: RecordKind) {
        if position.offset < self.applied_at_start {
            return;
        }
        // Only durable rows are copied to their table topics.
        let durable = kind != RecordKind::UnsyncedRows;
        for (client, claimant) in self.tables.apply(position.offset, rows, durable) {
            let change = ClusterChange::Claimed { client, claimant };
            self.queue.push_change(position.offset, change, NewBatch::AfterAddressedCopies);
        }
    }

    fn read_membership(
        &self,
        position: Position,
        record: &StoredRecord<'_>,
    ) -> Result<(), StorageError> {
        let payload = record.payload.unwrap_or_default();
        let membership: MembershipRecord = decode_state(payload)?;
        let run = record.header.writer;
        if run == self.writer.run {
            // In a membership record, `number` is the time at which the node sent it. All unread
            // records were stored after that time, which gives an upper bound for their lag.
            self.queue.set_stored_after(record.header.number);
            if steady_ms().saturating_sub(record.header.number) < CAUGHT_UP_WITHIN_MS {
                self.peers.backpressure.reached_end_of_log();
            }
        }
        if let Some(request) = PauseRequest::decode(payload) {
            let is_current =
                position.offset >= self.applied_at_start && self.members.lock().is_active(run);
            if is_current && run != self.writer.run {
                self.peers.backpressure.set_request(run, request.wants_pause);
            }
            self.queue.skip(position.offset);
            return Ok(());
        }
        if position.offset >= self.applied_at_start {
            self.peers.apply(position.offset, run, &membership);
        }
        let mut members = self.members.lock();
        let has_changed = members.apply(position.offset, run, &membership);
        let current = Arc::new(members.clone());
        drop(members);
        let new_batch = if has_changed { NewBatch::Always } else { NewBatch::Never };
        self.queue.push_change(position.offset, ClusterChange::Nodes(current), new_batch);
        Ok(())
    }
}

/// Whether the batch contains only Wills.
pub(super) fn is_will(batch: &Batch) -> bool {
    batch.views().all(|view| view.kind == MessageKind::Will)
}

/// The Kafka offset of the record at a position. Positions start at 1, and Kafka offsets at 0.
pub(super) fn kafka_offset(position: LogOffset) -> Offset {
    Offset::Offset(i64::try_from(position.distance_from(FIRST_OFFSET)).unwrap_or(i64::MAX))
}
