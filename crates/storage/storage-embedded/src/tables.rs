//! Implements `TableStore`: rows are first written to the log. They then stay in memory until a
//! checkpoint has stored them in the [`Database`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{
    AppendCallback, AppendOutcome, Batch, Durability, LogOffset, MessageKind, Position, Row,
    StorageError, Table, TableObserver, TableStore, delayed, retained_message,
};
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_telemetry::Throttle;

use super::database::records::{read_row, row_record};
use super::format::rows_frame;
use super::wal::{Decoded, Frame, FrameKind, Wal};

/// The tables that routing uses. After a crash, the dispatcher routes the log again from its last
/// commit, so it needs these tables as they were at that commit.
pub(super) const ROUTING_TABLES: [Table; 2] = [Table::Subscriptions, Table::Retained];

static REJECTED_LOG: Throttle = Throttle::per_minute();

/// Changed rows by key: the offset in the log, and the value (`None`: deleted).
type DirtyRows = HashMap<Bytes, (LogOffset, Option<Bytes>), ahash::RandomState>;

#[derive(Default)]
struct TableState {
    /// Rows that are newer than the database.
    dirty: DirtyRows,
    /// Rows that a checkpoint is currently writing to the database.
    flushing: Arc<DirtyRows>,
    observer: Option<Arc<dyn TableObserver>>,
}

impl fmt::Debug for TableState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TableState({} dirty)", self.dirty.len())
    }
}

#[derive(Debug)]
pub(super) struct Tables {
    tables: [Mutex<TableState>; Table::ALL.len()],
    /// Size of the rows that are newer than the database.
    dirty_bytes: AtomicU64,
    /// Rows of `ROUTING_TABLES` that are newer than the dispatcher's last commit, with their log
    /// offsets, in order. The database receives them only together with a later commit.
    after_commit: Mutex<VecDeque<(LogOffset, Row)>>,
}

/// The values of `Table` start at 1.
fn table_index(table: Table) -> usize {
    table as usize - 1
}

/// The approximate memory use of a row without its key and value.
const ROW_OVERHEAD_BYTES: usize = 64;

fn row_bytes(key: &Bytes, value: Option<&Bytes>) -> u64 {
    (key.len() + value.map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES) as u64
}

/// A retained Will that is retried, or published again after a crash, can be *late*: it reaches the
/// log after messages from the client's next connection. It must not replace those messages. On a
/// single node, no other retained message can be late.
fn is_retained_will(row: &Row) -> bool {
    let is_will = |value: &Bytes| {
        retained_message(value).is_ok_and(|message| message.view().kind == MessageKind::Will)
    };
    row.table == Table::Retained && row.value.as_ref().is_some_and(is_will)
}

impl Tables {
    pub(super) fn new() -> Self {
        let (tables, after_commit) = Default::default();
        Self { tables, dirty_bytes: AtomicU64::new(0), after_commit }
    }

    pub(super) fn dirty_bytes(&self) -> u64 {
        self.dirty_bytes.load(Ordering::Relaxed)
    }

    /// Keeps a durable row in memory until a checkpoint stores it.
    pub(super) fn record_row(&self, offset: LogOffset, row: &Row) {
        // A row is a slice of its frame. Copying it allows the frame to be freed.
        let key = Bytes::copy_from_slice(&row.key);
        let value = row.value.as_ref().map(|value| Bytes::copy_from_slice(value));
        self.dirty_bytes.fetch_add(row_bytes(&key, value.as_ref()), Ordering::Relaxed);
        let row = Row { table: row.table, key, value };
        if ROUTING_TABLES.contains(&row.table) {
            self.after_commit.lock().push_back((offset, row));
        } else {
            self.mark_dirty(offset, row);
        }
    }

