//! Copies that are stored as links to their original messages.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendOutcome, Batch, CopyOrigin, DecisionKey, GroupId,
    LocalLog, LogItem, MessageRef, MovedFrom, Position, QueueAppend, QueueEntry, QueueKey,
    QueuedMessage, SourceId, SourceQueue, pending_append,
};
use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{FIRST, batch_of, device_queue, text};
use sluice_storage_testing::simulated::{Random, SimDisk};
use tempfile::TempDir;

use super::harness::{Harness, settings};
use crate::EmbeddedSettings;

const GROUP: GroupId = GroupId::new(7);

fn queue(number: u64) -> QueueKey {
    device_queue(&format!("member-{number}"))
}

fn picked() -> CopyOrigin {
    CopyOrigin::Decided(DecisionKey::for_group(Position::default(), 0, GROUP))
}

fn moved(queue: QueueKey, seq: u64) -> CopyOrigin {
    let from = Arc::new(SourceQueue { queue, incarnation: FIRST, epoch: None });
    CopyOrigin::Moved(MovedFrom { from, seq, group: GROUP })
}

/// The parts of routing that these tests need.
impl Harness {
    fn log(&self) -> &dyn LocalLog {
        self.stores.local_log.as_deref().unwrap()
    }

    async fn open_queues(&self, count: u64) {
        for number in 0..count {
            self.stores.queues.session.open(&queue(number), FIRST).await.expect("opens");
        }
    }

    async fn copy(&self, message: &MessageRef, to: QueueKey, origin: CopyOrigin) -> AppendOutcome {
        let delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };
        let copies = [AddressedCopy { delivery, subscription_ids: Arc::default(), origin }];
        let batch = Batch::of_messages(std::slice::from_ref(message)).unwrap();
        let (callback, mut pending) = pending_append();
        self.log().append_addressed(
            AddressedRecord::new(to, FIRST, batch, copies.into()),
            callback,
            0,
        );
        pending.outcome().await
    }

    /// Adds the copies in the log to their queues, and commits. Returns the last published message.
    /// The log must have a record that has not been read.
    async fn route_copies(&mut self) -> Option<MessageRef> {
        let (mut end, mut published) = (Position::default(), None);
        while end < self.log().end(0) {
            let batch = self.next().await;
            for (position, item) in &batch.items {
                let message = MessageRef::new(Arc::clone(item.batch()), item.batch().len() - 1);
                let LogItem::Addressed(record) = item else {
                    published = Some(message);
                    continue;
                };
                let entry = QueueEntry {
                    source: SourceId {
                        incarnation: batch.incarnation,
                        position: *position,
                        index: 0,
                    },
                    message,
                    delivery: record.copies()[0].delivery,
                    subscription_ids: Arc::default(),
                    expires_at_ms: Some(1 << 50),
                    group: Some(GROUP),
                };
                let (queue, entries) = (record.to().clone(), vec![entry]);
                let append = QueueAppend { queue, incarnation: FIRST, entries };
                self.stores.queues.append.append(vec![append]).await.expect("appends");
            }
            end = batch.end;
            self.consumer.routed(end);
            self.consumer.commit(end, &mut Vec::new);
        }
        published
    }

    async fn publish_and_route(&mut self, texts: &[&str]) -> MessageRef {
        self.publish(texts).await;
        self.route_copies().await.expect("a message")
    }

    async fn queued(&self, number: u64) -> Vec<QueuedMessage> {
        self.queued_after(number, 0).await
    }

    async fn queued_after(&self, number: u64, after: u64) -> Vec<QueuedMessage> {
        let queues = &self.stores.queues.session;
        queues.read(&queue(number), FIRST, after, 1000, usize::MAX).await.expect("reads").messages
    }

    async fn remove(&self, number: u64, seq: u64) {
        let queues = &self.stores.queues.append;
        queues.remove_entries(&queue(number), FIRST, &[seq]).await.expect("removes");
    }

    /// Pushes all earlier frames out of the log, which must be limited to a few segments.
    async fn turn_over(&mut self) {
        let end = self.log().end(0).offset;
        for _ in 0..8 {
            self.publish_and_route(&[&"x".repeat(10_000)]).await;
            self.checkpoint();
        }
        assert!(self.embedded.checkpointer.wal.first() >= end);
    }
}

