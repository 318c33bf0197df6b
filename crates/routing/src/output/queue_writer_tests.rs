//! Tests the queue writer with in-memory queues that block until the test lets them continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    AppendCallback, Appended, BoxFuture, Epoch, Incarnation, LogBatch, LogIncarnation, LogOffset,
    MessageRef, PacketIdRange, Page, Position, QueueAppend, QueueAppender, QueueEntry,
    QueueHandles, QueueKey, QueueLifecycle, QueuePointer, QueueReader, QueueState, SessionQueues,
    SourceId, SourceQueue, StorageError, Stores,
};
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::queue_write::QueueWrite;
use super::queue_writer::QueueWriter;
use crate::assembly::Assembly;
use crate::moves::redelivery::GroupRedelivery;
use crate::moves::removals::Removals;
use crate::test_support::{FIRST, at, batch, connect_and_discard_output, single_node, subscribe};

/// Shard 0 has the queues whose names start with `a`, and shard 1 all others. Each call of `append`
/// blocks until the test adds a permit to the semaphore of its shard.
struct SlowQueues {
    queues: QueueHandles,
    permits: [Semaphore; 2],
    /// The number of messages in each call of `append`, for all its queues together.
    writes: Mutex<Vec<usize>>,
    /// The number of entries in each removal.
    removals: Mutex<Vec<usize>>,
    next_removal_fails: AtomicBool,
    next_read_fails: AtomicBool,
}

impl QueueLifecycle for SlowQueues {
    fn open_with_epoch(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        epoch: Epoch,
    ) -> BoxFuture<'_, Result<QueueState, StorageError>> {
        self.queues.session.open_with_epoch(queue, incarnation, epoch)
    }

    fn remove(&self, _: &QueueKey, _: Incarnation) {}
}

impl QueueAppender for SlowQueues {
    fn append(
        &self,
        appends: Vec<QueueAppend>,
    ) -> BoxFuture<'_, Result<Vec<Appended>, StorageError>> {
        Box::pin(async move {
            let shard = self.shard(&appends[0].queue);
            self.permits[shard].acquire().await.unwrap().forget();
            self.writes.lock().push(appends.iter().map(|append| append.entries.len()).sum());
            self.queues.append.append(appends).await
        })
    }

    fn shard(&self, queue: &QueueKey) -> usize {
        usize::from(!queue.name().starts_with('a'))
    }

    fn remove_entries(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        if self.next_removal_fails.swap(false, Ordering::Relaxed) {
            return Box::pin(async { Err(StorageError::Unavailable("no answer".into())) });
        }
        self.removals.lock().push(seqs.len());
        self.queues.append.remove_entries(queue, incarnation, seqs)
    }

    fn try_append_pointers(
        &self,
        _: &QueueKey,
        _: Incarnation,
        _: &LogBatch,
        _: &[QueuePointer],
    ) -> bool {
        false
    }

    fn restore(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        self.queues.append.restore(queue, incarnation)
    }

    fn durable_before(&self) -> Option<Instant> {
        self.queues.append.durable_before()
    }
}

impl QueueReader for SlowQueues {
    fn read(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Page, StorageError>> {
        if self.next_read_fails.swap(false, Ordering::Relaxed) {
            return Box::pin(async { Err(StorageError::Unavailable("no answer".into())) });
        }
        self.queues.session.read(queue, incarnation, after, max_messages, max_bytes)
    }
}

impl SessionQueues for SlowQueues {
    fn mark_sent(&self, queue: &QueueKey, incarnation: Incarnation, sent_below: u64) {
        self.queues.session.mark_sent(queue, incarnation, sent_below);
    }

    fn message_limit(&self, queue: &QueueKey) -> Option<u64> {
        self.queues.session.message_limit(queue)
    }

    fn ack(&self, _: &QueueKey, _: Incarnation, _: &[u64], _: u64) {}

    fn close(&self, _: &QueueKey, _: Incarnation, _: u64) {}

