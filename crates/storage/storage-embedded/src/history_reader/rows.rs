//! Reconstructs the sessions or subscriptions at the time of past messages, from the base and the
//! changes after it.

use std::collections::BTreeMap;

use bytes::Bytes;
use sluice_storage::facts::{RowChange, RowHistory, RowSelector, RowSpan, RowState, Rows, Want};
use sluice_storage::{LogOffset, Position, StorageError, Table};
use sluice_storage_io::Database;

use crate::history::notes::{self, ALL_BLOCKS, Change, RowNote, TABLES};

struct Search<'a> {
    span: RowSpan,
    select: &'a RowSelector,
    always: BTreeMap<Bytes, Found>,
    if_present: BTreeMap<Bytes, Found>,
    is_truncated: bool,
}

struct Found {
    history: RowHistory,
    ends_at_restart: bool,
}

pub(super) fn rows_at(
    database: &dyn Database,
    table: Table,
    span: RowSpan,
    select: &RowSelector,
) -> Result<Rows, StorageError> {
    let (always, if_present, is_truncated) = Default::default();
    let mut search = Search { span, select, always, if_present, is_truncated };
    for (_, changes, base) in TABLES.into_iter().filter(|kinds| kinds.0 == table) {
        notes::scan(database, base, ALL_BLOCKS, &mut |record| {
            notes::take(record).map(|note| search.apply(note))
        })?;
        notes::scan(database, changes, ALL_BLOCKS, &mut |record| {
            notes::take(record).map(|change| match change {
                Change::Row(note) => search.apply(note),
                Change::Restart(offset) => search.restart(offset),
            })
        })?;
    }
    let found = search.always.into_values().chain(search.if_present.into_values());
    let rows = found.map(|found| found.history).collect();
    Ok(Rows { rows, is_truncated: search.is_truncated, known_until: search.span.last })
}

impl Search<'_> {
    fn apply(&mut self, note: RowNote<'_>) {
        let is_before = note.offset <= self.span.first;
        let rows = match (self.select)(note.key) {
            Want::Always => &mut self.always,
            Want::IfPresent if is_before && note.value.is_none() => {
                return drop(self.if_present.remove(note.key));
            }
            Want::IfPresent
                if note.offset <= self.span.last || self.if_present.contains_key(note.key) =>
            {
                &mut self.if_present
            }
            Want::IfPresent | Want::No => return,
        };
        if rows.len() >= Rows::MAX && !rows.contains_key(note.key) {
            self.is_truncated = true;
            return;
        }
        let found = rows.entry(Bytes::copy_from_slice(note.key)).or_insert_with_key(|key| {
            let (key, before, after) = (key.clone(), Vec::new(), Vec::new());
            let history = RowHistory { key, before, then: RowState::Absent, after };
            Found { history, ends_at_restart: false }
        });
        found.ends_at_restart = note.is_unsynced && note.value.is_some();
        let change = RowChange {
            position: Position { partition: 0, offset: note.offset },
            time_ms: note.time_ms,
            value: note.value.map(Bytes::copy_from_slice),
        };
        if is_before {
            found.history.then = change.value.clone().map_or(RowState::Absent, RowState::Present);
        }
        self.span.add(&mut found.history, change);
    }

    fn restart(&mut self, offset: LogOffset) {
        let ended = self.always.iter().chain(&self.if_present).filter(|row| row.1.ends_at_restart);
        for key in ended.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.apply(RowNote {
                offset,
                time_ms: None,
                is_unsynced: true,
                key: &key,
                value: None,
            });
        }
    }
}
