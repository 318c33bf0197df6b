//! Opens the Kafka part of the cluster engine, which stores the log and the tables.
//!
//! This creates missing topics, reads the commits in the state topic, joins the cluster, reads the
//! log to recover rows that are not in the table topics yet, and starts the threads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rdkafka::topic_partition_list::Offset;
use sluice_storage::cluster::{Members, MembershipRecord};
use sluice_storage::{
    AddressedCopy, DataFormat, DecisionKey, LogIncarnation, LogItem, LogOffset, Peers, Position,
    RunId, StorageError, Table,
};
use sluice_telemetry::clock::wall_ms;
use sluice_telemetry::task::ExitOnPanic;
use tokio::time::Instant;

use super::admin::{TopicAdmin, await_broker};
use super::blocking_writer::{BlockingWriter, OutgoingRecord};
use super::checkpointer::{KafkaCheckpointer, commit_key_prefix};
use super::consumer_queue::ConsumerQueue;
use super::format::{
    Commit, FORMAT_KEY, PINNED_KEY, PinnedProperties, RecordHeader, RecordKind, decode_messages,
    decode_rows, decode_state, encode_state, retained_rows,
};
use super::health::KafkaHealth;
use super::heartbeat::{Heartbeat, announce};
use super::log::KafkaLog;
use super::reader::{LogReader, is_will, kafka_offset};
use super::scan::{StoredRecord, open_consumer, scan_topic};
use super::tables::KafkaTableStore;
use super::topic_spec::required_topics;
use super::writer::LogWriter;
use super::{FIRST_OFFSET, Kafka, KafkaSettings, RUNNING, STOPPED, STOPPING, position};

/// The delay between attempts to read back a record that is not visible yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The contents of the state topic.
#[derive(Default)]
struct StateTopicContents {
    pinned: Option<PinnedProperties>,
    /// The commit of each node.
    commits: BTreeMap<String, Commit>,
    /// The newest version of the data format that any node has recorded.
    format: Option<DataFormat>,
}

impl StateTopicContents {
    fn apply(
        &mut self,
        commit_prefix: &str,
        key: &str,
        payload: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        if let Some(node) = key.strip_prefix(commit_prefix) {
            match payload {
                Some(payload) => {
                    self.commits.insert(node.into(), decode_state(payload)?);
                }
                None => {
                    self.commits.remove(node);
                }
            }
        } else if key.starts_with(PINNED_KEY) && self.pinned.is_none() {
            // If several nodes have started at the same time, the first record wins.
            self.pinned = payload.map(decode_state).transpose()?;
        } else if key.starts_with(FORMAT_KEY)
            && let Some(payload) = payload
        {
            let text: String = decode_state(payload)?;
            let format = DataFormat::decode(&text, "the state topic")?;
            if self.format.as_ref().is_none_or(|newest| newest.number < format.number) {
                self.format = Some(format);
            }
        }
        Ok(())
    }

    /// The commit from which this node starts: the oldest among the commits of all cluster members,
    /// because all nodes have processed everything below it. A new cluster starts at position 1.
    fn start_commit(&self) -> Commit {
        let newest = self.commits.values().max_by_key(|commit| commit.position);
        let Some(newest) = newest else {
            return Commit {
                position: FIRST_OFFSET,
                tables_written_below: FIRST_OFFSET,
                ..Commit::default()
            };
        };
        let is_member = |(node, _): &(&String, &Commit)| newest.members.contains(node);
        let members = self.commits.iter().filter(is_member).map(|(_, commit)| commit);
        let oldest = members.min_by_key(|commit| commit.position).unwrap_or(newest);
        // All nodes share the table topics, so use the highest `tables_written_below` that any node
        // has committed.
        let written_below = self.commits.values().map(|commit| commit.tables_written_below).max();
        Commit { tables_written_below: written_below.unwrap_or(FIRST_OFFSET), ..oldest.clone() }
    }
}

/// The key of the [`PinnedProperties`] that this run writes at the cluster's first start. Each run
/// uses its own key, because compaction keeps only the last record per key. With a shared key,
/// nodes that start later could read an incarnation that differs from the one that the running
/// nodes use. Queues detect duplicates by the log's incarnation and the position, so they would
/// then accept the same messages twice.
fn pinned_key(run: RunId) -> String {
    format!("{PINNED_KEY}/{:016x}", run.get())
}

