//! The data folder of the embedded storage: folders that the broker cannot use, and damaged files.

use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use sluice_harness::operator;
use sluice_harness::programs::sluice;
use sluice_harness::support::{Broker, Client, Connect, Start};
use sluice_mqtt::ClientId;
use sluice_storage::QueueKey;
use sluice_storage_embedded::{Embedded, EmbeddedSettings};
use sluice_storage_testing::contract::FIRST;

use crate::backup::{back_up, restore, succeeds};
use crate::repair::repair;

/// Expects startup to fail, and the log output to contain all of `words`.
#[track_caller]
fn expect_startup_error(result: Result<Broker, (ExitStatus, String)>, words: &[&str]) {
    let Err((status, log)) = result else { panic!("the broker started") };
    assert_eq!(status.code(), Some(1), "{log}");
    for word in words {
        assert!(log.contains(word), "no `{word}` in:\n{log}");
    }
    assert!(!log.contains("panicked"), "{log}");
}

/// The second process exits with an error that names the folder. The first one is not affected.
#[test]
fn a_second_process_cannot_use_the_data_folder() {
    let broker = Broker::start();
    let folder = broker.data();
    let second = Start::new().env("STORAGE_EMBEDDED_PATH", folder.display()).allow_log("stopped");
    expect_startup_error(
        second.try_start(),
        &[&folder.display().to_string(), "in use by another process"],
    );
    let mut client = Client::connect(&broker, &Connect::v5("x"));
    client.subscribe("t", 1);
    client.publish("t", "m", 1);
    assert_eq!(client.recv_and_ack().payload(), "m");
}

/// If the broker cannot create or write the folder, the error names it.
#[test]
fn an_unusable_data_folder_aborts_startup() {
    let parent = tempfile::TempDir::new().unwrap();
    let file = parent.path().join("file");
    fs::write(&file, "not a folder").unwrap();
    let mut folders = vec![file.clone(), file.join("below")];
    // File permissions do not apply to root.
    if !rustix::process::geteuid().is_root() {
        let read_only = parent.path().join("read-only");
        fs::create_dir(&read_only).unwrap();
        let mode = PermissionsExt::from_mode(0o555);
        fs::set_permissions(&read_only, mode).unwrap();
        folders.push(read_only.join("data"));
    }
    for folder in folders {
        let start = Start::new().env("STORAGE_EMBEDDED_PATH", folder.display());
        expect_startup_error(
            start.allow_log("stopped").try_start(),
            &[&folder.display().to_string()],
        );
    }
}

/// The folder must be private, because it contains messages and password hashes.
#[test]
fn other_users_cannot_read_a_new_data_folder() {
    let broker = Broker::start();
    assert_eq!(fs::metadata(broker.data()).unwrap().mode() & 0o027, 0);
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// Like a mount point, the folder exists, and everybody may enter it.
#[test]
fn other_users_cannot_read_the_data_in_an_existing_folder() {
    let open = |path: &Path| fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    let open_folder = || {
        let folder = tempfile::TempDir::new().unwrap();
        open(folder.path());
        folder
    };
    let expect_private = |folder: &Path, after: &str| {
        assert!(folder.join("state").exists(), "after {after}");
        for path in entries(folder) {
            let has_no_data = path.ends_with("LOCK") || path.ends_with("FORMAT");
            let mode = fs::metadata(&path).unwrap().mode();
            assert!(has_no_data || mode & 0o007 == 0, "after {after}: {}", path.display());
        }
        assert_eq!(fs::metadata(folder).unwrap().mode() & 0o777, 0o755, "after {after}");
    };
    let [data, restored, imported] = [(); 3].map(|()| open_folder());
    let (data, restored, imported) = (data.path(), restored.path(), imported.path());
    let mut broker = operator::setup().env("STORAGE_EMBEDDED_PATH", data.display()).start();
    let backup = broker.folder().join("backup");
    succeeds(&back_up(&broker, &backup));
    broker.stop();
    expect_private(data, "the first start");
    succeeds(&restore(&backup, restored, &[]));
    expect_private(restored, "a restore");

    let as_earlier_release = || entries(data).filter(|it| it.is_dir()).for_each(|it| open(&it));
    as_earlier_release();
    fs::write(data.join("FORMAT"), "damaged").unwrap();
    let repaired = repair(data, &[]);
    assert!(data.join("before-repair-1").exists(), "{repaired:?}");
    expect_private(data, "a repair");
    as_earlier_release();
    broker.start_again();
    expect_private(data, "an upgrade");

    let passwords = broker.folder().join("passwords");
    fs::write(&passwords, "").unwrap();
    let settings = format!("password_file {}\n", passwords.display());
    fs::write(broker.folder().join("mosquitto.conf"), settings).unwrap();
    let mut import = Command::new(sluice());
    import.args(["import", "mosquitto", "mosquitto.conf"]).current_dir(broker.folder());
    succeeds(&import.env_clear().env("STORAGE_EMBEDDED_PATH", imported).output().unwrap());
    expect_private(imported, "an import");
}

#[test]
fn the_broker_starts_after_it_was_killed_during_its_first_start() {
    let folder = tempfile::TempDir::new().unwrap();
    let start = Start::new().env("STORAGE_EMBEDDED_PATH", folder.path().display());
    // The state database's first journal exceeds this file size limit, so the kernel kills the
    // broker.
    assert!(start.clone().ulimit("-f 1024").try_start().is_err());
    start.start();
}

fn segments(broker: &Broker) -> Vec<PathBuf> {
    let entries = fs::read_dir(broker.data().join("log")).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    paths.sort_unstable();
    paths
}

/// The text after the name of the file, in the first line of `log` that contains this name.
#[track_caller]
fn after_file_name<'a>(log: &'a str, path: &Path) -> &'a str {
    let name = path.file_name().unwrap().to_str().unwrap();
    let found = log.lines().find_map(|line| line.split_once(name));
    found.unwrap_or_else(|| panic!("no {name} in:\n{log}")).1
}

