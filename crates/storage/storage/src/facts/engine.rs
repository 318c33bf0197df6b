//! What an engine knows about past messages.

use std::future::ready;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_telemetry::DropReason;

use super::journal::Journal;
use crate::history::{HistoryError, HistoryFuture, PastMessage};
use crate::ids::{Incarnation, LogOffset, Position, QueueKey};
use crate::tables::Table;

/// Chooses rows by their keys.
pub type RowSelector = Arc<dyn Fn(&[u8]) -> Want + Send + Sync>;
/// Receives encoded pages of the journal.
pub type PageVisitor = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// Answers questions about messages that [`History`](crate::History) has returned.
///
/// An answer is certain, also after a crash, or else it names a [`Gap`]. Any node can ask. Scans
/// run off the network threads, and all futures are cancel safe. Times are Unix times in
/// milliseconds.
pub trait Facts: Send + Sync {
    /// The journal of this node. The engine turns it on and off with the history, and keeps its
    /// pages for as long as the messages before them.
    fn journal(&self) -> &Journal;

    /// Visits at least the pages that any node has written in this period, in order for each node.
    fn pages(&self, period: RangeInclusive<u64>, visit: PageVisitor) -> HistoryFuture<'_, ()>;

    /// Prepares questions about one or more different messages, in any order.
    fn inquire(&self, messages: Arc<[PastMessage]>) -> HistoryFuture<'_, Box<dyn Inquiry>>;
}

/// The [`Facts`] about some messages, which are named by their index. Each call reads the records
/// once for all of them.
pub trait Inquiry: Send + Sync {
    fn routed(&self, message: usize) -> Routed;

    /// When the dispatcher matched the message, it had seen each [`RowChange`] up to this offset.
    fn matched_at(&self, message: usize) -> Result<LogOffset, Gap>;

    /// The rows of sessions or subscriptions during a span of [such offsets](Self::matched_at). The
    /// values are those that took effect: claims are evaluated, ignored rows are left out, and each
    /// kind of deletion is `None`.
    fn rows(&self, table: Table, span: RowSpan, select: RowSelector) -> HistoryFuture<'_, Rows>;

    /// The fate of each of these copies in the queues of clients and integrations, in the same order.
    /// The caller has established that a subscription that is not shared called for the copy.
    fn queued(
        &self,
        copies: Vec<(usize, QueueKey, Incarnation)>,
    ) -> HistoryFuture<'_, Vec<QueueFate>>;

    /// The fate of each of these copies for shared groups, which are named by their complete
    /// filters. The caller has established that each group had a member.
    fn shared(&self, copies: Vec<(usize, Arc<str>)>) -> HistoryFuture<'_, Vec<GroupFate>>;
}

/// Why a fact is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// The record was deleted.
    Gone,
    /// History was off, an earlier release ran, or the engine keeps no such record.
    NotRecorded,
    /// There were too many records to keep or to search.
    Overflow,
    /// A crash or a storage failure lost the record.
    Lost,
    /// The record is about to be written.
    NotYet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routed {
    NotYet,
    /// The position to compare with [`JournalPage::reached`](super::JournalPage::reached). In a
    /// cluster, a retained message is routed from another log than the one that first stored it.
    From(Position),
    /// The dispatcher refused the whole message.
    Dropped(DropReason),
    Unknown(Gap),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    No,
    /// Unless the row was [absent](RowState::Absent) during the whole span.
    IfPresent,
    /// Also if the row existed only earlier or later.
    Always,
}

#[derive(Clone, Debug, Default)]
pub struct Rows {
    pub rows: Vec<RowHistory>,
    /// Rows were left out because of [`Self::MAX`].
    pub is_truncated: bool,
    /// The end of the span, or an earlier offset if there were too many changes.
    pub known_until: LogOffset,
}

impl Rows {
    /// The limit for [`Want::IfPresent`], and separately for [`Want::Always`].
    pub const MAX: usize = 1000;
}

#[derive(Clone, Debug)]
pub struct RowHistory {
    pub key: Bytes,
    /// The last changes up to the start of the span, as far as they are kept, oldest first.
    pub before: Vec<RowChange>,
    /// At the start of the span.
    pub then: RowState,
    /// All changes during the span, and the first ones after it, oldest first.
    pub after: Vec<RowChange>,
}

impl RowHistory {
    /// The limit for the changes on each side of the span.
    pub const MAX_CHANGES: usize = 16;
}

/// The offsets for which rows are wanted. It ends earlier if their changes need too much memory.
#[derive(Clone, Copy, Debug)]
pub struct RowSpan {
    pub first: LogOffset,
    pub last: LogOffset,
    bytes: usize,
}

impl RowSpan {
    const MAX_BYTES: usize = 16 << 20;

    pub fn new(first: LogOffset, last: LogOffset) -> Self {
        Self { first, last, bytes: 0 }
    }

    /// Call this for each change of a wanted row, in order.
    pub fn add(&mut self, row: &mut RowHistory, change: RowChange) {
        if change.position.offset <= self.first {
            row.before.push(change);
            row.before.drain(..row.before.len().saturating_sub(RowHistory::MAX_CHANGES));
            return;
        }
        self.bytes += size_of::<RowChange>() + change.value.as_ref().map_or(0, Bytes::len);
        if self.bytes > Self::MAX_BYTES {
            self.end_before(change.position.offset);
        }
        let later = row.after.iter().rev().take_while(|it| it.position.offset > self.last);
        if later.count() < RowHistory::MAX_CHANGES {
            row.after.push(change);
        }
    }

    /// `offset` must be above the first one.
    pub fn end_before(&mut self, offset: LogOffset) {
        self.last = self.last.min(offset - 1);
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowState {
    Absent,
    Present(Bytes),
    Unknown(Gap),
}

#[derive(Clone, Debug)]
pub struct RowChange {
    /// Orders the changes of both tables. Rows that were stored together have the same position.
    pub position: Position,
    /// `None` unless the time is known to within about a second.
    pub time_ms: Option<u64>,
    pub value: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueFate {
    /// The copy is in the queue, or on its way there. It may be in flight.
    Waiting,
    /// The queue's reader has removed the copy, or an integration has moved past it. That was an
    /// acknowledgement unless the journal says otherwise.
    Consumed {
        /// When that happened, so that the caller can check that the journal is complete for this
        /// period. `None` if the engine stores the journal before it stores such a removal.
        during: Option<RangeInclusive<u64>>,
    },
    /// The engine has refused or removed the copy. This includes expiry, and the end of the session.
    Dropped {
        reason: DropReason,
        time_ms: Option<u64>,
    },
    Unknown(Gap),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupFate {
    /// No member has the copy: it waits in the backlog, or was dropped.
    Unassigned(QueueFate),
    /// The last member that got the copy, in its queue or as a lease.
    Member(ClientId, QueueFate),
    /// The engine has no record of the copy, or has last passed it straight to a connection. Only
    /// the journal can name the member, or the reason why there was none.
    Unqueued,
}

/// The facts of an engine that keeps no history.
#[derive(Debug, Default)]
pub struct NoFacts(Journal);

impl Facts for NoFacts {
    fn journal(&self) -> &Journal {
        &self.0
    }

    fn pages(&self, _: RangeInclusive<u64>, _: PageVisitor) -> HistoryFuture<'_, ()> {
        Box::pin(ready(Err(HistoryError::Off)))
    }

    fn inquire(&self, _: Arc<[PastMessage]>) -> HistoryFuture<'_, Box<dyn Inquiry>> {
        Box::pin(ready(Err(HistoryError::Off)))
    }
}
