//! Helpers for the test cases: a callback that collects outcomes, message batches, and a harness
//! that acts as the dispatcher.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    AppendCallback, AppendOutcome, Appended, Batch, BatchBuilder, Committed, Durability, Epoch,
    Incarnation, LocalLog, LogBatch, LogConsumer, MessageKind, MessageRef, MessageView,
    PacketIdRange, Page, Position, Publisher, QueueAppend, QueueEntry, QueueKey, Row, SourceId,
    Stores, Table, TableObserver,
};
use tokio::sync::Notify;

use super::{Backend, Factory, Options};

/// The incarnation of a client's first session.
pub const FIRST: Incarnation = Incarnation::new(1);
/// The incarnation of the session that replaces it.
pub const SECOND: Incarnation = Incarnation::new(2);

/// A test case fails if one of its operations takes longer than this.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits for the future. If it times out, panics with a message that includes `description`.
pub(super) async fn within_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(done) => done,
        Err(_) => panic!("timed out waiting for {description}"),
    }
}

/// Collects the outcomes of appends, in order.
#[derive(Debug, Default)]
pub struct AppendOutcomes {
    outcomes: Mutex<Vec<(u64, AppendOutcome)>>,
    changed: Notify,
}

impl AppendCallback for AppendOutcomes {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        self.outcomes.lock().push((append_id, outcome));
        self.changed.notify_waiters();
    }
}

impl AppendOutcomes {
    pub fn all(&self) -> Vec<(u64, AppendOutcome)> {
        self.outcomes.lock().clone()
    }

    pub async fn outcome(&self, append_id: u64) -> AppendOutcome {
        let wait = async {
            loop {
                let changed = self.changed.notified();
                let completed = self.all().into_iter().find(|completed| completed.0 == append_id);
                if let Some((_, outcome)) = completed {
                    return outcome;
                }
                changed.await;
            }
        };
        within_timeout("an append's outcome", wait).await
    }

    /// Waits for an append that must succeed, and returns its position.
    pub async fn stored(&self, append_id: u64) -> Position {
        match self.outcome(append_id).await {
            AppendOutcome::Stored(position) => position,
            other => panic!("the outcome of append {append_id} is {other:?}"),
        }
    }
}

/// An observer that records all rows.
#[derive(Debug, Default)]
pub struct RecordedRows {
    rows: Mutex<Vec<(Position, Row)>>,
}

impl TableObserver for RecordedRows {
    fn apply(&self, position: Position, row: &Row) {
        self.rows.lock().push((position, row.clone()));
    }
}

impl RecordedRows {
    pub fn rows(&self) -> Vec<(Position, Row)> {
        self.rows.lock().clone()
    }

    pub fn newest(&self, key: &str) -> Option<(Position, Row)> {
        self.rows().into_iter().rev().find(|(_, row)| row.key == key.as_bytes())
    }
}

/// The key of a DEVICE client's queue.
pub fn device_queue(name: &str) -> QueueKey {
    QueueKey::Device(ClientId::new(name))
}

/// The time at which all test messages were received.
pub(super) const RECEIVED_AT_MS: u64 = 1_000_000;

/// A batch with one QoS 1 message for each text. `expiry_s` is the publisher's expiry interval.
pub fn batch_of(publisher: &str, texts: &[&str], expiry_s: Option<u32>) -> Arc<Batch> {
    let client_id = ClientId::new(publisher);
    let publisher =
        Arc::new(Publisher { client_id, incarnation: Incarnation::new(3), epoch: Epoch::new(4) });
    let mut builder = BatchBuilder::new(publisher, RECEIVED_AT_MS);
    for text in texts {
        builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtLeastOnce,
            retain: false,
            packet_id: PacketId::new(1),
            expiry_s,
            topic: "contract/t",
            properties: &[],
            payload: text.as_bytes(),
        });
    }
    builder.finish()
}

/// The payload of a message.
pub fn text(message: &MessageRef) -> String {
    String::from_utf8_lossy(message.view().payload).into_owned()
}

pub(super) const QOS1: Delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };

/// All messages of a batch, each with the [`SourceId`] that locates it in the log.
pub(super) fn messages(batch: &LogBatch) -> Vec<(SourceId, MessageRef)> {
    let mut messages = Vec::new();
    for (position, item) in &batch.items {
        let item_batch = item.batch();
        for index in 0..item_batch.len() {
            let incarnation = batch.incarnation;
            let source = SourceId { incarnation, position: *position, index: index as u32 };
            messages.push((source, MessageRef::new(Arc::clone(item_batch), index)));
        }
    }
    messages
}

