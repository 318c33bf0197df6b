//! Shares the statistics of dropped messages with the other nodes of a cluster.

use std::time::Duration;

use sluice_storage::DropStats;
use sluice_telemetry::drop_stats::{self, Cursor, DroppedRow};
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(1);

/// Loads the rows of this node's earlier runs, and then writes changed rows, for the last time when
/// `stop` is cancelled. If the store is not available, the rows are written later. If another node
/// has cleared the store, clears this node's statistics too.
pub(super) async fn share(store: &dyn DropStats, stop: &CancellationToken) {
    let earlier = loop {
        match stop.run_until_cancelled(store.own_rows()).await {
            Some(Ok(rows)) => break rows,
            Some(Err(_)) => tokio::time::sleep(INTERVAL).await,
            None => return,
        }
    };
    drop_stats::restore(
        earlier.into_iter().filter_map(|row| DroppedRow::from_pair(&row)).collect(),
    );
    let (mut cursor, mut is_last) = (Cursor::default(), false);
    while !is_last {
        is_last = stop.is_cancelled();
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
        stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await;
    }
}
