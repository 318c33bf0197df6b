//! Sessions and subscriptions at an earlier control position.
//!
//! A row had a value at that position if it still has it, or if a later change has replaced it.

use std::collections::BTreeMap;

use bytes::Bytes;
use sluice_cluster_control::{Change, Control, Values};
use sluice_cluster_services::{LogId, RecordNumber};
use sluice_storage::facts::{Gap, RowChange, RowHistory, RowSelector, RowState, Rows, Want};
use sluice_storage::{HistoryError, LogOffset, Position, Table};

use crate::scan::{Scans, in_time};

/// How many rows are copied while the reader of the control log waits.
const ROWS_PER_LOCK: usize = 1024;

/// `from` must precede all changes after `position`. Each change moves from the current rows to the
/// unsaved changes and then to the log, so reading in this order misses none.
pub(crate) async fn rows_at(
    control: &Control,
    scans: &Scans,
    from: RecordNumber,
    position: LogOffset,
    table: Table,
    select: RowSelector,
) -> Result<Rows, HistoryError> {
    in_time(LogId::CONTROL, control.read_back()).await?;
    let mut found = Found::new(position, table, select);
    let mut last_key = None;
    loop {
        let rows = control.rows_after(table, last_key.take(), ROWS_PER_LOCK);
        let Some(last) = rows.last() else { break };
        last_key = Some(last.row.key.clone());
        for saved in rows.into_iter().filter(|saved| saved.position <= position) {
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
    Ok(Rows { rows, is_truncated: found.is_truncated, gap: None })
}

struct Found {
    position: LogOffset,
    table: Table,
    select: RowSelector,
    always: BTreeMap<Bytes, RowHistory>,
    if_present: BTreeMap<Bytes, RowHistory>,
    is_truncated: bool,
    last_change: (LogOffset, u32),
}

impl Found {
    fn new(position: LogOffset, table: Table, select: RowSelector) -> Self {
        Self {
            position,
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
        let is_later = position > self.position;
        let Some(Values { before, after: value }) = values else {
            if is_later
                && let Some(row) = self.entry(&key, true).filter(|it| it.then == RowState::Absent)
            {
                row.then = RowState::Unknown(Gap::Overflow);
            }
            return;
        };
        let then = before.filter(|(since, _)| is_later && *since <= self.position);
        self.set_then(&key, then.map(|(_, value)| value));
        let Some(row) = self.entry(&key, false) else { return };
        let position = Position { partition: 0, offset: position };
        let change = RowChange { position, time_ms, value };
        if is_later {
            row.after.push(change);
            row.after.truncate(RowHistory::MAX_CHANGES);
        } else {
            row.before.push(change);
            row.before.drain(..row.before.len().saturating_sub(RowHistory::MAX_CHANGES));
        }
    }
}
