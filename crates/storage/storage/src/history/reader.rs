//! Reading past messages.

use std::future::ready;
use std::sync::Arc;

use super::cursor::Cursor;
use super::policy::HistoryPolicy;
use crate::ids::SourceId;
use crate::operation::{BoxFuture, StorageError};
use crate::record::{Batch, MessageRef, MessageView};

pub type HistoryFuture<'a, T> = BoxFuture<'a, Result<T, HistoryError>>;

/// Chooses the messages that a step returns. It runs off the network threads.
pub type Selector = Arc<dyn Fn(&Batch, &MessageView<'_>) -> bool + Send + Sync>;

/// The published messages and Wills that the log still has.
///
/// * Reads return exactly the messages that the dispatcher accepts: no PUBRELs, and no duplicates
///   of QoS 2 messages or Wills. They omit the messages that the [`HistoryPolicy`] hides, but not
///   expired ones.
/// * A message can be read shortly after it is stored. The messages of one publisher are in one
///   partition, in order. Those of different publishers are only roughly ordered by time.
/// * Each call does a bounded amount of work, off the network threads. A step reads about a
///   megabyte, so it may find nothing although more follows. The caller limits how many run at once.
/// * All futures are cancel safe. Readers never keep the engine from deleting old messages, but
///   they have [a head start](HistoryPolicy::with_margin).
pub trait History: Send + Sync {
    fn policy(&self) -> Arc<HistoryPolicy>;

    /// Each node calls this at startup and after every change. Until then, the engine must not
    /// delete history, except to free a full disk.
    fn set_policy(&self, policy: HistoryPolicy);

    /// After history is turned on, waits until new messages are sure to be in it, with their facts,
    /// even after a power failure.
    fn prepare(&self) -> HistoryFuture<'_, ()> {
        Box::pin(ready(Ok(())))
    }

    /// A history that has all messages for this global topic filter, and may reach further back,
    /// because it need not have those of other tenants. Cursors are valid in both.
    fn for_filter(&self, _filter: &str) -> Option<Arc<dyn History>> {
        None
    }

    fn kept(&self) -> HistoryFuture<'_, KeptRange>;

    fn seek(&self, to: Seek) -> HistoryFuture<'_, Cursor>;

    /// Reads the first messages after `from`, oldest first, and none after `until`.
    fn read<'a>(
        &'a self,
        from: &'a Cursor,
        until: Option<&'a Cursor>,
        select: &'a Selector,
    ) -> HistoryFuture<'a, Step>;

    /// Reads the last messages before `from`, newest first, and none before `until`. It ends at the
    /// oldest message that is kept, without [`HistoryError::Gone`].
    fn read_back<'a>(
        &'a self,
        from: &'a Cursor,
        until: Option<&'a Cursor>,
        select: &'a Selector,
    ) -> HistoryFuture<'a, Step>;

    /// Waits until reading from `cursor` may have a new result.
    fn wait<'a>(&'a self, cursor: &'a Cursor) -> BoxFuture<'a, ()>;

    /// Returns `None` if there never was such a message, or the policy hides it.
    fn message(&self, id: SourceId) -> HistoryFuture<'_, Option<PastMessage>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    Oldest,
    /// Before the first kept message of each partition that was received at or after this Unix time
    /// in milliseconds. A few older messages may follow it.
    Time(u64),
    /// After all messages that were acknowledged before the call.
    End,
}

#[derive(Clone, Debug)]
pub struct PastMessage {
    pub id: SourceId,
    pub message: MessageRef,
}

#[derive(Clone, Debug)]
pub struct Step {
    pub messages: Vec<PastMessage>,
    /// Where the next step in the same direction starts.
    pub next: Cursor,
    /// How many messages the selector was asked about.
    pub scanned: u64,
    /// The step has reached `until`, or the current end of the history in its direction.
    pub is_last: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeptRange {
    /// All messages that were received since this Unix time in milliseconds are kept.
    pub since_ms: u64,
    /// `None` if the engine cannot tell.
    pub bytes: Option<u64>,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("message history is turned off")]
    Off,
    /// The message, or some after the cursor, were deleted or belong to another log.
    #[error("these messages are no longer in the history")]
    Gone,
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The history of an engine that keeps none.
#[derive(Debug)]
pub struct NoHistory;

impl History for NoHistory {
    fn policy(&self) -> Arc<HistoryPolicy> {
        Arc::default()
    }

    fn set_policy(&self, _: HistoryPolicy) {}

    fn kept(&self) -> HistoryFuture<'_, KeptRange> {
        Box::pin(ready(Err(HistoryError::Off)))
    }

    fn seek(&self, _: Seek) -> HistoryFuture<'_, Cursor> {
        Box::pin(ready(Err(HistoryError::Off)))
    }

    fn read(&self, _: &Cursor, _: Option<&Cursor>, _: &Selector) -> HistoryFuture<'_, Step> {
        Box::pin(ready(Err(HistoryError::Off)))
    }

    fn read_back(&self, _: &Cursor, _: Option<&Cursor>, _: &Selector) -> HistoryFuture<'_, Step> {
        Box::pin(ready(Err(HistoryError::Off)))
    }

    fn wait(&self, _: &Cursor) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn message(&self, _: SourceId) -> HistoryFuture<'_, Option<PastMessage>> {
        Box::pin(ready(Err(HistoryError::Off)))
    }
}
