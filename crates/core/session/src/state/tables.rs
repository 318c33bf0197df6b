//! Writes rows to the tables.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_limits::BATCH_BYTES;
use sluice_routing::{RetainedTable, Router};
use sluice_storage::{
    AppendCallback, AppendOutcome, Durability, PendingAppend, Position, Row, TableStore,
    WarnOnFailure, pending_append,
};

use crate::dependencies::Dependencies;

/// The maximum number of rows in one write of [`TableWriter::put_in_parts`].
const MAX_ROWS_PER_WRITE: usize = 1000;
/// The pause before markers that could not be stored are appended again.
const MARKER_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Writes table rows, with or without waiting for the result.
pub(crate) struct TableWriter {
    tables: Arc<dyn TableStore>,
    retained: Arc<RetainedTable>,
    router: Router,
    append_timeout: Duration,
}

impl TableWriter {
    pub(crate) fn new(dependencies: &Dependencies) -> Self {
        Self {
            tables: Arc::clone(&dependencies.tables),
            retained: Arc::clone(&dependencies.retained),
            router: dependencies.router.clone(),
            append_timeout: dependencies.config.append_timeout,
        }
    }

    /// Stores rows without waiting for the result. If that fails, logs that `description` could not
    /// be stored.
    pub(crate) fn put(&self, rows: Vec<Row>, description: &'static str) {
        self.tables.put(rows, Durability::Durable, Arc::new(WarnOnFailure(description)), 0);
    }

    /// Like [`Self::put`], for rows that need not be stored together. In a cluster, each write must
    /// fit into one Kafka record, so only a write of a single row may exceed [`BATCH_BYTES`].
    pub(crate) fn put_in_parts(&self, rows: Vec<Row>, description: &'static str) {
        let mut part = Vec::new();
        let mut bytes = 0;
        for row in rows {
            let row_bytes = row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
            let is_full = part.len() == MAX_ROWS_PER_WRITE || bytes + row_bytes > BATCH_BYTES;
            if is_full && !part.is_empty() {
                self.put(std::mem::take(&mut part), description);
                bytes = 0;
            }
            bytes += row_bytes;
            part.push(row);
        }
        if !part.is_empty() {
            self.put(part, description);
        }
    }

    /// Stores rows durably, and reports the outcome to `callback`.
    pub(crate) fn put_with_callback(&self, rows: Vec<Row>, callback: Arc<dyn AppendCallback>) {
        self.tables.put(rows, Durability::Durable, callback, 0);
    }

    /// Starts to store rows. The caller decides how long to wait for the outcome.
    pub(crate) fn begin_put(&self, rows: Vec<Row>, durability: Durability) -> PendingAppend {
        let (callback, pending) = pending_append();
        self.tables.put(rows, durability, callback, 0);
        pending
    }

    /// Stores a row, and waits for the result. Returns its position, or `None` if the append has
    /// failed, is in doubt, or has timed out.
    pub(crate) async fn put_durably(&self, row: Row) -> Option<Position> {
        self.wait(self.begin_put(vec![row], Durability::Durable)).await
    }

    /// Stores rows that must not come between a retained PUBLISH and its table row in the log. The
    /// result is as for [`Self::put_durably`].
    pub(crate) async fn put_ordered(
        &self,
        rows: Vec<Row>,
        durability: Durability,
    ) -> Option<Position> {
        let pending = self.retained.with_exclusive_order_lock(|| self.begin_put(rows, durability));
        self.wait(pending).await
    }

    /// Like [`Self::put_ordered`], but also waits until the rows apply to all later messages.
    pub(crate) async fn put_subscriptions(
        &self,
        rows: Vec<Row>,
        durability: Durability,
    ) -> Option<Position> {
        let in_effect = async {
            let position = self.put_ordered(rows, durability).await?;
            self.wait_until_in_effect().await;
            Some(position)
        };
        tokio::time::timeout(self.append_timeout, in_effect).await.ok()?
    }

    /// Waits until the rows that are stored by now apply to every message that is published from
    /// then on. A single node has one log for both, so it need not wait. Cancel safe: yes.
    pub(crate) async fn wait_until_in_effect(&self) {
        let Router::Cluster(cluster) = &self.router else { return };
        while cluster.mark_all().await.is_err() {
            tokio::time::sleep(MARKER_RETRY_PAUSE).await;
        }
    }

    async fn wait(&self, mut pending: PendingAppend) -> Option<Position> {
        match tokio::time::timeout(self.append_timeout, pending.outcome()).await {
            Ok(AppendOutcome::Stored(position)) => Some(position),
            Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => None,
        }
    }
}
