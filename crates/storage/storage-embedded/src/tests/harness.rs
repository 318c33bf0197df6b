//! An engine for tests, with a simulated disk and an in-memory database. Regular checkpoints are an
//! hour apart, so tests request the checkpoints that they need.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{
    AppendOutcome, Durability, HistoryPolicy, LogBatch, LogConsumer, LogItem, MessageRef, Position,
    QueueAppend, QueueEntry, QueueKey, SourceId, Stores,
};
use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, batch_of, device_queue, text};
use sluice_storage_testing::simulated::{MemoryDatabase, SimDisk};

use crate::chunks::visit_chunk;
use crate::database::records::chunk_first_seq;
use crate::{BackupReader, Embedded, EmbeddedSettings};

pub(super) struct Harness {
    pub(super) disk: SimDisk,
    pub(super) database: Arc<MemoryDatabase>,
    pub(super) settings: EmbeddedSettings,
    pub(super) embedded: Embedded,
    pub(super) stores: Stores,
    pub(super) consumer: Box<dyn LogConsumer>,
    pub(super) outcomes: Arc<AppendOutcomes>,
    pub(super) last_append_id: u64,
    /// The queue that the methods use, always with incarnation 1.
    pub(super) queue: QueueKey,
}

const FAR_FUTURE_MS: u64 = 1 << 50;

pub(super) fn settings() -> EmbeddedSettings {
    let mut settings = EmbeddedSettings {
        checkpoint_every: Duration::from_hours(1),
        sync_every: Duration::ZERO,
        ..EmbeddedSettings::default()
    };
    settings.wal.segment_bytes = 16 << 10;
    settings
}

impl Harness {
    pub(super) fn new(settings: EmbeddedSettings) -> Self {
        Self::with_storage(SimDisk::new(5), Arc::default(), settings)
    }

    pub(super) fn with_storage(
        disk: SimDisk,
        database: Arc<MemoryDatabase>,
        settings: EmbeddedSettings,
    ) -> Self {
        let opened = Embedded::simulated(disk.disk(), Arc::clone(&database), settings.clone());
        let (embedded, stores) = opened.expect("opens");
        let (_, consumer) = stores.local_log.as_ref().unwrap().consumer(0);
        let (outcomes, queue, last_append_id) = (Arc::default(), device_queue("c"), 0);
        Self {
            disk,
            database,
            settings,
            embedded,
            stores,
            consumer,
            outcomes,
            last_append_id,
            queue,
        }
    }

    /// Simulates a power failure, and opens the engine again. Resets `queue` to its default.
    pub(super) fn crash(self) -> Self {
        let Self { disk, database, settings, embedded, .. } = self;
        let (disk, database) = (disk.crash(), Arc::new(database.crash(0)));
        drop(embedded);
        Self::with_storage(disk, database, settings)
    }

    /// Makes a backup in which all topics are excluded from the history.
    pub(super) fn back_up_excluded(&self) -> Vec<u8> {
        let policy = HistoryPolicy { excluded: vec!["#".into()], ..HistoryPolicy::default() };
        self.stores.history.set_policy(policy);
        let backup = self.embedded.backups(Path::new("no-events")).start().expect("starts");
        let mut bytes = Vec::new();
        backup.expect("no other one is running").write(&mut bytes).expect("writes");
        bytes
    }

    /// Continues with the backup, on a real disk.
    pub(super) fn restore(self, backup: &[u8], folder: &Path) -> Self {
        let backup = BackupReader::open(backup).expect("is a backup");
        backup.restore(folder, false, &[], &mut |_| {}).expect("restores");
        let (embedded, stores) = Embedded::open(folder, self.settings.clone()).expect("opens");
        let (_, consumer) = stores.local_log.as_ref().unwrap().consumer(0);
        Self { embedded, stores, consumer, ..self }
    }

    pub(super) async fn append(&mut self, texts: &[&str]) -> AppendOutcome {
        self.last_append_id += 1;
        let (callback, batch) =
            (Arc::<AppendOutcomes>::clone(&self.outcomes), batch_of("p", texts, None));
        self.stores.log.append(batch, Durability::Durable, callback, self.last_append_id);
        self.outcomes.outcome(self.last_append_id).await
    }