/// The state that the steps of startup share.
struct KafkaStartup {
    settings: Arc<KafkaSettings>,
    health: Arc<KafkaHealth>,
    admin: TopicAdmin,
    /// The number of partitions of each topic.
    partitions: BTreeMap<String, u32>,
    /// A random number that identifies this run of the program.
    run: RunId,
    log_topic: String,
    state_topic: String,
    /// Writes state and membership records during startup, and heartbeats afterwards.
    writer: Arc<Mutex<BlockingWriter>>,
    phase: Arc<AtomicU8>,
}

pub(super) fn open(settings: KafkaSettings) -> Result<Kafka, StorageError> {
    let settings = Arc::new(settings);
    let health = Arc::<KafkaHealth>::default();
    await_broker(&settings, &health)?;
    let admin = TopicAdmin::new(&settings, Arc::clone(&health))?;
    let topics = &settings.config.topics;
    let partitions = admin.ensure_topics(&settings, &required_topics(&settings))?;
    let writer = BlockingWriter::new(settings.state_producer(), Arc::clone(&health));
    let phase = Arc::new(AtomicU8::new(RUNNING));
    let startup = KafkaStartup {
        log_topic: settings.topic_name(&topics.log),
        state_topic: settings.topic_name(&topics.state),
        settings: Arc::clone(&settings),
        health,
        admin,
        partitions,
        run: RunId::new(random()),
        writer: Arc::new(Mutex::new(writer)),
        phase: Arc::clone(&phase),
    };
    // If startup fails, stop the heartbeat thread.
    startup.open().inspect_err(|_| phase.store(STOPPED, Ordering::Release))
}

/// Returns a random number. `RandomState` gets its keys from the operating system.
fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    let mut hasher = std::collections::hash_map::RandomState::new().build_hasher();
    hasher.write_u64(wall_ms());
    hasher.finish()
}

/// Starts a timer. The returned function tells whether it has expired.
fn start_timer(timeout: Duration) -> impl Fn() -> bool {
    let deadline = Instant::now() + timeout;
    move || Instant::now() > deadline
}

/// A summary of the part of the log that follows this node's start commit (see
/// `StateTopicContents::start_commit`).
struct LogTail {
    /// The end of the log when it was read.
    end: LogOffset,
    /// The routing decisions that were already made, such as which member of a shared group gets a
    /// message. When the dispatcher routes these messages again, it must not decide differently.
    decided: Vec<(Position, DecisionKey)>,
    /// The cluster members at the end.
    members: Members,
}

