//! Reads the table topics as of one save.
//!
//! It reads all rows first, then the newest save, and then the rows that this save has added
//! meanwhile. In the opposite order, compaction could remove rows of that save during a long read.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::topic_partition_list::Offset;
use sluice_cluster_services::{SavedRow, SavedTables};
use sluice_outbound::kafka::Watched;
use sluice_storage::{LogOffset, Row, StorageError, Table};
use tokio::time::Instant;

use crate::kafka::format::{RecordKind, decode_value};
use crate::kafka::health::HealthCallbacks;
use crate::kafka::partitions::Partitions;
use crate::kafka::scan::{StoredRecord, scan_partitions, unreadable, watermarks};
use crate::kafka::settings::KafkaSettings;
use crate::kafka::state::{StoredState, TableOffsets};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A transaction whose commit marker was lost never becomes visible. Kafka ends any other one
/// within its timeout of 60 seconds, which it checks every 10 seconds.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(75);

/// Also returns the ends of the save. Blocks.
pub(super) fn load(
    settings: &KafkaSettings,
    partitions: &Partitions,
) -> Result<(SavedTables, TableOffsets), StorageError> {
    let mut tables = Table::ALL.map(|table| TableScan::new(settings, partitions, table));
    tables.sort_by_key(|scan| scan.table);
    std::thread::scope(|scope| {
        let threads = tables.each_mut().map(|table| scope.spawn(|| table.read(None)));
        threads.into_iter().try_for_each(|scan| scan.join().unwrap_or_else(|e| resume_unwind(e)))
    })?;
    let deadline = Instant::now() + VISIBILITY_TIMEOUT;
    loop {
        let stored = StoredState::read(settings)?;
        let is_torn = match align(settings, &mut tables, &stored)? {
            Fit::Exact => false,
            Fit::NotVisibleYet if Instant::now() < deadline => {
                std::thread::sleep(RETRY_DELAY);
                continue;
            }
            Fit::NotVisibleYet | Fit::Torn => true,
        };
        let rows = tables.into_iter().flat_map(TableScan::into_rows).collect();
        let (state, ends) = stored.save.map(|save| (save.state.into(), save.ends)).unzip();
        return Ok((SavedTables { state, rows, is_torn }, ends.unwrap_or_default()));
    }
}

/// How the rows fit a save, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Exact,
    NotVisibleYet,
    Torn,
}

/// Reads the rest of the rows of the stored save.
fn align(
    settings: &KafkaSettings,
    tables: &mut [TableScan<'_>],
    stored: &StoredState,
) -> Result<Fit, StorageError> {
    let ends = stored.save.as_ref().map(|save| save.ends.clone()).unwrap_or_default();
    let mut fit = Fit::Exact;
    if tables.iter().any(|table| table.is_ahead_of(&ends)) {
        let state = settings.topic_name(&settings.config.topics.state);
        fit = find_missing(settings, &state, 0, stored.read_to + 1)?;
    }
    for table in tables {
        if table.behind(&ends).is_some() {
            table.read(Some(&ends))?;
        }
        if let Some((partition, end)) = table.behind(&ends) {
            fit = fit.max(find_missing(settings, &table.topic, partition, end)?);
        }
    }
    Ok(fit)
}

/// Tells whether the unreadable records below `end` are in an unfinished transaction, or lost.
fn find_missing(
    settings: &KafkaSettings,
    topic: &str,
    partition: u32,
    end: u64,
) -> Result<Fit, StorageError> {
    let mut config = settings.admin();
    config.set("isolation.level", "read_uncommitted");
    let consumer: Watched<BaseConsumer<_>> =
        Watched::with_context(&config, HealthCallbacks(Arc::default()))
            .map_err(|error| unreadable(topic, &error))?;
    let timeout = settings.config.command_timeout;
    let (_, stored) = watermarks(consumer.client(), topic, partition as i32, timeout)?;
    Ok(if stored >= end { Fit::NotVisibleYet } else { Fit::Torn })
}

struct TableScan<'a> {
    settings: &'a KafkaSettings,
    table: Table,
    topic: String,
    /// For each partition, the offset of the next record to read.
    read_to: Vec<u64>,
    /// For each partition, the end of the rows so far that some save must cover.
    saved_to: Vec<u64>,
    /// The position and value of each key's newest row.
    newest: BTreeMap<Bytes, (LogOffset, Option<Bytes>)>,
}

impl<'a> TableScan<'a> {
    fn new(settings: &'a KafkaSettings, partitions: &Partitions, table: Table) -> Self {
        let topic = settings.topic_name(settings.table_topic(table));
        let read_to = vec![0; partitions.of(&topic) as usize];
        Self { settings, table, topic, saved_to: read_to.clone(), read_to, newest: BTreeMap::new() }
    }

    fn end(&self, ends: &TableOffsets, partition: u32) -> u64 {
        ends.get(&(self.table as u8, partition)).copied().unwrap_or(0)
    }

    fn is_ahead_of(&self, ends: &TableOffsets) -> bool {
        (0..).zip(&self.saved_to).any(|(partition, offset)| *offset > self.end(ends, partition))
    }

    /// A partition that was not read up to its end, and that end.
    fn behind(&self, ends: &TableOffsets) -> Option<(u32, u64)> {
        let mut partitions = (0..).zip(&self.read_to);
        let (partition, _) = partitions.find(|(at, offset)| **offset < self.end(ends, *at))?;
        Some((partition, self.end(ends, partition)))
    }

    /// Continues up to `ends`, or else as far as possible.
    fn read(&mut self, ends: Option<&TableOffsets>) -> Result<(), StorageError> {
        let limit = |partition| ends.map_or(u64::MAX, |ends| self.end(ends, partition));
        let limits: Vec<u64> = (0..self.read_to.len() as u32).map(limit).collect();
        let start = |&next| if next == 0 { Offset::Beginning } else { Offset::Offset(next as i64) };
        let from: Vec<Offset> = self.read_to.iter().map(start).collect();
        let config = self.settings.consumer(self.settings.table_topic(self.table));
        let (topic, timeout) = (self.topic.clone(), self.settings.config.command_timeout);
        let mut visit = |record: StoredRecord<'_>| {
            let is_wanted = record.header.kind == RecordKind::TableRow
                && record.offset < limits[record.partition as usize];
            if is_wanted { self.apply(&record) } else { Ok(()) }
        };
        let read = scan_partitions(&config, &Arc::default(), &topic, &from, timeout, &mut visit)?;
        for (partition, read_to) in self.read_to.iter_mut().enumerate() {
            *read_to = read[partition].min(limits[partition]).max(*read_to);
        }
        Ok(())
    }

    fn apply(&mut self, record: &StoredRecord<'_>) -> Result<(), StorageError> {
        let position = LogOffset::new(record.header.number);
        let newest = self.newest.entry(Bytes::copy_from_slice(record.key)).or_default();
        if !record.header.is_format_1() {
            self.saved_to[record.partition as usize] = record.offset + 1;
        } else if position < newest.0 {
            // In that format, a new writer may have repeated older rows.
            return Ok(());
        }
        *newest = (position, record.payload.map(decode_value).transpose()?);
        Ok(())
    }

    fn into_rows(self) -> impl Iterator<Item = SavedRow> + use<> {
        let table = self.table;
        self.newest.into_iter().filter_map(move |(key, (position, value))| {
            value.is_some().then_some(SavedRow { position, row: Row { table, key, value } })
        })
    }
}
