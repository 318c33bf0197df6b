//! Reads a table once, and shows it as it was at the time of each message.

use std::sync::Arc;

use sluice_storage::facts::{Gap, Inquiry, RowHistory, RowSelector, RowSpan, RowState, Rows};
use sluice_storage::{HistoryError, LogOffset, StorageError, Table};

use super::away::SAME_MOMENT_MS;
use crate::view::View;

/// See [`Inquiry::matched_at`].
pub(super) type Moment = Result<LogOffset, Gap>;
/// Gets the rows of one moment, or none and the reason.
type Decode<T> = Arc<dyn Fn(&Rows, Option<Gap>) -> Result<T, StorageError> + Send + Sync>;

pub(super) struct Moments<T> {
    rows: Rows,
    /// The offsets of all later changes, sorted.
    changes: Vec<LogOffset>,
    decode: Decode<T>,
    /// The last result, and how many changes precede it.
    last: Option<(Result<usize, Gap>, T)>,
}

impl<T> Moments<T> {
    pub(super) async fn read(
        inquiry: &dyn Inquiry,
        moments: &[Moment],
        view: &View,
        table: Table,
        select: RowSelector,
        decode: Decode<T>,
    ) -> Result<Self, HistoryError> {
        let ends = moments.iter().flatten().min().zip(moments.iter().flatten().max());
        let mut rows = match ends {
            Some((first, last)) => inquiry.rows(table, RowSpan::new(*first, *last), select).await?,
            None => Rows::default(),
        };
        if !view.is_whole() {
            rows.rows.retain_mut(|row| forget_before(row, view.since_ms()));
        }
        let changes = rows.rows.iter().flat_map(|row| &row.after).map(|it| it.position.offset);
        let mut changes = Vec::from_iter(changes);
        changes.sort_unstable();
        Ok(Self { rows, changes, decode, last: None })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.rows.rows.iter().map(|row| &row.key[..])
    }

    /// This is fast unless a row has changed between this moment and that of the previous call.
    pub(super) fn at(&mut self, moment: Moment) -> Result<&T, StorageError> {
        let Rows { ref rows, is_truncated, known_until } = self.rows;
        let moment = moment.and_then(|it| (it <= known_until).then_some(it).ok_or(Gap::Overflow));
        let changes = moment.map(|offset| self.changes.partition_point(|it| *it <= offset));
        let table = match self.last.take().filter(|last| last.0 == changes) {
            Some((_, table)) => table,
            None => {
                let rows = rows.iter().filter_map(|row| Some(row_at(row, moment.ok()?))).collect();
                (self.decode)(&Rows { rows, is_truncated, known_until }, moment.err())?
            }
        };
        Ok(&self.last.insert((changes, table)).1)
    }
}

/// Removes the changes of an earlier tenant with the same name. They end with a deletion, whose
/// time is not exact. Returns whether anything is left.
fn forget_before(row: &mut RowHistory, since_ms: u64) -> bool {
    let is_early = |ms| ms < since_ms + SAME_MOMENT_MS;
    let early = row.before.iter().take_while(|it| it.time_ms.is_none_or(is_early)).count();
    if let Some(deletion) = row.before[..early].iter().rposition(|it| it.value.is_none()) {
        row.before.drain(..=deletion);
    }
    !(row.before.is_empty() && row.after.is_empty() && matches!(row.then, RowState::Absent))
}

/// What the engine returns for a span of only this offset.
fn row_at(row: &RowHistory, offset: LogOffset) -> RowHistory {
    let (past, later) =
        row.after.split_at(row.after.partition_point(|it| it.position.offset <= offset));
    let excess = (row.before.len() + past.len()).saturating_sub(RowHistory::MAX_CHANGES);
    RowHistory {
        key: row.key.clone(),
        before: row.before.iter().chain(past).skip(excess).cloned().collect(),
        then: match past.last() {
            Some(last) => last.value.clone().map_or(RowState::Absent, RowState::Present),
            None => row.then.clone(),
        },
        after: later.iter().take(RowHistory::MAX_CHANGES).cloned().collect(),
    }
}
