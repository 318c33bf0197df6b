//! Backups while the log and the queues change.

use std::fs;
use std::io::{self, Write};

use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{FIRST, device_queue, text};
use tempfile::TempDir;

use super::harness::{Harness, numbers, settings};
use crate::{BackupReader, Embedded, EmbeddedSettings};

/// Runs `change` after the first write to the backup that ends with `marker`.
struct HookedWriter<F> {
    bytes: Vec<u8>,
    marker: &'static [u8],
    change: Option<F>,
}

impl<F: FnOnce()> Write for HookedWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.extend_from_slice(bytes);
        if let Some(change) = self.change.take_if(|_| bytes.ends_with(self.marker)) {
            change();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a backup, and runs `change` after its first write.
fn back_up(engine: &Harness, change: impl FnOnce()) -> Vec<u8> {
    let backups = engine.embedded.backups(std::path::Path::new("no-events"));
    let backup = backups.start().expect("starts").expect("no other one is running");
    assert!(backups.start().expect("no error").is_none(), "only one backup runs at a time");
    let mut out = HookedWriter { bytes: Vec::new(), marker: b"", change: Some(change) };
    backup.write(&mut out).expect("writes");
    out.bytes
}

/// Restores the backup into a temporary folder, and reads the queue.
async fn restore_and_read(bytes: &[u8]) -> Vec<(u64, String)> {
    let folder = TempDir::new().expect("a folder");
    let backup = BackupReader::open(bytes).expect("is a backup");
    backup.restore(folder.path(), false, &[], &mut |_| {}).expect("restores");
    let (embedded, stores) = Embedded::open(folder.path(), settings()).expect("opens");
    let read = stores.queues.session.read(&device_queue("c"), FIRST, 0, 1000, 1 << 20);
    let page = read.await.expect("reads");
    drop(embedded);
    page.messages.iter().map(|entry| (entry.seq, text(&entry.message))).collect()
}

/// Queued messages stay in a backup even if the subscriber acknowledges them while the backup is
/// being written. Their log segments are not deleted until the backup has copied them.
#[tokio::test]
async fn later_changes_are_not_part_of_a_backup() {
    let mut settings = settings();
    settings.max_log_bytes = 20 << 10;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    // Some of these messages stay in the log, and others are copied out of removed segments.
    for number in 1..=200 {
        engine.publish(&[&number.to_string()]).await;
        engine.route().await;
        if number % 50 == 0 {
            engine.checkpoint();
        }
    }
    let log_start = engine.embedded.checkpointer.wal.first();
    let expected: Vec<u64> = (1..=200).collect();
    let bytes = back_up(&engine, || {
        engine.stores.queues.session.ack(&engine.queue, FIRST, &expected, 201);
        engine.checkpoint();
        assert_eq!(engine.embedded.checkpointer.wal.first(), log_start);
    });
    engine.publish(&["201"]).await;
    engine.route().await;
    engine.checkpoint();
    assert!(engine.embedded.checkpointer.wal.first() > log_start, "the segments are removed now");
    assert_eq!(restore_and_read(&bytes).await, numbers(1..201));
    assert_eq!(engine.read().await, numbers(201..202));
}

/// The delivered messages share their frames with waiting ones. Some frames are relocated, and
/// others remain in the unused parts of reused files. The queue's key is stored as a long one.
#[tokio::test]
async fn only_the_waiting_payloads_of_excluded_topics_are_in_a_backup() {
    let mut engine = Harness::new(EmbeddedSettings { max_log_bytes: 100 << 10, ..settings() });
    engine.queue = device_queue(&"c".repeat(65_535));
    engine.open_queue().await;
    for number in 0..100 {
        let delivered = "delivered".repeat(1 + number * 97 % 500);
        engine.publish(&[&(2 * number + 1).to_string(), &delivered]).await;
        engine.route().await;
        engine.checkpoint();
    }
    let even = Vec::from_iter((2..=200).step_by(2));
    engine.stores.queues.session.ack(&engine.queue, FIRST, &even, 201);
    assert!(engine.database.bytes(Space::Relocated) > 0);

    let (backup, folder) = (engine.back_up_excluded(), TempDir::new().expect("a folder"));
    assert!(!String::from_utf8_lossy(&backup).contains("delivered"));
    let engine = engine.restore(&backup, folder.path());
    assert_eq!(engine.read().await, Vec::from_iter(numbers(1..201).into_iter().step_by(2)));
    assert_eq!(engine.stores.log.damage(), None);
}

/// The event log may delete its oldest file after the backup has opened it.
#[tokio::test]
async fn an_event_file_that_is_deleted_during_a_backup_is_copied() {
    const NAME: &str = "events/clients-1.jsonl";
    let engine = Harness::new(settings());
    let source = TempDir::new().expect("a folder");
    let path = source.path().join(NAME);
    fs::create_dir(source.path().join("events")).expect("creates");
    fs::write(&path, "event\n").expect("writes");
    let backups = engine.embedded.backups(source.path());
    let backup = backups.start().expect("starts").expect("no other one is running");
    let delete = || fs::remove_file(&path).expect("deletes");
    let mut out = HookedWriter { bytes: Vec::new(), marker: NAME.as_bytes(), change: Some(delete) };
    backup.write(&mut out).expect("writes");
    assert!(!path.exists(), "the file was deleted during the backup");

    let target = TempDir::new().expect("a folder");
    let backup = BackupReader::open(out.bytes.as_slice()).expect("is a backup");
    backup.restore(target.path(), false, &[], &mut |_| {}).expect("restores");
    assert_eq!(fs::read_to_string(target.path().join(NAME)).expect("reads"), "event\n");
}

/// Editors, file managers and file systems create files and folders of their own.
#[tokio::test]
async fn a_backup_copies_only_event_files() {
    let engine = Harness::new(settings());
    let source = TempDir::new().expect("a folder");
    let events = source.path().join("events");
    for name in ["lost+found", "old.jsonl"] {
        fs::create_dir_all(events.join(name)).expect("creates");
    }
    for name in ["clients-1.jsonl", "._clients-1.jsonl", ".DS_Store", "notes.txt"] {
        fs::write(events.join(name), "event\n").expect("writes");
    }
    let backups = engine.embedded.backups(source.path());
    let backup = backups.start().expect("starts").expect("no other one is running");
    let mut bytes: Vec<u8> = Vec::new();
    backup.write(&mut bytes).expect("writes");

    let target = TempDir::new().expect("a folder");
    let backup = BackupReader::open(bytes.as_slice()).expect("is a backup");
    backup.restore(target.path(), false, &[], &mut |_| {}).expect("restores");
    let restored = fs::read_dir(target.path().join("events")).expect("lists");
    let names: Vec<_> = restored.map(|entry| entry.expect("lists").file_name()).collect();
    assert_eq!(names, ["clients-1.jsonl"]);
}

/// Truncation and corruption are detected wherever they occur.
#[tokio::test]
async fn an_incomplete_or_damaged_backup_is_refused() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["m"]).await;
    engine.route().await;
    let complete = back_up(&engine, || {});
    let verify = |bytes: &[u8]| BackupReader::open(bytes)?.verify(&mut |_| {});
    verify(&complete).expect("is complete");
    for offset in (0..complete.len()).step_by(7) {
        assert!(verify(&complete[..offset]).is_err(), "cut at {offset}");
        let mut damaged = complete.clone();
        damaged[offset] ^= 0x10;
        assert!(verify(&damaged).is_err(), "changed at {offset}");
    }
}