    pub(super) async fn publish(&mut self, texts: &[&str]) -> Position {
        match self.append(texts).await {
            AppendOutcome::Stored(position) => position,
            other => panic!("the outcome of the append is {other:?}"),
        }
    }

    pub(super) async fn next(&mut self) -> LogBatch {
        self.consumer.next().await.expect("reads")
    }

    /// Adds all messages of the log to the queue, and commits.
    pub(super) async fn route(&mut self) {
        let mut end = Position::default();
        while end < self.stores.local_log.as_ref().unwrap().end(0) {
            let batch = self.next().await;
            self.enqueue(&batch).await;
            end = batch.end;
            self.consumer.routed(end);
            self.consumer.commit(end, &mut Vec::new);
        }
    }

    pub(super) async fn enqueue(&self, batch: &LogBatch) {
        self.enqueue_with(batch, None).await;
    }

    /// Adds the messages of the batch to the queue. Without `expires_at_ms`, they do not expire.
    pub(super) async fn enqueue_with(&self, batch: &LogBatch, expires_at_ms: Option<u64>) {
        let mut entries = entries(batch);
        if expires_at_ms.is_some() {
            entries.iter_mut().for_each(|entry| entry.expires_at_ms = expires_at_ms);
        }
        let append = QueueAppend { queue: self.queue.clone(), incarnation: FIRST, entries };
        self.stores.queues.append.append(vec![append]).await.expect("appends");
    }

    pub(super) async fn open_queue(&self) {
        self.stores.queues.session.open(&self.queue, FIRST).await.expect("opens");
    }

    /// Reads the sequence numbers and payloads of the whole queue.
    pub(super) async fn read(&self) -> Vec<(u64, String)> {
        let (mut after, mut messages) = (0, Vec::new());
        loop {
            let read = self.stores.queues.session.read(&self.queue, FIRST, after, 100, 1 << 20);
            let page = read.await.expect("reads");
            let Some(last) = page.messages.last() else { return messages };
            after = last.seq;
            messages.extend(page.messages.iter().map(|entry| (entry.seq, text(&entry.message))));
        }
    }

    /// The sequence numbers of all entries in the database.
    pub(super) fn stored_entries(&self) -> Vec<u64> {
        let mut seqs = Vec::new();
        let mut visit = |key: &[u8], record: &[u8]| match chunk_first_seq(key)? {
            // Entries are stored in records called chunks. Record 0 only lists a queue's chunks.
            0 => Ok(true),
            first => visit_chunk(first, record, &mut |seq, _| {
                seqs.push(seq);
                Ok(true)
            }),
        };
        self.database.scan(Space::Entries, &[], &[], &mut visit).expect("scans");
        seqs
    }

    pub(super) fn checkpoint(&self) {
        self.embedded.checkpoint().expect("checkpoints");
    }
}

/// Creates a queue entry for each message in the batch.
pub(super) fn entries(batch: &LogBatch) -> Vec<QueueEntry> {
    let mut entries = Vec::new();
    for (position, item) in &batch.items {
        let LogItem::Publishes(publishes) = item else { continue };
        for index in 0..publishes.len() {
            let (incarnation, position) = (batch.incarnation, *position);
            entries.push(QueueEntry {
                source: SourceId { incarnation, position, index: index as u32 },
                message: MessageRef::new(Arc::clone(publishes), index),
                delivery: sluice_mqtt::Delivery {
                    qos: sluice_mqtt::QoS::AtLeastOnce,
                    retain: false,
                },
                subscription_ids: Arc::from([]),
                // The messages have a receipt time in 1970, so they would be expired otherwise.
                expires_at_ms: Some(FAR_FUTURE_MS),
                group: None,
            });
        }
    }
    entries
}

/// The expected result of [`Harness::read`] if each message's text is its sequence number.
pub(super) fn numbers(seqs: std::ops::Range<u64>) -> Vec<(u64, String)> {
    seqs.map(|seq| (seq, seq.to_string())).collect()
}
