//! A checkpoint saves the table rows, the queues and the dispatcher's commit in the database. The
//! broker keeps running in the meantime.
//!
//! A checkpoint consists of several atomic batches. A queue is never split across batches, and the
//! last batch contains the [`Checkpoint`] record. The dispatcher's commit is read before the
//! queues, so a stored queue is never older than the commit. A newer queue is harmless: when the
//! dispatcher routes messages again after a crash, the queue skips those that it already contains.
//!
//! The module `queue` explains the terms *chunk* and *cold entry*.
//!
//! | module | job |
//! |---|---|
//! | `trigger` | decides when the next checkpoint begins |
//! | `pointers` | finds the messages in the log that queues need |
//! | `retention`, `unused_segments` | free the segments of the log |
//! | `log_hold` | keeps the segments that a backup needs |
//! | `census`, `room` | count what the queues store, and how much room is left for them |
//! | `database_size` | compacts the database |

mod census;
mod database_size;
pub(crate) mod log_hold;
mod pointers;
mod retention;
mod room;
pub(crate) mod trigger;
mod unused_segments;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ahash::AHashSet;
use parking_lot::Mutex;
use sluice_storage::{AtomicLogOffset, LogOffset, QueueKey, StorageError, Table};
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_telemetry::clock::wall_ms;
use sluice_telemetry::metrics;
use tokio::time::Instant;

use self::census::Census;
use self::database_size::DatabaseSize;
use self::pointers::Pointers;
use self::retention::{Retention, RetentionProgress};
use self::room::Room;
use self::trigger::CheckpointTrigger;
use crate::chunks::cold_read::{PageRequest, entries};
use crate::chunks::{Chunk, PageSources};
use crate::consumer_buffer::ConsumerBuffer;
use crate::damage::Damage;
use crate::database::BATCH_BYTES;
use crate::database::records::{CHECKPOINT_KEY, Checkpoint, chunk_key, chunk_list_key};
use crate::format::key_bytes;
use crate::history::recorder::Recorder;
use crate::history::saver::Saver;
use crate::links::Links;
use crate::queue::Queue;
use crate::queue::meta::{ChunkChanges, Evict, Expiry};
use crate::queue::records::{chunk_list_record, has_short_list, queue_record, stored_queue};
use crate::queues::log::{log_range, submit_removal};
use crate::queues::{QueueShard, Queues};
use crate::settings::EmbeddedSettings;
use crate::tables::{ROUTING_TABLES, Tables};
use crate::wal::Wal;

/// An expiry scan stops once it has read this many entries from a full queue (they need 32 MB of
/// memory), or has removed this many from all APPLICATION queues together.
const MAX_SCAN_ENTRIES: usize = 1_000_000;
/// How often expired entries are removed from APPLICATION queues.
const APPLICATION_SCAN_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointKind {
    /// Stores the changes, but keeps queued messages in memory, because subscribers that are
    /// slightly behind still need them. If memory is short, every kind of checkpoint evicts them.
    Early,
    /// Stores the changes, and evicts from memory the messages that the previous regular checkpoint
    /// stored.
    Regular,
    /// The last checkpoint before a clean shutdown.
    Final,
}

#[derive(Debug)]
pub(crate) struct Checkpointer {
    pub(crate) database: Arc<dyn Database>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) consumer_buffer: Arc<ConsumerBuffer>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) saver: Saver,
    pub(crate) links: Arc<Links>,
    pub(crate) wal: Wal,
    /// The log below this offset has been applied to the tables and queues in memory.
    pub(crate) applied: Arc<AtomicLogOffset>,
    pub(crate) checkpoint_trigger: Arc<CheckpointTrigger>,
    /// The error message of the last checkpoint, if it failed.
    pub(crate) problem: Arc<Mutex<Option<String>>>,
    pub(crate) damage: Arc<Damage>,
    pub(crate) sync_every: Duration,
    pub(crate) progress: Mutex<CheckpointProgress>,
}

