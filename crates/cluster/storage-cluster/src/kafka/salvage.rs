//! The logs, tables and application logs of a damaged cluster. Nothing here writes to Kafka.

use std::collections::BTreeMap;

use bytes::Bytes;
use rdkafka::message::{Headers, Message, OwnedMessage};
use sluice_cluster_queues::VisitMessage;
use sluice_cluster_queues::application::TopicState;
use sluice_cluster_services::{Bounds, LogId, Record, RecordNumber, SavedRow, SavedTables, Topic};
use sluice_storage::{LogOffset, Row, SourceId, StorageError, Table};

use super::application::read_undelivered;
use super::format::{CONTROL_HEADER, HEADER_NAME, RecordKind, damaged, decode_state, decode_value};
use super::readable::{Place, ReadableTopics, Skipped};
use super::scan::{StoredRecord, parse};
use super::settings::KafkaSettings;
use super::state::{SAVE_KEY, Save, StoredState};

/// Whatever fails one of these is skipped like a damaged batch.
#[derive(Clone, Copy)]
pub struct RecordChecks {
    /// May also translate the record.
    pub log: fn(LogId, &mut Record) -> Result<(), StorageError>,
    pub row: fn(&Row) -> Result<(), StorageError>,
    pub state: fn(&Bytes) -> Result<(), StorageError>,
}

/// All methods block.
pub struct DamagedKafka {
    settings: KafkaSettings,
    topics: ReadableTopics,
    checks: RecordChecks,
}

impl DamagedKafka {
    pub fn open(settings: KafkaSettings, checks: RecordChecks) -> Result<Self, StorageError> {
        Ok(Self { topics: ReadableTopics::open(&settings)?, settings, checks })
    }

    pub fn partitions(&self, topic: Topic) -> Result<u32, StorageError> {
        self.required_partitions(&self.settings.log_topic(topic))
    }

    fn required_partitions(&self, topic: &str) -> Result<u32, StorageError> {
        let text = format!("Kafka has no topic {topic}; use the settings of the cluster's nodes");
        self.topics.partitions(topic)?.ok_or(StorageError::Rejected(text))
    }

    pub fn bounds(&self, log: LogId) -> Result<Bounds, StorageError> {
        let offsets = self.topics.offsets((&self.settings.log_topic(log.topic), log.partition))?;
        let [first, end] = [offsets.start, offsets.end].map(|at| RecordNumber::new(at + 1));
        Ok(Bounds { first, end })
    }

    /// Returns some records, and the number at which to continue. `from` is below the end of
    /// `bounds`. If it is also below their start, the missing records count as skipped.
    pub fn read_log(
        &self,
        log: LogId,
        from: RecordNumber,
        bounds: Bounds,
    ) -> Result<(Vec<Record>, RecordNumber), StorageError> {
        let topic = self.settings.log_topic(log.topic);
        let place = (topic.as_str(), log.partition);
        let mut unread = from.max(bounds.first).get() - 1..bounds.end.get() - 1;
        let page = self.topics.page(place, &mut unread, |message, term| {
            Ok((message.offset() as u64, self.log_record(log, message, term)?))
        })?;
        // Only compaction may leave gaps.
        if log.topic != Topic::Payload {
            let mut expected = from.get() - 1;
            for offset in page.iter().map(|(offset, _)| *offset).chain([unread.start]) {
                self.topics.skip(place, expected..offset)?;
                expected = offset + 1;
            }
        }
        let records = page.into_iter().filter_map(|(_, record)| record);
        Ok((records.collect(), RecordNumber::new(unread.start + 1)))
    }

    /// The record as a node's reader returns it. `None` if another program wrote it.
    fn log_record(
        &self,
        log: LogId,
        message: &OwnedMessage,
        term: u32,
    ) -> Result<Option<Record>, StorageError> {
        let mut headers = message.headers().into_iter().flat_map(Headers::iter);
        let key = match headers.find(|header| header.key == HEADER_NAME).and_then(|own| own.value) {
            _ if log != LogId::CONTROL => message.key().unwrap_or_default(),
            None => return Ok(None),
            Some(CONTROL_HEADER) => &[],
            Some(other_format) => other_format,
        };
        let position = RecordNumber::new(message.offset() as u64 + 1).in_term(term);
        let mut record = Record {
            position: position.ok_or_else(|| damaged("a leader epoch is too high"))?,
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(message.payload().unwrap_or_default()),
        };
        (self.checks.log)(log, &mut record)?;
        Ok(Some(record))
    }

