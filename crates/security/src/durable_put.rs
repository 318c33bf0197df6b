//! Stores rows and waits for the result.

use std::time::Duration;

use sluice_storage::{AppendOutcome, Durability, Row, TableStore, pending_append};

/// How long to wait for the write. After a timeout, it is unknown whether the rows are stored.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Stores the rows durably. Returns `true` once they are stored and every `TableObserver` on this
/// node has received them. If this returns `false`, the rows may or may not have been stored.
pub(super) async fn put_durably(tables: &dyn TableStore, rows: Vec<Row>) -> bool {
    let (callback, mut pending) = pending_append();
    tables.put(rows, Durability::Durable, callback, 0);
    let outcome = tokio::time::timeout(TIMEOUT, pending.outcome()).await;
    matches!(outcome, Ok(AppendOutcome::Stored(_)))
}