    fn mark_received(
        &self,
        _: &QueueKey,
        _: Incarnation,
        _: &[u64],
        _: Arc<dyn AppendCallback>,
        _: u64,
    ) {
    }

    fn reserve_ids(
        &self,
        _: &QueueKey,
        _: Incarnation,
        _: PacketIdRange,
        _: Arc<dyn AppendCallback>,
        _: u64,
    ) {
    }
}

fn device_queue(name: &str) -> QueueKey {
    QueueKey::Device(ClientId::new(name))
}

/// A write of the message at this log offset to a client's queue.
fn copy(queue: &str, offset: u64) -> QueueWrite {
    copy_for(device_queue(queue), offset, FIRST)
}

fn copy_for(queue: QueueKey, offset: u64, incarnation: Incarnation) -> QueueWrite {
    let position = at(offset);
    let entry = QueueEntry {
        source: SourceId { incarnation: LogIncarnation::new(1), position, index: 0 },
        message: MessageRef::new(batch("x"), 0),
        delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
        subscription_ids: Arc::from([]),
        expires_at_ms: None,
        group: None,
    };
    let append = QueueAppend { queue, incarnation, entries: vec![entry] };
    QueueWrite { append, handle: None, live: true, removals: Removals::new() }
}

/// A write of one message of 1 MiB for each of these log offsets.
fn large_write(queue: &QueueKey, offsets: impl IntoIterator<Item = u64>) -> QueueWrite {
    let message = MessageRef::new(batch(&"m".repeat(1 << 20)), 0);
    let entry = |offset| {
        let small = copy_for(queue.clone(), offset, FIRST).append.entries.remove(0);
        QueueEntry { message: message.clone(), ..small }
    };
    let mut write = copy_for(queue.clone(), 0, FIRST);
    write.append.entries = offsets.into_iter().map(entry).collect();
    write
}

async fn writer(memory: &Memory) -> (Arc<QueueWriter>, Assembly, Arc<SlowQueues>) {
    let stores = memory.stores();
    for name in ["a", "b", "c"] {
        stores.queues.session.open(&device_queue(name), FIRST).await.unwrap();
    }
    let slow = Arc::new(SlowQueues {
        queues: stores.queues.clone(),
        permits: [Semaphore::new(0), Semaphore::new(0)],
        writes: Mutex::default(),
        removals: Mutex::default(),
        next_removal_fails: AtomicBool::new(false),
        next_read_fails: AtomicBool::new(false),
    });
    let (append, session) = (Arc::clone(&slow) as _, Arc::clone(&slow) as _);
    let queues = QueueHandles { append, session, ..stores.queues.clone() };
    let routing = single_node(&Stores { queues, ..stores });
    (Arc::clone(&routing.queue_writer), routing, slow)
}

async fn let_tasks_run() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

/// Messages that arrive during a write are written together afterwards, in log order. The stored
/// offset does not advance past a message that is still waiting.
#[tokio::test(start_paused = true)]
async fn messages_are_batched_while_a_write_is_in_progress() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    for offset in 1..=9 {
        writer.push(vec![copy("b", offset), copy("c", offset)]).await;
        writer.mark_routed(LogOffset::new(offset + 1));
        // The first write starts, and then waits for a permit.
        let_tasks_run().await;
    }
    assert_eq!(
        (routing.progress.routed_offset().get(), routing.progress.stored_offset().get()),
        (10, 0)
    );
    slow.permits[1].add_permits(1);
    let_tasks_run().await;
    assert_eq!(routing.progress.stored_offset().get(), 2);
    assert!(writer.age() > Duration::ZERO);
    slow.permits[1].add_permits(1);
    routing.progress.wait_stored(LogOffset::new(10)).await;
    assert_eq!(*slow.writes.lock(), [2, 16]);
    assert_eq!(writer.age(), Duration::ZERO);
    let page = slow.read(&device_queue("b"), FIRST, 0, 99, 1 << 20).await.unwrap();
    assert_eq!(page.messages.len(), 9);
}