fn small_log() -> EmbeddedSettings {
    EmbeddedSettings { max_log_bytes: 20 << 10, max_garbage_bytes: Some(1), ..settings() }
}

#[tokio::test]
async fn a_message_is_stored_once_while_it_is_picked_relocated_and_moved() {
    const QUEUES: u64 = 20;
    let payload = "m".repeat(100_000);
    let mut engine = Harness::new(small_log());
    engine.open_queues(2 * QUEUES).await;
    let message = engine.publish_and_route(&["another one", &payload]).await;
    let log_bytes = |engine: &Harness| -> u64 {
        engine.embedded.checkpointer.wal.segments().iter().map(|it| it.end - it.base).sum()
    };
    for number in 0..QUEUES {
        engine.copy(&message, queue(number), picked()).await;
    }
    assert!(log_bytes(&engine) < 150_000, "{} bytes after the picks", log_bytes(&engine));
    let mut engine = engine.crash();
    engine.turn_over().await;
    let engine = engine.crash();
    for number in 0..QUEUES {
        let entry = engine.queued(number).await.remove(0);
        engine.copy(&entry.message, queue(QUEUES + number), moved(queue(number), entry.seq)).await;
        engine.remove(number, entry.seq).await;
    }
    assert!(log_bytes(&engine) < 100_000, "{} bytes after the moves", log_bytes(&engine));
    // Only the links need the message now.
    engine.checkpoint();
    engine.checkpoint();
    let mut engine = engine.crash();
    engine.checkpoint();
    engine.turn_over().await;
    let mut engine = engine.crash();
    assert!((100_000..150_000).contains(&engine.database.bytes(Space::Relocated)));
    for number in QUEUES..2 * QUEUES {
        let entry = engine.queued(number).await.remove(0);
        assert_eq!(text(&entry.message), payload);
        engine.remove(number, entry.seq).await;
    }
    engine.turn_over().await;
    assert_eq!(engine.database.bytes(Space::Relocated), 0);
}

#[tokio::test]
async fn a_message_that_only_members_remember_is_written_again_once() {
    let payload = "m".repeat(100_000);
    let mut engine = Harness::new(small_log());
    engine.open_queues(10).await;
    let message = engine.publish_and_route(&[&payload]).await;
    engine.turn_over().await;
    let start = engine.log().end(0).offset;
    for number in 0..10 {
        engine.copy(&message, queue(number), picked()).await;
    }
    assert!((100_000..150_000).contains(&(engine.log().end(0).offset - start)));
    engine.turn_over().await;
    let engine = engine.crash();
    for number in 0..10 {
        assert_eq!(text(&engine.queued(number).await[0].message), payload);
    }
}

