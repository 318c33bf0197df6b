//! A checkpoint writes to the database in several write batches, and the engine keeps running in
//! the meantime. These tests change the queues between two of these batches.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{
    Durability, Incarnation, LogBatch, QueueAppend, Row, StorageError, Stores, Table,
};
use sluice_storage_io::{Database, Rows, Space, Visit, WriteBatch};
use sluice_storage_testing::contract::{
    AppendOutcomes, FIRST, SECOND, batch_of, device_queue, text,
};
use sluice_storage_testing::simulated::{MemoryDatabase, SimDisk};

use super::harness::{Harness, entries, settings};
use crate::format::queue_frame;
use crate::queues::log::log_range;
use crate::start::build;
use crate::startup_progress::StartupProgress;
use crate::wal::{Frame, FrameKind};
use crate::{Driver, Embedded};

type Hook = Box<dyn FnOnce() + Send>;

/// A database that runs a hook once, after the first batch that changes the hook's key space.
#[derive(Default)]
struct HookedDatabase {
    inner: MemoryDatabase,
    hook: Mutex<Option<(Space, Hook)>>,
}

impl fmt::Debug for HookedDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HookedDatabase")
    }
}

impl Database for HookedDatabase {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.inner.get(space, key)
    }

    fn scan(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        self.inner.scan(space, from, to, visit)
    }

    fn snapshot(&self) -> Result<Vec<(Space, Rows)>, StorageError> {
        self.inner.snapshot()
    }

    fn commit(&self, changes: WriteBatch) -> Result<(), StorageError> {
        let spaces: Vec<Space> = changes.list.iter().map(|change| change.space).collect();
        self.inner.commit(changes)?;
        let due = self.hook.lock().take_if(|(space, _)| spaces.contains(space));
        if let Some((_, hook)) = due {
            hook();
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.inner.sync()
    }

    fn delete_range(&self, space: Space, from: &[u8], to: &[u8]) -> Result<(), StorageError> {
        self.inner.delete_range(space, from, to)
    }

    fn bytes(&self, space: Space) -> u64 {
        self.inner.bytes(space)
    }

    fn close(&self) {}
}

struct Node {
    disk: SimDisk,
    database: Arc<HookedDatabase>,
    embedded: Embedded,
    stores: Stores,
}

fn open(disk: SimDisk, database: Arc<HookedDatabase>) -> Node {
    let shared: Arc<dyn Database> = Arc::<HookedDatabase>::clone(&database);
    let (embedded, stores) =
        build(disk.disk(), shared, settings(), Driver::Task, &StartupProgress::default())
            .expect("opens");
    Node { disk, database, embedded, stores }
}

impl Node {
    fn crash(self) -> Node {
        // The database keeps all its batches, even the unsynced ones.
        let (disk, inner) = (self.disk.crash(), self.database.inner.crash(usize::MAX));
        drop((self.stores, self.embedded));
        open(disk, Arc::new(HookedDatabase { inner, hook: Mutex::default() }))
    }

    async fn publish(&self, texts: &[&str]) {
        let outcomes = Arc::new(AppendOutcomes::default());
        let callback = Arc::<AppendOutcomes>::clone(&outcomes);
        self.stores.log.append(batch_of("p", texts, None), Durability::Durable, callback, 1);
        outcomes.stored(1).await;
    }

    async fn texts(&self) -> Vec<(u64, String)> {
        let mut messages: Vec<(u64, String)> = Vec::new();
        loop {
            let after = messages.last().map_or(0, |last| last.0);
            let read = self.stores.queues.session.read(&device_queue("c"), FIRST, after, 99, 9999);
            let page = read.await.expect("reads").messages;
            if page.is_empty() {
                return messages;
            }
            messages.extend(page.iter().map(|entry| (entry.seq, text(&entry.message))));
        }
    }
}

fn queue_append(batch: &LogBatch) -> QueueAppend {
    QueueAppend { queue: device_queue("c"), incarnation: FIRST, entries: entries(batch) }
}

