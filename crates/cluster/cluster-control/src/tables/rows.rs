//! The current rows of all tables, except for the retained messages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use sluice_cluster_services::SavedRow;
use sluice_storage::{Batch, LogOffset, Row, Table, delayed};

use super::changes::{Change, Values};
use super::feed::FED_TABLES;

/// Decides what a row changes, given its position and the tables before it. Returns `None` if the
/// row is outdated. The result must depend only on the arguments.
pub type Resolve = fn(LogOffset, &Rows, Row) -> Option<Row>;

/// The [`Resolve`] under which the last row of a key wins.
pub fn accept_all(_: LogOffset, _: &Rows, row: Row) -> Option<Row> {
    Some(row)
}

#[derive(Debug, Default)]
pub struct Rows {
    tables: BTreeMap<Table, BTreeMap<Bytes, (LogOffset, Bytes)>>,
    /// Of sessions and subscriptions, since the last save of the table topics.
    changes: VecDeque<Change>,
}

impl Rows {
    pub fn value(&self, table: Table, key: &[u8]) -> Option<&[u8]> {
        self.get(table, key).map(|(_, value)| value.as_ref())
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&(LogOffset, Bytes)> {
        self.tables.get(&table)?.get(key)
    }

    /// Sorted by key.
    pub(crate) fn of(&self, table: Table) -> impl Iterator<Item = SavedRow> {
        self.after(table, None)
    }

    pub(crate) fn after(&self, table: Table, key: Option<Bytes>) -> impl Iterator<Item = SavedRow> {
        let keys = (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let rows = self.tables.get(&table).map(|rows| rows.range::<Bytes, _>(keys));
        rows.into_iter().flatten().map(move |(key, (position, value))| SavedRow {
            position: *position,
            row: Row { table, key: key.clone(), value: Some(value.clone()) },
        })
    }

    pub(crate) fn set(&mut self, position: LogOffset, row: Row) {
        let table = self.tables.entry(row.table).or_default();
        match row.value {
            Some(value) => table.insert(row.key, (position, value)),
            None => table.remove(&row.key),
        };
    }

    /// Resolves and applies the rows of a record. Returns those that count, and the delayed
    /// messages that they make due.
    pub(crate) fn apply(
        &mut self,
        position: LogOffset,
        time_ms: Option<u64>,
        mut rows: Vec<Row>,
        resolve: Resolve,
    ) -> (Vec<Row>, Vec<Arc<Batch>>) {
        // Table topics that Kafka has torn can already have the row, or a later one.
        rows.retain(|row| self.get(row.table, &row.key).is_none_or(|(at, _)| *at < position));
        let mut due = Vec::new();
        let apply = |(index, row)| {
            let mut row = resolve(position, self, row)?;
            let before = self.get(row.table, &row.key).cloned();
            // Only the first trigger finds the message, whichever nodes write one.
            if let Some(now_ms) = delayed::trigger_time(&row) {
                due.extend(delayed::due_batch(&before?.1, now_ms));
                row.value = None;
            } else if FED_TABLES.contains(&row.table) && (before.is_some() || row.value.is_some()) {
                let (table, key) = (row.table as u8, row.key.clone());
                let values = Some(Values { before, after: row.value.clone() });
                self.changes.push_back(Change { position, index, time_ms, table, key, values });
            }
            self.set(position, row.clone());
            Some(row)
        };
        ((0..).zip(rows).filter_map(apply).collect(), due)
    }

    pub(crate) fn changes_up_to(&self, position: LogOffset) -> Vec<Change> {
        self.changes.iter().take_while(|change| change.position <= position).cloned().collect()
    }

    pub(crate) fn forget_changes_up_to(&mut self, position: LogOffset) {
        self.changes.drain(..self.changes.partition_point(|change| change.position <= position));
        self.changes.shrink_to(self.changes.len() * 4);
    }
}