/// INV-2: whatever the order of copies, removals, checkpoints and crashes, no original is deleted
/// while a copy needs it, nor left out of a backup.
#[tokio::test]
async fn every_linked_message_stays_readable() {
    const QUEUES: u64 = 3;
    for seed in 0..20 {
        let mut random = Random(seed);
        let mut engine = Harness::new(small_log());
        engine.open_queues(QUEUES).await;
        let (mut remembered, mut expected) = (Vec::new(), BTreeSet::new());
        for step in 0..150 {
            let (from, to) = (random.below(QUEUES), random.below(QUEUES));
            match random.below(12) {
                0..=2 => {
                    let texts = ["x".repeat(random.below(9000) as usize), format!("{step:02000}")];
                    remembered.push(engine.publish_and_route(&[&texts[0], &texts[1]]).await);
                }
                3 | 4 if !remembered.is_empty() => {
                    let message = &remembered[random.below(remembered.len() as u64) as usize];
                    engine.copy(message, queue(to), picked()).await;
                    expected.insert((to, text(message)));
                }
                action @ 5..=7 => {
                    let queued = engine.queued(from).await;
                    let index = random.below(queued.len().max(1) as u64) as usize;
                    let Some(entry) = queued.get(index) else { continue };
                    expected.remove(&(from, text(&entry.message)));
                    if action != 5 {
                        engine.copy(&entry.message, queue(to), moved(queue(from), entry.seq)).await;
                        expected.insert((to, text(&entry.message)));
                    }
                    engine.remove(from, entry.seq).await;
                }
                8 => {
                    engine = engine.crash();
                    remembered.clear();
                }
                _ => engine.checkpoint(),
            }
            assert_eq!(engine.stores.log.damage(), None, "seed {seed}, step {step}");
        }
        let assert_readable = async |engine: &Harness| {
            let mut missing = expected.clone();
            for number in 0..QUEUES {
                let mut after = 0;
                while let page @ [.., last] = &engine.queued_after(number, after).await[..] {
                    page.iter().for_each(|it| _ = missing.remove(&(number, text(&it.message))));
                    after = last.seq;
                }
            }
            assert_eq!((missing.len(), engine.stores.log.damage()), (0, None), "seed {seed}");
        };
        let (backup, folder) = (engine.back_up_excluded(), TempDir::new().expect("a folder"));
        engine.turn_over().await;
        let engine = engine.crash();
        assert_readable(&engine).await;
        let mut engine = engine.restore(&backup, folder.path());
        engine.publish_and_route(&["last"]).await;
        assert_readable(&engine).await;
    }
}

const DISK_BYTES: u64 = 24 << 20;

fn small_disk(reserves_space: bool) -> Harness {
    let mut settings = EmbeddedSettings::default();
    settings.fit_disk(DISK_BYTES);
    settings.wal.reserved_bytes *= u64::from(reserves_space);
    let disk = SimDisk::new(1);
    disk.limit_space(Some(DISK_BYTES));
    Harness::with_storage(disk, Arc::default(), settings)
}

/// A message that has no original in the log, so its copy contains it.
fn unlinked(payload: &str) -> MessageRef {
    MessageRef::new(batch_of("p", &[payload], None), 0)
}

#[tokio::test(start_paused = true)]
async fn copies_leave_room_for_sessions_and_moves() {
    let mut engine = small_disk(true);
    let payload = "m".repeat(100_000);
    let message = engine.publish_and_route(&[&payload]).await;
    while engine.copy(&unlinked(&payload), queue(0), picked()).await != AppendOutcome::NotStored {}
    assert!(engine.log().lacks_room(100_000).is_some());
    assert!(engine.embedded.checkpointer.wal.reserve().free_bytes() > DISK_BYTES / 48);
    engine.open_queues(500).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let outcome = engine.copy(&message, queue(1), moved(queue(0), 1)).await;
    assert_matches!(outcome, AppendOutcome::Stored(_));
}

/// Earlier releases let copies use the whole disk. There is no room to relocate the oldest message.
#[tokio::test(start_paused = true)]
async fn removing_a_queue_frees_a_disk_that_copies_have_filled_completely() {
    let mut engine = small_disk(false);
    engine.open_queues(2).await;
    let quiet = engine.publish_and_route(&[&"q".repeat(500_000)]).await;
    engine.copy(&unlinked(&text(&quiet)), queue(0), picked()).await;
    let payload = "m".repeat(100_000);
    engine.publish_and_route(&[&payload]).await;
    while engine.copy(&unlinked(&payload), queue(1), picked()).await != AppendOutcome::NotStored {}
    engine.settings.fit_disk(DISK_BYTES);

    let mut engine = engine.crash();
    engine.disk.limit_space(Some(DISK_BYTES));
    engine.route_copies().await;
    assert_eq!(engine.append(&["refused"]).await, AppendOutcome::NotStored);
    engine.stores.queues.session.remove(&queue(1), FIRST);
    tokio::time::sleep(Duration::from_secs(5)).await;
    engine.publish(&["accepted"]).await;
    let engine = engine.crash();
    assert_eq!(text(&engine.queued(0).await[0].message), text(&quiet));
    assert_eq!(engine.stores.log.damage(), None);
}