/// Expects `log` to name the file, and a byte offset in the given range.
#[track_caller]
fn expect_position(log: &str, path: &Path, expected: RangeInclusive<usize>) {
    let rest = after_file_name(log, path).strip_prefix(" at byte ");
    let byte = rest.and_then(|rest| rest.split([' ', ':']).next()?.parse().ok());
    assert!(byte.is_some_and(|byte| expected.contains(&byte)), "no byte {expected:?} in:\n{log}");
}

/// An incomplete record at the end of the log is normal after a crash. Skipping a damaged record in
/// the middle, however, could lose acknowledged messages. So startup fails with an error that names
/// the file and the position, and leaves the segments of the log unchanged.
#[test]
fn damage_in_the_middle_of_the_log_aborts_startup() {
    let late_checkpoint = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000);
    let mut broker = late_checkpoint.allow_log("stopped").start();
    let mut client = Client::connect(&broker, &Connect::v5("x").persistent());
    client.subscribe("t", 1);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for number in 0..100 {
        publisher.publish("t", format!("{number} {}", "x".repeat(1000)), 1);
    }
    broker.kill();
    // The next segment already exists, but is empty.
    let path = segments(&broker).swap_remove(0);
    let mut bytes = fs::read(&path).unwrap();
    let original = bytes.clone();
    let payload = bytes.windows(5).position(|window| window == b"50 xx").expect("message 50");
    bytes[payload + 10..payload + 20].iter_mut().for_each(|byte| *byte ^= 0xFF);
    fs::write(&path, &bytes).unwrap();
    let paths = segments(&broker);
    let contents: Vec<Vec<u8>> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
    let Err((status, log)) = broker.try_start_again() else { panic!("the broker started") };
    assert_eq!(status.code(), Some(1), "{log}");
    // The position is the start of the damaged record.
    expect_position(&log, &path, payload - 1000..=payload);
    assert!(!log.contains("panicked"), "{log}");
    assert_eq!(segments(&broker), paths);
    for (path, before) in paths.iter().zip(contents) {
        assert!(fs::read(path).unwrap() == before, "the failed start changed {}", path.display());
    }
    // With the original file, the broker starts and delivers every message.
    fs::write(&path, original).unwrap();
    broker.start_again();
    let mut client = Client::connect(&broker, &Connect::v5("x").persistent());
    assert!(client.session_present);
    for number in 0..100 {
        assert!(client.recv_and_ack().payload().starts_with(&format!("{number} ")));
    }
}

/// The broker does not start with an empty state if the log or the state folder is missing.
#[test]
fn an_incomplete_data_folder_aborts_startup() {
    for (missing, error) in [("log", "segment files are missing"), ("state", "no state folder")] {
        let mut broker = Start::new().allow_log("stopped").start();
        let mut client = Client::connect(&broker, &Connect::v5("x").persistent());
        client.subscribe("t", 1);
        client.disconnect();
        broker.stop();
        fs::remove_dir_all(broker.data().join(missing)).unwrap();
        let Err((status, log)) = broker.try_start_again() else {
            panic!("the broker started without {missing}")
        };
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains(error), "{log}");
    }
}

