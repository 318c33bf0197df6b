//! Tests for damaged, full, failing and locked storage.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_storage::{AppendOutcome, Durability, LogOffset, PacketIdRange, QueueKey, Row, Table};
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, batch_of, device_queue};
use sluice_telemetry::{Direction, DropReason, dropped_so_far};

use super::harness::{Harness, numbers, settings};
use crate::database::records::{CHECKPOINT_KEY, chunk_key};
use crate::{Embedded, EmbeddedSettings};

/// The number of bytes before the first frame of a segment file.
const SEGMENT_HEADER_BLOCK: u64 = 4096;

/// Tests hold this lock while they count unreadable messages, because they share the counter.
pub(super) static DAMAGE_COUNTER_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

async fn create_folder(path: &Path) {
    let (embedded, stores) = Embedded::open(path, EmbeddedSettings::default()).expect("opens");
    let outcomes = Arc::new(AppendOutcomes::default());
    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
    stores.log.append(batch_of("p", &["one"], None), Durability::Durable, callback, 1);
    outcomes.stored(1).await;
    stores.queues.session.open(&device_queue("c"), FIRST).await.expect("opens");
    embedded.stop().expect("stops");
}

fn open_error(path: &Path) -> String {
    match Embedded::open(path, EmbeddedSettings::default()) {
        Ok(_) => panic!("the folder was opened"),
        Err(error) => error.to_string(),
    }
}

/// A data folder that is in use cannot be opened again. The attempt does not affect the running
/// engine.
#[tokio::test]
async fn a_data_folder_can_be_opened_only_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let first = Embedded::open(folder.path(), EmbeddedSettings::default()).expect("opens");
    let text = open_error(folder.path());
    let path = folder.path().display().to_string();
    assert!(text.contains(&path) && text.contains("in use"), "{text}");
    first.0.stop().expect("stops");
    drop(first);
    Embedded::open(folder.path(), EmbeddedSettings::default()).expect("opens again");
}

/// STO-3: a data folder without `log` or `state` fails to open. It is not treated as empty.
#[tokio::test]
async fn an_incomplete_data_folder_is_rejected() {
    for (part, expected) in [("state", "there is no state"), ("log", "segment files are missing")] {
        let folder = tempfile::tempdir().expect("a folder");
        create_folder(folder.path()).await;
        fs::remove_dir_all(folder.path().join(part)).expect("removes");
        for _ in 0..2 {
            let text = open_error(folder.path());
            assert!(text.contains(expected), "without {part}: {text}");
        }
    }
}

/// STO-14: the error for an unsupported record version names the version.
#[tokio::test]
async fn the_error_names_an_unsupported_record_version() {
    for (space, key, expected) in [
        (Space::Meta, CHECKPOINT_KEY.to_vec(), "checkpoint record: unsupported version 9"),
        // The key of the queue: the byte `c` for a DEVICE client, and the client ID "c".
        (Space::Queues, b"cc".to_vec(), "queue record: unsupported version 9"),
    ] {
        let engine = Harness::new(settings());
        engine.open_queue().await;
        engine.checkpoint();
        let database = Arc::clone(&engine.database);
        let mut record = database.get(space, &key).expect("reads").expect("is there");
        // The first byte is the version.
        record[0] = 9;
        let mut changes = WriteBatch::default();
        changes.put(space, key, record);
        database.commit(changes).expect("commits");
        let opened = Embedded::simulated(engine.disk.crash().disk(), database, settings());
        let error = opened.expect_err("refused").to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// IN-2, IN-8: while writes to the database fail, nothing is lost, and `problem` reports the
/// failure. The engine recovers without a restart.
#[tokio::test]
async fn failed_checkpoints_are_reported_and_retried() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["1"]).await;
    engine.route().await;
    engine.checkpoint();
    engine.database.fail(true);
    engine.publish(&["2"]).await;
    engine.route().await;
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[1], 2);
    assert!(engine.embedded.checkpoint().is_err());
    let problem = engine.stores.log.problem().expect("a problem");
    assert!(problem.contains("cannot write a checkpoint"), "{problem}");
    engine.publish(&["3"]).await;
    engine.route().await;
    assert!(engine.embedded.checkpoint().is_err());
    assert_eq!(engine.read().await, numbers(2..4));
    engine.database.fail(false);
    engine.checkpoint();
    engine.checkpoint();
    assert_eq!(engine.stores.log.problem(), None);
    assert_eq!(engine.read().await, numbers(2..4));
    let mut engine = engine.crash();
    assert_eq!(engine.read().await, numbers(2..4));
    engine.database.fail(true);
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[2, 3], 4);
    engine.publish(&["4"]).await;
    engine.route().await;
    assert!(engine.embedded.checkpoint().is_err());
    engine.database.fail(false);
    engine.checkpoint();
    assert_eq!(
        engine.stored_entries(),
        [4],
        "entries that were acknowledged meanwhile are deleted"
    );
}

