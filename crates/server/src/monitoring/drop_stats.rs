//! Shares the statistics of dropped messages with the other nodes of a cluster.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::DropStats;
use sluice_telemetry::drop_stats::{self, Cursor, DroppedRow};

const INTERVAL: Duration = Duration::from_secs(1);

/// Writes the changed rows of the statistics to the shared store, until the task is aborted. If the
/// store is not available, the rows are written later. If another node has cleared the store,
/// clears this node's statistics too.
pub async fn share(store: Arc<dyn DropStats>) {
    let mut cursor = Cursor::default();
    loop {
        let changes = drop_stats::changes(cursor);
        let rows: Vec<_> = changes.rows.iter().map(DroppedRow::to_pair).collect();
        match store.put(changes.is_complete, &rows).await {
            Ok(cleared_by_another_node) => {
                cursor = changes.cursor;
                if cleared_by_another_node {
                    drop_stats::clear();
                }
            }
            Err(error) => tracing::debug!(%error, "cannot share drop statistics; will retry"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