/// The state that one checkpoint passes to the next.
#[derive(Debug)]
pub(crate) struct CheckpointProgress {
    pub(crate) last: Checkpoint,
    /// When the database was last synced.
    synced: Instant,
    /// The synced database covers the log up to this offset.
    synced_to: LogOffset,
    /// The database has changed since the last sync.
    unsynced: bool,
    pub(crate) retention: RetentionProgress,
    database_size: DatabaseSize,
    /// When the last scan of the APPLICATION queues for expired entries ended.
    scanned: Instant,
    room: Room,
    /// Set while a checkpoint runs. It stays set if the checkpoint panics.
    is_unfinished: bool,
}

impl CheckpointProgress {
    /// `last` must be synced. It covers the log below `replay_from`.
    pub(crate) fn new(last: Checkpoint, replay_from: LogOffset, relocated_bytes: u64) -> Self {
        let now = Instant::now();
        Self {
            synced: now,
            synced_to: last.applied,
            last,
            unsynced: false,
            retention: RetentionProgress::new(replay_from, relocated_bytes),
            database_size: DatabaseSize::default(),
            scanned: now,
            room: Room::default(),
            is_unfinished: false,
        }
    }
}

const PANIC_PROBLEM: &str = "a checkpoint has crashed; restart the node";

/// Reports a panic as a storage problem, so that the health check fails.
struct ReportPanic<'a>(&'a Mutex<Option<String>>);

impl Drop for ReportPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.0.lock() = Some(PANIC_PROBLEM.into());
        }
    }
}

/// A queue whose record and entries are in the current batch.
struct WrittenQueue {
    key: QueueKey,
    /// The queue's `QueueMeta::number`.
    number: u64,
    /// The batch covers the entries below this sequence number.
    end_seq: u64,
    /// The chunks that the batch deletes.
    deleted: Vec<Chunk>,
}

impl Checkpointer {
    pub(crate) fn settings(&self) -> &EmbeddedSettings {
        &self.consumer_buffer.settings
    }

