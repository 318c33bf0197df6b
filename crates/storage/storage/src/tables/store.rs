//! The trait that stores table rows, and the observers that receive them.

use std::sync::Arc;

use super::delayed;
use super::row::{Row, Table};
use crate::append::{AppendCallback, Durability};
use crate::ids::{LogOffset, Position};
use crate::operation::StorageError;
use crate::record::Batch;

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

    /// Otherwise, a cluster may apply the sessions and subscriptions of different clients at the same
    /// time, and in any order.
    fn needs_one_order(&self) -> bool {
        false
    }

    /// The current rows that were stored as `Unsynced`, with their offsets. Only the observer has
    /// them, and a single node needs them when its history is turned on.
    fn unsynced_rows(&self) -> Vec<(LogOffset, Row)> {
        Vec::new()
    }
}

/// Passes each row to several observers. Not for the table of retained messages.
impl TableObserver for Vec<Arc<dyn TableObserver>> {
    fn apply(&self, position: Position, row: &Row) {
        self.iter().for_each(|observer| observer.apply(position, row));
    }

    fn needs_one_order(&self) -> bool {
        self.iter().any(|observer| observer.needs_one_order())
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

    /// Publishes a delayed message and deletes its row, in one durable record. After a failure,
    /// the caller may try again while the row exists. The default is for a cluster.
    fn publish_delayed(&self, id: &str, batch: Arc<Batch>, callback: Arc<dyn AppendCallback>) {
        let trigger = delayed::trigger(id, batch.received_at_ms());
        self.put(vec![trigger], Durability::Durable, callback, 0);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError>;

    /// Sets the table's only observer.
    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>);
}
