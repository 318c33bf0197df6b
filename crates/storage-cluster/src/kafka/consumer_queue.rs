//! The queue between the thread that reads the log and the dispatcher that consumes it.
//!
//! When the queue is full, the reader waits, and the rest of the log stays in Kafka. That also
//! delays claims and heartbeats, so [`Backpressure`] pauses publishers well before then.
//!
//! All offsets in this module are those of [`Position`], that is, Kafka offsets plus 1.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use sluice_storage::cluster::Members;
use sluice_storage::{
    Backpressure, BoxFuture, ClusterChange, LogBatch, LogConsumer, LogIncarnation, LogItem,
    LogOffset, Position, Row, StorageError,
};
use sluice_telemetry::clock::{steady_ms, wall_ms};
use tokio::sync::Notify;

use super::checkpointer::KafkaCheckpointer;
use super::tables::KafkaTableStore;

/// Limits on the messages buffered for the dispatcher. The rest stay in Kafka.
const QUEUE_BYTES: usize = 32 << 20;
const QUEUE_MESSAGES: usize = 262_144;

/// Limits on the size of one batch for the dispatcher.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_MESSAGES: usize = 4096;

enum ConsumerEntry {
    Messages {
        item: LogItem,
        count: usize,
        /// The rows of retained messages. They take effect once the messages have been routed.
        retained: Vec<Row>,
    },
    /// Changes to the table of retained messages, from a record that contains no messages to route.
    /// They take effect once everything before them has been routed.
    Retained(Vec<Row>),
    /// A change that the dispatcher must apply before it routes later records.
    Change(ClusterChange, NewBatch),
}

/// Whether a change must start a new batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewBatch {
    Never,
    /// Only if the current batch contains addressed copies ([`LogItem::Addressed`]). These may
    /// return messages from a session's queue to their shared group, and must be checked against
    /// the connection that owned the session at their position in the log.
    AfterAddressedCopies,
    Always,
}

/// A record that was read but not yet routed.
struct UnroutedRecord {
    offset: LogOffset,
    bytes: u64,
    /// When the record began to wait, by [`steady_ms`].
    since_ms: u64,
}

#[derive(Default)]
struct Inner {
    /// Each entry with its offset.
    entries: VecDeque<(LogOffset, ConsumerEntry)>,
    /// The size and the number of the messages in `entries`.
    bytes: usize,
    messages: usize,
    /// The reader has read everything below this offset.
    read_to: LogOffset,
    /// The end of the last batch that the dispatcher got.
    delivered_to: LogOffset,
    unrouted: VecDeque<UnroutedRecord>,
    unrouted_bytes: u64,
    /// See [`ConsumerQueue::set_stored_after`].
    stored_after_ms: u64,
    /// Why the log cannot be read any further.
    error: Option<StorageError>,
    is_closed: bool,
}

pub(super) struct ConsumerQueue {
    inner: Mutex<Inner>,
    has_entries: Notify,
    has_space: Condvar,
    backpressure: Arc<Backpressure>,
}

impl ConsumerQueue {
    /// Creates a queue for a dispatcher that starts at offset `from`.
    pub(super) fn new(from: LogOffset, backpressure: Arc<Backpressure>) -> Self {
        let inner = Inner { read_to: from, delivered_to: from, ..Inner::default() };
        Self {
            inner: Mutex::new(inner),
            has_entries: Notify::new(),
            has_space: Condvar::new(),
            backpressure,
        }
    }

    /// Every record that is still unread was stored after `time_ms`, a [`steady_ms`] time.
    pub(super) fn set_stored_after(&self, time_ms: u64) {
        self.inner.lock().stored_after_ms = time_ms;
    }

    /// Counts a record of messages towards [`Self::lag`]. Returns the total size of all unrouted
    /// records.
    ///
    /// The lag must include the time that the record has waited in Kafka, for example while this
    /// queue was full. The record's timestamp shows that time, but comes from another node's clock.
    /// The timestamp is therefore clamped to bounds from this node's own clock: the record was
    /// stored after the time passed to [`Self::set_stored_after`], and before now.
    pub(super) fn add_lag(&self, offset: LogOffset, item: &LogItem) -> u64 {
        let bytes = item.batch().body().len() as u64;
        let age_ms = match item {
            LogItem::Publishes(batch) => wall_ms().saturating_sub(batch.received_at_ms()),
            // Addressed copies may contain old messages, so their age is measured from now.
            LogItem::Addressed(_) => 0,
        };
        let received_at_ms = steady_ms().saturating_sub(age_ms);
        let mut inner = self.inner.lock();
        let since_ms = received_at_ms.max(inner.stored_after_ms);
        inner.unrouted.push_back(UnroutedRecord { offset, bytes, since_ms });
        inner.unrouted_bytes += bytes;
        inner.unrouted_bytes
    }

