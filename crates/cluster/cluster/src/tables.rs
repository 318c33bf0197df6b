//! All tables behind one [`TableStore`]. Retained messages have a log of their own; the other
//! tables are in the control log.

use std::sync::Arc;

use sluice_cluster_queues::is_index_size_row;
use sluice_cluster_routing::Router;
use sluice_storage::{
    AppendCallback, Durability, Position, Row, StorageError, Table, TableObserver, TableStore,
};

pub(crate) struct Tables {
    control: Arc<dyn TableStore>,
    retained: Router,
}

impl Tables {
    pub(crate) fn new(control: Arc<dyn TableStore>, retained: Router) -> Self {
        Self { control, retained }
    }
}

impl TableStore for Tables {
    /// # Panics
    ///
    /// If only some of the rows are retained messages, because no write spans two logs.
    fn put(&self, rows: Vec<Row>, how: Durability, callback: Arc<dyn AppendCallback>, id: u64) {
        let retained = rows.iter().filter(|row| row.table == Table::Retained).count();
        if retained == 0 {
            return self.control.put(rows, how, callback, id);
        }
        assert_eq!(retained, rows.len(), "retained messages need a put of their own");
        self.retained.put_retained(rows, callback, id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        if table != Table::Retained {
            return self.control.load(table, &mut |position, key, value| {
                if !is_index_size_row(table, key) {
                    visit(position, key, value);
                }
            });
        }
        self.retained.load_retained(visit);
        Ok(())
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        debug_assert_ne!(table, Table::Retained, "the router keeps this table");
        self.control.observe(table, observer);
    }
}
