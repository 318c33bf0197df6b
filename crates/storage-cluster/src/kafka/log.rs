//! `PublishLog` on one partition of a Kafka topic.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sluice_storage::{
    AddressedRecord, AppendCallback, AppendSource, Batch, Committed, DecisionKey, Durability,
    LogConsumer, LogIncarnation, LogOffset, Position, PublishLog, RetainingLog, ReturnedMessages,
};

use super::checkpointer::KafkaCheckpointer;
use super::consumer_queue::{ConsumerQueue, KafkaLogConsumer};
use super::format::{Commit, RecordKind, encode_addressed, encode_publishes_with_retained};
use super::health::KafkaHealth;
use super::tables::KafkaTableStore;
use super::writer::{LogWriter, RecordContent};

pub(super) struct KafkaLog {
    pub(super) incarnation: LogIncarnation,
    pub(super) max_packet_bytes: usize,
    pub(super) writer: Arc<LogWriter>,
    pub(super) queue: Arc<ConsumerQueue>,
    pub(super) checkpointer: Arc<KafkaCheckpointer>,
    pub(super) tables: Arc<KafkaTableStore>,
    pub(super) health: Arc<KafkaHealth>,
    /// The commit that this node started from.
    pub(super) committed: Commit,
    /// The routing decisions that were already made for messages after that commit, each with the
    /// position of the record that contains it.
    pub(super) decided: Vec<(Position, DecisionKey)>,
    /// The end of the log when this node started.
    pub(super) end_at_start: LogOffset,
    /// Whether [`PublishLog::consumer`] has been called.
    pub(super) has_consumer: AtomicBool,
    /// While a backup is running, collects the messages that go back from a member of a shared
    /// group to the group's backlog.
    pub(super) returned: Arc<Mutex<Weak<ReturnedMessages>>>,
}

impl PublishLog for KafkaLog {
    /// Ignores the durability: QoS 0 messages are written like all others, so that the messages of
    /// one publisher stay in order.
    fn append(
        &self,
        batch: Arc<Batch>,
        _durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.writer.append(RecordKind::Publishes, RecordContent::Batch(batch), callback, append_id);
    }

    fn max_message_bytes(&self) -> usize {
        self.max_packet_bytes
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        Some(self)
    }

    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let (kind, payload) =
            encode_addressed(record.to(), record.incarnation(), record.batch(), record.copies());
        let content = RecordContent::Encoded { key: record.to().name().into(), payload };
        self.writer.append(kind, content, callback, append_id);
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        assert_eq!(partition, 0, "the log has one partition");
        let had_consumer = self.has_consumer.swap(true, Ordering::AcqRel);
        assert!(!had_consumer, "a partition has only one consumer");
        let committed = Committed {
            position: Position { partition: 0, offset: self.committed.position },
            state: self.committed.state.clone(),
            decided: self.decided.clone(),
        };
        let consumer = KafkaLogConsumer {
            queue: Arc::clone(&self.queue),
            checkpointer: Arc::clone(&self.checkpointer),
            tables: Arc::clone(&self.tables),
            incarnation: self.incarnation,
            members: VecDeque::from([(LogOffset::ZERO, Arc::new(self.committed.members.clone()))]),
            retained: None,
        };
        (committed, Box::new(consumer))
    }

    /// The end of the log as far as this node knows, based on the records that it has read or
    /// appended.
    fn end(&self, _partition: u32) -> Position {
        let pending = &self.writer.pending;
        let appended = pending.messages.end().max(pending.rows.end());
        let offset = self.end_at_start.max(appended).max(self.queue.read_to());
        Position { partition: 0, offset }
    }

    fn lag(&self) -> (u64, u64) {
        let (bytes, age_ms) = self.queue.lag();
        (bytes + self.writer.pending.messages.unread_bytes(), age_ms)
    }

    fn problem(&self) -> Option<String> {
        self.health.problem()
    }

    fn damage(&self) -> Option<String> {
        None
    }

    /// This log does not poll.
    fn set_source(&self, _source: Weak<dyn AppendSource>) {}
}

impl RetainingLog for KafkaLog {
    fn append_and_retain(
        &self,
        batch: Arc<Batch>,
        retained: &[u32],
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let key = batch.publisher().client_id.as_str().into();
        let payload = encode_publishes_with_retained(retained, &batch);
        let content = RecordContent::Encoded { key, payload };
        self.writer.append(RecordKind::PublishesWithRetained, content, callback, append_id);
    }
}
