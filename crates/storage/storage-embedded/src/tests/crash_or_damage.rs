//! A start must accept what a crash leaves behind, and must not mistake damage for it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use fjall::{Database, KeyspaceCreateOptions};
use sluice_storage::LogOffset;
use tempfile::TempDir;

use super::sample_folder::{Files, Node, read_files, write_files};
use crate::Repair;
use crate::database::records::{CHECKPOINT_KEY, row_record};
use crate::database::relocated::relocated_key;
use crate::folder::check::CheckedFolder;

const JOURNAL: &str = "state/0.jnl";

async fn stopped_folder() -> TempDir {
    let folder = write_files(&Files::new());
    let mut node = Node::open(folder.path()).expect("opens");
    node.route_through("first").await;
    node.embedded.stop().expect("stops");
    folder
}

fn with_keyspace(folder: &Path, name: &str, call: impl FnOnce(&fjall::Keyspace)) {
    let database = Database::builder(folder.join("state")).worker_threads(1).open().expect("opens");
    call(&database.keyspace(name, KeyspaceCreateOptions::default).expect("opens"));
}

/// Adds a batch to the journal, and returns its position.
fn put(folder: &Path, keyspace: &str, key: &[u8], value: &[u8]) -> u64 {
    let mut start = 0;
    with_keyspace(folder, keyspace, |keyspace| {
        start = fs::metadata(folder.join(JOURNAL)).expect("exists").len();
        keyspace.insert(key, value).expect("inserts");
    });
    start
}

fn journal(folder: &Path) -> File {
    File::options().write(true).open(folder.join(JOURNAL)).expect("opens")
}

/// A sweep shortens records of relocated messages without a sync, long after their segment is gone.
#[tokio::test]
async fn a_power_failure_may_lose_a_rewrite_of_relocated_messages_but_not_their_only_copy() {
    for has_earlier_copy in [true, false] {
        let folder = stopped_folder().await;
        let folder = folder.path();
        if has_earlier_copy {
            put(folder, "kept", &relocated_key(LogOffset::ZERO), b"one, two, three");
        }
        let lost = put(folder, "sessions", b"key", b"unsynced");
        put(folder, "kept", &relocated_key(LogOffset::ZERO), b"three");
        journal(folder).write_all_at(&[0; 16], lost).expect("writes");
        assert_eq!(CheckedFolder::check(folder).is_ok(), has_earlier_copy);
    }
}

#[tokio::test]
async fn a_kill_during_a_checkpoint_causes_no_warning_and_needs_no_repair() {
    let folder = stopped_folder().await;
    let folder = folder.path();
    let start = put(folder, "sessions", b"key", &[7; 200]);
    journal(folder).set_len(start + 100).expect("truncates");
    assert_eq!(CheckedFolder::check(folder).expect("starts").ignored(), [""; 0]);
    let repair = Repair::plan(folder).expect("plans");
    assert!(!repair.is_needed(), "{}", repair.report());
}

/// Earlier releases flush the checkpoint first, and fjall's recovery flushes in any order.
#[tokio::test]
async fn a_flushed_checkpoint_does_not_discard_changes_that_only_the_journal_has() {
    for is_deletion in [false, true] {
        let folder = stopped_folder().await;
        let folder = folder.path();
        put(folder, "blocked", b"client", &row_record(LogOffset::new(1), b"blocked"));
        if is_deletion {
            with_keyspace(folder, "blocked", |blocked| {
                blocked.rotate_memtable_and_wait().expect("flushes");
                blocked.remove("client").expect("removes");
            });
        }
        with_keyspace(folder, "meta", |meta| {
            let record = meta.get(CHECKPOINT_KEY).expect("reads").expect("exists");
            meta.insert(CHECKPOINT_KEY, record).expect("inserts");
            meta.rotate_memtable_and_wait().expect("flushes");
        });
        assert!(CheckedFolder::check(folder).is_ok(), "the crash alone is harmless");
        journal(folder).write_all_at(b"damage", 40).expect("writes");
        assert!(Node::open(folder).is_err(), "the start would lose the change");
        Repair::plan(folder).and_then(Repair::apply).expect("repairs");
        let contents = Node::open(folder).expect("opens").contents().await;
        assert_eq!(contents.rows.is_empty(), is_deletion);
    }
}

#[tokio::test]
async fn an_emptied_active_segment_is_not_mistaken_for_an_unused_one() {
    let folder = stopped_folder().await;
    let node = Node::open(folder.path()).expect("opens");
    node.publish("acknowledged").await;
    let active = node.embedded.checkpointer.wal.segments().pop().expect("a segment");
    drop(node);
    let log = folder.path().join("log");
    let active = format!("{:016x}.wal", active.base.get());
    // The crash came before the next segment was ready.
    for name in read_files(&log).keys().filter(|name| name.as_path() > Path::new(&active)) {
        fs::remove_file(log.join(name)).expect("removes");
    }
    fs::write(log.join(&active), "").expect("empties");
    let error = Node::open(folder.path()).err().expect("is refused").to_string();
    assert!(error.contains(&active), "{error}");
    let repair = Repair::plan(folder.path()).expect("plans");
    assert!(repair.report().contains("Lost:"), "{}", repair.report());
    repair.apply().expect("repairs");
    assert_eq!(Node::open(folder.path()).expect("opens").contents().await.messages, ["first"]);
}
