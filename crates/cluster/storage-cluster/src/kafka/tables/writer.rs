//! Saves rows and a state in one transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_services::{SavedRow, TableWriter};
use sluice_storage::{BoxFuture, StorageError, Table};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::kafka::admin::TopicAdmin;
use crate::kafka::blocking_writer::{BlockingWriter, OutgoingRecord};
use crate::kafka::duties::{Duties, Duty};
use crate::kafka::format::{RecordHeader, RecordKind, encode_value};
use crate::kafka::partitions::Partitions;
use crate::kafka::segment_limits::SHORT_SEGMENT_MS;
use crate::kafka::settings::KafkaSettings;
use crate::kafka::state::{Save, StoredState, TableOffsets, save_record};
use crate::kafka::syncs::sync_transaction_log;
use crate::kafka::threads::blocking;

/// Limits the encoded rows in memory.
const BYTES_PER_SEND: usize = 16 << 20;
/// Kafka compacts only closed segments, and closes one only at an append. So a partition that has
/// been idle for this long gets its last row once more.
const REPEAT_AFTER: Duration = Duration::from_millis(SHORT_SEGMENT_MS + 30_000);

pub(super) struct Writer {
    /// `None` after a save has failed or was cancelled.
    transactions: Option<Transactions>,
    duties: Arc<Duties>,
}

struct Transactions {
    settings: Arc<KafkaSettings>,
    partitions: Partitions,
    producer: BlockingWriter,
    ends: TableOffsets,
    /// The last row of each partition, until it is repeated.
    last_rows: BTreeMap<(Table, u32), (Instant, SavedRow)>,
}

impl Writer {
    /// Blocks.
    pub(super) fn take_over(
        settings: Arc<KafkaSettings>,
        partitions: Partitions,
        duties: Arc<Duties>,
        known_torn: Option<TableOffsets>,
    ) -> Result<(Self, Option<Bytes>), StorageError> {
        let mut producer = BlockingWriter::new(settings.row_producer(), Arc::default());
        // This also waits until the last transaction of the previous writer is visible or aborted.
        producer
            .fence_others()
            .inspect_err(|error| duties.record(Duty::WriteTables, &Err(error.clone())))?;
        let admin = TopicAdmin::new(&settings, Arc::default())?;
        sync_transaction_log(&admin)?;
        let save = StoredState::read(&settings)?.save;
        // Do not continue the ends of that save: after a loss, all later saves would look torn.
        let ends = current_ends(&admin, &settings, &partitions)?;
        if let Some(Save { ends: saved, .. }) = &save
            && saved.iter().any(|(partition, end)| ends.get(partition) < Some(end))
            && known_torn.as_ref() != Some(saved)
        {
            return Err(rows_lost());
        }
        let last_rows = BTreeMap::new();
        let transactions = Some(Transactions { settings, partitions, producer, ends, last_rows });
        Ok((Self { transactions, duties }, save.map(|save| save.state.into())))
    }
}

fn rows_lost() -> StorageError {
    StorageError::Damaged("Kafka has lost the newest rows of a table topic".into())
}

fn current_ends(
    admin: &TopicAdmin,
    settings: &KafkaSettings,
    partitions: &Partitions,
) -> Result<TableOffsets, StorageError> {
    let mut ends = TableOffsets::new();
    for table in Table::ALL {
        let topic = settings.topic_name(settings.table_topic(table));
        // Without this lookup, librdkafka would pause before it finds the leaders.
        admin.metadata(&topic)?;
        for partition in 0..partitions.of(&topic) {
            ends.insert((table as u8, partition), admin.partition_watermarks(&topic, partition)?.1);
        }
    }
    Ok(ends)
}

impl TableWriter for Writer {
    fn save(
        &mut self,
        rows: Vec<SavedRow>,
        state: Bytes,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            let failed = || StorageError::Unavailable("an earlier save has failed".into());
            let mut transactions = self.transactions.take().ok_or_else(failed)?;
            let cancel = CancellationToken::new();
            let _cancel_on_drop = cancel.clone().drop_guard();
            let save = move || transactions.save(rows, state, &cancel).map(|()| transactions);
            let saved = blocking(save).await.map(|usable| self.transactions = Some(usable));
            self.duties.record(Duty::WriteTables, &saved);
            saved
        })
    }
}

impl Transactions {
    fn save(
        &mut self,
        rows: Vec<SavedRow>,
        state: Bytes,
        cancel: &CancellationToken,
    ) -> Result<(), StorageError> {
        self.producer.begin()?;
        let now = Instant::now();
        let idle: Vec<_> = self.last_rows.extract_if(.., |_, (due, _)| *due <= now).collect();
        // These come first, so that they replace no newer row.
        let mut records: Vec<_> = idle.into_iter().map(|(_, (_, row))| self.record(row)).collect();
        let mut bytes = 0;
        for row in rows {
            bytes += row.row.key.len() + row.row.value.as_ref().map_or(0, Bytes::len);
            let record = self.record(row.clone());
            self.last_rows.insert((row.row.table, record.partition), (now + REPEAT_AFTER, row));
            records.push(record);
            if bytes >= BYTES_PER_SEND {
                self.send(&std::mem::take(&mut records), cancel)?;
                bytes = 0;
            }
        }
        self.send(&records, cancel)?;
        let save = Save { ends: self.ends.clone(), state: state.into() };
        self.send(&[save_record(&self.settings, &save)], cancel)?;
        self.producer.commit(&|| cancel.is_cancelled())
    }

    fn send(
        &mut self,
        records: &[OutgoingRecord],
        cancel: &CancellationToken,
    ) -> Result<(), StorageError> {
        let deadline = Instant::now() + self.settings.config.command_timeout;
        let is_over = || cancel.is_cancelled() || Instant::now() > deadline;
        for ((topic, partition), last) in self.producer.send(records, &is_over)? {
            if let Some(table) = Table::ALL.into_iter().find(|table| self.topic(*table) == topic) {
                let unknown = |_| StorageError::Unavailable("Kafka did not tell an offset".into());
                let end = u64::try_from(last).map_err(unknown)? + 1;
                let partition = partition as u32;
                let sent = records.iter().filter(|r| r.partition == partition && r.topic == topic);
                let before = self.ends.insert((table as u8, partition), end).unwrap_or(0);
                if end < before + sent.count() as u64 {
                    return Err(rows_lost());
                }
            }
        }
        Ok(())
    }

    fn topic(&self, table: Table) -> String {
        self.settings.topic_name(self.settings.table_topic(table))
    }

    fn record(&self, SavedRow { position, row }: SavedRow) -> OutgoingRecord {
        let topic = self.topic(row.table);
        OutgoingRecord {
            // A key must always map to the same partition, so do not rely on librdkafka's
            // partitioner, which operators can configure.
            partition: crc32c::crc32c(&row.key) % self.partitions.of(&topic).max(1),
            topic,
            key: row.key,
            payload: row.value.as_deref().map(encode_value),
            header: RecordHeader::new(RecordKind::TableRow, position.get()),
        }
    }
}
