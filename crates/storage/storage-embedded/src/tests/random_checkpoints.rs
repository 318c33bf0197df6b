//! Changes a few long queues at random, between and during checkpoints, and compares them with a
//! model after each crash.
//!
//! A checkpoint runs on its own thread, and pauses before each scan and each write to the database.
//! The test thread runs only during these pauses, so a seed always leads to the same interleaving.
//!
//! A *chunk* is a database record with several entries of a queue. Each queue has a list of its
//! chunks. A short list is part of the queue's record, and a long one is a separate record.

use std::assert_matches;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_storage::{
    Durability, Incarnation, LogConsumer, LogOffset, QueueAppend, QueueEntry, QueueKey,
    QueuedMessage, StorageError, Stores,
};
use sluice_storage_io::{Database, Rows, Space, Visit, WriteBatch};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, batch_of, device_queue, text};
use sluice_storage_testing::simulated::{MemoryDatabase, Random, SimDisk};

use super::harness::{entries, settings};
use crate::Embedded;
use crate::checkpoint::CheckpointKind;
use crate::database::records::{chunk_key, chunk_list_key};
use crate::queue::records::{read_chunk_list, read_queue};
use crate::queues::log::log_range;

const SEEDS: u64 = 5;
const CHECKPOINTS: u64 = 36;
/// The limit of the DEVICE queue. A full queue has enough chunks for a separate list.
const QUEUE_LIMIT: u64 = 3000;

/// A paused checkpoint. It continues when this value is dropped.
struct Pause {
    /// Whether the checkpoint is about to write queue records to the database.
    changes_queues: bool,
    _resume: SyncSender<()>,
}

thread_local! {
    /// Set only on the thread of a checkpoint.
    static PAUSES: RefCell<Option<SyncSender<Pause>>> = const { RefCell::new(None) };
}

fn pause(changes_queues: bool) {
    let Some(pauses) = PAUSES.with_borrow(Clone::clone) else { return };
    let (resume, resumed) = sync_channel(0);
    if pauses.send(Pause { changes_queues, _resume: resume }).is_ok() {
        resumed.recv().expect_err("nothing is sent on this channel");
    }
}

#[derive(Debug)]
struct PausingDatabase(MemoryDatabase);

impl Database for PausingDatabase {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.0.get(space, key)
    }

    fn scan(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        pause(false);
        self.0.scan(space, from, to, visit)
    }

    fn snapshot(&self) -> Result<Vec<(Space, Rows)>, StorageError> {
        self.0.snapshot()
    }

    fn commit(&self, changes: WriteBatch) -> Result<(), StorageError> {
        pause(changes.list.iter().any(|change| change.space == Space::Queues));
        self.0.commit(changes)
    }

    fn sync(&self) -> Result<(), StorageError> {
        pause(false);
        self.0.sync()
    }

    fn delete_range(&self, space: Space, from: &[u8], to: &[u8]) -> Result<(), StorageError> {
        pause(false);
        self.0.delete_range(space, from, to)
    }

    fn bytes(&self, space: Space) -> u64 {
        self.0.bytes(space)
    }

    fn close(&self) {}
}

struct Node {
    disk: SimDisk,
    database: Arc<PausingDatabase>,
    embedded: Embedded,
    stores: Stores,
    consumer: Box<dyn LogConsumer>,
}

impl Node {
    fn open(disk: SimDisk, database: MemoryDatabase, random: &mut Random) -> Self {
        let mut settings = settings();
        settings.queue_limit = QUEUE_LIMIT;
        settings.max_log_bytes = 48 << 10;
        if random.below(3) == 0 {
            // A crash can then discard several checkpoints.
            settings.sync_every = Duration::from_hours(1);
        }
        if random.below(3) == 0 {
            settings.max_queue_memory_bytes = 64 << 10;
        }
        let database = Arc::new(PausingDatabase(database));
        let opened = Embedded::simulated(disk.disk(), Arc::clone(&database), settings);
        let (embedded, stores) = opened.expect("opens");
        // Stop the engine's own checkpoints. They would block this thread while the test's
        // checkpoint is paused.
        embedded.checkpointer.checkpoint_trigger.stop();
        let (_, consumer) = stores.local_log.as_ref().unwrap().consumer(0);
        Self { disk, database, embedded, stores, consumer }
    }

    /// Returns the disk and the database as a power failure at this moment would leave them.
    fn crash(&self, random: &mut Random) -> (SimDisk, MemoryDatabase) {
        let keep = random.below(self.database.0.unsynced() as u64 + 1);
        (self.disk.crash(), self.database.0.crash(keep as usize))
    }