/// INV-5: a large write is split. Such a write occurs when a session moves to this node, which then
/// stores all messages that the previous node may not have added to the session's queue.
#[tokio::test(start_paused = true)]
async fn a_large_write_is_stored_in_parts() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, _, slow) = writer(&memory).await;
    slow.permits[1].add_permits(99);
    let queue = device_queue("b");
    // The second round is a replay, which must add nothing.
    for _ in 0..2 {
        writer.push(vec![large_write(&queue, 1..=10)]).await;
        writer.wait_stored(&queue).await;
        assert_eq!(std::mem::take(&mut *slow.writes.lock()), [4, 4, 2]);
        assert_eq!(slow.queues.inspect.depth(&queue), 10);
    }
}

/// If a split separated the copies of one message, the queue would skip those in the second part as
/// duplicates.
#[tokio::test(start_paused = true)]
async fn copies_of_one_message_stay_in_one_part() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, _, slow) = writer(&memory).await;
    slow.permits[1].add_permits(99);
    writer.push(vec![large_write(&device_queue("b"), [1, 2, 3, 4, 4, 5])]).await;
    writer.wait_stored(&device_queue("b")).await;
    assert_eq!(*slow.writes.lock(), [5, 1]);
}

/// INV-5: a request must fit into the buffer of the Kafka producer, even if many APPLICATION
/// clients get a large message.
#[tokio::test(start_paused = true)]
async fn a_request_holds_fewer_messages_if_they_are_large() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    slow.permits[1].add_permits(99);
    let mut writes = Vec::new();
    for number in 0..20 {
        let queue = QueueKey::Application(ClientId::new(&format!("q{number}")));
        slow.queues.session.open(&queue, FIRST).await.unwrap();
        writes.push(large_write(&queue, [1]));
    }
    writer.push(writes).await;
    writer.mark_routed(LogOffset::new(2));
    routing.progress.wait_stored(LogOffset::new(2)).await;
    assert_eq!(*slow.writes.lock(), [16, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_shard_delays_only_its_own_queues() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    writer.push(vec![copy("a", 1), copy("b", 1)]).await;
    writer.mark_routed(LogOffset::new(2));
    slow.permits[1].add_permits(1);
    writer.wait_stored(&device_queue("b")).await;
    writer.wait_stored(&device_queue("c")).await;
    assert_eq!(slow.queues.inspect.depth(&device_queue("b")), 1);
    let waited =
        tokio::time::timeout(Duration::from_secs(5), writer.wait_stored(&device_queue("a"))).await;
    assert!(waited.is_err() && routing.progress.stored_offset().get() == 0);
    slow.permits[0].add_permits(1);
    writer.wait_stored(&device_queue("a")).await;
    routing.progress.wait_stored(LogOffset::new(2)).await;
}

/// If the append were repeated, Kafka would store the messages twice, and the duplicates would
/// count towards its retention limit.
#[tokio::test(start_paused = true)]
async fn a_failed_removal_does_not_repeat_the_append() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, _, slow) = writer(&memory).await;
    slow.queues.append.append(vec![copy("a", 1).append]).await.unwrap();
    slow.permits[1].add_permits(2);
    slow.next_removal_fails.store(true, Ordering::Relaxed);
    let from = Arc::new(SourceQueue { queue: device_queue("a"), incarnation: FIRST, epoch: None });
    let moved = QueueWrite { removals: vec![(from, vec![1])], ..copy("b", 2) };
    writer.push(vec![moved]).await;
    writer.wait_stored(&device_queue("b")).await;
    assert_eq!(*slow.writes.lock(), [1]);
    assert_eq!(slow.queues.inspect.depth(&device_queue("a")), 0);
}

