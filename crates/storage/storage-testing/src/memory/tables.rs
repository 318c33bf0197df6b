//! The [`TableStore`] of the in-memory engine.

use std::sync::Arc;

use sluice_storage::{
    AppendCallback, Durability, Position, Row, StorageError, Table, TableObserver, TableStore,
};

use super::engine::{Engine, MemoryRecord};

#[derive(Debug)]
pub(super) struct MemoryTables {
    pub(super) engine: Arc<Engine>,
}

impl TableStore for MemoryTables {
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let unsynced = durability == Durability::Unsynced;
        let record = MemoryRecord::Rows { rows: rows.into(), unsynced };
        self.engine.submit(record, durability, callback, append_id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        let rows = match table {
            Table::Subscriptions | Table::Retained => {
                Arc::clone(&self.engine.state.lock().routing_rows)
            }
            Table::Sessions
            | Table::Credentials
            | Table::Blocked
            | Table::Settings
            | Table::Integrations => Arc::clone(&self.engine.state.lock().rows),
        };
        for ((_, key), (offset, value)) in
            rows.iter().filter(|((row_table, _), _)| *row_table == table)
        {
            visit(Position { partition: 0, offset: *offset }, key, value);
        }
        Ok(())
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        let mut state = self.engine.state.lock();
        // `load` has returned the subscriptions as of the last commit, so apply the later ones now.
        if table == Table::Subscriptions {
            let (commit_offset, _) = state.commit;
            let uncommitted = state.routing_rows_from(commit_offset).into_iter();
            for (offset, row) in uncommitted.filter(|(_, row)| row.table == table) {
                observer.apply(Position { partition: 0, offset }, &row);
            }
        }
        state.observers.insert(table, observer);
    }
}