    /// Adds a record of messages. `retained` holds its rows of retained messages, if any.
    pub(super) fn push_messages(&self, offset: LogOffset, item: LogItem, retained: Vec<Row>) {
        let mut inner = self.inner.lock();
        let batch = item.batch();
        let count = batch.len();
        inner.bytes += batch.body().len();
        inner.messages += count;
        self.backpressure.set_backlog(inner.messages, inner.bytes);
        inner.entries.push_back((offset, ConsumerEntry::Messages { item, count, retained }));
        self.advance(inner, offset);
    }

    /// Adds a record without messages. `retained` holds its rows of retained messages, if any.
    pub(super) fn push_retained(&self, offset: LogOffset, retained: Vec<Row>) {
        let mut inner = self.inner.lock();
        if !retained.is_empty() {
            inner.entries.push_back((offset, ConsumerEntry::Retained(retained)));
        }
        self.advance(inner, offset);
    }

    /// Skips a record that contains nothing for the dispatcher.
    pub(super) fn skip(&self, offset: LogOffset) {
        self.push_retained(offset, Vec::new());
    }

    pub(super) fn push_change(
        &self,
        offset: LogOffset,
        change: ClusterChange,
        new_batch: NewBatch,
    ) {
        let mut inner = self.inner.lock();
        inner.entries.push_back((offset, ConsumerEntry::Change(change, new_batch)));
        self.advance(inner, offset);
    }

    fn advance(&self, mut inner: MutexGuard<'_, Inner>, offset: LogOffset) {
        inner.read_to = inner.read_to.max(offset.next());
        inner.error = None;
        drop(inner);
        self.has_entries.notify_one();
    }

    /// Reports that the log cannot be read any further. The next record clears the error.
    pub(super) fn fail(&self, error: StorageError) {
        self.inner.lock().error.get_or_insert(error);
        self.has_entries.notify_one();
    }

    /// Blocks the reader while the queue is full. Returns `false` if it is still full after the
    /// timeout.
    pub(super) fn wait_for_space(&self, timeout: Duration) -> bool {
        let mut inner = self.inner.lock();
        let is_full = |inner: &Inner| {
            !inner.is_closed && (inner.bytes >= QUEUE_BYTES || inner.messages >= QUEUE_MESSAGES)
        };
        if is_full(&inner) {
            self.has_space.wait_for(&mut inner, timeout);
        }
        !is_full(&inner)
    }

    pub(super) fn close(&self) {
        self.inner.lock().is_closed = true;
        self.has_space.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.inner.lock().is_closed
    }

    pub(super) fn read_to(&self) -> LogOffset {
        self.inner.lock().read_to
    }

    fn mark_routed(&self, end_offset: LogOffset) {
        let mut inner = self.inner.lock();
        while let Some(record) = inner.unrouted.pop_front_if(|record| record.offset < end_offset) {
            inner.unrouted_bytes -= record.bytes;
        }
    }

    /// Bytes of all records that were read but not routed, and the age of the oldest one in
    /// milliseconds.
    pub(super) fn lag(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        let age_ms =
            inner.unrouted.front().map_or(0, |oldest| steady_ms().saturating_sub(oldest.since_ms));
        (inner.unrouted_bytes, age_ms)
    }

