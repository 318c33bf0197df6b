//! The engine on a disk with little space.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::AppendOutcome;
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_storage_testing::contract::device_queue;
use sluice_storage_testing::simulated::SimDisk;

use super::harness::Harness;
use crate::EmbeddedSettings;
use crate::fjall_database::FjallDatabase;

const DISK_BYTES: u64 = 24 << 20;
const MESSAGE_BYTES: u64 = 100_000;

async fn small_engine() -> Harness {
    let mut settings = EmbeddedSettings::default();
    settings.fit_disk(DISK_BYTES);
    let disk = SimDisk::new(1);
    disk.limit_space(Some(DISK_BYTES));
    let engine = Harness::with_storage(disk, Arc::default(), settings);
    engine.open_queue().await;
    engine
}

#[tokio::test(start_paused = true)]
async fn traffic_can_exceed_the_disk_while_an_old_message_is_queued() {
    let mut engine = small_engine().await;
    engine.publish(&["old"]).await;
    engine.route().await;
    let payload = "m".repeat(MESSAGE_BYTES as usize);
    for _ in 0..2 * DISK_BYTES / MESSAGE_BYTES {
        engine.publish(&[&payload]).await;
        let end = engine.next().await.end;
        engine.consumer.commit(end, &mut Vec::new);
    }
    assert_eq!(engine.crash().read().await, [(1, "old".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn a_disk_full_of_messages_still_stores_sessions_and_recovers() {
    let mut engine = small_engine().await;
    let payload = "m".repeat(MESSAGE_BYTES as usize);
    let mut stored = 0;
    // Segments cannot be removed until their messages are routed.
    while matches!(engine.append(&[&payload]).await, AppendOutcome::Stored(_)) {
        stored += 1;
    }
    assert!(stored as u64 * MESSAGE_BYTES > DISK_BYTES / 2, "{stored} messages");
    assert_eq!(engine.append(&["small"]).await, AppendOutcome::NotStored);
    // These records need more than the rest of the current segment.
    for number in 0..200 {
        let queue = device_queue(&format!("{number:1000}"));
        engine.stores.queues.open(&queue, 1).await.expect("the reserve has room");
    }
    assert!(engine.stores.log.problem().is_some_and(|text| text.contains("the disk is full")));

    engine.route().await;
    assert_eq!(engine.read().await.len(), stored);
    engine.stores.queues.remove(&engine.queue, 1);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(engine.stores.log.problem(), None);
    engine.publish(&[&payload]).await;
}

fn write(database: &FjallDatabase, keys: std::ops::Range<u32>, value: Option<&[u8]>) {
    let mut changes = WriteBatch::default();
    for key in keys.map(|key| key.to_be_bytes().to_vec()) {
        match value {
            Some(value) => changes.put(Space::Entries, key, value.to_vec()),
            None => changes.delete(Space::Entries, key),
        }
    }
    database.commit(changes).expect("commits");
}

/// Fails if a new version of fjall no longer continues at the start of a truncated journal.
#[test]
fn changes_before_and_after_trimming_the_journal_survive() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("state");
    let journal_bytes = || std::fs::metadata(path.join("0.jnl")).expect("exists").len();
    let mut database = FjallDatabase::open(&path, 1 << 20).expect("opens");
    for round in 0..3 {
        write(&database, 0..1000, Some(&[round]));
        // The journal is not trimmed while fjall compacts.
        let is_trimmed = (0..3000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            database.trim_journal(1000).expect("trims");
            journal_bytes() == 0
        });
        assert!(is_trimmed);
        write(&database, 0..1, None);
        assert!(journal_bytes() < 1000);
        database.close();
        database = FjallDatabase::open(&path, 1 << 20).expect("opens again");
        let get = |key: u32| database.get(Space::Entries, &key.to_be_bytes()).expect("reads");
        assert_eq!((get(0), get(999)), (None, Some(vec![round])));
    }
}

#[test]
fn a_compaction_frees_the_space_of_deleted_rows() {
    let folder = tempfile::tempdir().expect("a folder");
    let database = FjallDatabase::open(&folder.path().join("state"), 1 << 20).expect("opens");
    write(&database, 0..10_000, Some(b"value"));
    database.flush();
    let before = database.bytes(Space::Entries);
    write(&database, 1..10_000, None);
    write(&database, 0..1, Some(b"newer"));
    database.compact(Space::Entries).expect("compacts");
    let after = database.bytes(Space::Entries);
    assert!(after < before / 10, "{after} of {before} bytes");
    assert_eq!(database.get(Space::Entries, &[0; 4]).expect("reads"), Some(b"newer".to_vec()));
}