    pub(crate) fn pointers(&self) -> Pointers<'_> {
        Pointers {
            wal: &self.wal,
            database: &*self.database,
            queues: &self.queues,
            links: &self.links,
            damage: &self.damage,
        }
    }

    fn retention(&self) -> Retention<'_> {
        Retention {
            pointers: self.pointers(),
            wal: &self.wal,
            database: &*self.database,
            queues: &self.queues,
            links: &self.links,
            damage: &self.damage,
            recorder: &self.recorder,
            settings: self.settings(),
            checkpoint_trigger: &self.checkpoint_trigger,
        }
    }

    /// Writes one checkpoint. Sets `problem` if it fails, and clears it if it succeeds.
    pub(crate) fn write(&self, kind: CheckpointKind) -> Result<(), StorageError> {
        let started = Instant::now();
        let mut progress = self.progress.lock();
        // After a panic, only the log has the changes that the checkpoint was writing. Another
        // checkpoint would mark them as stored, and the next start would not replay them.
        if std::mem::replace(&mut progress.is_unfinished, true) {
            return Err(StorageError::Unavailable(PANIC_PROBLEM.into()));
        }
        let _report_panic = ReportPanic(&self.problem);
        let result = self.try_write(kind, &mut progress);
        progress.is_unfinished = false;
        if result.is_err() {
            progress.retention.restart_copy();
            // Some batches may have been committed before the error, and still need a sync.
            progress.unsynced = true;
        }
        let (reserve, has_advanced) =
            (self.wal.reserve(), result.is_ok() && progress.retention.has_advanced);
        reserve.note_checkpoint(started, has_advanced);
        if reserve.is_freeing() && reserve.update_freeing(has_advanced) {
            self.checkpoint_trigger.request_now();
        }
        drop(progress);
        metrics::CHECKPOINT.observe(started.elapsed());
        // A running backup keeps log segments from being removed, and so may fill the disk.
        if let Some(backup) = self.progress.lock().retention.hold.upgrade() {
            let can_write = result.is_ok() && self.wal.problem().is_none();
            backup.cancel_on_disk_pressure(self.wal.end(), can_write);
        }
        let text = result.as_ref().err().map(|error| format!("cannot write a checkpoint: {error}"));
        let mut problem = self.problem.lock();
        match (&*problem, &text) {
            (None, Some(text)) => tracing::error!("{text}"),
            (Some(_), None) => tracing::info!("checkpoints are being written again"),
            (Some(_), Some(_)) | (None, None) => {}
        }
        *problem = text;
        drop(problem);
        result
    }

    fn try_write(
        &self,
        kind: CheckpointKind,
        progress: &mut CheckpointProgress,
    ) -> Result<(), StorageError> {
        self.wal.retry_failed_reads();
        for (key, incarnation) in self.queues.take_failed_removals() {
            submit_removal(&self.wal, &self.queues, key, incarnation);
        }
        let is_final = kind == CheckpointKind::Final;
        let applied = self.applied.load(Ordering::Acquire);
        let (committed, state) = self.consumer_buffer.checkpoint();
        self.tables.on_commit(committed);
        // A write would also reopen the database, but the steps below may read first, or write
        // nothing at all.
        self.database.reopen_if_failed()?;
        self.saver.trim(&self.wal, self.settings().history_min_free_bytes);
        self.write_rows()?;
        self.queues.check_bursts(wall_ms());
        self.remove_expired_from_full_queues()?;
        if progress.scanned.elapsed() >= APPLICATION_SCAN_INTERVAL
            && self.remove_expired_from_application_queues()?
        {
            progress.scanned = Instant::now();
        }
        // After a clean shutdown, the next start would trust the queues that are not rewritten yet.
        let clean = self.queues.mark_recovered() && is_final;
        progress.unsynced |= self.write_queues(kind)?;
        self.delete_removed_queues(&[])?;
        progress.unsynced |= self.saver.commit(WriteBatch::default(), is_final)?;
        let log = progress.last.log;
        let previous = &progress.last;
        let has_changed = (previous.applied, previous.committed) != (applied, committed)
            || previous.state != *state
            || previous.clean != clean;
        let routing_rows = self.tables.start_flush(ROUTING_TABLES.into_iter());
        // The database frees files only after a write, so write the record even if it is unchanged.
        let needs_space = self.wal.reserve().is_reached()
            || self.wal.reserve().is_freeing()
            || progress.room.awaits_freed_files();
        if has_changed || needs_space || !routing_rows.is_empty() {
            let state = state.to_vec();
            let record = Checkpoint { log, applied, committed, state, clean };
            let mut changes = WriteBatch::default();
            changes.put(Space::Meta, CHECKPOINT_KEY.to_vec(), record.encode());
            // Write these rows in the same batch as the commit: after a crash, the dispatcher must
            // route with the rows that were valid at its commit.
            routing_rows
                .iter()
                .for_each(|(table, dirty)| Tables::add_to_batch(&mut changes, *table, dirty));
            let stored = self.database.commit(changes);
            for (table, dirty) in &routing_rows {
                self.tables.finish_flush(*table, dirty, stored.is_ok());
            }
            stored?;
            progress.last = record;
            progress.unsynced = true;
        }
        let is_sync_due = progress.synced.elapsed() >= self.sync_every
            || self.settings().is_sync_due(progress.synced_to, applied)
            || needs_space;
        let must_sync = is_final || (progress.unsynced && is_sync_due);
        if must_sync {
            self.database.sync()?;
            progress.synced = Instant::now();
            progress.synced_to = applied;
            progress.unsynced = false;
            progress.retention.checkpointed_below = applied.min(committed);
            self.links.release_below(applied.min(committed));
        }
        self.retention().remove_segments(&mut progress.retention, must_sync)?;
        self.saver.maintain(&self.tables, applied)?;
        self.manage_space(progress)
    }

    /// Compacts the database, and reports the room that is left for queues.
    fn manage_space(&self, progress: &mut CheckpointProgress) -> Result<(), StorageError> {
        let CheckpointProgress { retention, database_size, room, .. } = progress;
        let (database, settings) = (&*self.database, self.settings());
        let (swept, has_deletions) = (retention.relocated_bytes(), retention.has_deletions());
        let has_compacted =
            database_size.shrink(database, &self.wal, settings, swept, has_deletions)?;
        if has_compacted {
            retention.note_compaction();
        }
        let census = Census { wal: &self.wal, database, queues: &self.queues };
        if room.update(&census, settings, has_compacted) {
            retention.request_sweep();
            self.checkpoint_trigger.request_soon();
        }
        Ok(())
    }

    /// Writes the changed rows of all tables except [`ROUTING_TABLES`].
    fn write_rows(&self) -> Result<(), StorageError> {
        let mut result = Ok(());
        let others = Table::ALL.into_iter().filter(|table| !ROUTING_TABLES.contains(table));
        for (table, dirty) in self.tables.start_flush(others) {
            // After a failure, skip the remaining writes, but still call `finish_flush`, so that
            // the next checkpoint retries those rows.
            if result.is_ok() {
                let mut changes = WriteBatch::default();
                Tables::add_to_batch(&mut changes, table, &dirty);
                result = self.database.commit(changes);
            }
            self.tables.finish_flush(table, &dirty, result.is_ok());
        }
        result
    }

    /// Removes expired entries from full queues, so that the limit does not drop entries that are
    /// still valid.
    fn remove_expired_from_full_queues(&self) -> Result<(), StorageError> {
        for (key, queue_number) in self.queues.take_pending_expiry_scans() {
            let mut cold = Vec::new();
            let mut after = 0;
            while cold.len() < MAX_SCAN_ENTRIES
                && let Some((seqs, sources)) = self.queues.cold_after(&key, queue_number, after)
            {
                after = seqs.last().copied().unwrap_or(u64::MAX);
                cold.extend(self.expiries(queue_number, &seqs, sources)?);
            }
            self.queues.expire(&key, queue_number, &cold, self.queues.expiry_ms(&key));
        }
        Ok(())
    }

    /// APP-3: removes expired entries from the queues of APPLICATION clients and groups, which may
    /// have no other limit. Entries expire roughly in order, so the scan of a queue ends at the
    /// first page without an expired one. Returns `false` if the scan is unfinished, and the next
    /// checkpoint must continue it.
    fn remove_expired_from_application_queues(&self) -> Result<bool, StorageError> {
        let mut removed_count = 0;
        for (key, queue_number) in self.queues.application_backlogs() {
            let now_ms = self.queues.expiry_ms(&key);
            let mut after = 0;
            while let Some((seqs, sources)) = self.queues.unread_after(&key, queue_number, after) {
                after = seqs.last().copied().unwrap_or(u64::MAX);
                let expired: Vec<u64> = self
                    .expiries(queue_number, &seqs, sources)?
                    .into_iter()
                    .filter(|entry| entry.at_ms.is_some_and(|at_ms| at_ms <= now_ms))
                    .map(|entry| entry.seq)
                    .collect();
                if expired.is_empty() {
                    break;
                }
                self.queues.remove_unread_expired(&key, queue_number, &expired);
                removed_count += expired.len();
                if removed_count >= MAX_SCAN_ENTRIES {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Reads the expiry times of entries from their chunks. Skips entries that cannot be decoded.
    fn expiries(
        &self,
        queue_number: u64,
        seqs: &[u64],
        sources: PageSources,
    ) -> Result<Vec<Expiry>, StorageError> {
        let page = PageRequest { queue_number, seqs, sources, max_bytes: usize::MAX };
        let mut damage = Vec::new();
        let found = entries(&*self.database, &page, &mut damage)?;
        damage.iter().for_each(|description| self.damage.report(description));
        Ok(found
            .into_iter()
            .map(|(seq, entry)| Expiry { seq, at_ms: entry.expires_at_ms, qos: entry.delivery.qos })
            .collect())
    }

    /// Writes all changed queues. Returns whether anything was written.
    fn write_queues(&self, kind: CheckpointKind) -> Result<bool, StorageError> {
        let mut result = Ok(());
        let mut has_written = false;
        let mut changes = WriteBatch::default();
        let mut written = Vec::new();
        let mut dirty = self.queues.take_dirty().into_iter().peekable();
        while let Some(key) = dirty.next() {
            self.add_queue(key, &mut changes, &mut written);
            if changes.bytes() < BATCH_BYTES && dirty.peek().is_some() {
                continue;
            }
            if result.is_ok() && !changes.is_empty() {
                has_written = true;
                // A new queue in the batch may overwrite the record of a removed queue with the
                // same key. Delete the removed queue first: without its record, nothing would
                // delete its entries after a crash.
                result = self.delete_removed_queues(&written).and_then(|()| {
                    self.saver.commit(std::mem::take(&mut changes), false).map(drop)
                });
            }
            changes = WriteBatch::default();
            let evict = match kind {
                _ if self.queues.is_memory_short() => Evict::All,
                CheckpointKind::Early => Evict::Nothing,
                CheckpointKind::Regular | CheckpointKind::Final => Evict::Older,
            };
            for queue in written.drain(..) {
                self.finish_queue(queue, result.is_ok(), evict);
            }
        }
        result.map(|()| has_written)
    }

    /// Adds a queue's changes to the batch, and the queue to `written`.
    fn add_queue(&self, key: QueueKey, changes: &mut WriteBatch, written: &mut Vec<WrittenQueue>) {
        let log_range = log_range(&self.wal);
        let mut shard = self.queues.shard(&key);
        let QueueShard { queues, pointers, .. } = &mut *shard;
        let Some(queue) = queues.get_mut(&key) else { return };
        if !queue.listing_mut().take_dirty() {
            return;
        }
        let number = queue.meta().number;
        let end_seq = queue.meta().next_seq;
        let (ChunkChanges { chunks, list_changed, deleted, lowest_added }, delta) =
            queue.begin_write(&log_range);
        pointers.lower(&key, queue, lowest_added.unwrap_or(LogOffset::MAX));
        let list = queue.chunks().list();
        // A short list of chunks is part of the queue record. A long one needs its own record.
        let list_record = (list_changed && !has_short_list(list)).then(|| chunk_list_record(list));
        let record = queue_record(queue.meta(), list);
        let losses = queue.has_losses().then(|| queue.take_losses(&key));
        drop(shard);
        losses.iter().for_each(|losses| self.saver.add_losses(losses));
        self.queues.apply_delta(&key, delta);
        for (first, record) in chunks {
            changes.put(Space::Entries, chunk_key(number, first), record);
        }
        for chunk in &deleted {
            changes.delete(Space::Entries, chunk_key(number, chunk.first));
        }
        if let Some(record) = list_record {
            changes.put(Space::Entries, chunk_list_key(number), record);
        }
        changes.put(Space::Queues, key_bytes(&key), record);
        written.push(WrittenQueue { key, number, end_seq, deleted });
    }

    fn finish_queue(&self, written: WrittenQueue, stored: bool, evict: Evict) {
        let WrittenQueue { key, number, end_seq, deleted } = written;
        self.queues.update(&key, number, |queue: &mut Queue| {
            let delta = queue.finish_write(stored.then_some(end_seq), deleted, evict);
            (delta, queue.has_changes())
        });
    }

    /// Deletes the entries and the records of removed queues. Queues in `uncommitted` are left for
    /// the next call, because a batch that is about to be committed would write them again.
    fn delete_removed_queues(&self, uncommitted: &[WrittenQueue]) -> Result<(), StorageError> {
        let removed = self.queues.take_removed();
        if removed.is_empty() {
            return Ok(());
        }
        self.queues.take_final_losses().iter().for_each(|losses| self.saver.add_losses(losses));
        let uncommitted: AHashSet<u64> = uncommitted.iter().map(|queue| queue.number).collect();
        let (later, removed): (Vec<_>, Vec<_>) =
            removed.into_iter().partition(|(_, number)| uncommitted.contains(number));
        self.queues.put_back_removed(later);
        let deleted = removed.iter().try_for_each(|(key, number)| self.delete_queue(key, *number));
        if deleted.is_err() {
            self.queues.put_back_removed(removed);
        }
        deleted
    }

    fn delete_queue(&self, key: &QueueKey, number: u64) -> Result<(), StorageError> {
        let mut changes = WriteBatch::default();
        let to = chunk_key(number + 1, 0);
        self.database.scan(Space::Entries, &chunk_key(number, 0), &to, &mut |entry, _| {
            changes.delete(Space::Entries, entry.to_vec());
            Ok(true)
        })?;
        // Startup fails if a queue record remains without its list of chunks. So delete the record
        // too, unless it already belongs to a new queue with the same key. If the new queue was
        // opened too late for this checkpoint, recovery opens it again from the log.
        if stored_queue(&*self.database, key, number)?.is_some() {
            changes.delete(Space::Queues, key_bytes(key));
        }
        self.database.commit(changes)
    }
}