    /// Checks that the database contains exactly the chunks that the queue records list.
    fn check_database(&self) {
        let database = &self.database.0;
        let mut listed = BTreeSet::new();
        let scanned = database.scan(Space::Queues, &[], &[], &mut |_, record| {
            let (meta, chunks) = read_queue(record)?;
            let list_key = chunk_list_key(meta.number);
            let list = database.get(Space::Entries, &list_key)?;
            // A list that has become short leaves its record behind until the queue is deleted.
            if list.is_some() {
                listed.insert(list_key);
            }
            let chunks = match chunks {
                Some(chunks) => chunks,
                None => read_chunk_list(&list.expect("the list of chunks exists"))?,
            };
            listed.extend(chunks.iter().map(|chunk| chunk_key(meta.number, chunk.first)));
            Ok(true)
        });
        scanned.expect("scans");
        let mut stored = BTreeSet::new();
        let scanned = database.scan(Space::Entries, &[], &[], &mut |key, _| {
            stored.insert(key.to_vec());
            Ok(true)
        });
        scanned.expect("scans");
        assert_eq!(stored, listed);
    }

    async fn read(&self, queue: &ModelQueue) -> Result<Vec<QueuedMessage>, StorageError> {
        let mut messages: Vec<QueuedMessage> = Vec::new();
        loop {
            let after = messages.last().map_or(0, |last| last.seq);
            let read = self.stores.queues.session.read(
                &queue.key,
                queue.incarnation,
                after,
                2000,
                1 << 30,
            );
            let page = read.await?.messages;
            if page.is_empty() {
                return Ok(messages);
            }
            messages.extend(page);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    Required,
    /// The entry has expired, or it was removed and a crash may have restored it.
    Optional,
    /// The entry was removed after this many checkpoints had started.
    RemovedAfter(u64),
}

#[derive(Debug)]
struct ModelEntry {
    payload: u64,
    presence: Presence,
    has_pubrec: bool,
}

#[derive(Debug)]
struct ModelQueue {
    key: QueueKey,
    incarnation: Incarnation,
    is_open: bool,
    /// The log offsets of the batches for this queue, and whether their messages have expired.
    batches: BTreeMap<LogOffset, bool>,
    /// All entries that were ever added, starting at sequence number 1.
    entries: Vec<ModelEntry>,
}

impl ModelQueue {
    fn new(key: QueueKey, incarnation: Incarnation, is_open: bool) -> Self {
        Self { key, incarnation, is_open, batches: BTreeMap::new(), entries: Vec::new() }
    }

    /// The entries that the test has not removed, with their sequence numbers.
    fn remaining(&mut self) -> impl Iterator<Item = (u64, &mut ModelEntry)> {
        let entries = (1_u64..).zip(&mut self.entries);
        entries.filter(|(_, entry)| !matches!(entry.presence, Presence::RemovedAfter(_)))
    }

    /// Selects this queue's entries, as the dispatcher would.
    fn route(&self, entries: &[QueueEntry]) -> QueueAppend {
        let select = |entry: &QueueEntry| {
            let has_expired = *self.batches.get(&entry.source.position.offset)?;
            let expires_at_ms = if has_expired { Some(1) } else { entry.expires_at_ms };
            Some(QueueEntry { expires_at_ms, ..entry.clone() })
        };
        let entries = entries.iter().filter_map(select).collect();
        QueueAppend { queue: self.key.clone(), incarnation: self.incarnation, entries }
    }

    fn check(&self, found: &[QueuedMessage]) {
        let key = &self.key;
        let count = self.entries.len() as u64;
        let mut found = found.iter().peekable();
        for (seq, entry) in (1_u64..).zip(&self.entries) {
            let Some(found_entry) = found.next_if(|entry| entry.seq == seq) else {
                let may_be_trimmed = !key.is_application() && seq + QUEUE_LIMIT <= count;
                let is_required = entry.presence == Presence::Required && !may_be_trimmed;
                assert!(!is_required, "{key}: {seq} is lost");
                continue;
            };
            let was_removed = matches!(entry.presence, Presence::RemovedAfter(_));
            assert!(!was_removed, "{key}: the removed entry {seq} has reappeared");
            assert_eq!(text(&found_entry.message), entry.payload.to_string(), "{key}: {seq}");
            assert_eq!(found_entry.has_pubrec, entry.has_pubrec, "{key}: the PUBREC of {seq}");
        }
        assert_eq!(found.next().map(|entry| entry.seq), None, "{key}: an unexpected entry");
    }
}

struct Scenario {
    random: Random,
    node: Node,
    queues: [ModelQueue; 3],
    published: u64,
    /// The number of checkpoints that have started.
    started: u64,
    /// The last checkpoint that is known to be synced, counted from 1.
    synced: u64,
}

impl Scenario {
    async fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let node = Node::open(SimDisk::new(seed), MemoryDatabase::default(), &mut random);
        let keys = [
            device_queue("device"),
            QueueKey::Application(ClientId::new("application")),
            QueueKey::ApplicationGroup(Arc::from("$share/group/t")),
        ];
        for key in &keys {
            node.stores.queues.session.open(key, FIRST).await.expect("opens");
        }
        let queues = keys.map(|key| ModelQueue::new(key, FIRST, true));
        Self { random, node, queues, published: 0, started: 0, synced: 0 }
    }

    /// Makes one random change to a random queue.
    async fn change(&mut self) {
        let index = self.random.below(3) as usize;
        if !self.queues[index].is_open {
            let incarnation =
                Incarnation::new(self.queues[index].incarnation.get() + self.random.below(2));
            self.open(index, incarnation).await;
            return;
        }
        // Most queues must live long enough to need a separate list of chunks.
        let may_end =
            self.queues[index].entries.len() as u64 > QUEUE_LIMIT || self.random.below(5) == 0;
        match self.random.below(20) {
            0 | 1 if may_end => {
                self.open(index, Incarnation::new(self.queues[index].incarnation.get() + 1)).await
            }
            2 if may_end => self.remove(index).await,
            3..7 => self.acknowledge(index),
            7 => self.trim(index),
            // The DEVICE queue's limit never removes entries with a PUBREC. The model does not
            // implement this exception.
            8 | 9 if self.queues[index].key.is_application() => self.mark_received(index).await,
            10 => self.publish_with_outdated_log_range(index).await,
            _ => self.publish().await,
        }
    }

    async fn open(&mut self, index: usize, incarnation: Incarnation) {
        let key = self.queues[index].key.clone();
        self.node.stores.queues.session.open(&key, incarnation).await.expect("opens");
        self.queues[index] = ModelQueue::new(key, incarnation, true);
    }

    async fn remove(&mut self, index: usize) {
        let (key, incarnation) = (self.queues[index].key.clone(), self.queues[index].incarnation);
        self.node.stores.queues.session.remove(&key, incarnation);
        self.queues[index] = ModelQueue::new(key, incarnation, false);
        // A removal reports no outcome. Once a later append is stored, the removal has been
        // applied.
        self.publish().await;
    }

    /// Publishes a batch for some of the queues, and routes the whole log.
    async fn publish(&mut self) {
        let numbers = self.published..self.published + 1 + self.random.below(400);
        self.published = numbers.end;
        let texts: Vec<String> = numbers.clone().map(|number| number.to_string()).collect();
        let batch = batch_of("p", &texts.iter().map(String::as_str).collect::<Vec<_>>(), None);
        let outcomes = Arc::new(AppendOutcomes::default());
        let callback = Arc::<AppendOutcomes>::clone(&outcomes);
        self.node.stores.log.append(batch, Durability::Durable, callback, 1);
        let offset = outcomes.stored(1).await.offset;
        for queue in &mut self.queues {
            if !queue.is_open || self.random.below(3) == 0 {
                continue;
            }
            let has_expired = !queue.key.is_application() && self.random.below(8) == 0;
            let presence = if has_expired { Presence::Optional } else { Presence::Required };
            let entry = |payload| ModelEntry { payload, presence, has_pubrec: false };
            queue.batches.insert(offset, has_expired);
            queue.entries.extend(numbers.clone().map(entry));
        }
        loop {
            let batch = self.node.consumer.next().await.expect("reads");
            let entries = entries(&batch);
            let appends = self.queues.iter().map(|queue| queue.route(&entries)).collect();
            self.node.stores.queues.append.append(appends).await.expect("appends");
            if self.random.below(4) > 0 {
                self.node.consumer.commit(batch.end, &mut Vec::new);
            }
            if batch.end.offset > offset {
                return;
            }
        }
    }

    /// Simulates a race: messages arrive after a thread has read the log's offset range, but before
    /// it packs the queue's entries into chunks. The new messages are outside that range, so the
    /// chunks store them in full instead of as pointers into the log. The test calls `set_position`
    /// only to trigger the packing.
    async fn publish_with_outdated_log_range(&mut self, index: usize) {
        let outdated = log_range(&self.node.embedded.checkpointer.wal);
        self.publish().await;
        let (queues, queue) = (&self.node.embedded.checkpointer.queues, &self.queues[index]);
        queues.set_position(&queue.key, queue.incarnation, 1, &outdated);
    }

    /// Removes consecutive entries from the model, and returns their sequence numbers.
    fn take_entries(&mut self, index: usize, skip: u64) -> Vec<u64> {
        let count = 1 + self.random.below(600);
        let mut seqs = Vec::new();
        for (seq, entry) in self.queues[index].remaining().skip(skip as usize).take(count as usize)
        {
            entry.presence = Presence::RemovedAfter(self.started);
            seqs.push(seq);
        }
        seqs
    }

    fn acknowledge(&mut self, index: usize) {
        let skip = if self.random.below(2) == 0 { self.random.below(1000) } else { 0 };
        let seqs = self.take_entries(index, skip);
        let queue = &self.queues[index];
        let queues = &self.node.stores.queues.session;
        if seqs.is_empty() {
            queues.close(&queue.key, queue.incarnation, 0);
        } else {
            queues.ack(&queue.key, queue.incarnation, &seqs, 0);
        }
    }

    /// Removes the oldest entries, as the retention limits of an integration do.
    fn trim(&mut self, index: usize) {
        let Some(last) = self.take_entries(index, 0).pop() else { return };
        let (queues, queue) = (&self.node.embedded.checkpointer.queues, &self.queues[index]);
        queues.remove_below(&queue.key, queue.incarnation, last + 1);
    }

    async fn mark_received(&mut self, index: usize) {
        let queue = &mut self.queues[index];
        let required = queue.remaining().filter(|(_, entry)| entry.presence == Presence::Required);
        let mut seqs = Vec::new();
        for (seq, entry) in required.take(20) {
            entry.has_pubrec = true;
            seqs.push(seq);
        }
        let outcomes = Arc::new(AppendOutcomes::default());
        let callback = Arc::<AppendOutcomes>::clone(&outcomes);
        self.node.stores.queues.session.mark_received(
            &queue.key,
            queue.incarnation,
            &seqs,
            callback,
            1,
        );
        outcomes.stored(1).await;
    }

    /// Runs a checkpoint. It may be interrupted by changes, a database error or a crash.
    async fn checkpoint(&mut self) {
        self.started += 1;
        let kind = [CheckpointKind::Early, CheckpointKind::Regular][self.random.below(2) as usize];
        let checkpointer = Arc::clone(&self.node.embedded.checkpointer);
        let (sender, pauses) = sync_channel::<Pause>(0);
        let thread = std::thread::spawn(move || {
            PAUSES.set(Some(sender));
            let result = checkpointer.write(kind);
            PAUSES.set(None);
            result
        });
        let (mut crashed, mut has_failed) = (None, false);
        for paused in pauses {
            self.node.check_database();
            if crashed.is_some() {
                continue;
            }
            let changes = match paused.changes_queues {
                true => self.random.below(4),
                false => u64::from(self.random.below(4) == 0),
            };
            for _ in 0..changes {
                self.change().await;
            }
            match self.random.below(80) {
                0 => crashed = Some(self.node.crash(&mut self.random)),
                1 => has_failed = true,
                _ => {}
            }
            self.node.database.0.fail(has_failed);
            drop(paused);
        }
        let result = thread.join().expect("the checkpoint does not panic");
        assert!(result.is_ok() || has_failed, "{result:?}");
        self.node.database.0.fail(false);
        self.node.check_database();
        if crashed.is_none() && result.is_ok() && self.node.database.0.unsynced() == 0 {
            self.synced = self.started;
        }
        if let Some(storage) = crashed {
            self.recover(storage).await;
        }
    }

    async fn crash(&mut self) {
        let storage = self.node.crash(&mut self.random);
        self.recover(storage).await;
    }

    async fn recover(&mut self, (disk, database): (SimDisk, MemoryDatabase)) {
        assert_eq!(self.node.stores.log.damage(), None);
        self.node = Node::open(disk, database, &mut self.random);
        for entry in self.queues.iter_mut().flat_map(|queue| &mut queue.entries) {
            if matches!(entry.presence, Presence::RemovedAfter(started) if started >= self.synced) {
                entry.presence = Presence::Optional;
            }
        }
        // This also routes the messages after the last stored commit again.
        self.publish().await;
        self.check_queues().await;
    }

    async fn check_queues(&self) {
        for queue in &self.queues {
            let found = self.node.read(queue).await;
            if queue.is_open {
                queue.check(&found.expect("reads"));
            } else {
                assert_matches!(found, Err(StorageError::Fenced), "{} still exists", queue.key);
            }
        }
        assert_eq!(self.node.stores.log.damage(), None);
    }
}

/// STO-3, DEV-8: the database is consistent after each write of a checkpoint. After a crash, the
/// engine starts, and each queue has its messages with their sequence numbers and PUBRECs.
#[tokio::test]
async fn long_queues_survive_changes_and_crashes_during_checkpoints() {
    for seed in 1..=SEEDS {
        // The output is shown only if the test fails.
        println!("seed {seed}");
        let mut scenario = Scenario::new(seed).await;
        for _ in 0..CHECKPOINTS {
            for _ in 0..scenario.random.below(6) {
                scenario.change().await;
            }
            if scenario.random.below(30) == 0 {
                scenario.crash().await;
            }
            scenario.checkpoint().await;
        }
        scenario.check_queues().await;
        scenario.crash().await;
    }
}