/// SHR-15: removals from one queue are combined, because a log record often moves only one message,
/// and each removal is a round trip to Redis.
#[tokio::test(start_paused = true)]
async fn moves_out_of_one_queue_share_one_removal() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, _, slow) = writer(&memory).await;
    slow.queues
        .append
        .append((1..=50).map(|offset| copy("a", offset).append).collect())
        .await
        .unwrap();
    slow.permits[1].add_permits(99);
    let from = Arc::new(SourceQueue { queue: device_queue("a"), incarnation: FIRST, epoch: None });
    let moved = |seq: u64| {
        let to = if seq <= 25 { "b" } else { "c" };
        QueueWrite { removals: vec![(Arc::clone(&from), vec![seq])], ..copy(to, 100 + seq) }
    };
    writer.push((1..=50).map(moved).collect()).await;
    let_tasks_run().await;
    assert_eq!(*slow.removals.lock(), [50]);
    assert_eq!(
        ["a", "b", "c"].map(|name| slow.queues.inspect.depth(&device_queue(name))),
        [0, 25, 25]
    );
}

/// SHR-15: a group's backlog does not count as empty while a message for it is still being written.
#[tokio::test(start_paused = true)]
async fn a_group_backlog_is_not_empty_before_its_messages_are_stored() {
    const FILTER: &str = "$share/g/t";
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    let member = ClientId::new("member");
    connect_and_discard_output(&routing, &member);
    subscribe(&routing.subscriptions, &member, FILTER, QoS::AtLeastOnce);
    let filter: Arc<str> = Arc::from(FILTER);
    let position = Position { partition: 0, offset: LogOffset::new(1) };
    let to = QueueKey::DeviceGroup(Arc::clone(&filter));
    let (queue, incarnation) = routing.state.backlogs.add_record(&filter, &to, position);
    writer.push(vec![copy_for(queue.clone(), 1, incarnation)]).await;
    writer.mark_routed(LogOffset::new(2));

    let groups = GroupRedelivery::new(routing.mover());
    assert_eq!(
        groups.deliver_backlogs().await.unwrap(),
        Some(false),
        "the backlog's message is not stored yet"
    );
    assert!(
        routing.state.backlogs.may_have_messages(FILTER),
        "later messages must wait behind the first one"
    );
    slow.permits[1].add_permits(1);
    writer.wait_stored(&queue).await;
    let page = slow.read(&queue, incarnation, 0, 99, 1 << 20).await.unwrap();
    assert_eq!(page.messages.len(), 1);
}

/// SHR-3: a write can still be waiting when the dispatcher removes its backlog. If the write
/// created the backlog again, nothing would ever remove it.
#[tokio::test(start_paused = true)]
async fn a_late_write_does_not_recreate_a_removed_backlog() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    slow.permits[1].add_permits(99);
    let backlogs = &routing.state.backlogs;
    let filter: Arc<str> = Arc::from("$share/g/t");
    let to = QueueKey::DeviceGroup(Arc::clone(&filter));
    let (queue, old) = backlogs.add_record(&filter, &to, Position::default());
    backlogs.remove(&filter, old).expect("the backlog exists");
    writer.push(vec![copy_for(queue.clone(), 0, old)]).await;
    writer.wait_stored(&queue).await;
    assert!(matches!(slow.queues.inspect.summary(&queue, old).await, Err(StorageError::Fenced)));

    // A late write does not affect the group's next backlog either.
    let (_, new) =
        backlogs.add_record(&filter, &to, Position { partition: 0, offset: LogOffset::new(5) });
    let writes = vec![copy_for(queue.clone(), 5, new), copy_for(queue.clone(), 1, old)];
    writer.push(writes).await;
    writer.wait_stored(&queue).await;
    assert_eq!(slow.queues.inspect.summary(&queue, new).await.unwrap().messages, 1);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_is_removed_while_it_is_opened_does_not_remain() {
    let memory = Memory::new(MemoryConfig::default());
    let routing = single_node(&memory.stores());
    memory.set_faults(Faults { delay: Duration::from_millis(10), ..Faults::default() });
    let backlogs = &routing.state.backlogs;
    let filter: Arc<str> = Arc::from("$share/g/t");
    let to = QueueKey::DeviceGroup(Arc::clone(&filter));
    let (queue, incarnation) = backlogs.add_record(&filter, &to, Position::default());
    // The dispatcher would also delete the queue. The test omits this, because the queue does not
    // exist yet at that point.
    let remove = async { backlogs.remove(&filter, incarnation) };
    let open = routing.backlog_queues.open(&queue, incarnation);
    let (opened, removed) = futures_util::future::join(open, remove).await;
    assert!(opened.is_ok() && removed.is_some());
    let_tasks_run().await;
    let summary = routing.queues.inspect.summary(&queue, incarnation).await;
    assert!(matches!(summary, Err(StorageError::Fenced)));
}