/// INV-5: the size of the unsaved rows in memory is limited. Above the limit, further rows are
/// rejected.
#[tokio::test]
async fn rows_are_rejected_while_too_many_are_unsaved() {
    let mut settings = settings();
    settings.max_unsaved_row_bytes = 10_000;
    let engine = Harness::new(settings);
    engine.database.fail(true);
    let put = |append_id: u64| {
        let row = Row {
            table: Table::Settings,
            key: append_id.to_string().into(),
            value: Some("v".repeat(500).into()),
        };
        let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
        engine.stores.tables.put(vec![row], Durability::Durable, callback, append_id);
    };
    let mut append_id = 0;
    loop {
        append_id += 1;
        put(append_id);
        if engine.outcomes.outcome(append_id).await == AppendOutcome::NotStored {
            break;
        }
        assert!(append_id < 50, "rows are still accepted above the limit");
    }
    assert!(engine.embedded.checkpoint().is_err());
    put(100);
    assert_eq!(engine.outcomes.outcome(100).await, AppendOutcome::NotStored);
    engine.database.fail(false);
    engine.checkpoint();
    put(101);
    engine.outcomes.stored(101).await;
}

/// IN-2: a full disk is reported and nothing is acknowledged that was not stored. The engine
/// recovers without a restart.
#[tokio::test(start_paused = true)]
async fn the_engine_recovers_from_a_full_disk() {
    let mut engine = Harness::new(settings());
    engine.disk.limit_space(Some(40 << 10));
    let text = "x".repeat(900);
    let mut stored = 0;
    while let AppendOutcome::Stored(_) = engine.append(&[&text]).await {
        stored += 1;
        assert!(stored < 100, "the disk never got full");
    }
    assert_eq!(engine.append(&[&text]).await, AppendOutcome::NotStored);
    let problem = engine.stores.log.problem().expect("a problem");
    assert!(problem.contains("full"), "{problem}");
    engine.disk.limit_space(None);
    tokio::time::sleep(Duration::from_secs(3)).await;
    engine.publish(&["after"]).await;
    assert_eq!(engine.stores.log.problem(), None);
    // The log contains all stored messages, and the one published afterwards.
    let mut received = 0;
    while received <= stored {
        received += engine.next().await.items.len();
    }
}

/// SES-10.
#[tokio::test(start_paused = true)]
async fn a_failed_removal_of_a_queue_is_retried() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["1"]).await;
    engine.route().await;
    engine.disk.fail_writes(u64::MAX);
    engine.stores.queues.session.remove(&engine.queue, FIRST);
    write_checkpoints_for(&engine, 1).await;
    assert_eq!(engine.stored_entries(), [1]);
    engine.disk.fail_writes(0);
    write_checkpoints_for(&engine, 1).await;
    assert!(engine.stored_entries().is_empty());
    assert!(engine.crash().stores.queues.inspect.list().is_empty());
}

/// IN-2, docs/decisions/021: the appends that a failed sync covers are in doubt. Later appends are
/// stored durably.
#[tokio::test]
async fn appends_succeed_again_after_a_failed_sync() {
    let mut engine = Harness::new(settings());
    engine.publish(&["before"]).await;
    engine.disk.fail_syncs(1);
    assert_eq!(engine.append(&["in doubt"]).await, AppendOutcome::InDoubt);
    engine.publish(&["after"]).await;
    let mut engine = engine.crash();
    let mut texts = Vec::new();
    while texts.last().is_none_or(|last| last != "after") {
        for (_, item) in engine.next().await.items {
            let sluice_storage::LogItem::Publishes(batch) = item else { continue };
            texts.push(String::from_utf8_lossy(batch.view(0).payload).into_owned());
        }
    }
    assert!(texts == ["before", "after"] || texts == ["before", "in doubt", "after"], "{texts:?}");
}