/// A QoS 1 queue entry with an arbitrary subscription ID.
pub(super) fn entry(source: SourceId, message: MessageRef) -> QueueEntry {
    let expires_at_ms = message.expires_at_ms();
    let subscription_ids = Arc::from([7_u32]);
    let group = None;
    QueueEntry { source, message, delivery: QOS1, subscription_ids, expires_at_ms, group }
}

/// A queue entry for each message of a batch.
pub(super) fn entries_of(batch: &LogBatch) -> Vec<QueueEntry> {
    messages(batch).into_iter().map(|(source, message)| entry(source, message)).collect()
}

/// The stores and the log consumer of an open engine. They are dropped before the engine is closed,
/// because they keep parts of it alive.
pub struct OpenStores(Option<(Stores, Box<dyn LogConsumer>)>);

impl std::ops::Deref for OpenStores {
    type Target = Stores;

    fn deref(&self) -> &Stores {
        &self.0.as_ref().expect("the backend is open").0
    }
}

impl std::fmt::Debug for OpenStores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OpenStores")
    }
}

impl OpenStores {
    fn consumer(&mut self) -> &mut dyn LogConsumer {
        &mut *self.0.as_mut().expect("the backend is open").1
    }
}

/// An engine under test, its stores and its consumer.
pub struct Harness {
    pub backend: Box<dyn Backend>,
    pub stores: OpenStores,
    pub outcomes: Arc<AppendOutcomes>,
    /// The commit that the consumer found when the engine was last opened.
    pub committed: Committed,
    last_append_id: u64,
    /// The position of the last batch from [`Self::publish`].
    last_published: Position,
    /// The position that the consumer has reached.
    pub(super) read: Position,
}

impl std::fmt::Debug for Harness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Harness").field("read", &self.read).finish_non_exhaustive()
    }
}

impl Harness {
    pub async fn new(factory: &dyn Factory) -> Self {
        Self::with(factory, Options::default()).await
    }

    pub async fn with(factory: &dyn Factory, options: Options) -> Self {
        let backend = factory.make(options).await;
        let stores = backend.stores();
        let (committed, consumer) = local_log(&stores).consumer(0);
        let read = committed.position;
        let (outcomes, last_published) = (Arc::default(), Position::default());
        let last_append_id = 0;
        let stores = OpenStores(Some((stores, consumer)));
        Self { backend, stores, outcomes, committed, last_append_id, last_published, read }
    }

    fn reopen_stores(&mut self) {
        let stores = self.backend.stores();
        let (committed, consumer) = local_log(&stores).consumer(0);
        self.read = committed.position;
        self.committed = committed;
        self.stores = OpenStores(Some((stores, consumer)));
    }

    pub async fn crash(&mut self) {
        self.stores = OpenStores(None);
        self.backend.crash().await;
        self.reopen_stores();
    }

    pub async fn restart(&mut self) {
        self.stores = OpenStores(None);
        self.backend.restart().await;
        self.reopen_stores();
    }

    pub fn local_log(&self) -> &Arc<dyn LocalLog> {
        local_log(&self.stores)
    }

    pub fn next_append_id(&mut self) -> u64 {
        self.last_append_id += 1;
        self.last_append_id
    }

    pub fn callback(&self) -> Arc<AppendOutcomes> {
        Arc::clone(&self.outcomes)
    }

    /// Appends without waiting, and returns the append ID.
    pub fn append(&mut self, texts: &[&str], durability: Durability) -> u64 {
        let append_id = self.next_append_id();
        let batch = batch_of("publisher", texts, None);
        self.stores.log.append(batch, durability, self.callback(), append_id);
        append_id
    }

    /// Appends one durable batch, and waits for it.
    pub async fn publish(&mut self, texts: &[&str]) -> Position {
        let append_id = self.append(texts, Durability::Durable);
        self.last_published = self.outcomes.stored(append_id).await;
        self.last_published
    }

    pub async fn put(&mut self, rows: Vec<Row>, durability: Durability) -> Position {
        let append_id = self.next_append_id();
        self.stores.tables.put(rows, durability, self.callback(), append_id);
        self.outcomes.stored(append_id).await
    }

    /// Returns the position and the value of each key in the table.
    pub fn load(&self, table: Table) -> HashMap<String, (Position, String)> {
        let mut found = HashMap::new();
        let mut visit = |position: Position, key: &[u8], value: &[u8]| {
            let key = String::from_utf8_lossy(key).into_owned();
            let value = String::from_utf8_lossy(value).into_owned();
            let previous = found.insert(key, (position, value));
            assert!(previous.is_none(), "load visits each key once");
        };
        self.stores.tables.load(table, &mut visit).expect("the table can be loaded");
        found
    }

    /// The next batch, which may be empty.
    pub async fn next_or_empty(&mut self) -> LogBatch {
        let next = within_timeout("a batch", self.stores.consumer().next()).await;
        let batch = next.expect("the log can be read");
        assert!(batch.end > self.read, "the end advances with each batch");
        self.read = batch.end;
        batch
    }

