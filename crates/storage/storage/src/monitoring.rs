//! Monitoring data shared by all nodes: event logs, node status reports and drop statistics. It is
//! only for operators, so a store may lose it.

use crate::operation::{BoxFuture, StorageError};

/// An event as JSON, with its position in the log. Positions increase.
pub type StoredEvent = (u64, String);

/// A log of events, such as client activity. A crash may lose the newest events. The oldest ones
/// are removed when the log reaches its size limit.
pub trait EventLog: Send + Sync {
    /// Appends events, each of which is one line of JSON.
    fn append(&self, events: Vec<String>) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Returns a page of the events after the position `after`, oldest first. Pass 0 to start at
    /// the beginning. The page is empty at the end of the log.
    fn read(&self, after: u64) -> BoxFuture<'_, Result<Vec<StoredEvent>, StorageError>>;
}

/// The status reports of the cluster's nodes, such as their load, and the list of nodes that
/// administrators have taken out of service.
pub trait NodeReports: Send + Sync {
    /// Replaces the report of this node, and returns those of all nodes.
    fn exchange(&self, own_report: String) -> BoxFuture<'_, Result<Vec<String>, StorageError>>;

    /// Deletes the report of a node that no longer exists.
    fn remove<'a>(&'a self, node: &'a str) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Drains a node (takes it out of service), or returns it to service if `run` is `None`. The
    /// request applies only to the given run of the node, so a restart also returns the node to
    /// service.
    fn set_drain_request<'a>(
        &'a self,
        node: &'a str,
        run: Option<u64>,
    ) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Returns the nodes that are out of service, and their runs.
    fn drain_requests(&self) -> BoxFuture<'_, Result<Vec<(String, u64)>, StorageError>>;

    /// Returns the memory usage of the servers that store the reports and the queues.
    fn memory(&self) -> BoxFuture<'_, Result<StorageUse, StorageError>>;
}

/// How much of a disk or of a server's memory is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageUse {
    pub used_bytes: u64,
    /// `None`: there is no limit.
    pub free_bytes: Option<u64>,
}

/// The key and the encoded value of a row of drop statistics.
pub type DropStatsRow = (Vec<u8>, Vec<u8>);

/// Dropped-message statistics shared by the nodes of a cluster. They are for operators only, so a
/// store may lose them.
pub trait DropStats: Send + Sync {
    /// Stores these rows for this node. With `replace_all`, also deletes this node's other rows.
    /// Returns `true` if another node has deleted the rows of all nodes since the last call.
    fn put<'a>(
        &'a self,
        replace_all: bool,
        rows: &'a [DropStatsRow],
    ) -> BoxFuture<'a, Result<bool, StorageError>>;

    /// Returns the rows that this node has stored, also before a restart.
    fn own_rows(&self) -> BoxFuture<'_, Result<Vec<DropStatsRow>, StorageError>>;

    /// Returns the rows of all other nodes.
    fn rows_of_other_nodes(&self) -> BoxFuture<'_, Result<Vec<DropStatsRow>, StorageError>>;

    /// Deletes the rows of all nodes in the store. The other nodes find out through [`Self::put`]
    /// and clear their local copies. The caller must clear its own copy.
    fn delete(&self) -> BoxFuture<'_, Result<(), StorageError>>;
}
