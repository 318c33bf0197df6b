//! Implements `Facts`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use sluice_storage::facts::{
    Facts, Gap, GroupFate, Inquiry, Journal, PageVisitor, QueueFate, Routed, RowSelector, RowSpan,
    Rows,
};
use sluice_storage::{
    DecisionSubject, GroupId, HistoryError, HistoryFuture, Incarnation, LogOffset, PastMessage,
    QueueKey, Table,
};
use sluice_telemetry::DropReason;

use super::copies::{QueuedCopy, decisions, fates};
use super::reader::EmbeddedHistory;
use super::rows::rows_at;
use crate::history::index::Index;
use crate::history::notes::{self, Kind};

const REFUSED: QueueFate = QueueFate::Dropped { reason: DropReason::RateLimits, time_ms: None };

impl Facts for EmbeddedHistory {
    fn journal(&self) -> &Journal {
        self.engine.recorder.journal()
    }

    fn pages(&self, period: RangeInclusive<u64>, visit: PageVisitor) -> HistoryFuture<'_, ()> {
        self.blocking(move |history| {
            history.engine.saver.request_page();
            history.save_notes()?;
            let blocks = history.engine.recorder.read(|index| {
                let first_since = |time_ms| {
                    let mut blocks = index.blocks_from(LogOffset::ZERO);
                    blocks.find(|(.., block)| block.newest_ms >= time_ms).map(|(number, ..)| number)
                };
                // A page is filed a moment after its time, so it can be in the following block.
                let end =
                    first_since(period.end().saturating_add(1)).map_or(u64::MAX, |last| last + 2);
                first_since(*period.start()).map(|first| first..end)
            })?;
            let Some(blocks) = blocks.filter(|blocks| !blocks.is_empty()) else { return Ok(()) };
            Ok(notes::scan(&*history.engine.database, Kind::JournalPage, blocks, &mut |record| {
                notes::take(record).map(&*visit)
            })?)
        })
    }

    fn inquire(&self, messages: Arc<[PastMessage]>) -> HistoryFuture<'_, Box<dyn Inquiry>> {
        self.blocking(move |history| {
            history.save_notes()?;
            let rows_from = history.engine.recorder.read(Index::header)?.rows_from;
            let inquiry = EmbeddedInquiry { history: history.clone(), messages, rows_from };
            Ok(Box::new(inquiry) as Box<dyn Inquiry>)
        })
    }
}

struct EmbeddedInquiry {
    history: EmbeddedHistory,
    messages: Arc<[PastMessage]>,
    rows_from: Option<LogOffset>,
}

impl Inquiry for EmbeddedInquiry {
    /// The history returns only messages that are routed.
    fn routed(&self, message: usize) -> Routed {
        Routed::From(self.messages[message].id.position)
    }

    fn matched_at(&self, message: usize) -> Result<LogOffset, Gap> {
        let offset = self.messages[message].id.position.offset;
        (offset >= self.rows_from.ok_or(Gap::NotYet)?).then_some(offset).ok_or(Gap::NotRecorded)
    }

    fn rows(&self, table: Table, span: RowSpan, select: RowSelector) -> HistoryFuture<'_, Rows> {
        self.history.blocking(move |history| {
            history.save_notes()?;
            let _base = history.engine.saver.keep_base();
            let rows = rows_at(&*history.engine.database, table, span, &select)?;
            history.block_at(span.first).map(|_| rows)
        })
    }

    fn queued(
        &self,
        copies: Vec<(usize, QueueKey, Incarnation)>,
    ) -> HistoryFuture<'_, Vec<QueueFate>> {
        let messages = Arc::clone(&self.messages);
        self.history.blocking(move |history| {
            let decisions = decisions(history, &messages)?;
            let queued = copies.iter().map(|(message, queue, incarnation)| QueuedCopy {
                queue: queue.clone(),
                incarnation: Some(*incarnation),
                place: (messages[*message].id.position.offset, messages[*message].id.index),
            });
            let mut fates = fates(history, &messages, &Vec::from_iter(queued))?;
            for ((message, queue, _), fate) in copies.iter().zip(&mut fates) {
                let subject = queue.client().map(DecisionSubject::client);
                if subject.is_some_and(|subject| decisions[*message].refused.contains(&subject)) {
                    *fate = REFUSED;
                }
            }
            Ok(fates)
        })
    }

    fn shared(&self, copies: Vec<(usize, Arc<str>)>) -> HistoryFuture<'_, Vec<GroupFate>> {
        let messages = Arc::clone(&self.messages);
        let groups = copies.into_iter().map(|(message, filter)| (message, GroupId::of(&filter)));
        self.history
            .blocking(move |history| group_fates(history, &messages, &Vec::from_iter(groups)))
    }
}

fn group_fates(
    history: &EmbeddedHistory,
    messages: &[PastMessage],
    groups: &[(usize, GroupId)],
) -> Result<Vec<GroupFate>, HistoryError> {
    let before = decisions(history, messages)?;
    let last_copy =
        |(message, group): &(usize, GroupId)| before[*message].groups.get(group)?.last.clone();
    let copies: Vec<_> = groups.iter().filter_map(last_copy).collect();
    let mut fates = fates(history, messages, &copies)?.into_iter();
    // A copy that has moved in the meantime would look as if it had been consumed.
    let after = decisions(history, messages)?;
    let fate_of = |asked @ (message, group): &(usize, GroupId)| {
        let found = last_copy(asked).and_then(|copy| Some((copy.queue, fates.next()?)));
        let (before, after) = (&before[*message], &after[*message]);
        let trail = after.groups.get(group);
        if after.refused.contains(&DecisionSubject::group(*group)) {
            GroupFate::Unassigned(REFUSED)
        } else if trail != before.groups.get(group) {
            GroupFate::Unassigned(QueueFate::Unknown(Gap::NotYet))
        } else if trail.is_some_and(|trail| trail.is_ambiguous()) {
            GroupFate::Unassigned(QueueFate::Unknown(Gap::NotRecorded))
        } else {
            found.map_or(GroupFate::Unqueued, |(queue, fate)| match queue.client() {
                Some(member) => GroupFate::Member(member.clone(), fate),
                None => GroupFate::Unassigned(fate),
            })
        }
    };
    Ok(groups.iter().map(fate_of).collect())
}
