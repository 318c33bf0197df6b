//! Table rows, the trait that stores them, and the observers that receive them.

use std::sync::Arc;

use bytes::Bytes;

use crate::append::{AppendCallback, Durability};
use crate::ids::Position;
use crate::operation::StorageError;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    Sessions = 1,
    Subscriptions = 2,
    Retained = 3,
    Credentials = 4,
    /// The rules that block clients.
    Blocked = 5,
    Settings = 6,
    /// Integrations, and the messages that their targets have rejected.
    Integrations = 7,
}

impl Table {
    pub const ALL: [Table; 7] = [
        Table::Sessions,
        Table::Subscriptions,
        Table::Retained,
        Table::Credentials,
        Table::Blocked,
        Table::Settings,
        Table::Integrations,
    ];

    /// The table that is stored as this number.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|table| *table as u8 == number)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub table: Table,
    pub key: Bytes,
    /// `None` deletes the row.
    pub value: Option<Bytes>,
}

/// Receives the rows of one table.
///
/// `apply` is called in the order of positions, once the row has the requested durability, and
/// before the callback of `put` runs. So the row is applied when the caller sees the outcome. Rows
/// of retained messages are different: they are applied when the dispatcher has processed
/// everything before them.
pub trait TableObserver: Send + Sync {
    fn apply(&self, position: Position, row: &Row);

    /// Called instead of `apply` for a retained message that may reach the log after a newer one
    /// from the same client: a Will on embedded storage. Normally
    /// applies the row and returns `true`. Returns `false` if a later connection of that client has
    /// published the topic's current retained message; the engine must then not store the row.
    ///
    /// A row without a value does not name its publisher, so it is always applied. To have a
    /// deletion checked as well, create its row with
    /// [`retained_row_with_publisher`](crate::retained_row_with_publisher).
    fn accept(&self, position: Position, row: &Row) -> bool {
        self.apply(position, row);
        true
    }
}

/// Tables of key-value rows.
///
/// * `put` stores all its rows or none, in order, and applies them together.
/// * For each key, puts complete in order, and positions only increase, even across restarts.
/// * `Unsynced` rows are ordered with the durable rows of the same key and are applied without
///   waiting for the storage medium. A restart may lose them.
/// * A retained message and its row are in the same record, or the row follows the message with no
///   other record for that topic between them.
/// * `load` visits the newest row of every key, with its position. Call it before `observe`, and
///   both before the first `put`. A cluster backup also calls `load` later, on a running node.
/// * On a single node, `load` visits the subscriptions and retained messages that were valid at the
///   consumer's last commit. Later durable rows follow in order: subscriptions when `observe` is
///   called, and retained messages when the consumer reaches them. This ensures that the records
///   after the commit are routed as they were the first time.
/// * A cluster resolves conflicts between the rows of its nodes. A stored row can thus reach the
///   observer changed, or not at all.
pub trait TableStore: Send + Sync {
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// Like a durable `put`, but may complete before the rows are synced. They survive a crash of
    /// the process at once, and a power failure after a few seconds.
    fn put_and_sync_later(
        &self,
        rows: Vec<Row>,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.put(rows, Durability::Durable, callback, append_id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError>;

    /// Sets the table's only observer.
    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>);
}