    /// The newest readable state and rows. They count as torn if anything was skipped.
    pub fn read_tables(&self) -> Result<SavedTables, StorageError> {
        let save = self.read_save()?;
        let mut newest = BTreeMap::new();
        for table in Table::ALL {
            let topic = self.settings.topic_name(self.settings.table_topic(table));
            for partition in 0..self.required_partitions(&topic)? {
                let place = (topic.as_str(), partition);
                let add = |record: &StoredRecord<'_>| self.add_row(table, record, &mut newest);
                let end = self.scan(place, RecordKind::TableRow, add)?;
                let saved = save.as_ref().and_then(|save| save.ends.get(&(table as u8, partition)));
                self.topics.skip(place, end..saved.copied().unwrap_or(0))?;
            }
        }
        Ok(SavedTables {
            state: save.map(|save| save.state.into()),
            rows: newest.into_values().filter(|saved| saved.row.value.is_some()).collect(),
            is_torn: self.may_lack_rows(),
        })
    }

    fn add_row(
        &self,
        table: Table,
        record: &StoredRecord<'_>,
        newest: &mut BTreeMap<(Table, Bytes), SavedRow>,
    ) -> Result<(), StorageError> {
        let value = record.payload.map(decode_value).transpose()?;
        let row = Row { table, key: Bytes::copy_from_slice(record.key), value };
        (self.checks.row)(&row)?;
        let (key, position) = ((table, row.key.clone()), LogOffset::new(record.header.number));
        // In data format 1, a new writer may have repeated older rows.
        let is_older = newest.get(&key).is_some_and(|known| position < known.position);
        if !(record.header.is_format_1() && is_older) {
            newest.insert(key, SavedRow { position, row });
        }
        Ok(())
    }

    fn read_save(&self) -> Result<Option<Save>, StorageError> {
        let topic = self.settings.topic_name(&self.settings.config.topics.state);
        self.required_partitions(&topic)?;
        let mut stored = StoredState::default();
        self.scan((&topic, 0), RecordKind::State, |record| {
            let Some(payload) = record.payload else { return Ok(()) };
            if record.key != SAVE_KEY.as_bytes() {
                return stored.apply(record, payload);
            }
            let save: Save = decode_state(payload)?;
            (self.checks.state)(&Bytes::copy_from_slice(&save.state))?;
            stored.save = Some(save);
            Ok(())
        })?;
        // The records of another release would all look damaged.
        stored.format.iter().try_for_each(|format| format.check_cluster())?;
        if stored.began_in_format_1 && stored.save.is_none() {
            let text = "Kafka contains the data of an earlier release, which cannot be repaired";
            return Err(StorageError::Rejected(text.into()));
        }
        Ok(stored.save)
    }

    /// Visits the records of one kind, and returns the end of the partition.
    fn scan(
        &self,
        place: Place<'_>,
        kind: RecordKind,
        mut visit: impl FnMut(&StoredRecord<'_>) -> Result<(), StorageError>,
    ) -> Result<u64, StorageError> {
        let mut unread = self.topics.offsets(place)?;
        while !unread.is_empty() {
            self.topics.page(place, &mut unread, |message, _| {
                let record = parse(place.0, message)?.filter(|record| record.header.kind == kind);
                record.iter().try_for_each(&mut visit)
            })?;
        }
        Ok(unread.end)
    }

    /// A [`ReadTopic`](sluice_cluster_queues::ReadTopic).
    pub fn read_application_log(
        &self,
        topic: &TopicState,
        visit: &mut VisitMessage<'_>,
    ) -> Result<Option<SourceId>, StorageError> {
        read_undelivered(&self.topics, &self.settings, topic, visit)
    }

    pub fn skipped(&self) -> Skipped {
        self.topics.skipped()
    }

    /// Whether anything was skipped in the control log, the state topic or a table topic.
    pub fn may_lack_rows(&self) -> bool {
        let (settings, skipped) = (&self.settings, self.skipped());
        let tables = Table::ALL.into_iter().map(|table| settings.table_topic(table));
        tables
            .chain([&settings.config.topics.log, &settings.config.topics.state])
            .any(|topic| skipped.keys().any(|(name, _)| *name == settings.topic_name(topic)))
    }
}