/// MQTT-3.3.1-1: after a crash, the stored send position (`sent_below`) may be stale, so all
/// messages with a reserved packet ID count as sent, and have DUP=1.
#[tokio::test]
async fn the_send_position_is_ignored_after_a_crash() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["1", "2", "3"]).await;
    engine.route().await;
    let range = PacketIdRange { first_seq: 1, first_id: sluice_mqtt::PacketId::MIN, count: 9 };
    let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
    engine.stores.queues.session.reserve_ids(&engine.queue, FIRST, range, callback, 100);
    engine.outcomes.stored(100).await;
    // `close` reports that the connection closed. Only message 1 was sent.
    engine.stores.queues.session.close(&engine.queue, FIRST, 2);
    engine.checkpoint();
    let state = engine.stores.queues.session.open(&engine.queue, FIRST).await.expect("opens");
    assert_eq!(state.sent_below, 2);
    let engine = engine.crash();
    let state = engine.stores.queues.session.open(&engine.queue, FIRST).await.expect("opens");
    assert_eq!(state.sent_below, 10, "packet IDs were reserved up to sequence number 9");
}

fn segment_file(base: LogOffset) -> String {
    format!("{:016x}.wal", base.get())
}

/// INV-2: only the unreadable records of old segments are lost, and they are counted. The client
/// receives all other messages.
#[tokio::test]
async fn damage_in_old_segments_loses_only_damaged_records() {
    const MESSAGES: u64 = 1200;
    let lost = || dropped_so_far(DropReason::StorageDamaged, Direction::Outbound);
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    let mut offsets = Vec::new();
    for n in 1..=MESSAGES {
        offsets.push(engine.publish(&[&n.to_string()]).await.offset);
    }
    engine.route().await;
    engine.checkpoint();
    let segments = engine.embedded.checkpointer.wal.segments();
    assert!(segments.len() > 6, "{segments:?}");
    let numbers_in_segment = |index: usize| {
        let (offsets, segment) = (&offsets, segments[index]);
        (1..=MESSAGES)
            .filter(move |n| (segment.base..segment.end).contains(&offsets[*n as usize - 1]))
    };
    assert_eq!(engine.stores.log.damage(), None);
    // Damage a frame of segment 0, truncate segment 1, remove segment 2, and damage the header of
    // segment 4. The damaged header loses no messages, because recovery reconstructs it.
    let corrupted = numbers_in_segment(0).nth(3).expect("a frame");
    let offset = offsets[corrupted as usize - 1] - segments[0].base + SEGMENT_HEADER_BLOCK;
    // Byte 40 is after the frame's header of 32 bytes.
    engine.disk.damage(&segment_file(segments[0].base), offset as usize + 40);
    let first_truncated = numbers_in_segment(1).nth(9).expect("a frame");
    let cut_at = offsets[first_truncated as usize - 1] - segments[1].base + SEGMENT_HEADER_BLOCK;
    let file = engine.disk.disk().open(&segment_file(segments[1].base)).expect("opens");
    file.truncate(cut_at).expect("truncates");
    engine.disk.disk().remove(&segment_file(segments[2].base)).expect("removes");
    engine.disk.damage(&segment_file(segments[4].base), 30);
    let lost_numbers: Vec<u64> = [corrupted]
        .into_iter()
        .chain(numbers_in_segment(1).skip(9))
        .chain(numbers_in_segment(2))
        .collect();

    let Harness { disk, database, settings, embedded, .. } = engine;
    drop(embedded);
    let mut engine = Harness::with_storage(disk, database, settings);
    // Startup finds the missing segment and the damaged header. It does not read old frames.
    let damage = engine.stores.log.damage().expect("the damage is reported at startup");
    assert!(damage.contains("in 2 place(s)") && damage.contains(".wal"), "{damage}");
    let _guard = DAMAGE_COUNTER_LOCK.lock().await;
    let before = lost();
    let expected: Vec<_> = numbers(1..MESSAGES + 1)
        .into_iter()
        .filter(|entry| !lost_numbers.contains(&entry.0))
        .collect();
    assert_eq!(engine.read().await, expected);
    assert_eq!(lost() - before, lost_numbers.len() as u64);
    assert_eq!(engine.stores.queues.inspect.depth(&engine.queue), expected.len() as u64);
    engine.publish(&["next"]).await;
    engine.route().await;
    assert_eq!(engine.read().await.pop(), Some((MESSAGES + 1, "next".to_owned())));
    // Old segments can still be removed.
    engine.checkpoint();
    assert_eq!(engine.stores.log.problem(), None);
}