/// A test case: the part of a segment to damage, a function that damages it, and how many messages
/// may be lost.
type Damage = (&'static str, fn(&Path), RangeInclusive<usize>);

fn flip_bit(path: &Path, position: impl Fn(&[u8]) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let position = position(&bytes);
    bytes[position] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn third_payload(bytes: &[u8]) -> usize {
    bytes.windows(4).position(|window| window == b"2 xx").unwrap()
}

/// INV-2: if an old segment of the publish log is damaged, only the unreadable messages are lost.
/// The session receives the others, and new ones. Each loss is counted, the log output names the
/// file and the position, and the health status is `DEGRADED`.
#[test]
fn damage_in_an_old_segment_loses_only_unreadable_messages() {
    let cases: [Damage; 4] = [
        ("a payload", |path| flip_bit(path, third_payload), 1..=1),
        (
            "the second half",
            |path| fs::File::options().write(true).open(path).unwrap().set_len(500_000).unwrap(),
            1..=9,
        ),
        ("the whole file", |path| fs::remove_file(path).unwrap(), 1..=10),
        ("the header", |path| flip_bit(path, |_| 30), 0..=0),
    ];
    for (part, damage, expected) in cases {
        let start = Start::new().env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20);
        let mut broker = start.allow_log("cannot be read").start();
        let connect = Connect::v5("x").persistent();
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("t", 1);
        client.disconnect();
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        for number in 0..30 {
            publisher.publish("t", format!("{number} {}", "x".repeat(100_000)), 1);
        }
        broker.stop();
        let path = segments(&broker).swap_remove(0);
        let payload = third_payload(&fs::read(&path).unwrap());
        damage(&path);
        broker.start_again();
        for next in ["first new message", "second new message"] {
            let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
            publisher.publish("t", next, 1);
            let mut client = Client::connect(&broker, &connect);
            let mut received = Vec::new();
            while received.last().is_none_or(|last| last != next) {
                received.push(client.recv_and_ack().payload());
            }
            client.disconnect();
            if next == "first new message" {
                let lost = 31 - received.len();
                assert!(expected.contains(&lost), "{part}: {lost} messages are lost");
                assert_eq!(broker.dropped("Storage damaged"), lost, "{part}");
            }
        }
        let (code, health) = broker.get("/actuator/health");
        assert!(code == 200 && health.contains("DEGRADED"), "{part}: {health}");
        broker.eventually(part, |broker| broker.log().contains("cannot be read"));
        let log = broker.log();
        match part {
            "a payload" => expect_position(&log, &path, payload - 1000..=payload),
            // The first unreadable record begins before the cut.
            "the second half" => expect_position(&log, &path, 399_000..=500_000),
            // Old segments are deleted routinely, so the broker does not keep their names.
            "the whole file" => {
                let folder = path.parent().unwrap().display();
                assert!(log.contains(&format!("no segment of {folder} contains offset ")), "{log}");
            }
            _ => assert!(after_file_name(&log, &path).contains("header"), "{log}"),
        }
    }
}

/// SES-10: a crash can come between the end of a session or a group and the removal of its queue.
#[tokio::test]
async fn queues_without_an_owner_are_removed_at_startup() {
    let mut broker = Broker::start();
    let mut member = Client::connect(&broker, &Connect::v5("member").persistent());
    member.subscribe("$share/g/t", 1);
    member.disconnect();
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "m", 1);
    broker.restart();
    broker.stop();
    let data = broker.data();
    // Creates these queues, and returns those that existed before.
    let add_queues = async |queues: &[QueueKey]| {
        let mut settings = EmbeddedSettings::default();
        settings.wal.segment_bytes = 1 << 20;
        let (embedded, stores) = Embedded::open(&data, settings).unwrap();
        let mut existing = stores.queues.inspect.list();
        existing.sort();
        for queue in queues {
            stores.queues.session.open(queue, FIRST).await.unwrap();
        }
        embedded.stop().unwrap();
        existing
    };
    let orphans = [
        QueueKey::Device(ClientId::new("ended")),
        QueueKey::Application(ClientId::new("member")),
        QueueKey::DeviceGroup("$share/ended/t".into()),
    ];
    let owned = add_queues(&orphans).await;
    assert_eq!(owned.len(), 2, "expected the member's queue and the backlog: {owned:?}");
    broker.start_again();
    broker.stop();
    assert_eq!(add_queues(&[]).await, owned);
}