/// DEV-8: during a checkpoint, the dispatcher appends a message to a queue, and then commits a log
/// position after this message. The checkpoint has already written the queue, so it must not store
/// this commit: after a crash, the message would not be routed again.
#[tokio::test]
async fn a_commit_during_a_checkpoint_is_not_stored_without_its_entries() {
    let node = open(SimDisk::new(3), Arc::default());
    node.stores.queues.session.open(&device_queue("c"), FIRST).await.expect("opens");
    let (_, mut consumer) = node.stores.local_log.as_ref().unwrap().consumer(0);
    node.publish(&["1"]).await;
    let mut first = consumer.next().await.expect("reads");
    while first.items.is_empty() {
        first = consumer.next().await.expect("reads");
    }
    node.stores.queues.append.append(vec![queue_append(&first)]).await.expect("appends");
    consumer.commit(first.end, &mut || b"1".to_vec());
    node.publish(&["2"]).await;
    let second = consumer.next().await.expect("reads");
    let checkpointer = Arc::clone(&node.embedded.checkpointer);
    let hook: Hook = Box::new(move || {
        checkpointer.queues.append(queue_append(&second), &log_range(&checkpointer.wal), 0);
        checkpointer.consumer_buffer.commit(second.end.offset, b"2".to_vec());
    });
    *node.database.hook.lock() = Some((Space::Queues, hook));
    node.embedded.checkpoint().expect("checkpoints");
    assert!(node.database.hook.lock().is_none(), "the hook ran during the checkpoint");
    drop(consumer);
    let node = node.crash();
    let (committed, mut consumer) = node.stores.local_log.as_ref().unwrap().consumer(0);
    assert_eq!(committed.state, b"1");
    let replayed = consumer.next().await.expect("reads");
    node.stores.queues.append.append(vec![queue_append(&replayed)]).await.expect("appends");
    assert_eq!(node.texts().await, [(1, "1".to_owned()), (2, "2".to_owned())]);
}

/// A queue is opened for a new incarnation during a checkpoint. After a crash, the queue still has
/// the new incarnation and its entries.
#[tokio::test]
async fn a_queue_opened_during_a_checkpoint_is_kept() {
    let node = open(SimDisk::new(4), Arc::default());
    let old_incarnation = Incarnation::new(7);
    node.stores.queues.session.open(&device_queue("c"), old_incarnation).await.expect("opens");
    // The checkpoint writes this row before the queues. That write triggers the hook.
    let rows = vec![Row { table: Table::Settings, key: "k".into(), value: None }];
    let outcomes = Arc::new(AppendOutcomes::default());
    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
    node.stores.tables.put(rows, Durability::Durable, callback, 1);
    outcomes.stored(1).await;
    node.publish(&["1"]).await;
    let (_, mut consumer) = node.stores.local_log.as_ref().unwrap().consumer(0);
    let mut batch = consumer.next().await.expect("reads");
    while batch.items.is_empty() {
        batch = consumer.next().await.expect("reads");
    }
    // Right after the checkpoint has written the table rows, the hook opens the queue for a new
    // incarnation and adds an entry, as the log and the dispatcher would.
    let metadata = queue_frame(&device_queue("c"), FIRST);
    let frame = Frame {
        kind: FrameKind::QueueOpen,
        metadata: metadata.clone(),
        body: Bytes::new(),
        decoded: None,
    };
    let checkpointer = Arc::clone(&node.embedded.checkpointer);
    let offset = checkpointer.wal.end();
    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
    let hook: Hook = Box::new(move || {
        let kind = frame.kind;
        checkpointer.wal.submit(frame, Durability::Durable, callback, 2);
        checkpointer.queues.apply(offset, kind, &metadata).expect("applies");
        checkpointer.queues.append(queue_append(&batch), &log_range(&checkpointer.wal), 0);
    });
    *node.database.hook.lock() = Some((Space::Table(Table::Settings), hook));
    node.embedded.checkpoint().expect("checkpoints");
    assert_eq!(
        outcomes.stored(2).await.offset,
        offset,
        "the frame has the offset at which it was applied"
    );
    consumer.commit(node.stores.local_log.as_ref().unwrap().end(0), &mut Vec::new);
    let mut node = node.crash();
    for _ in 0..2 {
        assert_eq!(node.texts().await, [(1, "1".to_owned())]);
        node = node.crash();
    }
}

