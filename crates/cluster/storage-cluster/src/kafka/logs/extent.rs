//! Asks Kafka for the bounds of logs, and trims them.

use std::sync::Arc;

use sluice_cluster_services::{Bounds, LogId, RecordNumber};
use sluice_storage::StorageError;

use super::client::{number_at, offset_of};
use crate::kafka::admin::TopicAdmin;
use crate::kafka::duties::{Duties, Duty};
use crate::kafka::settings::KafkaSettings;
use crate::kafka::threads::blocking;

/// Kafka answers the requests of a connection in order, and both a fetch and a deletion can take
/// long. So queries and deletions each have a client of their own.
pub(super) struct Extents {
    settings: Arc<KafkaSettings>,
    queries: TopicAdmin,
    deletions: TopicAdmin,
    duties: Arc<Duties>,
}

impl Extents {
    pub(super) fn new(
        settings: Arc<KafkaSettings>,
        duties: Arc<Duties>,
    ) -> Result<Self, StorageError> {
        let queries = TopicAdmin::new(&settings, Arc::default())?.with_short_timeout();
        let deletions = TopicAdmin::new(&settings, Arc::default())?;
        Ok(Self { settings, queries, deletions, duties })
    }

    pub(super) async fn bounds(self: Arc<Self>, log: LogId) -> Result<Bounds, StorageError> {
        let topic = self.settings.log_topic(log.topic);
        let (first, end) =
            blocking(move || self.queries.partition_watermarks(&topic, log.partition)).await?;
        Ok(Bounds { first: number_at(first), end: number_at(end) })
    }

    pub(super) async fn trim(
        self: Arc<Self>,
        log: LogId,
        below: RecordNumber,
    ) -> Result<(), StorageError> {
        blocking(move || {
            let topic = self.settings.log_topic(log.topic);
            let deleted = self.deletions.trim_partition(&topic, log.partition, offset_of(below));
            self.duties.record(Duty::DeleteRecords(log.topic), &deleted);
            deleted
        })
        .await
    }
}
