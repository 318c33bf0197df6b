//! Applies the rows of the control log to the tables, the feed and the observers. The rows of
//! different clients do not depend on each other, so several threads share a large batch.

use std::sync::Arc;

use sluice_storage::{LogOffset, Row, StorageError};
use tokio::task::spawn_blocking;

use crate::run::{Run, control_position};
use crate::tables::{FED_TABLES, Feed};

/// With fewer records than this, waking a thread is not worth the cost.
const MIN_RECORDS_PER_THREAD: usize = 8;

/// The rows of one record.
pub(crate) struct Rows {
    pub(crate) position: LogOffset,
    pub(crate) time_ms: Option<u64>,
    pub(crate) rows: Vec<Row>,
}

#[derive(Clone)]
pub(crate) struct RowApplier {
    pub(crate) run: Arc<Run>,
    pub(crate) feed: Option<Arc<dyn Feed>>,
}

impl RowApplier {
    /// Whether [`Self::apply_in_shards`] may be used.
    pub(crate) fn has_shards(&self) -> bool {
        let observers = self.run.observers.read();
        self.run.settings.row_threads > 1 && !observers.values().any(|it| it.needs_one_order())
    }

    /// Returns the resolved rows.
    pub(crate) fn apply(&self, record: Rows) -> Result<Vec<Row>, StorageError> {
        let Rows { position, time_ms, rows } = record;
        let (changes, due) =
            self.run.rows.apply(position, time_ms, rows, self.run.settings.resolve);
        if let Some(feed) = &self.feed {
            due.iter().try_for_each(|batch| feed.messages(position, batch.body()))?;
        }
        for row in &changes {
            if let Some(feed) = self.feed.as_ref().filter(|_| FED_TABLES.contains(&row.table)) {
                feed.change(position, row)?;
            }
            let observer = self.run.observers.read().get(&row.table).cloned();
            if let Some(observer) = observer {
                observer.apply(control_position(position), row);
            }
        }
        Ok(changes)
    }

    /// Applies records, each with its [shard](crate::tables::shard_of). The results have the same
    /// order.
    pub(crate) async fn apply_in_shards(
        &self,
        records: Vec<(usize, Rows)>,
    ) -> Result<Vec<Vec<Row>>, StorageError> {
        let threads = self.run.settings.row_threads.min(records.len() / MIN_RECORDS_PER_THREAD);
        if threads <= 1 {
            return records.into_iter().map(|(_, record)| self.apply(record)).collect();
        }
        let order = Vec::from_iter(records.iter().map(|(shard, _)| shard % threads));
        let mut shares = Vec::from_iter((0..threads).map(|_| Vec::new()));
        records.into_iter().for_each(|(shard, record)| shares[shard % threads].push(record));
        let jobs = Vec::from_iter(shares.into_iter().map(|share| {
            let this = self.clone();
            spawn_blocking(move || -> Result<Vec<_>, _> {
                share.into_iter().map(|record| this.apply(record)).collect()
            })
        }));
        let mut results = Vec::new();
        for job in jobs {
            let applied = job.await.map_err(|error| match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => StorageError::Fenced,
            });
            results.push(applied??.into_iter());
        }
        Ok(order.into_iter().filter_map(|thread| results[thread].next()).collect())
    }
}
