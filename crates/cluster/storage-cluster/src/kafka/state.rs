//! The state topic: the data format, the properties that are fixed at the cluster's first start,
//! and the state that belongs to the table topics.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use rdkafka::topic_partition_list::Offset;
use serde::{Deserialize, Serialize};
use sluice_storage::{DataFormat, LogIncarnation, StorageError, Table};
use sluice_telemetry::clock::wall_ms;
use tokio::time::Instant;

use super::blocking_writer::{BlockingWriter, OutgoingRecord};
use super::format::{RecordHeader, RecordKind, decode_state, encode_state};
use super::partitions::Partitions;
use super::scan::{StoredRecord, scan_partitions};
use super::settings::KafkaSettings;

/// Nodes that start together each write their own key with this prefix, and the first record wins.
/// With one shared key, compaction would keep the last record.
const PINNED_PREFIX: &str = "pinned";
/// Each format has its own key, so that an older node that starts late replaces no newer record.
const FORMAT_PREFIX: &str = "format";
pub(super) const SAVE_KEY: &str = "tables";

/// Properties of the cluster that are fixed at its first start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PinnedProperties {
    /// A random number that distinguishes these topics from earlier ones that were deleted.
    pub(super) incarnation: LogIncarnation,
    /// The number of partitions of each topic.
    pub(super) partitions: Vec<(String, u32)>,
}

/// For each partition of each table's topic, an offset. Tables appear by number.
pub(super) type TableOffsets = BTreeMap<(u8, u32), u64>;

/// Written in one transaction with the rows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Save {
    /// The rows of this save and all earlier ones are below these offsets, and later rows are not.
    pub(super) ends: TableOffsets,
    pub(super) state: Vec<u8>,
}

#[derive(Default)]
pub(super) struct StoredState {
    pub(super) pinned: Option<PinnedProperties>,
    pub(super) began_in_format_1: bool,
    /// The newest data format that any node has recorded.
    pub(super) format: Option<DataFormat>,
    pub(super) save: Option<Save>,
    /// The offset at which reading has ended.
    pub(super) read_to: u64,
}

impl StoredState {
    /// Blocks.
    pub(super) fn read(settings: &KafkaSettings) -> Result<Self, StorageError> {
        let (mut stored, mut save) = (Self::default(), None);
        let mut visit = |record: StoredRecord<'_>| match (record.header.kind, record.payload) {
            (RecordKind::State, payload) if record.key == SAVE_KEY.as_bytes() => {
                save = payload.map(<[u8]>::to_vec);
                Ok(())
            }
            (RecordKind::State, Some(payload)) => stored.apply(&record, payload),
            _ => Ok(()),
        };
        let state = &settings.config.topics.state;
        let (config, topic) = (settings.consumer(state), settings.topic_name(state));
        let (from, timeout) = ([Offset::Beginning], settings.config.command_timeout);
        let ends = scan_partitions(&config, &Arc::default(), &topic, &from, timeout, &mut visit)?;
        if let Some(format) = &stored.format {
            format.check_cluster()?;
        }
        let save = save.as_deref().map(decode_state).transpose()?;
        Ok(Self { save, read_to: ends[0], ..stored })
    }

    pub(super) fn apply(
        &mut self,
        record: &StoredRecord<'_>,
        payload: &[u8],
    ) -> Result<(), StorageError> {
        if record.key.starts_with(PINNED_PREFIX.as_bytes()) && self.pinned.is_none() {
            self.pinned = Some(decode_state(payload)?);
            self.began_in_format_1 = record.header.is_format_1();
        } else if record.key.starts_with(FORMAT_PREFIX.as_bytes()) {
            let format = DataFormat::decode(decode_state(payload)?, "the state topic")?;
            if self.format.as_ref().is_none_or(|newest| newest.number < format.number) {
                self.format = Some(format);
            }
        }
        Ok(())
    }
}

impl PinnedProperties {
    /// Fails if keys would now map to other partitions than at the first start.
    pub(super) fn check(&self, partitions: &Partitions) -> Result<(), StorageError> {
        for (topic, expected) in &self.partitions {
            let found = partitions.of(topic);
            if found != *expected {
                return Err(StorageError::Damaged(format!(
                    "topic {topic} had {expected} partitions at the first start and has {found} \
                     now, so stored keys would not be found: restore the topic with {expected} \
                     partitions, or set a new queue.kafka.kafka-prefix to start with empty topics"
                )));
            }
        }
        Ok(())
    }
}

/// Writes the first records of a new cluster. Blocks.
pub(super) fn begin(settings: &KafkaSettings, partitions: &Partitions) -> Result<(), StorageError> {
    let topics = &settings.config.topics;
    let tables = Table::ALL.into_iter().map(|table| settings.table_topic(table));
    let names = tables.chain([&topics.log, &topics.state]).map(|topic| settings.topic_name(topic));
    // `RandomState` gets its keys from the operating system. An incarnation is never zero.
    let random = RandomState::new().hash_one(wall_ms()) | 1;
    let pinned = PinnedProperties {
        incarnation: LogIncarnation::new(random),
        partitions: names.map(|name| (name.clone(), partitions.of(&name))).collect(),
    };
    let pinned = record(settings, format!("{PINNED_PREFIX}/{random:016x}"), &pinned);
    write(settings, &[format_record(settings), pinned])
}

/// From now on, releases that cannot read the current format refuse to start. Blocks.
pub(super) fn record_format(settings: &KafkaSettings) -> Result<(), StorageError> {
    write(settings, &[format_record(settings)])
}

pub(super) fn save_record(settings: &KafkaSettings, save: &Save) -> OutgoingRecord {
    record(settings, SAVE_KEY.to_owned(), save)
}

fn format_record(settings: &KafkaSettings) -> OutgoingRecord {
    let format = DataFormat::cluster();
    record(settings, format!("{FORMAT_PREFIX}/{}", format.number), &format.encode())
}

fn record(settings: &KafkaSettings, key: String, value: &impl Serialize) -> OutgoingRecord {
    OutgoingRecord {
        topic: settings.topic_name(&settings.config.topics.state),
        partition: 0,
        key: key.into(),
        payload: Some(encode_state(value)),
        header: RecordHeader::new(RecordKind::State, 0),
    }
}

fn write(settings: &KafkaSettings, records: &[OutgoingRecord]) -> Result<(), StorageError> {
    let deadline = Instant::now() + settings.config.command_timeout;
    // These records may repeat, and a new idempotent producer would first wait half a second.
    let mut config = settings.state_producer();
    config
        .remove("enable.idempotence")
        .remove("enable.gapless.guarantee")
        .set("max.in.flight", "1");
    let mut writer = BlockingWriter::new(config, Arc::default());
    writer.write(records, &|| Instant::now() > deadline)
}