impl KafkaStartup {
    fn open(self) -> Result<Kafka, StorageError> {
        let stored = self.read_state()?;
        if let Some(format) = &stored.format {
            format.check("the data in Kafka and Redis")?;
        }
        let committed = stored.start_commit();
        let own_commit_position = stored
            .commits
            .get(&self.settings.node)
            .map_or(LogOffset::ZERO, |commit| commit.position);
        let pinned = self.store_or_check_pinned(stored.pinned)?;
        self.record_format(stored.format.as_ref())?;
        let end = self.check_log(&committed)?;
        let timeout_ms = self.settings.failure_timeout.as_millis() as u64;
        let node = &self.settings.node;
        let members = committed.members.clone();
        let peers = Arc::new(Peers::new(node, self.run, members, own_commit_position, timeout_ms));
        peers.record_commit(committed.position, committed.tables_written_below);
        // This node is new, or its commit is left over from an earlier membership.
        if own_commit_position < committed.position {
            self.write_start_commit(&committed)?;
        }
        self.join(&committed)?;
        // Send heartbeats from here on: the rest of startup may take longer than the failure
        // timeout.
        let heartbeat = Arc::new(Heartbeat {
            settings: Arc::clone(&self.settings),
            log_topic: self.log_topic.clone(),
            writer: Arc::clone(&self.writer),
            peers: Arc::clone(&peers),
        });
        let heartbeat_thread = spawn_thread("kafka heartbeat", {
            let heartbeat = Arc::clone(&heartbeat);
            let phase = Arc::clone(&self.phase);
            move || heartbeat.run(&|| is_stopped(&phase))
        })?;
        let writer = Arc::new(LogWriter::new(
            self.settings.log_producer(),
            self.log_topic.clone(),
            self.run,
            self.settings.max_record_bytes,
            Arc::clone(&self.health),
        )?);
        let tables = Arc::new(KafkaTableStore::new(
            Arc::clone(&self.settings),
            self.partitions.clone(),
            Arc::clone(&self.health),
            Arc::clone(&writer),
            committed.position,
        ));
        let tail = self.read_tail(&tables, &committed, end)?;
        peers.set_members(tail.members.clone());

        let queue =
            Arc::new(ConsumerQueue::new(committed.position, Arc::clone(&peers.backpressure)));
        let consumer_config = self.settings.consumer(&self.settings.config.topics.log);
        let from = kafka_offset(committed.position);
        let reader = LogReader {
            consumer: open_consumer(&consumer_config, &self.health, &self.log_topic, 1, from)?,
            topic: self.log_topic.clone(),
            queue: Arc::clone(&queue),
            writer: Arc::clone(&writer),
            tables: Arc::clone(&tables),
            health: Arc::clone(&self.health),
            applied_at_start: tail.end,
            peers: Arc::clone(&peers),
            members: Mutex::new(committed.members.clone()),
            returned: Arc::default(),
        };
        let checkpointer = Arc::new(KafkaCheckpointer {
            settings: Arc::clone(&self.settings),
            admin: self.admin,
            log_topic: self.log_topic,
            state_topic: self.state_topic,
            run: self.run,
            queue: Arc::clone(&queue),
            tables: Arc::clone(&tables),
            health: Arc::clone(&self.health),
            peers: Arc::clone(&peers),
            duties: Arc::default(),
            pending: Mutex::default(),
            wakeup: Condvar::new(),
        });
        let log = Arc::new(KafkaLog {
            max_packet_bytes: self.settings.max_packet_bytes,
            incarnation: pinned.incarnation,
            writer,
            queue,
            checkpointer,
            tables,
            health: self.health,
            committed: committed.clone(),
            decided: tail.decided,
            end_at_start: tail.end,
            has_consumer: AtomicBool::new(false),
            returned: Arc::clone(&reader.returned),
        });
        let kafka = Kafka {
            log,
            phase: self.phase,
            threads: Mutex::new(vec![heartbeat_thread]),
            settings: self.settings,
            peers,
            heartbeat,
        };
        start_threads(&kafka, reader, committed)?;
        Ok(kafka)
    }