/// Queues the messages 1 to 9, and makes reads of 4 and 5 fail with an I/O error. Also returns the
/// name of their segment.
async fn engine_with_bad_sector() -> (Harness, String) {
    let mut engine = Harness::new(EmbeddedSettings { max_log_bytes: 40 << 10, ..settings() });
    engine.open_queue().await;
    let base = engine.embedded.checkpointer.wal.first();
    let mut starts = Vec::new();
    for (_, text) in numbers(1..10) {
        starts.push(engine.publish(&[&text]).await.offset - base + SEGMENT_HEADER_BLOCK);
    }
    engine.route().await;
    engine.checkpoint();
    // After the restart, the messages are not in memory.
    let engine = engine.crash();
    engine.disk.fail_reads(&segment_file(base), starts[3]..starts[5]);
    (engine, segment_file(base))
}

async fn write_checkpoints_for(engine: &Harness, minutes: u64) {
    for _ in 0..minutes * 12 {
        tokio::time::sleep(Duration::from_secs(5)).await;
        engine.checkpoint();
    }
}

async fn is_readable(engine: &Harness) -> bool {
    engine.stores.queues.session.read(&engine.queue, FIRST, 0, 100, 1 << 20).await.is_ok()
}

async fn expect_loss_of_bad_sector(engine: &Harness) {
    let _guard = DAMAGE_COUNTER_LOCK.lock().await;
    let before = dropped_so_far(DropReason::StorageDamaged, Direction::Outbound);
    assert_eq!(engine.read().await, [numbers(1..4), numbers(6..10)].concat());
    assert_eq!(dropped_so_far(DropReason::StorageDamaged, Direction::Outbound) - before, 2);
    assert!(engine.stores.log.damage().is_some());
}

/// INV-2: a permanent I/O error loses only the messages that it affects, even on a full disk.
#[tokio::test(start_paused = true)]
async fn a_subscriber_continues_after_a_permanent_read_error() {
    let (engine, _) = engine_with_bad_sector().await;
    engine.disk.limit_space(Some(0));
    assert!(!is_readable(&engine).await);
    write_checkpoints_for(&engine, 6).await;
    expect_loss_of_bad_sector(&engine).await;
}

/// IN-8.
#[tokio::test(start_paused = true)]
async fn a_segment_with_a_permanent_read_error_is_removed() {
    let (mut engine, file) = engine_with_bad_sector().await;
    fill_log(&mut engine).await;
    write_checkpoints_for(&engine, 6).await;
    assert!(engine.disk.disk().open(&file).is_err(), "the segment was not removed");
    expect_loss_of_bad_sector(&engine).await;
}

/// INV-2: a read error counts as damage after five minutes. An outage of the whole disk restarts
/// this period.
#[tokio::test(start_paused = true)]
async fn a_temporary_read_error_loses_no_message() {
    let (mut engine, file) = engine_with_bad_sector().await;
    fill_log(&mut engine).await;
    for (failing_syncs, minutes) in [(0, 4), (u64::MAX, 30), (0, 4)] {
        engine.disk.fail_syncs(failing_syncs);
        write_checkpoints_for(&engine, minutes).await;
        assert!(!is_readable(&engine).await);
    }
    engine.disk.fail_reads(&file, 0..0);
    write_checkpoints_for(&engine, 1).await;
    assert!(engine.disk.disk().open(&file).is_err(), "the segment was not removed");
    assert_eq!(engine.read().await, numbers(1..10));
    assert_eq!(engine.stores.log.damage(), None);
}

/// INV-2.
#[tokio::test(start_paused = true)]
async fn an_outage_after_a_permanent_read_error_loses_no_message() {
    let (engine, file) = engine_with_bad_sector().await;
    assert!(!is_readable(&engine).await);
    write_checkpoints_for(&engine, 6).await;
    engine.disk.fail_reads(&file, 0..u64::MAX);
    engine.disk.fail_syncs(u64::MAX);
    assert!(!is_readable(&engine).await);
    engine.disk.fail_reads(&file, 0..0);
    assert_eq!(engine.read().await, numbers(1..10));
}

