//! A marker row in the settings table, which exists while an import or a cluster restore is
//! incomplete. Nodes refuse to start if they find it, because clients would find their sessions
//! without their messages.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{Position, Row, Table, TableObserver};

const KEY: &[u8] = b"incomplete-restore";
/// The value of the row during an import. During a restore, it is empty.
const IMPORT: &[u8] = b"import";

/// The command that stored the marker and did not finish.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum IncompleteCommand {
    #[error("a restore is incomplete: repeat `sluice restore` with --overwrite")]
    Restore,
    #[error("an import is incomplete: repeat `sluice import`")]
    Import,
}

/// Looks for the marker while a node loads the settings table. Passes all other rows to `others`.
pub(super) struct IncompleteMarker {
    incomplete: Mutex<Option<IncompleteCommand>>,
    others: Arc<dyn TableObserver>,
}

impl IncompleteMarker {
    pub(super) fn new(others: Arc<dyn TableObserver>) -> Arc<Self> {
        Arc::new(Self { incomplete: Mutex::new(None), others })
    }

    pub(super) fn row(command: IncompleteCommand) -> Row {
        let value = match command {
            IncompleteCommand::Restore => Bytes::new(),
            IncompleteCommand::Import => Bytes::from_static(IMPORT),
        };
        Row { value: Some(value), ..Self::deletion() }
    }

    /// Returns the row that removes the marker.
    pub(super) fn deletion() -> Row {
        Row { table: Table::Settings, key: Bytes::from_static(KEY), value: None }
    }

    pub(super) fn incomplete(&self) -> Option<IncompleteCommand> {
        *self.incomplete.lock()
    }
}

impl TableObserver for IncompleteMarker {
    fn apply(&self, position: Position, row: &Row) {
        if row.key == KEY {
            let command = |value: &Bytes| match &value[..] {
                IMPORT => IncompleteCommand::Import,
                _ => IncompleteCommand::Restore,
            };
            *self.incomplete.lock() = row.value.as_ref().map(command);
        } else {
            self.others.apply(position, row);
        }
    }
}
