//! A row that exists while the restore of a cluster is incomplete. No node starts then, because
//! clients would find their sessions without their messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use sluice_storage::{Position, Row, Table, TableObserver};

const KEY: &[u8] = b"incomplete-restore";

/// Looks for the marker while a node loads the settings, and passes all other rows on.
pub(super) struct RestoreMarker {
    exists: AtomicBool,
    others: Arc<dyn TableObserver>,
}

impl RestoreMarker {
    pub(super) fn new(others: Arc<dyn TableObserver>) -> Arc<Self> {
        Arc::new(Self { exists: AtomicBool::new(false), others })
    }

    pub(super) fn row() -> Row {
        Row { value: Some(Bytes::new()), ..Self::deletion() }
    }

    pub(super) fn deletion() -> Row {
        Row { table: Table::Settings, key: Bytes::from_static(KEY), value: None }
    }

    pub(super) fn exists(&self) -> bool {
        self.exists.load(Ordering::Acquire)
    }
}

impl TableObserver for RestoreMarker {
    fn apply(&self, position: Position, row: &Row) {
        if row.key == KEY {
            self.exists.store(row.value.is_some(), Ordering::Release);
        } else {
            self.others.apply(position, row);
        }
    }
}
