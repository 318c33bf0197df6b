//! Reads what is readable in any topic, and lists the rest. A partition that does not answer is an
//! error, because it may be intact.

mod fetch;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::message::{Message, OwnedMessage};
use sluice_storage::StorageError;
use tokio::time::Instant;

use self::fetch::{Fetched, fetch};
use super::admin::{TopicAdmin, await_broker};
use super::logs::DirectFetches;
use super::settings::KafkaSettings;

const PAGE_BYTES: i32 = 1 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Damage on the way from Kafka does not repeat.
const FETCHES_TO_SKIP: usize = 3;
/// With more skipped ranges in one partition, reading fails.
const MAX_RANGES: usize = 100_000;

/// A topic and a partition.
pub(super) type Place<'a> = (&'a str, u32);
/// The offsets that are damaged or missing, in ascending order, by topic and partition.
pub type Skipped = BTreeMap<(String, u32), Vec<Range<u64>>>;

/// All methods block.
pub(super) struct ReadableTopics {
    admin: TopicAdmin,
    brokers: DirectFetches,
    timeout: Duration,
    skipped: Mutex<Skipped>,
}

impl ReadableTopics {
    pub(super) fn open(settings: &KafkaSettings) -> Result<Self, StorageError> {
        await_broker(settings, &Arc::default())?;
        let (brokers, timeout) = (DirectFetches::start(settings)?, settings.config.command_timeout);
        let admin = TopicAdmin::new(settings, Arc::default())?;
        Ok(Self { admin, brokers, timeout, skipped: Mutex::default() })
    }

    /// `None` if the topic does not exist.
    pub(super) fn partitions(&self, topic: &str) -> Result<Option<u32>, StorageError> {
        match self.admin.partition_count(topic)? {
            None if self.admin.topic_exists(topic)? => {
                Err(StorageError::Unavailable(format!("topic {topic} is not visible yet")))
            }
            count => Ok(count),
        }
    }

    pub(super) fn offsets(
        &self,
        (topic, partition): Place<'_>,
    ) -> Result<Range<u64>, StorageError> {
        self.admin.partition_watermarks(topic, partition).map(|(first, end)| first..end)
    }

    /// Decodes some records, and removes at least one offset from the start of `unread`. `decode`
    /// also gets the leader epoch. If it fails, its record is skipped.
    pub(super) fn page<T>(
        &self,
        place: Place<'_>,
        unread: &mut Range<u64>,
        mut decode: impl FnMut(&OwnedMessage, u32) -> Result<T, StorageError>,
    ) -> Result<Vec<T>, StorageError> {
        let mut decoded = Vec::new();
        match self.fetch(place, unread.clone(), PAGE_BYTES)? {
            Fetched::Records(records, next) => {
                unread.start = next;
                for (record, term) in records {
                    let offset = record.offset() as u64;
                    match decode(&record, term) {
                        Ok(value) => decoded.push(value),
                        Err(_) => self.skip(place, offset..offset + 1)?,
                    }
                }
            }
            Fetched::Damaged(batch) => {
                let end = self.end_of_batch(place, unread.clone(), batch)?;
                let start = if (unread.start..end).contains(&batch) { batch } else { unread.start };
                self.skip(place, start..end)?;
                unread.start = end;
            }
        }
        Ok(decoded)
    }

    /// Kafka answers each offset of a batch with the whole batch. A compacted one can span
    /// millions of offsets, so this bisects them.
    fn end_of_batch(
        &self,
        place: Place<'_>,
        unread: Range<u64>,
        batch: u64,
    ) -> Result<u64, StorageError> {
        let (mut inside, mut behind) = (unread.start, unread.end);
        while inside + 1 < behind {
            let middle = inside.midpoint(behind);
            match self.fetch(place, middle..unread.end, 1)? {
                Fetched::Damaged(found) if found == batch => inside = middle,
                Fetched::Damaged(_) | Fetched::Records(..) => behind = middle,
            }
        }
        Ok(behind)
    }

    fn fetch(
        &self,
        place @ (topic, partition): Place<'_>,
        offsets: Range<u64>,
        max_bytes: i32,
    ) -> Result<Fetched, StorageError> {
        let (deadline, mut fetches) = (Instant::now() + self.timeout, 1);
        loop {
            match fetch(&self.admin, &self.brokers, place, offsets.clone(), max_bytes) {
                Ok(Fetched::Damaged(_)) if fetches < FETCHES_TO_SKIP => fetches += 1,
                Err(StorageError::Unavailable(reason)) if Instant::now() > deadline => {
                    return Err(StorageError::Unavailable(format!(
                        "cannot read partition {partition} of {topic} from offset {}: {reason}",
                        offsets.start
                    )));
                }
                Err(StorageError::Unavailable(_)) => std::thread::sleep(RETRY_PAUSE),
                fetched => return fetched,
            }
        }
    }

    pub(super) fn skip(&self, place: Place<'_>, offsets: Range<u64>) -> Result<(), StorageError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let mut skipped = self.skipped.lock();
        let ranges = skipped.entry((place.0.to_owned(), place.1)).or_default();
        let touched = ranges.partition_point(|known| known.end < offsets.start)
            ..ranges.partition_point(|known| known.start <= offsets.end);
        let merged = ranges
            .drain(touched.clone())
            .fold(offsets, |all, known| all.start.min(known.start)..all.end.max(known.end));
        ranges.insert(touched.start, merged);
        if ranges.len() > MAX_RANGES {
            let text = format!("topic {} is unreadable in over {MAX_RANGES} places", place.0);
            return Err(StorageError::Damaged(text));
        }
        Ok(())
    }

    pub(super) fn skipped(&self) -> Skipped {
        self.skipped.lock().clone()
    }
}
