//! The thread that makes the dispatcher's progress durable.
//!
//! It writes the dispatcher's commit and state to the state topic, and copies new rows from the log
//! to the table topics. Here, one round of both steps is called a checkpoint. The thread also
//! deletes log records that no node needs.
//!
//! Every node writes its own commits, but only one node, the *table writer*, copies rows and
//! deletes records.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use sluice_storage::cluster::Members;
use sluice_storage::{LogOffset, Peers, Row, RunId, StorageError, stored_value};
use sluice_telemetry::fail_point;
use tokio::time::Instant;

use super::admin::TopicAdmin;
use super::blocking_writer::{BlockingWriter, OutgoingRecord};
use super::consumer_queue::ConsumerQueue;
use super::duties::{Duties, Duty};
use super::format::{Commit, RecordHeader, RecordKind, encode_state, encode_value};
use super::health::KafkaHealth;
use super::tables::KafkaTableStore;
use super::{FIRST_OFFSET, KafkaSettings, position};

/// A dispatcher state above this size is expensive to encode, so it is committed at most once per
/// `LARGE_STATE_INTERVAL`.
const LARGE_STATE_BYTES: usize = 4096;
const LARGE_STATE_INTERVAL: Duration = Duration::from_millis(200);
/// Limits on one write to the table topics, so that it completes within the producer's timeout.
/// They apply separately to each of the two queues in `UnwrittenRows`.
const ROWS_PER_WRITE: usize = 4096;
const BYTES_PER_WRITE: usize = 16 << 20;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a new table writer checks whether it has caught up with the log.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The work that other threads have requested from the checkpointer thread.
#[derive(Default)]
pub(super) struct CheckpointRequests {
    /// The next commit to write.
    commit: Option<Commit>,
    /// The size of the dispatcher's state when it was last encoded.
    state_bytes: usize,
    state_encoded_at: Option<Instant>,
    /// The thread has something to do.
    is_woken: bool,
}

pub(super) struct KafkaCheckpointer {
    pub(super) settings: Arc<KafkaSettings>,
    pub(super) admin: TopicAdmin,
    pub(super) log_topic: String,
    pub(super) state_topic: String,
    /// The ID of this run of the process.
    pub(super) run: RunId,
    pub(super) queue: Arc<ConsumerQueue>,
    pub(super) tables: Arc<KafkaTableStore>,
    pub(super) health: Arc<KafkaHealth>,
    pub(super) peers: Arc<Peers>,
    pub(super) duties: Arc<Duties>,
    pub(super) pending: Mutex<CheckpointRequests>,
    pub(super) wakeup: Condvar,
}

/// State that only the checkpointer thread uses.
struct CheckpointerState {
    commit_writer: BlockingWriter,
    /// `None` unless this node is the table writer.
    row_writer: Option<BlockingWriter>,
    /// The newest durable commit.
    committed: Commit,
    /// Whether `committed` is still the *start commit*: the commit that this node resumed from at
    /// startup.
    is_start_commit: bool,
    /// Positions below which no node needs the log, each with the time at which this became true.
    unneeded_below: VecDeque<(Instant, LogOffset)>,
    last_maintenance: Instant,
    /// The cluster members at the last maintenance, to detect nodes that have left since. Also
    /// contains the former members whose commits could not be deleted.
    previous_members: BTreeSet<String>,
    /// The last error, kept so that it is not logged repeatedly.
    last_error: Option<String>,
}

impl KafkaCheckpointer {
    /// Requests a commit: the dispatcher has processed everything below `position`. The request is
    /// ignored if the dispatcher's state is large and was encoded recently.
    pub(super) fn commit(
        &self,
        position: LogOffset,
        members: &Members,
        encode_state: &mut dyn FnMut() -> Vec<u8>,
    ) {
        {
            let pending = self.pending.lock();
            let is_recent =
                pending.state_encoded_at.is_some_and(|time| time.elapsed() < LARGE_STATE_INTERVAL);
            if pending.state_bytes > LARGE_STATE_BYTES && is_recent {
                return;
            }
        }
        let state = encode_state();
        let mut pending = self.pending.lock();
        pending.state_bytes = state.len();
        pending.state_encoded_at = Some(Instant::now());
        // `write_commit` fills in `tables_written_below`.
        pending.commit = Some(Commit {
            position,
            tables_written_below: LogOffset::ZERO,
            members: members.clone(),
            state,
        });
        pending.is_woken = true;
        drop(pending);
        self.wakeup.notify_one();
    }

