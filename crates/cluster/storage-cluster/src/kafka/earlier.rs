//! Undecoded access to the topics of an earlier data format, for its conversion.

use std::sync::Arc;

use bytes::Bytes;
use rdkafka::topic_partition_list::Offset;
use sluice_storage::{LogOffset, StorageError, Table};
use tokio::time::Instant;

use super::admin::TopicAdmin;
use super::blocking_writer::{BlockingWriter, OutgoingRecord};
use super::deletions::with_all_deletions;
use super::format::{RecordHeader, RecordKind, decode_value, encode_value};
use super::scan::{StoredRecord, scan_topic};
use super::settings::KafkaSettings;
use crate::TopicConfig;

/// Gets a record's key, the position in its header, and its value, which is `None` for a deletion.
type Visit<'a> = dyn FnMut(&[u8], LogOffset, Option<Bytes>) + 'a;

/// The state topic and the table topics. All methods block.
#[derive(Debug)]
pub struct EarlierTopics(Arc<KafkaSettings>);

impl EarlierTopics {
    pub fn new(settings: &Arc<KafkaSettings>) -> Self {
        Self(Arc::clone(settings))
    }

    pub fn scan_state(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.scan(&self.0.config.topics.state, RecordKind::State, visit)
    }

    pub fn scan_table(&self, table: Table, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.scan(self.0.table_topic(table), RecordKind::TableRow, visit)
    }

    /// Adds a key with an empty value to the state topic.
    pub fn mark(&self, key: &'static str) -> Result<(), StorageError> {
        let Self(settings) = self;
        let record = OutgoingRecord {
            topic: settings.topic_name(&settings.config.topics.state),
            partition: 0,
            key: key.into(),
            payload: Some(encode_value(&[])),
            header: RecordHeader::new(RecordKind::State, 0),
        };
        let deadline = Instant::now() + settings.config.command_timeout;
        let mut writer = BlockingWriter::new(settings.state_producer(), Arc::default());
        writer.write(&[record], &|| Instant::now() > deadline)
    }

    fn scan(
        &self,
        topic: &TopicConfig,
        kind: RecordKind,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let (Self(settings), health) = (self, Arc::default());
        let (name, config) = (settings.topic_name(topic), settings.consumer(topic));
        let partitions = TopicAdmin::new(settings, Arc::clone(&health))?.partition_count(&name)?;
        let partitions = partitions
            .ok_or_else(|| StorageError::Unavailable(format!("topic {name} is not visible yet")))?;
        let mut visit = |record: StoredRecord<'_>| {
            if record.header.kind == kind {
                let value = record.payload.map(decode_value).transpose()?;
                visit(record.key, LogOffset::new(record.header.number), value);
            }
            Ok(())
        };
        let timeout = settings.config.command_timeout;
        with_all_deletions(settings, &[topic], || {
            scan_topic(&config, &health, &name, partitions, Offset::Beginning, timeout, &mut visit)
        })
    }
}