/// STO-3: a running checkpoint has written a long queue when a new session replaces that queue. The
/// checkpoint then deletes the old queue's list of chunks (the records that store its entries), so
/// it must not keep the queue record that refers to this list.
#[tokio::test]
async fn a_long_queue_replaced_during_a_checkpoint_does_not_prevent_recovery() {
    let node = open(SimDisk::new(5), Arc::default());
    node.stores.queues.session.open(&device_queue("c"), FIRST).await.expect("opens");
    // With this many entries, the list of chunks has its own record.
    node.publish(&vec!["old"; 6000]).await;
    let (_, mut consumer) = node.stores.local_log.as_ref().unwrap().consumer(0);
    let mut batch = consumer.next().await.expect("reads");
    while batch.items.is_empty() {
        batch = consumer.next().await.expect("reads");
    }
    node.stores.queues.append.append(vec![queue_append(&batch)]).await.expect("appends");
    consumer.commit(batch.end, &mut Vec::new);
    // The large batch has filled its segment. Start a new one now, so that the hook's frame gets
    // the offset that `wal.end()` returns below.
    node.publish(&["not routed"]).await;

    let kind = FrameKind::QueueOpen;
    let metadata = queue_frame(&device_queue("c"), SECOND);
    let frame = Frame { kind, metadata: metadata.clone(), body: Bytes::new(), decoded: None };
    let checkpointer = Arc::clone(&node.embedded.checkpointer);
    let offset = checkpointer.wal.end();
    let outcomes = Arc::new(AppendOutcomes::default());
    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
    let hook: Hook = Box::new(move || {
        checkpointer.wal.submit(frame, Durability::Durable, callback, 1);
        checkpointer.queues.apply(offset, kind, &metadata).expect("applies");
    });
    *node.database.hook.lock() = Some((Space::Queues, hook));
    node.embedded.checkpoint().expect("checkpoints");
    assert_eq!(outcomes.stored(1).await.offset, offset);
    drop(consumer);

    let node = node.crash();
    let page = node.stores.queues.session.read(&device_queue("c"), SECOND, 0, 99, 9999).await;
    assert!(page.expect("the new queue exists").messages.is_empty());
}

/// The entries of a queue can be found only through its record. If a checkpoint overwrote the
/// record of a replaced queue before deleting its entries, a crash would leave them in the database
/// forever.
#[tokio::test]
async fn an_interrupted_checkpoint_leaves_no_entries_of_a_replaced_queue() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["old"]).await;
    engine.route().await;
    engine.checkpoint();
    assert_eq!(engine.stored_entries(), [1]);
    engine.stores.queues.session.open(&engine.queue, SECOND).await.expect("opens");
    engine.database.fail_space(Some(Space::Entries));
    engine.embedded.checkpoint().expect_err("the deletion fails");
    engine.database.sync().expect("syncs");

    let engine = engine.crash();
    engine.checkpoint();
    assert!(engine.stored_entries().is_empty());
}

/// A queue is removed and opened again with the same incarnation. A checkpoint stores the new
/// queue, but fails to write the checkpoint record, so recovery replays the old queue's frames.
#[tokio::test]
async fn a_replayed_pubrec_does_not_affect_a_later_queue() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["old"]).await;
    engine.route().await;
    let outcomes = Arc::new(AppendOutcomes::default());
    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
    engine.stores.queues.session.mark_received(&engine.queue, FIRST, &[1], callback, 1);
    outcomes.stored(1).await;
    engine.stores.queues.session.remove(&engine.queue, FIRST);
    engine.open_queue().await;
    engine.publish(&["new"]).await;
    engine.route().await;
    engine.database.fail_space(Some(Space::Meta));
    engine.embedded.checkpoint().expect_err("the last batch fails");
    engine.database.sync().expect("syncs");

    let engine = engine.crash();
    let page =
        engine.stores.queues.session.read(&engine.queue, FIRST, 0, 99, 9999).await.expect("reads");
    let found: Vec<_> =
        page.messages.iter().map(|entry| (text(&entry.message), entry.has_pubrec)).collect();
    assert_eq!(found, [("new".to_owned(), false)]);
}

/// After a checkpoint has panicked, only the log has the changes that it was about to write. If a
/// later checkpoint succeeded, the next start would not replay these changes.
#[tokio::test]
async fn no_checkpoint_follows_one_that_panicked() {
    let node = open(SimDisk::new(3), Arc::default());
    node.stores.queues.session.open(&device_queue("c"), FIRST).await.expect("opens");
    let hook: Hook = Box::new(|| panic!("on purpose"));
    *node.database.hook.lock() = Some((Space::Queues, hook));
    assert!(catch_unwind(AssertUnwindSafe(|| node.embedded.checkpoint())).is_err());
    assert!(node.stores.log.problem().is_some_and(|text| text.contains("restart the node")));
    node.embedded.stop().expect_err("the last checkpoint is not written");
}