    pub(super) fn wake(&self) {
        self.pending.lock().is_woken = true;
        self.wakeup.notify_one();
    }

    /// Runs until `stopped` returns true. If `should_flush` also returns true, writes the last
    /// commit and the rows that are ready before returning.
    pub(super) fn run(
        &self,
        committed: Commit,
        stopped: &dyn Fn() -> bool,
        should_flush: &dyn Fn() -> bool,
    ) {
        let mut state = CheckpointerState {
            commit_writer: BlockingWriter::new(
                self.settings.state_producer(),
                Arc::clone(&self.health),
            ),
            row_writer: None,
            committed,
            is_start_commit: true,
            unneeded_below: VecDeque::new(),
            last_maintenance: Instant::now(),
            previous_members: BTreeSet::new(),
            last_error: None,
        };
        while !stopped() {
            self.checkpoint(&mut state, stopped);
            self.maintain(&mut state, stopped);
            let mut pending = self.pending.lock();
            if !pending.is_woken {
                self.wakeup.wait_for(&mut pending, MAINTENANCE_INTERVAL);
            }
            pending.is_woken = false;
            drop(pending);
            if !stopped() {
                // Coalesce several commits into one write.
                std::thread::sleep(self.settings.commit_interval);
            }
        }
        if should_flush() {
            let deadline = Instant::now() + self.settings.config.command_timeout;
            let is_timed_out = || Instant::now() > deadline;
            self.checkpoint(&mut state, &is_timed_out);
            // A checkpoint writes its commit first and the rows second. Commit again to record that
            // these rows are in their topics, so that the next start need not read them from the
            // log.
            let commit = state.committed.clone();
            self.pending.lock().commit.get_or_insert(commit);
            self.checkpoint(&mut state, &is_timed_out);
        }
    }

    /// Writes the pending commit, and then the rows that are ready. After an error, it schedules
    /// another attempt.
    fn checkpoint(&self, state: &mut CheckpointerState, cancelled: &dyn Fn() -> bool) {
        let commit = self.pending.lock().commit.take();
        let mut written = match commit {
            Some(commit) => self.write_commit(state, commit, cancelled),
            None => Ok(()),
        };
        self.duties.record(Duty::WriteCommits, &written);
        if written.is_ok() {
            written = self.write_rows(state, cancelled);
            self.duties.record(Duty::WriteTables, &written);
        }
        let Err(error) = written else {
            state.last_error = None;
            return;
        };
        let text = error.to_string();
        if state.last_error.as_ref() != Some(&text) && !cancelled() {
            tracing::warn!(%error, "cannot write a checkpoint to Kafka; will retry");
            state.last_error = Some(text);
        }
        self.pending.lock().is_woken = true;
    }

    fn write_commit(
        &self,
        state: &mut CheckpointerState,
        mut commit: Commit,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        commit.tables_written_below = self.tables_written_below();
        if self.peers.is_fenced() {
            // The other nodes have declared this one failed.
            return Ok(());
        }
        let written = state.commit_writer.write(&[self.commit_record(&commit)], cancelled);
        if written.is_err() {
            // Retry this commit, unless a newer one has been requested in the meantime.
            self.pending.lock().commit.get_or_insert(commit);
            return written;
        }
        fail_point::hit("commit.written");
        *self.tables.committed.lock() = commit.position;
        self.peers.record_commit(commit.position, commit.tables_written_below);
        state.committed = commit;
        state.is_start_commit = false;
        Ok(())
    }