    /// Takes the next batch. If rows of retained messages must be applied before that batch,
    /// returns those rows instead.
    fn take(&self, incarnation: LogIncarnation) -> TakeResult {
        let mut inner = self.inner.lock();
        let mut items = Vec::new();
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut messages = 0;
        let mut retained = None;
        let mut has_addressed = false;
        loop {
            let is_full = bytes >= BATCH_BYTES || messages >= BATCH_MESSAGES;
            match inner.entries.pop_front() {
                Some((offset, ConsumerEntry::Messages { item, count, retained: rows }))
                    if !is_full =>
                {
                    let size = item.batch().body().len();
                    bytes += size;
                    messages += count;
                    inner.bytes -= size;
                    inner.messages -= count;
                    has_addressed |= matches!(item, LogItem::Addressed(_));
                    items.push((at(offset), item));
                    if !rows.is_empty() {
                        // These rows must take effect before the next messages are routed.
                        retained = Some((at(offset), rows));
                        break;
                    }
                }
                Some((offset, ConsumerEntry::Change(change, new_batch)))
                    if match new_batch {
                        NewBatch::Never => true,
                        NewBatch::AfterAddressedCopies => !has_addressed,
                        NewBatch::Always => items.is_empty(),
                    } =>
                {
                    changes.push((at(offset), change));
                }
                Some((offset, ConsumerEntry::Retained(rows)))
                    if items.is_empty() && changes.is_empty() =>
                {
                    return TakeResult::Retained(at(offset), rows);
                }
                Some(entry) => {
                    inner.entries.push_front(entry);
                    break;
                }
                None => break,
            }
        }
        self.has_space.notify_one();
        self.backpressure.set_backlog(inner.messages, inner.bytes);
        // The batch also covers the skipped records after it.
        let end = inner.entries.front().map_or(inner.read_to, |(next, _)| *next);
        if end <= inner.delivered_to && changes.is_empty() {
            return inner.error.clone().map_or(TakeResult::Nothing, TakeResult::Error);
        }
        inner.delivered_to = inner.delivered_to.max(end);
        TakeResult::Batch(LogBatch { incarnation, changes, items, end: at(end) }, retained)
    }
}

fn at(offset: LogOffset) -> Position {
    Position { partition: 0, offset }
}

/// The result of [`ConsumerQueue::take`].
enum TakeResult {
    /// A batch, and the retained rows of its last record, if there are any.
    Batch(LogBatch, Option<(Position, Vec<Row>)>),
    Retained(Position, Vec<Row>),
    Error(StorageError),
    Nothing,
}

/// The dispatcher's end of the queue.
pub(super) struct KafkaLogConsumer {
    pub(super) queue: Arc<ConsumerQueue>,
    pub(super) checkpointer: Arc<KafkaCheckpointer>,
    pub(super) tables: Arc<KafkaTableStore>,
    pub(super) incarnation: LogIncarnation,
    /// The cluster members at the last commit and after each later change, each with the offset
    /// from which they apply.
    pub(super) members: VecDeque<(LogOffset, Arc<Members>)>,
    /// Retained rows of the last batch, which take effect once it has been routed.
    pub(super) retained: Option<(Position, Vec<Row>)>,
}

/// Records the cluster members for a later commit. If the membership has not changed, as after a
/// heartbeat, this updates the last entry instead of adding one. The list therefore stays short
/// even if there is no commit for a long time.
fn remember_members(
    list: &mut VecDeque<(LogOffset, Arc<Members>)>,
    offset: LogOffset,
    members: &Arc<Members>,
) {
    match list.back_mut().filter(|(_, last)| last.last_change() == members.last_change()) {
        Some((_, last)) => *last = Arc::clone(members),
        None => list.push_back((offset, Arc::clone(members))),
    }
}

impl LogConsumer for KafkaLogConsumer {
    fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>> {
        Box::pin(async move {
            loop {
                let has_entries = self.queue.has_entries.notified();
                match self.queue.take(self.incarnation) {
                    TakeResult::Batch(batch, retained) => {
                        self.retained = retained;
                        for (position, change) in &batch.changes {
                            if let ClusterChange::Nodes(members) = change {
                                remember_members(&mut self.members, position.offset, members);
                            }
                        }
                        return Ok(batch);
                    }
                    TakeResult::Retained(position, rows) => {
                        self.tables.apply_retained(position, &rows)
                    }
                    TakeResult::Error(error) => return Err(error),
                    TakeResult::Nothing => has_entries.await,
                }
            }
        })
    }

    fn routed(&mut self, end: Position) {
        if let Some((position, rows)) = self.retained.take() {
            self.tables.apply_retained(position, &rows);
        }
        self.queue.mark_routed(end.offset);
    }