    fn mark_dirty(&self, offset: LogOffset, row: Row) {
        let mut state = self.tables[table_index(row.table)].lock();
        let bytes_without_value = row_bytes(&row.key, None);
        if let Some((_, old)) = state.dirty.insert(row.key, (offset, row.value)) {
            let bytes = bytes_without_value + old.map_or(0, |old| old.len() as u64);
            self.dirty_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Called when the dispatcher has committed `offset`. The next checkpoint may now store the
    /// rows of the routing tables below it.
    pub(super) fn on_commit(&self, offset: LogOffset) {
        let mut after_commit = self.after_commit.lock();
        while after_commit.front().is_some_and(|(position, _)| *position < offset) {
            let Some((offset, row)) = after_commit.pop_front() else { break };
            self.mark_dirty(offset, row);
        }
    }

    /// Passes the row to its table's observer. Returns `false` if the observer rejects it as a late
    /// Will.
    pub(super) fn notify_observer(&self, offset: LogOffset, row: &Row) -> bool {
        let observer = self.tables[table_index(row.table)].lock().observer.clone();
        let Some(observer) = observer else { return true };
        let position = Position { partition: 0, offset };
        if is_retained_will(row) {
            return observer.accept(position, row);
        }
        observer.apply(position, row);
        true
    }

    /// The offset of the first subscription that [`Self::load`] omits, or [`LogOffset::MAX`].
    pub(super) fn first_uncommitted(&self) -> LogOffset {
        let rows = self.after_commit.lock();
        let first = rows.iter().find(|(_, row)| row.table == Table::Subscriptions);
        first.map_or(LogOffset::MAX, |(offset, _)| *offset)
    }

    pub(super) fn unsynced_rows(&self, table: Table) -> Vec<(LogOffset, Row)> {
        let observer = self.tables[table_index(table)].lock().observer.clone();
        observer.map(|observer| observer.unsynced_rows()).unwrap_or_default()
    }

    /// Passes the rows of retained messages from one log frame to their observer. If the observer
    /// rejects one as a late Will, all of them are discarded.
    ///
    /// A Will that can be late must therefore not share its frame with other messages. (The Will
    /// itself can have two rows: see [`sluice_storage::retained_rows_for_put`].) `sluice import`
    /// writes many messages in one frame, but none of them is a Will.
    pub(super) fn notify_retained(&self, offset: LogOffset, rows: &[Row]) {
        if !rows.iter().all(|row| self.notify_observer(offset, row)) {
            rows.iter().for_each(|row| self.forget_row(offset, row));
        }
    }

    /// Discards a row that awaits the dispatcher's next commit, so that it never reaches the
    /// database.
    fn forget_row(&self, offset: LogOffset, row: &Row) {
        let mut rows = self.after_commit.lock();
        if let Some(index) =
            rows.iter().position(|(position, other)| *position == offset && other == row)
        {
            rows.remove(index);
            self.dirty_bytes.fetch_sub(row_bytes(&row.key, row.value.as_ref()), Ordering::Relaxed);
        }
    }

    /// Sets the observer of a table. The observer of subscriptions immediately receives the rows
    /// after the last commit, which `load` omits. The observer of retained messages receives those
    /// rows when the dispatcher reaches them in the log.
    pub(super) fn set_observer(&self, table: Table, observer: Arc<dyn TableObserver>) {
        if table == Table::Subscriptions {
            let after_commit = self.after_commit.lock();
            for (offset, row) in after_commit.iter().filter(|(_, row)| row.table == table) {
                observer.apply(Position { partition: 0, offset: *offset }, row);
            }
        }
        self.tables[table_index(table)].lock().observer = Some(observer);
    }

    /// Takes the changed rows of these tables for a checkpoint. [`Self::finish_flush`] must follow.
    pub(super) fn start_flush(
        &self,
        tables: impl Iterator<Item = Table>,
    ) -> Vec<(Table, Arc<DirtyRows>)> {
        let mut taken = Vec::new();
        for table in tables {
            let mut state = self.tables[table_index(table)].lock();
            if !state.dirty.is_empty() {
                state.flushing = Arc::new(std::mem::take(&mut state.dirty));
                taken.push((table, Arc::clone(&state.flushing)));
            }
        }
        taken
    }

    pub(super) fn add_to_batch(changes: &mut WriteBatch, table: Table, dirty: &DirtyRows) {
        for (key, (offset, value)) in dirty {
            match value {
                Some(value) => {
                    changes.put(Space::Table(table), key.to_vec(), row_record(*offset, value));
                }
                None => changes.delete(Space::Table(table), key.to_vec()),
            }
        }
    }

    /// Ends a flush. If it failed (`stored` is `false`), the rows become dirty again, unless newer
    /// ones have replaced them.
    pub(super) fn finish_flush(&self, table: Table, dirty: &Arc<DirtyRows>, stored: bool) {
        let mut state = self.tables[table_index(table)].lock();
        state.flushing = Arc::default();
        let mut freed_bytes = 0;
        for (key, (offset, value)) in dirty.iter() {
            let is_replaced = state.dirty.contains_key(key);
            if stored || is_replaced {
                freed_bytes += row_bytes(key, value.as_ref());
            } else {
                state.dirty.insert(key.clone(), (*offset, value.clone()));
            }
        }
        self.dirty_bytes.fetch_sub(freed_bytes, Ordering::Relaxed);
    }

    /// Visits the rows in the database and in memory, except those in `after_commit`.
    pub(super) fn load(
        &self,
        database: &dyn Database,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        let (dirty, flushing) = {
            let state = self.tables[table_index(table)].lock();
            (state.dirty.clone(), Arc::clone(&state.flushing))
        };
        let is_in_memory = |key: &[u8]| dirty.contains_key(key) || flushing.contains_key(key);
        let position = |offset| Position { partition: 0, offset };
        database.scan(Space::Table(table), &[], &[], &mut |key, record| {
            if !is_in_memory(key) {
                let (offset, value) = read_row(record)?;
                visit(position(offset), key, value);
            }
            Ok(true)
        })?;
        // Sorted, so that each start applies rows in the same order. `dirty` comes last, because
        // it is newer than `flushing`.
        let in_memory: BTreeMap<_, _> = flushing.iter().chain(&dirty).collect();
        for (key, (offset, value)) in in_memory {
            if let Some(value) = value {
                visit(position(*offset), key, value);
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct EmbeddedTables {
    pub(super) tables: Arc<Tables>,
    pub(super) wal: Wal,
    pub(super) database: Arc<dyn Database>,
    /// Durable rows are rejected while more bytes than this await a checkpoint. The last eighth is
    /// not for messages, so that clients can still connect.
    pub(super) max_dirty_bytes: u64,
}

impl EmbeddedTables {
    /// Returns `None` if the rows are durable, and too many others await a checkpoint.
    fn frame(&self, rows: Vec<Row>, durability: Durability) -> Option<Frame> {
        let unsynced = durability == Durability::Unsynced;
        let is_message = |row: &Row| row.table == Table::Retained || delayed::is_message(row);
        let reserve = if rows.iter().any(is_message) { self.max_dirty_bytes / 8 } else { 0 };
        let limit = self.max_dirty_bytes - reserve;
        if !unsynced && self.tables.dirty_bytes() > limit {
            if let Some(suppressed) = REJECTED_LOG.ready() {
                let text =
                    "rejecting changes: the limit for those that await a checkpoint is reached";
                tracing::warn!(limit_bytes = limit, suppressed, "{text}");
            }
            return None;
        }
        let (metadata, body) = rows_frame(&rows, unsynced);
        let decoded = Some(Decoded::Rows(rows.into()));
        Some(Frame { kind: FrameKind::Rows, metadata, body, decoded })
    }
}

impl TableStore for EmbeddedTables {
    /// `Unsynced` rows are written to the log too, so their positions are unique and ordered with
    /// durable rows of the same key. Recovery ignores them.
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        match self.frame(rows, durability) {
            Some(frame) => self.wal.submit(frame, durability, callback, append_id),
            None => callback.on_complete(append_id, AppendOutcome::NotStored),
        }
    }

    /// The rows become durable with the next sync of the log, or of a checkpoint.
    fn put_and_sync_later(
        &self,
        rows: Vec<Row>,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        match self.frame(rows, Durability::Durable) {
            Some(frame) => self.wal.submit(frame, Durability::Unsynced, callback, append_id),
            None => callback.on_complete(append_id, AppendOutcome::NotStored),
        }
    }

    /// A retry cannot publish twice: the log cuts off a failed write before it accepts another.
    fn publish_delayed(&self, id: &str, batch: Arc<Batch>, callback: Arc<dyn AppendCallback>) {
        let Some(rows) = self.frame(vec![delayed::deletion(id)], Durability::Durable) else {
            return callback.on_complete(0, AppendOutcome::NotStored);
        };
        let (body, decoded) = (batch.body().clone(), Some(Decoded::Batch(batch)));
        let frame = Frame { kind: FrameKind::Publishes, metadata: rows.body, body, decoded };
        self.wal.submit(frame, Durability::Durable, callback, 0);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        self.tables.load(&*self.database, table, visit)
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        self.tables.set_observer(table, observer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(text: &'static str) -> Row {
        let value = Some(Bytes::from_static(text.as_bytes()));
        Row { table: Table::Sessions, key: Bytes::from_static(b"key"), value }
    }

    /// When a row replaces one that was not stored yet, the size of the old row is subtracted.
    /// Otherwise, rows would eventually be rejected.
    #[test]
    fn replaced_rows_do_not_count_as_unsaved() {
        let tables = Tables::new();
        for _ in 0..1000 {
            tables.record_row(LogOffset::new(1), &row("long"));
            tables.record_row(LogOffset::new(2), &row("s"));
        }
        assert_eq!(tables.dirty_bytes(), row_bytes(&row("").key, row("s").value.as_ref()));
        for stored in [false, true] {
            let taken = tables.start_flush(Table::ALL.into_iter());
            tables.record_row(LogOffset::new(3), &row("newer"));
            taken.iter().for_each(|(table, dirty)| tables.finish_flush(*table, dirty, stored));
        }
        let taken = tables.start_flush(Table::ALL.into_iter());
        taken.iter().for_each(|(table, dirty)| tables.finish_flush(*table, dirty, true));
        assert_eq!(tables.dirty_bytes(), 0);
    }
}
