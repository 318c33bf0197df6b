//! Keeps a node from appending messages that another node has already stored.
//!
//! Normally, only the node that owns a session appends to its application log. The other nodes keep
//! the same messages in memory until the owner has stored them. But such a node appends them too if
//! it reaches its memory limit for them, or while it replays the publish log after a restart.
//! Readers skip the duplicates, but Kafka counts them towards the topic's size limit, and would
//! delete unread messages to make room for them.
//!
//! All nodes append the same messages in the same order. So a node can read any record of another
//! node, and skip all messages up to that one. It does so in two cases:
//!
//! * It finds a *gap* in the numbers (Kafka offset plus 1) of its own records, which means that
//!   another writer has appended in between. It reads the last record of the gap.
//! * It is about to append for an integration that it does not run, and reads the newest record.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_storage::{Epoch, QueueEntry, SourceId, StorageError};
use tokio::time::Instant;

use super::consumer_pool::ConsumerPool;
use super::delivery_state::is_new_record;
use super::log::{ApplicationLog, blocking};

/// In the log of an APPLICATION client, a node appends this many bytes after a gap before it reads
/// the gap's last record. Reading is slow, and a restarted node finds a gap in every log.
const MIN_BYTES_BEFORE_READ: usize = 2 << 20;
/// How long an append may wait for the node that runs an integration to store the same messages.
const MAX_WAIT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What this node knows about the appends of other nodes, and of its own earlier runs.
#[derive(Debug, Default)]
pub(super) struct OtherWriters {
    /// The highest record number that this node has appended or checked, or 0.
    last_record: u64,
    /// The last record of the latest gap, until it has been read.
    gap_end: Option<u64>,
    bytes_after_gap: usize,
    /// When this node last read a record of another writer.
    seen_at: Option<Instant>,
    /// The log has received all messages up to and including this one.
    last_source: Option<SourceId>,
}

impl OtherWriters {
    /// Notes that this node has stored `entries` in the records with these numbers.
    pub(super) fn appended(&mut self, records: RangeInclusive<u64>, entries: &[QueueEntry]) {
        if *records.start() > self.last_record + 1 {
            self.gap_end = Some(records.start() - 1);
        }
        self.last_record = *records.end();
        if self.gap_end.is_some() {
            let size =
                |entry: &QueueEntry| entry.message.batch().message_bytes(entry.message.index());
            self.bytes_after_gap += entries.iter().map(size).sum::<usize>();
        }
    }

    fn take_gap_end(&mut self, min_bytes: usize) -> Option<u64> {
        let record = self.gap_end.take_if(|_| self.bytes_after_gap >= min_bytes)?;
        self.bytes_after_gap = 0;
        Some(record)
    }

    fn count_stored(&self, entries: &[QueueEntry]) -> usize {
        entries.iter().take_while(|entry| !is_new_record(entry.source, self.last_source)).count()
    }
}

impl ApplicationLog {
    /// How many entries at the start of `entries` are known to be in the log already. Calls with
    /// the same `started` share one [`MAX_WAIT`].
    pub(super) async fn count_duplicates(
        &self,
        consumers: &Arc<ConsumerPool>,
        entries: &[QueueEntry],
        started: Instant,
    ) -> usize {
        // All nodes append to the backlog of a shared group at once, so it has gaps all the time.
        if self.queue.group_filter().is_some() {
            return 0;
        }
        let check = async {
            self.read_gap_end(consumers).await?;
            self.wait_for_owner(consumers, entries, started).await
        };
        if let Err(error) = check.await {
            tracing::debug!(kafka_topic = self.topic, %error, "cannot check for duplicates");
        }
        self.other_writers.lock().count_stored(entries)
    }

    async fn read_gap_end(&self, consumers: &Arc<ConsumerPool>) -> Result<(), StorageError> {
        let min_bytes = if self.queue.is_integration() { 0 } else { MIN_BYTES_BEFORE_READ };
        let Some(record) = self.other_writers.lock().take_gap_end(min_bytes) else { return Ok(()) };
        self.read_last_source(consumers, record).await
    }

    /// Waits up to [`MAX_WAIT`] for the node that runs the integration to store `entries`, unless
    /// that node has stopped appending. If both nodes appended, each would have to read the other's
    /// records to count the messages in the queue.
    async fn wait_for_owner(
        &self,
        consumers: &Arc<ConsumerPool>,
        entries: &[QueueEntry],
        started: Instant,
    ) -> Result<(), StorageError> {
        let is_open_here = self.epoch.load(Ordering::Acquire) != Epoch::NONE;
        if !self.queue.is_integration() || is_open_here {
            return Ok(());
        }
        let are_stored = || self.other_writers.lock().count_stored(entries) == entries.len();
        while !are_stored() {
            let (pool, topic) = (Arc::clone(consumers), self.topic.clone());
            let newest = blocking(move || pool.newest_record(&topic)).await?;
            if newest > self.other_writers.lock().last_record {
                self.read_last_source(consumers, newest).await?;
            }
            let seen_at = self.other_writers.lock().seen_at;
            if are_stored() || seen_at.is_none_or(|seen| seen.min(started).elapsed() > MAX_WAIT) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reads a record of another writer, and remembers the source of its last message.
    async fn read_last_source(
        &self,
        consumers: &Arc<ConsumerPool>,
        record: u64,
    ) -> Result<(), StorageError> {
        let (pool, topic) = (Arc::clone(consumers), self.topic.clone());
        let read = move || pool.look_up(&topic, record..record + 1, |found| found.last_source());
        let source = blocking(read).await?.pop().flatten();
        // A reader on this node must reach the record, even if this node appends nothing more.
        self.extend_to(record + 1);
        let mut others = self.other_writers.lock();
        others.last_record = others.last_record.max(record);
        others.seen_at = Some(Instant::now());
        if source.is_some_and(|source| is_new_record(source, others.last_source)) {
            others.last_source = source;
        }
        Ok(())
    }
}
