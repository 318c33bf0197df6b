//! Stores rows durably.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{AppendOutcome, Durability, Row, TableStore, WarnOnFailure, pending_append};

/// How long to wait for the write. After a timeout, it is unknown whether the rows are stored.
const TIMEOUT: Duration = Duration::from_secs(10);
/// This many cache rows fit into any record of the log.
const CACHE_ROWS_PER_WRITE: usize = 500;

/// Stores the rows durably. Returns `true` once they are stored and every `TableObserver` on this
/// node has received them. If this returns `false`, the rows may or may not have been stored.
pub(super) async fn put_durably(tables: &dyn TableStore, rows: Vec<Row>) -> bool {
    let (callback, mut pending) = pending_append();
    tables.put(rows, Durability::Durable, callback, 0);
    let outcome = tokio::time::timeout(TIMEOUT, pending.outcome()).await;
    matches!(outcome, Ok(AppendOutcome::Stored(_)))
}

/// Stores small rows that only save password checks. Neither a login nor a start waits for them, or
/// fails with them.
pub fn put_cache_rows(tables: &dyn TableStore, rows: &[Row]) {
    for rows in rows.chunks(CACHE_ROWS_PER_WRITE) {
        let callback = Arc::new(WarnOnFailure("the result of a password check"));
        tables.put(rows.to_vec(), Durability::Durable, callback, 0);
    }
}
