//! The queue of records that a node has read but not yet routed, and the consumer that drains it.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{
    BoxFuture, ClusterChange, LogBatch, LogConsumer, LogItem, LogOffset, Position, Row,
    StorageError,
};
use tokio::sync::Notify;

use super::node::{INCARNATION, NodeLog, at};

/// The maximum number of items in a batch.
const BATCH_ITEMS: u64 = 64;

enum UnroutedEntry {
    /// Messages, and the table rows of those that are retained. The rows take effect once the
    /// messages have been routed.
    Messages(LogItem, Vec<Row>),
    /// Rows of `Table::Retained` that were written on their own. They take effect once everything
    /// before them has been routed.
    Retained(Vec<Row>),
    /// A change that the dispatcher must apply before the records after it.
    Change(ClusterChange, BatchBoundary),
}

/// Whether a [`ClusterChange`] must start a new batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchBoundary {
    Never,
    /// Only if the batch contains addressed copies (`LogItem::Addressed`). Such a copy may return
    /// a message from a session's queue to its shared group. The dispatcher must therefore know
    /// which connection owned the session at the copy's position in the log.
    AfterAddressedCopies,
    Always,
}

pub(super) struct Unrouted {
    inner: Mutex<Inner>,
    has_entries: Notify,
}

struct Inner {
    /// The entries, with their positions in the log.
    entries: VecDeque<(LogOffset, UnroutedEntry)>,
    /// The node has read everything below this position.
    read_to: LogOffset,
    /// The end of the last batch that was given to the dispatcher.
    delivered_to: LogOffset,
    /// The messages that await routing, including those that the dispatcher has already taken.
    lag: VecDeque<UnroutedBatch>,
}

/// A batch of messages that has not been routed yet.
struct UnroutedBatch {
    position: LogOffset,
    bytes: u64,
    received_at_ms: u64,
}

/// Rows of `Table::Retained`, and the position of their record in the log.
struct RetainedRows {
    position: LogOffset,
    rows: Vec<Row>,
}

enum ConsumerStep {
    /// A batch, and the rows that take effect once it has been routed.
    Batch(LogBatch, Option<RetainedRows>),
    Retained(RetainedRows),
    Nothing,
}

impl Unrouted {
    pub(super) fn new(from: LogOffset) -> Self {
        let (entries, lag) = (VecDeque::new(), VecDeque::new());
        let inner = Inner { entries, read_to: from, delivered_to: from, lag };
        Self { inner: Mutex::new(inner), has_entries: Notify::new() }
    }

    fn push(&self, position: LogOffset, entry: Option<UnroutedEntry>) {
        let mut inner = self.inner.lock();
        inner.entries.extend(entry.map(|entry| (position, entry)));
        inner.read_to = inner.read_to.max(position.next());
        drop(inner);
        self.has_entries.notify_one();
    }

    pub(super) fn push_messages(&self, position: LogOffset, item: LogItem, retained: Vec<Row>) {
        let batch = item.batch();
        let bytes = batch.body().len() as u64;
        let unrouted = UnroutedBatch { position, bytes, received_at_ms: batch.received_at_ms() };
        self.inner.lock().lag.push_back(unrouted);
        self.push(position, Some(UnroutedEntry::Messages(item, retained)));
    }

    pub(super) fn push_retained(&self, position: LogOffset, rows: Vec<Row>) {
        self.push(position, (!rows.is_empty()).then_some(UnroutedEntry::Retained(rows)));
    }

    pub(super) fn push_change(
        &self,
        position: LogOffset,
        change: ClusterChange,
        boundary: BatchBoundary,
    ) {
        self.push(position, Some(UnroutedEntry::Change(change, boundary)));
    }

    /// Skips a record that contains nothing for the dispatcher.
    pub(super) fn skip(&self, position: LogOffset) {
        self.push(position, None);
    }

    pub(super) fn read_to(&self) -> LogOffset {
        self.inner.lock().read_to
    }

    /// The size in bytes of the unrouted messages, and when the oldest of them was received.
    pub(super) fn lag(&self) -> (u64, Option<u64>) {
        let inner = self.inner.lock();
        let bytes = inner.lag.iter().map(|batch| batch.bytes).sum();
        (bytes, inner.lag.front().map(|batch| batch.received_at_ms))
    }

    fn routed(&self, end_offset: LogOffset) {
        self.inner.lock().lag.retain(|batch| batch.position >= end_offset);
    }

    fn take(&self, max_items: usize) -> ConsumerStep {
        let mut inner = self.inner.lock();
        let (mut items, mut changes, mut retained) = (Vec::new(), Vec::new(), None);
        while let Some((position, entry)) = inner.entries.pop_front() {
            let has_addressed =
                || items.iter().any(|(_, item)| matches!(item, LogItem::Addressed(_)));
            match entry {
                UnroutedEntry::Messages(item, rows) if items.len() < max_items => {
                    items.push((at(position), item));
                    if !rows.is_empty() {
                        retained = Some(RetainedRows { position, rows });
                        break;
                    }
                }
                UnroutedEntry::Change(change, boundary)
                    if match boundary {
                        BatchBoundary::Never => true,
                        BatchBoundary::AfterAddressedCopies => !has_addressed(),
                        BatchBoundary::Always => items.is_empty(),
                    } =>
                {
                    changes.push((at(position), change));
                }
                UnroutedEntry::Retained(rows) if items.is_empty() && changes.is_empty() => {
                    return ConsumerStep::Retained(RetainedRows { position, rows });
                }
                entry => {
                    inner.entries.push_front((position, entry));
                    break;
                }
            }
        }
        let end = inner.entries.front().map_or(inner.read_to, |(next, _)| *next);
        if end <= inner.delivered_to && changes.is_empty() {
            return ConsumerStep::Nothing;
        }
        inner.delivered_to = inner.delivered_to.max(end);
        ConsumerStep::Batch(
            LogBatch { incarnation: INCARNATION, changes, items, end: at(end) },
            retained,
        )
    }
}

pub(super) struct NodeConsumer {
    node: Arc<NodeLog>,
    /// The last batch's rows of `Table::Retained`. They take effect once the batch has been routed.
    retained: Option<RetainedRows>,
}

impl NodeConsumer {
    pub(super) fn new(node: Arc<NodeLog>) -> Self {
        Self { node, retained: None }
    }
}

impl LogConsumer for NodeConsumer {
    fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>> {
        Box::pin(async move {
            loop {
                let has_entries = self.node.unrouted.has_entries.notified();
                // The size of batches varies, so that callers cannot rely on it.
                let max_items = 1 + self.node.link().random_below(BATCH_ITEMS) as usize;
                match self.node.unrouted.take(max_items) {
                    ConsumerStep::Batch(batch, retained) => {
                        self.retained = retained;
                        return Ok(batch);
                    }
                    ConsumerStep::Retained(RetainedRows { position, rows }) => {
                        self.node.apply_retained(position, &rows)
                    }
                    ConsumerStep::Nothing => has_entries.await,
                }
            }
        })
    }

    fn routed(&mut self, end: Position) {
        if let Some(RetainedRows { position, rows }) = self.retained.take() {
            self.node.apply_retained(position, &rows);
        }
        self.node.unrouted.routed(end.offset);
    }

    fn commit(&mut self, position: Position, state: &mut dyn FnMut() -> Vec<u8>) {
        self.node.commit(position.offset, state());
    }
}