    fn read_state(&self) -> Result<StateTopicContents, StorageError> {
        let mut stored = StateTopicContents::default();
        let commit_prefix = commit_key_prefix(&self.settings);
        let config = self.settings.consumer(&self.settings.config.topics.state);
        let partitions = self.partitions.get(&self.state_topic).copied().unwrap_or(1);
        let timeout = self.settings.config.command_timeout;
        let mut visit = |record: StoredRecord<'_>| {
            if record.header.kind != RecordKind::State {
                return Ok(());
            }
            stored.apply(&commit_prefix, &String::from_utf8_lossy(record.key), record.payload)
        };
        let topic = &self.state_topic;
        let from = Offset::Beginning;
        scan_topic(&config, &self.health, topic, partitions, from, timeout, &mut visit)?;
        Ok(stored)
    }

    /// At the cluster's first start, chooses the log's incarnation and stores it with the partition
    /// count of each topic. At later starts, checks that these counts have not changed
    /// (docs/decisions/005).
    fn store_or_check_pinned(
        &self,
        pinned: Option<PinnedProperties>,
    ) -> Result<PinnedProperties, StorageError> {
        if let Some(pinned) = pinned {
            for (topic, expected) in &pinned.partitions {
                let found = self.partitions.get(topic).copied().unwrap_or(0);
                if found != *expected {
                    return Err(StorageError::Damaged(format!(
                        "topic {topic} had {expected} partitions at the first start and has \
                         {found} now, so stored keys would not be found: restore the topic with \
                         {expected} partitions, or set a new queue.kafka.kafka-prefix to start \
                         with empty topics"
                    )));
                }
            }
            return Ok(pinned);
        }
        let topics = Table::ALL
            .iter()
            .map(|table| self.settings.topic_name(self.settings.table_topic(*table)))
            .chain([self.log_topic.clone(), self.state_topic.clone()]);
        let partitions = topics
            .filter_map(|topic| {
                let partitions = *self.partitions.get(&topic)?;
                Some((topic, partitions))
            })
            .collect();
        // Setting the lowest bit ensures that the incarnation is not 0.
        let pinned =
            PinnedProperties { incarnation: LogIncarnation::new(random() | 1), partitions };
        self.write_state(pinned_key(self.run), encode_state(&pinned))?;
        // Another node may have written its record first. A record that was just written can take a
        // moment to become readable.
        let is_timed_out = start_timer(self.settings.config.command_timeout);
        loop {
            if let Some(pinned) = self.read_state()?.pinned {
                return Ok(pinned);
            }
            if is_timed_out() {
                let text = "the cluster's initial state record is not readable yet";
                return Err(StorageError::Unavailable(text.into()));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Records the current data format, so that releases that cannot read it refuse to start. Each
    /// format has its own key, so that an older node that starts at the same time does not replace
    /// the record.
    fn record_format(&self, newest: Option<&DataFormat>) -> Result<(), StorageError> {
        let current = DataFormat::current();
        if newest.is_some_and(|newest| newest.number >= current.number) {
            return Ok(());
        }
        let key = format!("{FORMAT_KEY}/{}", current.number);
        self.write_state(key, encode_state(&current.encode()))
    }

    fn write_state(&self, key: String, payload: Vec<u8>) -> Result<(), StorageError> {
        let record = OutgoingRecord {
            topic: self.state_topic.clone(),
            partition: 0,
            key: key.into(),
            payload: Some(payload),
            header: RecordHeader { kind: RecordKind::State, writer: self.run, number: 0 },
        };
        let is_timed_out = start_timer(self.settings.config.command_timeout);
        self.writer.lock().write(&[record], &is_timed_out)
    }

    /// Checks that the log still contains everything after the commit, and the rows that are not in
    /// the table topics yet. Returns the end of the log.
    fn check_log(&self, committed: &Commit) -> Result<LogOffset, StorageError> {
        let (low, high) = self.admin.watermarks(&self.log_topic)?;
        let low = position(low).offset;
        let end = position(high).offset;
        let needed_from = committed.position.min(committed.tables_written_below);
        let needed_to = committed.position.max(committed.tables_written_below);
        if low <= needed_from && needed_to <= end {
            return Ok(end);
        }
        Err(StorageError::Damaged(format!(
            "topic {} contains positions {low} to {end}, but {needed_from} to {needed_to} are \
             needed: the topic was recreated, or another program has deleted records",
            self.log_topic,
        )))
    }

    /// Announces this node in the log, with the commit from which it starts.
    fn join(&self, committed: &Commit) -> Result<(), StorageError> {
        let record = MembershipRecord::Joined {
            node: self.settings.node.clone(),
            commit: committed.position,
        };
        let is_timed_out = start_timer(self.settings.config.command_timeout);
        announce(&mut self.writer.lock(), &self.log_topic, self.run, &record, &is_timed_out)
    }

    /// Stores the start commit under this node's name. Otherwise, another node that starts
    /// before this node's next commit could skip messages that this node has not stored in their
    /// queues yet.
    ///
    /// This also replaces a commit that is left over from an earlier membership. Once this node has
    /// joined, other nodes would start from that commit, although that part of the log may be gone.
    fn write_start_commit(&self, committed: &Commit) -> Result<(), StorageError> {
        let key = format!("{}{}", commit_key_prefix(&self.settings), self.settings.node);
        self.write_state(key, encode_state(committed))
    }

    /// Reads the log from the commit's `position` or `tables_written_below`, whichever is lower.
    /// Passes the rows that are not in the table topics yet to `tables`.
    fn read_tail(
        &self,
        tables: &KafkaTableStore,
        committed: &Commit,
        end: LogOffset,
    ) -> Result<LogTail, StorageError> {
        let members = committed.members.clone();
        let mut tail = LogTail { end, decided: Vec::new(), members };
        let mut visit = |record: StoredRecord<'_>| {
            let position = position(record.offset);
            let kind = record.header.kind;
            let payload = record.payload.unwrap_or_default();
            tail.end = tail.end.max(position.offset.next());
            let is_after_commit = position.offset >= committed.position;
            // The rows at this position may not be in their table topics yet.
            let is_unwritten = position.offset >= committed.tables_written_below;
            // Rows and addressed copies that a node wrote after it was declared failed have no
            // effect. The commit's list of members is accurate only from the last membership change
            // before the commit. All records before that change count as valid, because ignoring a
            // valid one would lose its rows.
            let knows_members =
                is_after_commit || position.offset > committed.members.last_change();
            let is_valid = !knows_members || tail.members.is_active(record.header.writer);
            match kind {
                RecordKind::Membership if is_after_commit => {
                    tail.members.apply(
                        position.offset,
                        record.header.writer,
                        &decode_state(payload)?,
                    );
                }
                RecordKind::Rows if is_valid && is_unwritten => {
                    tables.add_recovered(position.offset, decode_rows(payload)?);
                }
                RecordKind::PublishesWithRetained if is_unwritten => {
                    let item = decode_messages(kind, payload)?;
                    // As in `LogReader::is_void`, a failed node's messages take effect, but its
                    // Wills do not.
                    if is_valid || !is_will(item.batch()) {
                        tables
                            .add_recovered(position.offset, retained_rows(payload, item.batch())?);
                    }
                }
                RecordKind::Addressed | RecordKind::Moved if is_after_commit && is_valid => {
                    if let LogItem::Addressed(addressed) = decode_messages(kind, payload)? {
                        let decisions =
                            addressed.copies().iter().filter_map(AddressedCopy::decision);
                        let new = decisions
                            .filter(|decision| decision.position.offset >= committed.position);
                        tail.decided.extend(new.map(|decision| (position, decision)));
                    }
                }
                RecordKind::Rows
                | RecordKind::Addressed
                | RecordKind::Moved
                | RecordKind::Publishes
                | RecordKind::PublishesWithRetained
                | RecordKind::UnsyncedRows
                | RecordKind::TableRow
                | RecordKind::Membership
                | RecordKind::State => {}
            }
            Ok(())
        };
        let config = self.settings.consumer(&self.settings.config.topics.log);
        let from = kafka_offset(committed.position.min(committed.tables_written_below));
        let timeout = self.settings.config.command_timeout;
        scan_topic(&config, &self.health, &self.log_topic, 1, from, timeout, &mut visit)?;
        Ok(tail)
    }
}

fn start_threads(kafka: &Kafka, reader: LogReader, committed: Commit) -> Result<(), StorageError> {
    let sender = Arc::clone(&kafka.log.writer);
    let writer = Arc::clone(&kafka.log.writer);
    let checkpointer = Arc::clone(&kafka.log.checkpointer);
    let writer_phase = Arc::clone(&kafka.phase);
    let reader_phase = Arc::clone(&kafka.phase);
    let checkpointer_phase = Arc::clone(&kafka.phase);
    let threads = [
        spawn_thread("kafka sender", move || sender.send_requests())?,
        spawn_thread("kafka reports", move || writer.serve_reports(&|| is_stopped(&writer_phase)))?,
        spawn_thread("kafka reader", move || reader.run(&|| is_stopped(&reader_phase)))?,
        spawn_thread("kafka checkpointer", move || {
            let phase = checkpointer_phase;
            let should_flush = || phase.load(Ordering::Acquire) == STOPPING;
            checkpointer.run(committed, &|| is_stopped(&phase), &should_flush);
        })?,
    ];
    kafka.threads.lock().extend(threads);
    Ok(())
}

fn is_stopped(phase: &AtomicU8) -> bool {
    phase.load(Ordering::Acquire) != RUNNING
}

/// Starts a thread that the node cannot work without.
pub(super) fn spawn_thread(
    name: &str,
    run: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StorageError> {
    let thread_name = name.to_owned();
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            let _essential = ExitOnPanic(&thread_name);
            run();
        })
        .map_err(|error| StorageError::Unavailable(format!("cannot start thread {name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_does_not_change_the_incarnation() {
        let records = [1, 2].map(|run| {
            let pinned =
                PinnedProperties { incarnation: LogIncarnation::new(run), partitions: Vec::new() };
            (pinned_key(RunId::new(run)), encode_state(&pinned))
        });
        let read = |records: &[&(String, Vec<u8>)]| {
            let mut stored = StateTopicContents::default();
            for (key, payload) in records {
                stored.apply("commit/", key, Some(payload)).expect("can be decoded");
            }
            stored.pinned.expect("is there").incarnation
        };
        let is_last =
            |index: usize| records[index + 1..].iter().all(|later| later.0 != records[index].0);
        let kept = (0..records.len()).filter(|index| is_last(*index));
        let compacted: Vec<_> = kept.map(|index| &records[index]).collect();
        assert_eq!(read(&compacted), read(&records.each_ref()));
    }
}
