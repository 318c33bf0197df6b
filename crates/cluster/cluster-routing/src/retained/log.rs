//! Changes the retained table without publishing, and waits for this node's copy of it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join_all;
use sluice_cluster_control::{Control, Watched};
use sluice_cluster_services::{Bounds, LogId, RecordNumber, write};
use sluice_routing::RetainedTable;
use sluice_storage::{AtomicLogOffset, LogOffset, Row, StorageError};
use sluice_telemetry::clock;

use crate::record::{Content, Entry};
use crate::split::split;

/// The most that the encoding adds to a row's key and value.
const ROW_OVERHEAD_BYTES: usize = 16;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// All waits are cancel safe.
pub(crate) struct RetainedLog {
    control: Control,
    table: Arc<RetainedTable>,
    /// The last record that the table reflects, and the log's control position there.
    applied: Watched<(LogOffset, LogOffset)>,
    last_forward: AtomicLogOffset,
}

impl RetainedLog {
    pub(crate) fn new(control: &Control, table: &Arc<RetainedTable>) -> Self {
        let applied = Watched::new(Default::default());
        Self {
            control: control.clone(),
            table: Arc::clone(table),
            applied,
            last_forward: AtomicLogOffset::default(),
        }
    }

    /// The position of the last forward that this run has applied.
    pub(crate) fn last_forward(&self) -> LogOffset {
        self.last_forward.load(Ordering::Acquire)
    }

    pub(super) fn set_last_forward(&self, position: LogOffset) {
        self.last_forward.store(position, Ordering::Release);
    }

    pub(crate) fn table(&self) -> &RetainedTable {
        &self.table
    }

    pub(super) fn set_applied(&self, position: LogOffset, control: LogOffset) {
        self.applied.change(|applied| *applied = (position, control));
    }

    pub(crate) async fn wait_for_position(&self, position: LogOffset) {
        self.applied.wait_for(|(applied, _)| (*applied >= position).then_some(())).await;
    }

    pub(crate) async fn wait_for_control(&self, position: LogOffset) {
        self.applied.wait_for(|(_, control)| (*control >= position).then_some(())).await;
    }

    async fn wait_for_end(&self, end: RecordNumber) {
        let is_reached = |applied| RecordNumber::at(applied).next() >= end;
        self.applied.wait_for(|(applied, _)| is_reached(*applied).then_some(())).await;
    }

    pub(crate) async fn wait_for(&self, records: Bounds) {
        if records.first < records.end {
            self.wait_for_end(records.end).await;
        }
    }

    /// Waits through an outage of Kafka.
    pub(crate) async fn bounds_when_available(&self) -> Result<Bounds, StorageError> {
        loop {
            match self.control.services().logs.bounds(LogId::RETAINED).await {
                Err(error @ StorageError::Unavailable(_)) => {
                    tracing::info!(%error, "cannot read the retained log; will retry");
                }
                answer => return answer,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Waits for every record that was stored before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), StorageError> {
        self.wait_for(self.control.services().logs.bounds(LogId::RETAINED).await?).await;
        Ok(())
    }

    /// Sets or deletes values. After an error, the first rows may have taken effect.
    pub(crate) async fn put(&self, rows: Vec<Row>) -> Result<(), StorageError> {
        let fields = |row: Row| (row.key.into(), row.value.map(Vec::from));
        let content = |rows: Vec<Row>| Content::Rows(rows.into_iter().map(fields).collect());
        self.append(split(rows, row_bytes).map(content).collect()).await
    }

    /// Deletes expired values (MQTT-3.3.2-5), while this node has the log's dispatcher.
    pub(crate) async fn expire(&self, period: Duration) {
        loop {
            tokio::time::sleep(period).await;
            while self.control.worker_of(LogId::RETAINED) == Some(self.control.address()) {
                let rows = self.table.next_expiry_rows();
                if rows.is_empty() {
                    break;
                }
                let now_ms = clock::wall_ms();
                let content = |rows: Vec<Row>| {
                    let topics = rows.into_iter().map(|row| row.key.into()).collect();
                    Content::Expire { now_ms, topics }
                };
                // The table names each expired value only once.
                let records = || split(rows.clone(), row_bytes).map(content).collect();
                while self.append(records()).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn append(&self, contents: Vec<Content>) -> Result<(), StorageError> {
        let writer = self.control.services().logs.writer(LogId::RETAINED);
        let append =
            |content| write(&*writer, Entry::new(self.control.position(), content).encode());
        if let Some(last) = try_join_all(contents.into_iter().map(append)).await?.pop() {
            self.wait_for_end(last.next()).await;
        }
        Ok(())
    }
}

fn row_bytes(row: &Row) -> usize {
    ROW_OVERHEAD_BYTES + row.key.len() + row.value.as_ref().map_or(0, |value| value.len())
}