    fn commit(&mut self, position: Position, state: &mut dyn FnMut() -> Vec<u8>) {
        self.queue.mark_routed(position.offset);
        // The dispatcher runs only after the tables have been loaded.
        self.tables.set_loaded();
        // Discard older entries, so that the first one holds the members at `position`.
        while self.members.get(1).is_some_and(|(from, _)| *from < position.offset) {
            self.members.pop_front();
        }
        if let Some((_, members)) = self.members.front() {
            self.checkpointer.commit(position.offset, members, state);
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::Table;
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    fn retained() -> Vec<Row> {
        let key = bytes::Bytes::from_static(b"t");
        vec![Row { table: Table::Retained, key, value: None }]
    }

    fn item() -> LogItem {
        LogItem::Publishes(batch_of("p", &["x"], None))
    }

    #[test]
    fn an_error_is_cleared_when_the_log_can_be_read_again() {
        let queue = ConsumerQueue::new(LogOffset::new(1), Arc::default());
        queue.fail(StorageError::Unavailable("not authorized".into()));
        assert!(matches!(queue.take(LogIncarnation::new(1)), TakeResult::Error(_)));
        queue.push_messages(LogOffset::new(1), item(), Vec::new());
        assert!(matches!(queue.take(LogIncarnation::new(1)), TakeResult::Batch(..)));
        assert!(matches!(queue.take(LogIncarnation::new(1)), TakeResult::Nothing));
    }

    /// No batch contains messages from both before and after a retained row.
    #[test]
    fn a_retained_row_separates_batches() {
        let queue = ConsumerQueue::new(LogOffset::new(1), Arc::default());
        queue.add_lag(LogOffset::new(1), &item());
        queue.push_messages(LogOffset::new(1), item(), Vec::new());
        queue.push_retained(LogOffset::new(2), retained());
        queue.push_messages(LogOffset::new(3), item(), Vec::new());
        queue.skip(LogOffset::new(4));
        let TakeResult::Batch(first, _) = queue.take(LogIncarnation::new(9)) else {
            panic!("expected a batch")
        };
        assert_eq!((first.items.len(), first.end.offset.get(), first.incarnation.get()), (1, 2, 9));
        assert!(
            matches!(queue.take(LogIncarnation::new(9)), TakeResult::Retained(position, _) if position == at(LogOffset::new(2)))
        );
        let TakeResult::Batch(second, _) = queue.take(LogIncarnation::new(9)) else {
            panic!("expected a batch")
        };
        assert_eq!((second.items[0].0, second.end), (at(LogOffset::new(3)), at(LogOffset::new(5))));
        assert!(matches!(queue.take(LogIncarnation::new(9)), TakeResult::Nothing));
        assert!(queue.lag().0 > 0);
        queue.mark_routed(LogOffset::new(4));
        assert_eq!(queue.lag(), (0, 0));
    }

    /// IN-8.
    #[test]
    fn the_lag_includes_the_time_that_a_record_has_waited_in_kafka() {
        const HOUR_MS: u64 = 3_600_000;
        let queue = ConsumerQueue::new(LogOffset::new(1), Arc::default());
        queue.set_stored_after(steady_ms() - HOUR_MS);
        // The message claims to be from 1970.
        queue.add_lag(LogOffset::new(1), &item());
        assert_eq!(queue.lag().1 / HOUR_MS, 1);
    }

    /// A retained message takes effect after it is routed, and before the next one is.
    #[test]
    fn a_retained_message_ends_its_batch() {
        let queue = ConsumerQueue::new(LogOffset::new(1), Arc::default());
        queue.push_messages(LogOffset::new(1), item(), Vec::new());
        queue.push_messages(LogOffset::new(2), item(), retained());
        queue.push_messages(LogOffset::new(3), item(), Vec::new());
        let TakeResult::Batch(first, rows) = queue.take(LogIncarnation::new(9)) else {
            panic!("expected a batch")
        };
        assert_eq!((first.items.len(), first.end), (2, at(LogOffset::new(3))));
        assert_eq!(rows, Some((at(LogOffset::new(2)), retained())));
        let TakeResult::Batch(second, rows) = queue.take(LogIncarnation::new(9)) else {
            panic!("expected a batch")
        };
        assert_eq!((second.items.len(), second.end, rows), (1, at(LogOffset::new(4)), None));
    }

    /// INV-5.
    #[test]
    fn a_full_queue_blocks_the_reader() {
        let queue = ConsumerQueue::new(LogOffset::new(1), Arc::default());
        let large = "x".repeat(QUEUE_BYTES / 2);
        for offset in 1..4 {
            let item = LogItem::Publishes(batch_of("p", &[&large], None));
            queue.push_messages(LogOffset::new(offset), item, Vec::new());
        }
        assert!(!queue.wait_for_space(Duration::from_millis(1)));
        assert!(matches!(queue.take(LogIncarnation::new(1)), TakeResult::Batch(..)));
        assert!(
            queue.wait_for_space(Duration::ZERO)
                || matches!(queue.take(LogIncarnation::new(1)), TakeResult::Batch(..))
        );
        assert!(queue.wait_for_space(Duration::ZERO));
    }
}
