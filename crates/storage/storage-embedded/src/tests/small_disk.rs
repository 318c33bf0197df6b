//! The engine on a disk with little space.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{AppendOutcome, Durability, Row, Table};
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, device_queue};
use sluice_storage_testing::simulated::SimDisk;

use super::harness::Harness;
use crate::database::fjall_database::FjallDatabase;
use crate::{Embedded, EmbeddedSettings};

pub(super) const DISK_BYTES: u64 = 24 << 20;
pub(super) const MESSAGE_BYTES: u64 = 100_000;

pub(super) async fn small_engine() -> Harness {
    small_engine_with(|_| {}).await
}

pub(super) async fn small_engine_with(configure: impl FnOnce(&mut EmbeddedSettings)) -> Harness {
    let mut settings = EmbeddedSettings::default();
    settings.fit_disk(DISK_BYTES);
    configure(&mut settings);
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
        engine.stores.queues.session.open(&queue, FIRST).await.expect("the reserve has room");
    }
    assert!(engine.stores.log.problem().is_some_and(|text| text.contains("the disk is full")));

    engine.route().await;
    assert_eq!(engine.read().await.len(), stored);
    engine.stores.queues.session.remove(&engine.queue, FIRST);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(engine.stores.log.problem(), None);
    engine.publish(&[&payload]).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_recent_checkpoint_shows_that_no_space_can_be_freed() {
    let mut engine = small_engine_with(|all| all.checkpoint_every = Duration::from_hours(1)).await;
    let log = engine.stores.local_log.clone().unwrap();
    let has_failed = || log.has_failed_to_free_space(Duration::from_secs(5));
    engine.checkpoint();
    assert!(has_failed());
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(!has_failed(), "the next checkpoint is late");

    let payload = "m".repeat(MESSAGE_BYTES as usize);
    while matches!(engine.append(&[&payload]).await, AppendOutcome::Stored(_)) {}
    engine.checkpoint();
    assert!(has_failed(), "nothing is routed");
    engine.route().await;
    engine.checkpoint();
    assert!(!has_failed(), "routed messages can be relocated");
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_too_large_for_the_disk_does_not_stop_others() {
    let mut engine = small_engine().await;
    engine.disk.limit_space(Some(10 << 20));
    assert_eq!(engine.append(&[&"m".repeat(6 << 20)]).await, AppendOutcome::NotStored);
    assert_eq!(engine.stores.log.problem(), None);
    engine.publish(&["small"]).await;
}

/// Takes the size of the database from the space of the disk, and lets some checkpoints run.
pub(super) async fn settle(engine: &Harness, database: &impl Database) {
    let bytes = database.bytes(Space::Relocated) + database.bytes(Space::Table(Table::Retained));
    engine.disk.limit_space(Some(DISK_BYTES - bytes));
    tokio::time::sleep(Duration::from_millis(300)).await;
}

async fn put(engine: &mut Harness, table: Table, key: u32, value: Option<&[u8]>) -> bool {
    let (key, value) = (key.to_string().into(), value.map(|value| value.to_vec().into()));
    let (rows, callback) =
        (vec![Row { table, key, value }], Arc::<AppendOutcomes>::clone(&engine.outcomes));
    engine.last_append_id += 1;
    engine.stores.tables.put(rows, Durability::Durable, callback, engine.last_append_id);
    matches!(engine.outcomes.outcome(engine.last_append_id).await, AppendOutcome::Stored(_))
}

/// An MQTT 3.x publisher reconnects after each refusal, and each connection writes to the log.
#[tokio::test(start_paused = true)]
async fn reconnects_do_not_use_up_the_reserve() {
    let mut engine = small_engine().await;
    let payload = "m".repeat(MESSAGE_BYTES as usize);
    let mut stored = 0;
    while matches!(engine.append(&[&payload]).await, AppendOutcome::Stored(_)) {
        stored += 1;
        engine.route().await;
        settle(&engine, &*engine.database).await;
    }
    for number in 0..DISK_BYTES / MESSAGE_BYTES {
        assert!(put(&mut engine, Table::Sessions, 0, Some(payload.as_bytes())).await, "{number}");
        let end = engine.next().await.end;
        engine.consumer.commit(end, &mut Vec::new);
        settle(&engine, &*engine.database).await;
    }
    assert_eq!(engine.crash().read().await.len(), stored);
}

#[tokio::test(start_paused = true)]
async fn deleting_retained_messages_frees_a_full_disk() {
    let folder = tempfile::tempdir().expect("a folder");
    let database = FjallDatabase::open(&folder.path().join("state"), 1 << 20).expect("opens");
    let database = Arc::new(database);
    let mut engine = small_engine().await;
    engine.disk = SimDisk::new(2);
    (engine.embedded, engine.stores) =
        Embedded::simulated(engine.disk.disk(), Arc::clone(&database), engine.settings.clone())
            .expect("opens");
    let (_, mut consumer) = engine.stores.local_log.as_ref().unwrap().consumer(0);
    sluice_telemetry::task::spawn("consumer", async move {
        while let Ok(batch) = consumer.next().await {
            consumer.commit(batch.end, &mut Vec::new);
        }
    });
    // The database cannot compress this.
    let hasher = ahash::RandomState::with_seeds(1, 2, 3, 4);
    let value: Vec<u8> = (0..50_000).flat_map(|n| hasher.hash_one(n).to_le_bytes()).collect();
    let (mut stored, mut refused) = (0, 0);
    while refused < 6 {
        if put(&mut engine, Table::Retained, stored, Some(&value)).await {
            (stored, refused) = (stored + 1, 0);
        } else {
            refused += 1;
        }
        settle(&engine, &*database).await;
    }
    for key in 0..stored {
        assert!(put(&mut engine, Table::Retained, key, None).await);
    }
    for _ in 0..300 {
        if engine.stores.log.problem().is_none() {
            break;
        }
        // fjall compacts in real time, and no journal is trimmed meanwhile.
        std::thread::sleep(Duration::from_millis(10));
        settle(&engine, &*database).await;
    }
    engine.publish(&["m"]).await;
}

#[tokio::test(start_paused = true)]
async fn relocation_does_not_fill_a_disk_that_other_programs_use() {
    let mut settings = EmbeddedSettings::default();
    (settings.wal.segment_bytes, settings.wal.reserved_bytes) = (4 << 20, 4 << 20);
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    // Three segments fit, and 3 MiB remain.
    let space = 15 << 20;
    let payload = "m".repeat(MESSAGE_BYTES as usize);
    for _ in 0..100 {
        engine.publish(&[&payload]).await;
        engine.route().await;
    }
    engine.disk.limit_space(Some(space));
    while matches!(engine.append(&[&payload]).await, AppendOutcome::Stored(_)) {}
    for _ in 0..10 {
        engine.checkpoint();
        let relocated = engine.database.bytes(Space::Relocated);
        assert!(relocated < 3 << 20, "{relocated} bytes");
        engine.disk.limit_space(Some(space - relocated));
    }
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
fn a_journal_that_fjall_has_created_is_trimmed_once_no_backup_runs() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("state");
    let database = FjallDatabase::open(&path, 1 << 20).expect("opens");
    let is_empty = || std::fs::metadata(path.join("1.jnl")).is_ok_and(|file| file.len() == 0);
    let trim_until = |is_done: &dyn Fn() -> bool| {
        let trim = |_| {
            write(&database, 0..100, Some(b"value"));
            std::thread::sleep(Duration::from_millis(10));
            database.trim_journal(0).expect("trims");
            is_done()
        };
        assert!((0..3000).any(trim));
    };
    // fjall replaces a journal of this size at its next flush.
    let journal = std::fs::File::options().write(true).open(path.join("0.jnl")).expect("opens");
    journal.set_len(65_000_000).expect("grows");
    let backup = database.snapshot().expect("a snapshot");
    trim_until(&|| !path.join("0.jnl").exists());
    assert!(!is_empty());
    drop(backup);
    // The first round reopens the database, and the second one finds it open.
    (0..2).for_each(|_| trim_until(&is_empty));
    write(&database, 0..1, None);
    database.close();
    let database = FjallDatabase::open(&path, 1 << 20).expect("opens again");
    let get = |key: u32| database.get(Space::Entries, &key.to_be_bytes()).expect("reads");
    assert_eq!((get(0), get(99)), (None, Some(b"value".to_vec())));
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
