//! Implements `LocalLog`: writes batches to the write-ahead log and opens the consumer.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::facts::Journal;
use sluice_storage::{
    AddressedRecord, AppendCallback, AppendSource, AtomicLogOffset, Batch, Committed, DecisionKey,
    Durability, LocalLog, LogConsumer, LogItem, Position, PublishLog, RetainingLog,
};
use tokio::time::Instant;

use super::consumer::Consumer;
use crate::checkpoint::Checkpointer;
use crate::consumer_buffer::ConsumerBuffer;
use crate::damage::Damage;
use crate::driver::Driver;
use crate::format::addressed_frame;
use crate::history::recorder::Recorder;
use crate::tables::Tables;
use crate::wal::{Decoded, Frame, FrameKind, Wal};

/// The decisions about which member of a shared group receives a message, each with the log
/// position of that member's copy.
pub(crate) type GroupDecisions = Vec<(Position, DecisionKey)>;

#[derive(Debug)]
pub(crate) struct EmbeddedLog {
    pub(crate) engine: Arc<Checkpointer>,
    pub(crate) wal: Wal,
    pub(crate) consumer_buffer: Arc<ConsumerBuffer>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) driver: Driver,
    /// All frames below this log offset have been applied to the tables and queues in memory.
    pub(crate) applied: Arc<AtomicLogOffset>,
    /// The decisions that recovery found in the log. They are passed to the dispatcher when it
    /// opens its consumer.
    pub(crate) decided: Mutex<GroupDecisions>,
    /// The error message of the last checkpoint, if it failed.
    pub(crate) problem: Arc<Mutex<Option<String>>>,
    pub(crate) damage: Arc<Damage>,
}

impl PublishLog for EmbeddedLog {
    fn append(
        &self,
        batch: Arc<Batch>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let body = batch.body().clone();
        let decoded = Some(Decoded::Batch(batch));
        let frame = Frame { kind: FrameKind::Publishes, metadata: Bytes::new(), body, decoded };
        self.wal.submit(frame, durability, callback, append_id);
    }

    fn max_message_bytes(&self) -> usize {
        usize::MAX
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        None
    }

    fn lag(&self) -> (u64, u64) {
        self.consumer_buffer.lag(self.applied.load(Ordering::Acquire))
    }

    fn problem(&self) -> Option<String> {
        self.wal.problem().or_else(|| self.problem.lock().clone())
    }

    fn damage(&self) -> Option<String> {
        self.damage.summary()
    }

    fn set_source(&self, source: Weak<dyn AppendSource>) {
        self.wal.set_source(source);
    }
}

impl LocalLog for EmbeddedLog {
    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let metadata = addressed_frame(record.to(), record.incarnation(), record.copies());
        let Checkpointer { links, queues, .. } = &*self.engine;
        let (record, body, callback) = links.prepare(record, callback, queues, &self.applied);
        let decoded = Some(Decoded::Addressed(LogItem::Addressed(record)));
        let frame = Frame { kind: FrameKind::Addressed, metadata, body, decoded };
        self.wal.submit(frame, Durability::Durable, callback, append_id);
    }

    fn is_freeing_space(&self) -> bool {
        self.wal.reserve().is_freeing()
    }

    fn unsaved_rows(&self) -> (u64, u64) {
        (self.tables.dirty_bytes(), self.consumer_buffer.settings.max_unsaved_row_bytes)
    }

    fn lacks_room(&self, bytes: u64) -> Option<Duration> {
        self.wal.reserve().lacks_room_for_copies(bytes)
    }

    fn has_failed_to_free_space(&self, within: Duration) -> bool {
        self.wal.reserve().has_failed_to_free_space(within)
    }

    fn drops_when_full(&self) -> bool {
        self.engine.settings().drop_when_full
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        assert_eq!(partition, 0, "embedded storage has one partition");
        let opened = self.consumer_buffer.open();
        let (offset, state) = opened.expect("a partition has only one consumer");
        let state_len = state.len();
        let decided = std::mem::take(&mut *self.decided.lock());
        let decided = decided
            .into_iter()
            .filter(|(_, decision)| decision.position.offset >= offset)
            .collect();
        let committed = Committed { position: Position { partition, offset }, state, decided };
        let consumer = Consumer {
            consumer_buffer: Arc::clone(&self.consumer_buffer),
            engine: Arc::clone(&self.engine),
            last_original: None,
            tables: Arc::clone(&self.tables),
            recorder: Arc::clone(&self.recorder),
            driver: self.driver,
            state_len,
            state_encoded_at: Instant::now(),
        };
        (committed, Box::new(consumer))
    }

    fn journal(&self) -> Journal {
        self.recorder.journal().clone()
    }

    fn end(&self, partition: u32) -> Position {
        Position { partition, offset: self.wal.end() }
    }
}