    fn commit_record(&self, commit: &Commit) -> OutgoingRecord {
        OutgoingRecord {
            topic: self.state_topic.clone(),
            partition: 0,
            key: commit_key(&self.settings, &self.settings.node),
            payload: Some(encode_state(commit)),
            header: RecordHeader {
                kind: RecordKind::State,
                writer: self.run,
                number: commit.position.get(),
            },
        }
    }

    /// Writes the start commit again, until this node has a newer one. The table writer deletes
    /// the commits of nodes that have left, and may have done so just as this node rejoined. A
    /// starting node would then skip messages that this node has not stored in their queues yet.
    fn renew_start_commit(&self, state: &mut CheckpointerState, cancelled: &dyn Fn() -> bool) {
        // If an earlier run of this node has stored a newer commit, do not overwrite it.
        let earlier_run_was_ahead = self.peers.earlier_run_commit() > state.committed.position;
        if !state.is_start_commit || earlier_run_was_ahead || self.peers.is_fenced() {
            return;
        }
        let record = self.commit_record(&state.committed);
        if let Err(error) = state.commit_writer.write(&[record], cancelled) {
            tracing::debug!(%error, "cannot write the start commit again; will retry");
        }
    }

    /// The position below which all rows are in their table topics.
    fn tables_written_below(&self) -> LogOffset {
        // Get this position first: any row that is added to `unwritten` later is at or above it.
        let read_to = self.queue.read_to();
        let unwritten = self.tables.unwritten.lock();
        let first = |rows: &VecDeque<(LogOffset, Row)>| {
            rows.front().map_or(LogOffset::MAX, |(position, _)| *position)
        };
        first(&unwritten.immediate).min(first(&unwritten.after_commit)).min(read_to)
    }

    fn write_rows(
        &self,
        state: &mut CheckpointerState,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        let tables = &self.tables;
        if !tables.is_loaded() {
            return Ok(());
        }
        if !self.become_table_writer(state, cancelled)? {
            state.row_writer = None;
            // Another node is the table writer, so discard the rows that it has already written.
            let members = self.peers.members();
            let writer = members.table_writer().and_then(|node| members.get(node));
            tables.discard_written_below(
                writer.map_or(LogOffset::ZERO, |writer| writer.tables_written_below),
            );
            return Ok(());
        }
        let Some(row_writer) = &mut state.row_writer else { return Ok(()) };
        // Another node may have to start from an older commit. That node needs the subscriptions
        // and retained messages as they were at that commit, so write their rows (`after_commit`)
        // only up to the oldest commit.
        let members = self.peers.members();
        let oldest_other = members.min_commit_except(self.peers.node()).unwrap_or(LogOffset::MAX);
        let oldest_commit = state.committed.position.min(oldest_other);
        // Leave rows that arrive from now on to the next checkpoint. While clients keep connecting,
        // this loop would otherwise never end, and this node would write no more commits.
        let immediate_end = tables
            .unwritten
            .lock()
            .immediate
            .back()
            .map_or(LogOffset::ZERO, |(offset, _)| offset.next());
        loop {
            let _writing = tables.write_lock.lock();
            let unwritten = tables.unwritten.lock();
            let immediate = next_rows(&unwritten.immediate, immediate_end);
            let after_commit = next_rows(&unwritten.after_commit, oldest_commit);
            drop(unwritten);
            if immediate.is_empty() && after_commit.is_empty() {
                return Ok(());
            }
            let rows = immediate.iter().chain(&after_commit);
            let records: Vec<OutgoingRecord> =
                rows.map(|(position, row)| self.table_record(*position, row)).collect();
            row_writer.write(&records, cancelled)?;
            let mut unwritten = tables.unwritten.lock();
            unwritten.immediate.drain(..immediate.len());
            unwritten.after_commit.drain(..after_commit.len());
        }
    }

    /// The record of a row in its table's topic.
    fn table_record(&self, position: LogOffset, row: &Row) -> OutgoingRecord {
        let (topic, partitions) = self.tables.topic_of(row.table);
        OutgoingRecord {
            topic,
            // A key must always map to the same partition, so do not rely on librdkafka's
            // partitioner, which operators can configure.
            partition: crc32c::crc32c(&row.key) % partitions.max(1),
            key: row.key.clone(),
            payload: table_payload(row),
            header: RecordHeader {
                kind: RecordKind::TableRow,
                writer: self.run,
                number: position.get(),
            },
        }
    }

