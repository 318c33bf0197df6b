//! Reading the log: the batches that the dispatcher routes, and its commits.

use std::sync::Arc;

use super::addressed::AddressedRecord;
use super::copy_origin::DecisionKey;
use crate::ids::{LogIncarnation, LogOffset, Position};
use crate::operation::{BoxFuture, StorageError};
use crate::record::Batch;

#[derive(Clone, Debug)]
pub enum LogItem {
    /// Messages and PUBRELs of one publisher, in order.
    Publishes(Arc<Batch>),
    Addressed(AddressedRecord),
}

impl LogItem {
    #[inline]
    pub fn batch(&self) -> &Arc<Batch> {
        match self {
            LogItem::Publishes(batch) => batch,
            LogItem::Addressed(record) => record.batch(),
        }
    }
}

/// Consecutive records of the log, as the consumer reads them. Each item has its own [`Batch`].
#[derive(Clone, Debug)]
pub struct LogBatch {
    pub incarnation: LogIncarnation,
    /// In log order. Empty if the log contained only table rows; `end` still advances.
    pub items: Vec<(Position, LogItem)>,
    /// The position to commit after all items are processed.
    pub end: Position,
}

/// The last commit of the consumer's previous run.
#[derive(Clone, Debug, Default)]
pub struct Committed {
    pub position: Position,
    /// The encoded state of the dispatcher at that position. Empty at the first start.
    pub state: Vec<u8>,
    /// Which members of shared groups were picked for the messages after that position. The
    /// decisions are in log order, each with the position of the record that contains it. The same
    /// messages will be routed again, and must go to the same members. A decision can occur twice
    /// if its first append was in doubt. On a single node, this also lists the messages that
    /// members [gave back](crate::MovedFrom::returned) to their groups after that position, even if
    /// the messages were published before it.
    pub decided: Vec<(Position, DecisionKey)>,
}

pub trait LogConsumer: Send {
    /// Waits for the next batch. From this call on, the previous batch no longer counts towards
    /// [`PublishLog::lag`](crate::PublishLog::lag). Each batch has a higher `end` than the previous
    /// one. Once the consumer has caught up, `end` is the end of the log.
    ///
    /// Cancel safe: yes.
    fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>>;

    /// Reports the duplicates in the last batch, by offset and index, before [`Self::routed`].
    fn skipped(&mut self, _duplicates: &[(LogOffset, u32)]) {}

    /// Called when all items of the last batch, which ends at `end`, are routed.
    fn routed(&mut self, end: Position);

    /// Commits everything below `position`. `state` is a function that encodes the dispatcher's
    /// state. The engine calls `state` only when a commit is about to be stored, and stores
    /// position and state together: after a crash, both are from the same commit. If the state
    /// changes between two batches, the caller commits the same position again.
    fn commit(&mut self, position: Position, state: &mut dyn FnMut() -> Vec<u8>);
}