#[tokio::test(start_paused = true)]
async fn a_storage_error_in_one_backlog_does_not_stall_the_others() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    let member = ClientId::new("member");
    connect_and_discard_output(&routing, &member);
    for filter in ["$share/g/t", "$share/h/t"] {
        subscribe(&routing.subscriptions, &member, filter, QoS::AtLeastOnce);
        let filter: Arc<str> = Arc::from(filter);
        let to = QueueKey::DeviceGroup(Arc::clone(&filter));
        routing.state.backlogs.add_record(&filter, &to, Position::default());
    }
    writer.mark_routed(LogOffset::new(1));

    slow.next_read_fails.store(true, Ordering::Relaxed);
    let groups = GroupRedelivery::new(routing.mover());
    groups.deliver_backlogs().await.expect_err("the first backlog cannot be read");
    assert_eq!(
        routing.state.backlogs.nonempty().len(),
        1,
        "the second backlog was read, and found to be empty"
    );
}

/// If the store has lost several backlogs, one retry must recreate them all, because the whole
/// shard waits while a request is retried.
#[tokio::test(start_paused = true)]
async fn one_retry_recreates_all_lost_backlogs() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    let backlogs = &routing.state.backlogs;
    let mut queues = Vec::new();
    let mut writes = Vec::new();
    for filter in ["$share/g/t", "$share/h/t", "$share/i/t"] {
        let filter: Arc<str> = Arc::from(filter);
        let to = QueueKey::DeviceGroup(Arc::clone(&filter));
        let (queue, incarnation) = backlogs.add_record(&filter, &to, Position::default());
        // The node considers the backlog open, but the store does not have it.
        backlogs.set_open(&filter, incarnation, true);
        writes.push(copy_for(queue.clone(), 1, incarnation));
        queues.push(queue);
    }
    slow.permits[1].add_permits(99);
    writer.push(writes).await;
    for queue in &queues {
        writer.wait_stored(queue).await;
        assert_eq!(slow.queues.inspect.depth(queue), 1);
    }
    assert_eq!(*slow.writes.lock(), [3, 3]);
}

#[tokio::test(start_paused = true)]
async fn messages_for_an_integration_linger_unless_that_delays_others() {
    let memory = Memory::new(MemoryConfig::default());
    let (writer, routing, slow) = writer(&memory).await;
    slow.permits[1].add_permits(99);
    let queue = QueueKey::Application(ClientId::new("$integration/1"));
    slow.queues.session.open(&queue, FIRST).await.unwrap();
    let push = async |write| {
        writer.push(vec![write]).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    let small = |offset| copy_for(queue.clone(), offset, FIRST);
    let written = || std::mem::take(&mut *slow.writes.lock());
    push(small(1)).await;
    push(small(2)).await;
    let_tasks_run().await;
    assert_eq!(written(), [2], "written together after the linger time");

    push(small(3)).await;
    push(copy("b", 4)).await;
    assert_eq!(written(), [2], "a message for a client ends lingering");

    push(small(5)).await;
    push(large_write(&queue, [6])).await;
    push(large_write(&queue, [7])).await;
    assert_eq!(written(), [3], "a half-full buffer ends lingering");

    push(small(8)).await;
    writer.mark_routed(LogOffset::new(9));
    let stored = routing.progress.wait_stored(LogOffset::new(9));
    tokio::time::timeout(Duration::from_millis(1), stored).await.expect("a waiter ends lingering");
}
