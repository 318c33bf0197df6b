//! Implements [`TableTopics`] on one compacted topic per table, and the state topic.
//!
//! A save is one transaction. Kafka makes it visible in one partition after another, so its record
//! in the state topic lists where each partition ends. A load reads exactly that far.

mod load;
mod writer;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_cluster_services::{SavedTables, TableTopics, TableWriter};
use sluice_storage::{BoxFuture, StorageError, Table};

use self::writer::Writer;
use super::deletions::with_all_deletions;
use super::duties::Duties;
use super::partitions::Partitions;
use super::settings::KafkaSettings;
use super::state::TableOffsets;
use super::threads::blocking;

#[derive(Clone)]
pub(super) struct KafkaTables {
    settings: Arc<KafkaSettings>,
    partitions: Partitions,
    duties: Arc<Duties>,
    /// The ends of the save that a load has reported as torn. Only a caller that knows of the loss
    /// may save over it.
    torn: Arc<Mutex<Option<TableOffsets>>>,
}

impl KafkaTables {
    pub(super) fn new(
        settings: Arc<KafkaSettings>,
        partitions: Partitions,
        duties: Arc<Duties>,
    ) -> Self {
        Self { settings, partitions, duties, torn: Arc::default() }
    }
}

impl TableTopics for KafkaTables {
    fn load(&self) -> BoxFuture<'_, Result<SavedTables, StorageError>> {
        let Self { settings, partitions, torn, .. } = self.clone();
        Box::pin(blocking(move || {
            let topics = Table::ALL.map(|table| settings.table_topic(table));
            let (tables, ends) =
                with_all_deletions(&settings, &topics, || load::load(&settings, &partitions))?;
            if tables.is_torn {
                *torn.lock() = Some(ends);
            }
            Ok(tables)
        }))
    }

    fn take_over(
        &self,
    ) -> BoxFuture<'_, Result<(Box<dyn TableWriter>, Option<Bytes>), StorageError>> {
        let Self { settings, partitions, duties, torn } = self.clone();
        let torn = torn.lock().clone();
        Box::pin(blocking(move || {
            let (writer, state) = Writer::take_over(settings, partitions, duties, torn)?;
            Ok((Box::new(writer) as Box<dyn TableWriter>, state))
        }))
    }
}
