//! Sessions and subscriptions at earlier control positions.
//!
//! A row had a value at a position if it still has it, or if a later change has replaced it.

use std::collections::BTreeMap;

use bytes::Bytes;
use sluice_cluster_control::{Change, Control, Values};
use sluice_cluster_services::{LogId, RecordNumber};
use sluice_storage::facts::{
    Gap, RowChange, RowHistory, RowSelector, RowSpan, RowState, Rows, Want,
};
use sluice_storage::{HistoryError, LogOffset, Position, Table};

use crate::scan::{Scans, in_time};

/// How many rows are copied while the reader of the control log waits.
const ROWS_PER_LOCK: usize = 1024;

/// `from` must precede all changes in `span`. Each change moves from the current rows to the
/// unsaved changes and then to the log, so reading in this order misses none.
pub(crate) async fn rows_at(
    control: &Control,
    scans: &Scans,
    from: RecordNumber,
    span: RowSpan,
    table: Table,
    select: RowSelector,
) -> Result<Rows, HistoryError> {
    in_time(LogId::CONTROL, control.read_back()).await?;
    let mut found = Found::new(span, table, select);
    let mut last_key = None;
    loop {
        let rows = control.rows_after(table, last_key.take(), ROWS_PER_LOCK);
        let Some(last) = rows.last() else { break };
        last_key = Some(last.row.key.clone());
        for saved in rows.into_iter().filter(|saved| saved.position <= span.first) {
            found.set_then(&saved.row.key, saved.row.value);
        }
        tokio::task::yield_now().await;
    }
    let unsaved = control.unsaved_changes();
    let mut scan = scans.open_from(LogId::ROW_CHANGES, from).await?;
    while let Some(record) = scan.next().await? {
        Change::decode_all(&record.value)?.into_iter().for_each(|change| found.add(change));
    }
    unsaved.into_iter().for_each(|change| found.add(change));
    let rows = found.always.into_values().chain(found.if_present.into_values()).collect();
    Ok(Rows { rows, is_truncated: found.is_truncated, known_until: found.span.last })
}

struct Found {
    span: RowSpan,
    table: Table,
    select: RowSelector,
    always: BTreeMap<Bytes, RowHistory>,
    if_present: BTreeMap<Bytes, RowHistory>,
    is_truncated: bool,
    last_change: (LogOffset, u32),
}

impl Found {
    fn new(span: RowSpan, table: Table, select: RowSelector) -> Self {
        Self {
            span,
            table,
            select,
            always: BTreeMap::new(),
            if_present: BTreeMap::new(),
            is_truncated: false,
            last_change: (LogOffset::ZERO, 0),
        }
    }

    /// Returns `None` if the row is not wanted, or does not fit.
    fn entry(&mut self, key: &Bytes, was_present: bool) -> Option<&mut RowHistory> {
        let rows = match (self.select)(key) {
            Want::No => return None,
            Want::IfPresent if !was_present => return self.if_present.get_mut(key),
            Want::IfPresent => &mut self.if_present,
            Want::Always => &mut self.always,
        };
        if rows.len() >= Rows::MAX && !rows.contains_key(key) {
            self.is_truncated = true;
            return None;
        }
        Some(rows.entry(key.clone()).or_insert_with(|| RowHistory {
            key: key.clone(),
            before: Vec::new(),
            then: RowState::Absent,
            after: Vec::new(),
        }))
    }

    fn set_then(&mut self, key: &Bytes, value: Option<Bytes>) {
        if let Some(value) = value
            && let Some(row) = self.entry(key, true)
        {
            row.then = RowState::Present(value);
        }
    }

    fn add(&mut self, Change { position, index, time_ms, table, key, values }: Change) {
        if table != self.table as u8 || (position, index) <= self.last_change {
            return;
        }
        self.last_change = (position, index);
        let is_later = position > self.span.first;
        let Some(Values { before, after: value }) = values else {
            if is_later && let Some(row) = self.entry(&key, true) {
                if row.then == RowState::Absent {
                    row.then = RowState::Unknown(Gap::Overflow);
                }
                self.span.end_before(position);
            }
            return;
        };
        let then = before.filter(|(since, _)| is_later && *since <= self.span.first);
        self.set_then(&key, then.map(|(_, value)| value));
        let mut span = self.span;
        let Some(row) = self.entry(&key, is_later && position <= span.last) else { return };
        let position = Position { partition: 0, offset: position };
        span.add(row, RowChange { position, time_ms, value });
        self.span = span;
    }
}