    /// The next batch that is not empty.
    pub async fn next(&mut self) -> LogBatch {
        loop {
            let batch = self.next_or_empty().await;
            if !batch.items.is_empty() {
                return batch;
            }
        }
    }

    /// Like [`Self::next`], but returns `None` after the timeout.
    pub async fn next_within(&mut self, max_wait: Duration) -> Option<LogBatch> {
        tokio::time::timeout(max_wait, self.next()).await.ok()
    }

    /// Commits the consumer's position together with `state`.
    pub fn commit(&mut self, state: &str) {
        let read = self.read;
        self.stores.consumer().commit(read, &mut || state.as_bytes().to_vec());
    }

    /// Reads until it has passed the last batch from [`Self::publish`], and returns the texts.
    pub async fn drain(&mut self) -> Vec<String> {
        let mut texts = Vec::new();
        while self.read <= self.last_published {
            let batch = self.next().await;
            texts.extend(messages(&batch).iter().map(|(_, message)| text(message)));
        }
        texts
    }

    /// Reads as [`Self::drain`] does, and appends the messages to the queue like the dispatcher.
    /// Returns one result for each batch.
    pub async fn route(&mut self, queue: &QueueKey, incarnation: Incarnation) -> Vec<Appended> {
        let mut results = Vec::new();
        while self.read <= self.last_published {
            let batch = self.next().await;
            results.push(self.enqueue(queue, incarnation, entries_of(&batch)).await);
        }
        results
    }

    pub async fn enqueue(
        &mut self,
        queue: &QueueKey,
        incarnation: Incarnation,
        entries: Vec<QueueEntry>,
    ) -> Appended {
        let append = QueueAppend { queue: queue.clone(), incarnation, entries };
        let results =
            within_timeout("an append", self.stores.queues.append.append(vec![append])).await;
        results.expect("the append succeeds")[0]
    }

    pub async fn open(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
    ) -> sluice_storage::QueueState {
        let opened =
            within_timeout("a queue to open", self.stores.queues.session.open(queue, incarnation))
                .await;
        opened.expect("the queue can be opened")
    }

    pub async fn page(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
        max: usize,
    ) -> Page {
        let read = self.stores.queues.session.read(queue, incarnation, after, max, usize::MAX);
        within_timeout("a page", read).await.expect("the queue can be read")
    }

    /// Reads the whole queue, page by page. Returns the sequence number and text of each message.
    pub async fn queue(&self, queue: &QueueKey, incarnation: Incarnation) -> Vec<(u64, String)> {
        // Small pages make even short queues span several of them.
        const PAGE_MESSAGES: usize = 3;
        let (mut after, mut messages) = (0, Vec::new());
        loop {
            let page = self.page(queue, incarnation, after, PAGE_MESSAGES).await;
            let Some(last) = page.messages.last() else { return messages };
            assert!(
                page.messages[0].seq > after,
                "a page starts after the requested sequence number"
            );
            assert!(last.seq < page.next_seq, "a page ends before the queue's end");
            after = last.seq;
            messages.extend(page.messages.iter().map(|found| (found.seq, text(&found.message))));
        }
    }

    pub async fn mark_received(
        &mut self,
        queue: &QueueKey,
        incarnation: Incarnation,
        seqs: &[u64],
    ) {
        let append_id = self.next_append_id();
        self.stores.queues.session.mark_received(
            queue,
            incarnation,
            seqs,
            self.callback(),
            append_id,
        );
        self.outcomes.stored(append_id).await;
    }

    pub async fn reserve(
        &mut self,
        queue: &QueueKey,
        incarnation: Incarnation,
        range: PacketIdRange,
    ) {
        let append_id = self.next_append_id();
        self.stores.queues.session.reserve_ids(
            queue,
            incarnation,
            range,
            self.callback(),
            append_id,
        );
        self.outcomes.stored(append_id).await;
    }
}

fn local_log(stores: &Stores) -> &Arc<dyn LocalLog> {
    stores.local_log.as_ref().expect("the backend has a local log")
}

/// Assigns `count` packet IDs, from `first_id` on, to the entries from `first_seq` on.
pub(super) fn id_range(first_seq: u64, first_id: u16, count: u16) -> PacketIdRange {
    let first_id = PacketId::new(first_id).expect("a packet ID must not be 0");
    PacketIdRange { first_seq, first_id, count }
}

/// A table row. Without a value, it deletes the key.
pub(super) fn row(table: Table, key: &str, value: Option<&str>) -> Row {
    let bytes = |text: &str| bytes::Bytes::copy_from_slice(text.as_bytes());
    Row { table, key: bytes(key), value: value.map(bytes) }
}
