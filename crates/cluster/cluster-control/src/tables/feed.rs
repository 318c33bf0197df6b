//! The history of sessions and subscriptions, for the dispatchers.

use sluice_cluster_services::SavedRow;
use sluice_storage::{LogOffset, Row, StorageError, Table};

pub(crate) const FED_TABLES: [Table; 2] = [Table::Sessions, Table::Subscriptions];

/// Receives the resolved rows of sessions and subscriptions, those of each client in the order of
/// the control log. Calls for different clients can overlap. Each call comes before
/// [`Control::position`](crate::Control::position) reaches its record. An error stops the node.
pub trait Feed: Send + Sync {
    /// A row of the table topics, which are not ahead of the floor. Sessions come first.
    fn load(&self, saved: &SavedRow) -> Result<(), StorageError>;

    fn change(&self, position: LogOffset, row: &Row) -> Result<(), StorageError>;

    /// The body of a batch to route: a delayed message that has become due, or the contents of a
    /// [`messages_record`](crate::messages_record).
    fn messages(&self, _position: LogOffset, _body: &[u8]) -> Result<(), StorageError> {
        Ok(())
    }

    /// No dispatcher will start below this position. One that still runs below it must stop.
    fn floor(&self, floor: LogOffset);
}