    /// Prepares this node to write the table topics. Returns `false` if it is not the table writer.
    ///
    /// The node's view of the cluster may be outdated, for example after the process was suspended.
    /// So it first fences all earlier writers, then catches up with the log, and checks that it is
    /// still the table writer. Any later writer fences this node in turn.
    fn become_table_writer(
        &self,
        state: &mut CheckpointerState,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<bool, StorageError> {
        let is_table_writer = || self.peers.is_table_writer() && !self.peers.is_fenced();
        if !is_table_writer() {
            return Ok(false);
        }
        let row_writer = state.row_writer.get_or_insert_with(|| {
            BlockingWriter::new(self.settings.row_producer(), Arc::clone(&self.health))
        });
        if !row_writer.fence_others()? {
            // An earlier call has already fenced the others and caught up with the log.
            return Ok(true);
        }
        let should_stop = || cancelled() || self.queue.is_closed();
        let is_up_to_date = self
            .admin
            .watermarks(&self.log_topic)
            .map(|(_, end)| self.wait_until_read(position(end).offset, &should_stop));
        if !matches!(is_up_to_date, Ok(true)) {
            // The next call fences and reads again.
            state.row_writer = None;
        }
        is_up_to_date.map(|is_up_to_date| is_up_to_date && is_table_writer())
    }

    /// Waits until the log has been read up to `end`. Returns `false` if `should_stop` returns true
    /// first.
    fn wait_until_read(&self, end: LogOffset, should_stop: &dyn Fn() -> bool) -> bool {
        while self.queue.read_to() < end {
            if should_stop() {
                return false;
            }
            std::thread::sleep(CATCH_UP_POLL_INTERVAL);
        }
        true
    }

    /// Renews the start commit, deletes old data and checks Kafka's health, at most once per
    /// `MAINTENANCE_INTERVAL`.
    fn maintain(&self, state: &mut CheckpointerState, cancelled: &dyn Fn() -> bool) {
        if state.last_maintenance.elapsed() < MAINTENANCE_INTERVAL {
            return;
        }
        state.last_maintenance = Instant::now();
        self.renew_start_commit(state, cancelled);
        self.delete_old_commits(state, cancelled);
        // Without traffic, nothing else would notice that Kafka is available again.
        if self.health.has_problem() && self.admin.ping(&self.log_topic, PING_TIMEOUT) {
            self.health.clear_problem();
        }
        self.delete_old_log_records(state);
    }

    /// Deletes the commits of nodes that have left, once other nodes have taken over their work.
    /// Otherwise, the state topic would keep a commit for every node that was ever a member.
    fn delete_old_commits(&self, state: &mut CheckpointerState, cancelled: &dyn Fn() -> bool) {
        let members = self.peers.members();
        let current: BTreeSet<String> = members.names().map(str::to_owned).collect();
        let mut to_retry = Vec::new();
        if self.peers.is_table_writer() {
            for node in state.previous_members.difference(&current) {
                let record = OutgoingRecord {
                    topic: self.state_topic.clone(),
                    partition: 0,
                    key: commit_key(&self.settings, node),
                    payload: None,
                    header: RecordHeader { kind: RecordKind::State, writer: self.run, number: 0 },
                };
                let deadline = Instant::now() + self.settings.config.command_timeout;
                let should_stop = || cancelled() || Instant::now() > deadline;
                let deleted = state.commit_writer.write(&[record], &should_stop);
                if let Err(error) = deleted {
                    tracing::debug!(node, %error, "cannot delete an old commit; will retry");
                    to_retry.push(node.clone());
                }
            }
        }
        state.previous_members = current;
        state.previous_members.extend(to_retry);
    }

    /// Deletes the log records that no node has needed for the configured time.
    fn delete_old_log_records(&self, state: &mut CheckpointerState) {
        let mut unneeded_below = state.committed.position.min(state.committed.tables_written_below);
        if let Some(needed) = self.peers.members().min_commit_except(self.peers.node()) {
            unneeded_below = unneeded_below.min(needed);
        }
        // A node may have joined with an older start commit since these positions were recorded.
        for (_, position) in &mut state.unneeded_below {
            *position = unneeded_below.min(*position);
        }
        if state.unneeded_below.back().is_none_or(|(_, newest)| *newest < unneeded_below) {
            state.unneeded_below.push_back((Instant::now(), unneeded_below));
        }
        let mut delete_below = None;
        while let Some((since, position)) = state.unneeded_below.front()
            && since.elapsed() >= self.settings.log_retention
        {
            delete_below = Some(*position);
            state.unneeded_below.pop_front();
        }
        let Some(position) = delete_below else { return };
        let deleted = if position > FIRST_OFFSET && self.peers.is_table_writer() {
            self.admin.delete_records_below(&self.log_topic, position - FIRST_OFFSET)
        } else {
            Ok(())
        };
        self.duties.record(Duty::DeleteRecords, &deleted);
        if let Err(error) = deleted {
            tracing::info!(topic = self.log_topic, %error, "cannot delete old records; will retry");
        }
    }
}

/// The payload of a row's record in its table's topic. `None` is a tombstone.
fn table_payload(row: &Row) -> Option<Vec<u8>> {
    stored_value(row).map(|value| encode_value(value))
}

/// The rows for the next write: the oldest ones whose positions are less than `end_offset`.
fn next_rows(rows: &VecDeque<(LogOffset, Row)>, end_offset: LogOffset) -> Vec<(LogOffset, Row)> {
    let mut next = Vec::new();
    let mut bytes = 0;
    for (position, row) in rows.iter().take(ROWS_PER_WRITE) {
        if *position >= end_offset || bytes >= BYTES_PER_WRITE {
            break;
        }
        bytes += row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
        next.push((*position, row.clone()));
    }
    next
}

/// The key of a node's commit in the state topic.
fn commit_key(settings: &KafkaSettings, node: &str) -> Bytes {
    format!("{}{node}", commit_key_prefix(settings)).into()
}

/// The `0` in the prefix is the log's partition.
pub(super) fn commit_key_prefix(settings: &KafkaSettings) -> String {
    format!("commit/{}/{}/0/", settings.consumer_name, settings.config.topics.log.name)
}

#[cfg(test)]
mod tests {
    use sluice_storage::{MessageRef, Table, retained_row_with_publisher};
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    /// How many of 5000 rows with values of this size go into the first write.
    fn rows_in_write(value_bytes: usize, end_offset: LogOffset) -> usize {
        let value = Some(Bytes::from(vec![0_u8; value_bytes]));
        let row = Row { table: Table::Retained, key: Bytes::from("key"), value };
        let rows: VecDeque<_> =
            (0..5000).map(|position| (LogOffset::new(position), row.clone())).collect();
        let next = next_rows(&rows, end_offset);
        assert!(next.iter().map(|(position, _)| position.get()).eq(0..next.len() as u64));
        next.len()
    }

    /// RET-3.
    #[test]
    fn an_empty_retained_message_is_written_as_a_tombstone() {
        let row = |text: &str| {
            retained_row_with_publisher(&MessageRef::new(batch_of("p", &[text], None), 0))
        };
        assert_eq!(table_payload(&row("")), None);
        assert!(table_payload(&row("online")).is_some());
    }

    /// INV-5.
    #[test]
    fn a_table_write_is_limited_by_row_count_position_and_size() {
        assert_eq!(rows_in_write(100, LogOffset::MAX), ROWS_PER_WRITE);
        assert_eq!(rows_in_write(100, LogOffset::new(7)), 7);
        assert_eq!(rows_in_write(1 << 20, LogOffset::MAX), 16);
        assert_eq!(rows_in_write(20 << 20, LogOffset::MAX), 1);
    }
}
