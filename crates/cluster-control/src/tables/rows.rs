//! The current rows of all tables, except for the retained messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use sluice_cluster_services::SavedRow;
use sluice_storage::{LogOffset, Row, Table};

/// Decides what a row changes, given its position and the tables before it. Returns `None` if the
/// row is outdated. The result must depend only on the arguments.
pub type Resolve = fn(LogOffset, &Rows, Row) -> Option<Row>;

/// The [`Resolve`] under which the last row of a key wins.
pub fn accept_all(_: LogOffset, _: &Rows, row: Row) -> Option<Row> {
    Some(row)
}

#[derive(Debug, Default)]
pub struct Rows(BTreeMap<Table, BTreeMap<Bytes, (LogOffset, Bytes)>>);

impl Rows {
    pub fn value(&self, table: Table, key: &[u8]) -> Option<&[u8]> {
        self.get(table, key).map(|(_, value)| value.as_ref())
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&(LogOffset, Bytes)> {
        self.0.get(&table)?.get(key)
    }

    /// Sorted by key.
    pub(crate) fn of(&self, table: Table) -> impl Iterator<Item = SavedRow> {
        self.0.get(&table).into_iter().flatten().map(move |(key, (position, value))| SavedRow {
            position: *position,
            row: Row { table, key: key.clone(), value: Some(value.clone()) },
        })
    }

    pub(crate) fn set(&mut self, position: LogOffset, row: Row) {
        let table = self.0.entry(row.table).or_default();
        match row.value {
            Some(value) => table.insert(row.key, (position, value)),
            None => table.remove(&row.key),
        };
    }

    /// Resolves and applies the rows of a record. Returns those that count.
    pub(crate) fn apply(
        &mut self,
        position: LogOffset,
        mut rows: Vec<Row>,
        resolve: Resolve,
    ) -> Vec<Row> {
        // Table topics that Kafka has torn can already have the row, or a later one.
        rows.retain(|row| self.get(row.table, &row.key).is_none_or(|(at, _)| *at < position));
        let apply = |row| {
            let row = resolve(position, self, row)?;
            self.set(position, row.clone());
            Some(row)
        };
        rows.into_iter().filter_map(apply).collect()
    }
}