/// INV-2, IN-8: a chunk that cannot be decoded loses only its own entries. Checkpoints still remove
/// old segments.
#[tokio::test]
async fn a_damaged_chunk_blocks_neither_checkpoints_nor_its_queue() {
    let mut settings = settings();
    settings.max_log_bytes = 40 << 10;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    // Each checkpoint stores the 100 new entries as one chunk (one record in the database).
    for batch in numbers(1..201).chunks(100) {
        engine.publish(&batch.iter().map(|(_, text)| text.as_str()).collect::<Vec<_>>()).await;
        engine.route().await;
        engine.checkpoint();
    }
    let checkpointer = Arc::clone(&engine.embedded.checkpointer);
    let number = checkpointer.queues.shard(&engine.queue).queues[&engine.queue].meta().number;
    let mut changes = WriteBatch::default();
    changes.put(Space::Entries, chunk_key(number, 1), vec![9]);
    engine.database.commit(changes).expect("commits");
    let first = checkpointer.wal.first();
    fill_log(&mut engine).await;
    engine.checkpoint();
    assert!(checkpointer.wal.first() > first, "no segment was removed");
    let damage = engine.stores.log.damage().expect("the damage is reported");
    assert!(damage.contains("queue chunk"), "{damage}");
    let _guard = DAMAGE_COUNTER_LOCK.lock().await;
    let before = dropped_so_far(DropReason::StorageDamaged, Direction::Outbound);
    assert_eq!(engine.read().await, numbers(101..201));
    assert_eq!(dropped_so_far(DropReason::StorageDamaged, Direction::Outbound) - before, 100);
}

/// INT-1: a power failure can lose QoS 0 messages after a checkpoint has stored their entries in an
/// integration's queue. This is not damage.
#[tokio::test]
async fn qos_0_messages_lost_in_a_power_failure_are_not_damage() {
    let key = QueueKey::Application(ClientId::new("$integration/1"));
    let mut settings = settings();
    settings.max_log_bytes = 40 << 10;
    let mut engine = Harness::new(settings.clone());
    engine.queue = key.clone();
    engine.open_queue().await;
    engine.publish(&["1"]).await;
    engine.route().await;
    let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
    engine.stores.log.append(batch_of("p", &["2"], None), Durability::Unsynced, callback, 100);
    let unsynced = engine.outcomes.stored(100).await.offset;
    engine.route().await;
    engine.checkpoint();
    // The simulated disk keeps a random part of the unsynced writes, so remove them all.
    let base = engine.embedded.checkpointer.wal.first();
    let (disk, database) = (engine.disk.crash(), Arc::new(engine.database.crash(0)));
    drop(engine);
    let file = disk.disk().open(&segment_file(base)).expect("opens");
    file.truncate(unsynced - base + SEGMENT_HEADER_BLOCK).expect("truncates");

    let mut engine = Harness::with_storage(disk, database, settings);
    engine.queue = key;
    assert_eq!(engine.stores.queues.inspect.depth(&engine.queue), 1);
    assert_eq!(engine.read().await, numbers(1..2));
    fill_log(&mut engine).await;
    engine.checkpoint();
    assert!(engine.embedded.checkpointer.wal.first() > base, "no segment was removed");
    assert_eq!(engine.read().await, numbers(1..2), "after its segment was removed");
    assert_eq!(engine.stores.log.damage(), None);
}

/// INT-1: a failed sync can also lose QoS 0 messages in the queue of an integration, although the
/// log continues in a new segment.
#[tokio::test]
async fn qos_0_messages_lost_in_a_failed_sync_are_not_damage() {
    let key = QueueKey::Application(ClientId::new("$integration/1"));
    let mut engine = Harness::new(settings());
    engine.queue = key.clone();
    engine.open_queue().await;
    engine.publish(&["1"]).await;
    engine.route().await;
    let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
    let log = Arc::clone(&engine.stores.log);
    log.append(batch_of("p", &["2"], None), Durability::Unsynced, Arc::clone(&callback) as _, 100);
    engine.outcomes.stored(100).await;
    engine.route().await;
    engine.disk.fail_syncs(1);
    log.append(batch_of("p", &["9"], None), Durability::Durable, callback, 101);
    assert_eq!(engine.outcomes.outcome(101).await, AppendOutcome::InDoubt);
    engine.publish(&["3"]).await;
    engine.route().await;
    engine.checkpoint();
    let (disk, database) = (engine.disk.crash(), Arc::new(engine.database.crash(0)));
    drop(engine);

    let mut engine = Harness::with_storage(disk, database, settings());
    engine.queue = key;
    assert_eq!(engine.stores.queues.inspect.depth(&engine.queue), 2);
    assert_eq!(engine.read().await, [numbers(1..2), numbers(3..4)].concat());
    assert_eq!(engine.stores.log.damage(), None);
}

/// Fills the log with 100 KB of messages that no queue needs.
async fn fill_log(engine: &mut Harness) {
    let filler = "x".repeat(500);
    for _ in 0..200 {
        engine.publish(&[&filler]).await;
    }
    let queue = std::mem::replace(&mut engine.queue, device_queue("has no queue"));
    engine.route().await;
    engine.queue = queue;
}
