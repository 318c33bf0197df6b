//! Implements `Facts`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use sluice_storage::facts::{
    Facts, Gap, GroupFate, Journal, PageVisitor, QueueFate, Routed, RowSelector, Rows,
};
use sluice_storage::{
    DecisionSubject, GroupId, HistoryError, HistoryFuture, Incarnation, LogOffset, PastMessage,
    QueueKey, Table,
};
use sluice_telemetry::DropReason;

use super::copies::{QueuedCopy, decisions, fates};
use super::index::Index;
use super::notes::{self, Kind};
use super::reader::EmbeddedHistory;
use super::rows::rows_at;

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

    /// The history returns only messages that are routed.
    fn routed<'a>(&'a self, message: &'a PastMessage) -> HistoryFuture<'a, Routed> {
        Box::pin(std::future::ready(Ok(Routed::From(message.id.position))))
    }

    fn rows<'a>(
        &'a self,
        message: &'a PastMessage,
        table: Table,
        select: RowSelector,
    ) -> HistoryFuture<'a, Rows> {
        let offset = message.id.position.offset;
        self.blocking(move |history| {
            let engine = &history.engine;
            history.save_notes()?;
            let gap = match engine.recorder.read(Index::header)?.rows_from {
                None => Some(Gap::NotYet),
                Some(from) => (offset < from).then_some(Gap::NotRecorded),
            };
            if gap.is_some() {
                return Ok(Rows { gap, ..Rows::default() });
            }
            let _base = engine.saver.keep_base();
            let rows = rows_at(&*engine.database, table, offset, &select)?;
            history.block_at(offset).map(|_| rows)
        })
    }

    fn queued<'a>(
        &'a self,
        message: &'a PastMessage,
        queues: &'a [(QueueKey, Incarnation)],
    ) -> HistoryFuture<'a, Vec<QueueFate>> {
        let (message, place) = (message.clone(), (message.id.position.offset, message.id.index));
        let copy =
            |(queue, incarnation)| QueuedCopy { queue, incarnation: Some(incarnation), place };
        let copies: Vec<_> = queues.iter().cloned().map(copy).collect();
        self.blocking(move |history| {
            let refused = decisions(history, &message)?.refused;
            let mut fates = fates(history, place.0, &copies)?;
            for (copy, fate) in copies.iter().zip(&mut fates) {
                let subject = copy.queue.client().map(DecisionSubject::client);
                if subject.is_some_and(|subject| refused.contains(&subject)) {
                    *fate = REFUSED;
                }
            }
            Ok(fates)
        })
    }

    fn shared<'a>(
        &'a self,
        message: &'a PastMessage,
        groups: &'a [Arc<str>],
    ) -> HistoryFuture<'a, Vec<GroupFate>> {
        let groups: Vec<_> = groups.iter().map(|filter| GroupId::of(filter)).collect();
        let message = message.clone();
        self.blocking(move |history| group_fates(history, &message, &groups))
    }
}

fn group_fates(
    history: &EmbeddedHistory,
    message: &PastMessage,
    groups: &[GroupId],
) -> Result<Vec<GroupFate>, HistoryError> {
    let before = decisions(history, message)?;
    let last_copy = |group: &GroupId| before.groups.get(group)?.last.clone();
    let copies: Vec<_> = groups.iter().filter_map(last_copy).collect();
    let mut fates = fates(history, message.id.position.offset, &copies)?.into_iter();
    // A copy that has moved in the meantime would look as if it had been consumed.
    let after = decisions(history, message)?;
    let fate_of = |group: &GroupId| {
        let found = last_copy(group).and_then(|copy| Some((copy.queue, fates.next()?)));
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
