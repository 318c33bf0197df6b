//! `sluice backup` and `sluice restore`: a backup that was made under load contains every message
//! that was queued for a session.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt, MetadataExt, chown, symlink};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::text;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, SetOnDrop, wire};
use tempfile::TempDir;

use crate::migration::{NOBODY, assert_owned_by_nobody};

const SESSIONS: usize = 20;
/// How many messages the publisher sends before it waits for their acknowledgements.
const BATCH_SIZE: usize = 100;
const QUEUE_LIMIT: &str = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";

/// How many messages wait in all queues together when the backup begins.
fn messages() -> usize {
    let number = std::env::var("SLUICE_TESTS_BACKUP_MESSAGES");
    number.map_or(20_000, |text| text.parse().expect("SLUICE_TESTS_BACKUP_MESSAGES is a number"))
}

fn sluice(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.env_clear().args(arguments);
    command
}

pub(crate) fn back_up(broker: &Broker, file: &Path) -> Output {
    backup_command(broker, file).output().unwrap()
}

fn backup_command(broker: &Broker, file: &Path) -> Command {
    let url = format!("http://{}", broker.http_address());
    let token = Operator::login(broker).token.expect("a token");
    let file = file.to_str().unwrap();
    sluice(&["backup", file, "--url", &url, "--token", &token])
}

pub(crate) fn restore(file: &Path, folder: &Path, options: &[&str]) -> Output {
    let mut command = sluice(&["restore", file.to_str().unwrap()]);
    command.args(options).env("STORAGE_EMBEDDED_PATH", folder).output().unwrap()
}

/// Replaces the data of a running broker of either engine.
pub(crate) fn restart_from(file: &Path, broker: &mut Broker) {
    broker.stop();
    let mut command = sluice(&["restore", file.to_str().unwrap(), "--overwrite"]);
    command.envs(broker.storage_settings()).current_dir(broker.folder());
    succeeds(&command.output().unwrap());
    broker.start_again();
}

#[track_caller]
pub(crate) fn succeeds(output: &Output) {
    assert!(output.status.success(), "{}", text(output));
}

#[track_caller]
pub(crate) fn fails(output: &Output, message: &str) {
    assert_eq!(output.status.code(), Some(1), "{}", text(output));
    assert!(text(output).contains(message), "no `{message}` in: {}", text(output));
}

fn session(number: usize) -> Connect {
    Connect::v5(format!("device-{number}")).persistent()
}

/// Publishes `BATCH_SIZE` messages, numbered from `from`, to the topic of a session, and waits
/// until they are acknowledged.
fn publish_batch(publisher: &mut Client, session: usize, from: usize) {
    let mut packets = Vec::new();
    for id in 1..=BATCH_SIZE {
        let payload = format!("{} {}", from + id - 1, "x".repeat(100));
        let topic = format!("device/{session}");
        packets.extend(wire::publish(Level::V5, QOS_1, topic, id as u16, &[], payload));
    }
    publisher.send(&packets);
    publisher.expect_acks(AckKind::Puback, 1..=BATCH_SIZE as u16);
}

/// Receives the messages of a session up to the one with the payload `end`. They must be complete
/// and in order. Returns the count.
fn take_all(broker: &Broker, number: usize) -> usize {
    let mut client = Client::connect(broker, &session(number));
    assert!(client.session_present, "session {number} is missing");
    for expected in 0.. {
        let payload = client.recv_and_ack().payload();
        if payload == "end" {
            return expected;
        }
        let found = payload.split(' ').next().unwrap();
        assert_eq!(found, expected.to_string(), "session {number}");
    }
    unreachable!("the range has no end")
}

/// STO-13: the restored broker has everything that was acknowledged before the backup began, plus a
/// prefix of the later messages. The original broker keeps running throughout.
#[test]
fn a_backup_under_load_contains_all_queued_messages() {
    let total = messages();
    let start = operator::setup_basic()
        .env("SECURITY_ALLOW_ANONYMOUS", "true")
        .env(QUEUE_LIMIT, 100_000_000)
        .allow_log("anonymous access");
    let broker = start.clone().start();
    Operator::login(&broker).credential("pump", &json!({ "userName": "pump", "password": "p" }));
    for number in 0..SESSIONS {
        let mut client = Client::connect(&broker, &session(number));
        client.subscribe(format!("device/{number}"), 1);
        client.disconnect();
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.retain("retained", "kept");
    let published: Vec<AtomicUsize> = (0..SESSIONS).map(|_| AtomicUsize::new(0)).collect();
    let mut publish_to_all = || {
        for (session, published) in published.iter().enumerate() {
            publish_batch(&mut publisher, session, published.load(Ordering::Relaxed));
            published.fetch_add(BATCH_SIZE, Ordering::Relaxed);
        }
    };
    while published[0].load(Ordering::Relaxed) * SESSIONS < total {
        publish_to_all();
    }

    // The history (client events and the audit log) is written to disk once a second.
    broker.eventually("the history is stored", |broker| {
        // The first event creates the folder.
        let files = std::fs::read_dir(broker.data().join("events")).into_iter().flatten().flatten();
        let mut texts = files.filter_map(|file| std::fs::read_to_string(file.path()).ok());
        texts.any(|text| text.contains("credential saved"))
    });
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("backup");
    let is_complete = AtomicBool::new(false);
    let queued_before = std::thread::scope(|scope| {
        let stop_load = SetOnDrop(&is_complete);
        let load = scope.spawn(|| {
            while !is_complete.load(Ordering::Relaxed) {
                publish_to_all();
            }
        });
        let queued_before: Vec<usize> =
            published.iter().map(|counter| counter.load(Ordering::Relaxed)).collect();
        let output = back_up(&broker, &file);
        drop(stop_load);
        load.join().unwrap();
        succeeds(&output);
        queued_before
    });

    let data = folder.path().join("data");
    succeeds(&restore(&file, &data, &[]));
    let restored = start.env("STORAGE_EMBEDDED_PATH", data.display()).start();
    let mut publisher = Client::connect(&restored, &Connect::v5("publisher"));
    for number in 0..SESSIONS {
        publisher.publish(format!("device/{number}"), "end", 1);
        let received = take_all(&restored, number);
        let published = published[number].load(Ordering::Relaxed);
        let expected = queued_before[number]..=published;
        assert!(expected.contains(&received), "session {number}: {received} of {expected:?}");
    }
    publisher.subscribe("retained", 1);
    assert_eq!(publisher.recv_and_ack().payload(), "kept");
    Client::connect(&restored, &Connect::v5("c").user("pump").password("p")).disconnect();
    let operator = Operator::login(&restored);
    restored.eventually("the history is restored", |_| {
        operator.get("/api/audit-log").ok().to_string().contains("credential saved")
    });
    // The original broker still has all its messages.
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("device/0", "end", 1);
    assert_eq!(take_all(&broker, 0), published[0].load(Ordering::Relaxed));
}

/// Incomplete and damaged backups are refused, and existing data is replaced only with
/// `--overwrite`.
#[test]
fn an_unusable_backup_changes_nothing() {
    let mut broker = operator::setup().start();
    let mut client = Client::connect(&broker, &session(0));
    client.subscribe("device/0", 1);
    client.disconnect();
    let publish = |broker: &Broker, payload: &str| {
        Client::connect(broker, &Connect::v5("publisher")).publish("device/0", payload, 1)
    };
    publish(&broker, "0");
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("backup");
    succeeds(&back_up(&broker, &file));
    let verify = |file: &Path| sluice(&["backup", "--verify", file.to_str().unwrap()]).output();
    let checked = verify(&file).unwrap();
    succeeds(&checked);
    assert!(text(&checked).contains("complete: 1 sessions"), "{}", text(&checked));
    let link = folder.path().join("link");
    symlink("/dev/full", &link).unwrap();
    fails(&back_up(&broker, &link), "not a regular file");

    let data = broker.data();
    fails(&restore(&file, &data, &["--overwrite"]), "in use by another process");
    publish(&broker, "1");
    broker.stop();
    fails(&restore(&file, &data, &[]), "--overwrite");
    let complete = fs::read(&file).unwrap();
    let damaged = folder.path().join("damaged");
    let cases: [(&str, Vec<u8>); 5] = [
        ("incomplete", complete[..complete.len() - 1].to_vec()),
        ("incomplete", complete[..complete.len() / 2].to_vec()),
        ("damaged", {
            let mut bytes = complete.clone();
            bytes[complete.len() / 2] ^= 1;
            bytes
        }),
        ("not a Sluice backup", b"something else".to_vec()),
        ("newer", {
            let mut bytes = complete.clone();
            bytes[8] = 3;
            bytes
        }),
    ];
    for (message, bytes) in cases {
        fs::write(&damaged, bytes).unwrap();
        fails(&verify(&damaged).unwrap(), message);
        fails(&restore(&damaged, &data, &["--overwrite"]), message);
    }
    broker.start_again();
    publish(&broker, "end");
    assert_eq!(take_all(&broker, 0), 2);
    broker.stop();
    succeeds(&restore(&file, &data, &["--overwrite"]));
    broker.start_again();
    publish(&broker, "end");
    assert_eq!(take_all(&broker, 0), 1);
}

/// Changes one byte of this payload in the log of a running broker.
fn damage_payload(broker: &Broker, payload: &str) {
    for entry in fs::read_dir(broker.data().join("log")).unwrap() {
        let path = entry.unwrap().path();
        // The broker may have renamed a new segment in the meantime.
        let bytes = fs::read(&path).unwrap_or_default();
        let found = bytes.windows(payload.len()).position(|window| window == payload.as_bytes());
        if let Some(position) = found {
            let file = fs::File::options().write(true).open(path).unwrap();
            return file.write_all_at(b"!", position as u64).unwrap();
        }
    }
    panic!("the log does not contain {payload}");
}

/// STO-13: a damaged log makes a backup fail only if the damage would keep the restored broker from
/// starting.
#[test]
fn a_backup_fails_if_it_would_not_be_restorable() {
    let start = operator::setup()
        .env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20)
        .allow_log("backup failed")
        .allow_log("an old frame is unreadable")
        .allow_log("cannot be read");
    let mut broker = start.clone().start();
    let mut client = Client::connect(&broker, &session(0));
    client.subscribe("device/0", 1);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("device/0", "in an old segment", 1);
    for _ in 0..25 {
        publisher.publish("device/0", "x".repeat(100_000), 1);
    }
    // After the restart, a checkpoint covers the old segments.
    broker.restart();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("device/0", "in the active segment", 1);
    publisher.publish("device/0", "end", 1);

    let (file, data) = (broker.folder().join("backup"), broker.folder().join("restored"));
    damage_payload(&broker, "in an old segment");
    damage_payload(&broker, "in the active segment");
    // Until the dispatcher has committed the message, a restored broker would have to replay it.
    broker.eventually("a backup", |broker| back_up(broker, &file).status.success());
    assert!(broker.get("/actuator/health").1.contains("DEGRADED"));
    // A broker cannot replay a segment without its header.
    for entry in fs::read_dir(broker.data().join("log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "wal") {
            fs::File::options().write(true).open(path).unwrap().write_all_at(b"!", 0).unwrap();
        }
    }
    fails(&back_up(&broker, &file), "the segment header is damaged");
    // The earlier backup is still there.
    succeeds(&restore(&file, &data, &[]));
    let restored = start.env("STORAGE_EMBEDDED_PATH", data.display()).start();
    let mut client = Client::connect(&restored, &session(0));
    let payloads = std::iter::repeat_with(|| client.recv_and_ack().payload());
    assert_eq!(payloads.take_while(|payload| payload != "end").count(), 25);
    assert_eq!(restored.dropped("Storage damaged"), 2);
}

/// The backup is first written to a temporary file, `backup.part`. Another user may have put a
/// symbolic link at that path, and the command must not follow it.
#[test]
fn a_backup_does_not_reuse_an_existing_file() {
    let broker = operator::setup().start();
    let (file, other) = (broker.folder().join("backup"), broker.folder().join("other"));
    fs::write(&other, "unchanged").unwrap();
    symlink(&other, broker.folder().join("backup.part")).unwrap();
    succeeds(&back_up(&broker, &file));
    assert_eq!(fs::read(&other).unwrap(), b"unchanged");
    assert_eq!(fs::symlink_metadata(&file).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn a_restore_does_not_replace_a_linked_folder() {
    let mut broker = operator::setup().start();
    let (file, other_disk) = (broker.folder().join("backup"), broker.folder().join("other-disk"));
    succeeds(&back_up(&broker, &file));
    broker.stop();
    let log = broker.data().join("log");
    fs::rename(&log, &other_disk).unwrap();
    symlink(&other_disk, &log).unwrap();
    fails(&restore(&file, &broker.data(), &["--overwrite"]), "a symbolic link or a mount point");
    assert!(log.is_symlink());
    broker.start_again();
}

/// INV-4: a client that starts a backup and then stops reading it affects neither publishers nor
/// the shutdown. There is only one backup at a time.
#[test]
fn a_stalled_backup_affects_no_client() {
    let start = operator::setup().allow_log("backup failed").allow_log("did not finish in time");
    let mut broker = start.start();
    let mut client = Client::connect(&broker, &session(0));
    client.subscribe("device/0", 1);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    // Enough data to fill the socket buffers.
    let large = "x".repeat(100_000);
    for _ in 0..300 {
        publisher.publish("device/0", &large, 1);
    }
    let operator = Operator::login(&broker);
    let token = operator.token.as_ref().expect("a token");
    let stall = || {
        let mut stalled = TcpStream::connect(broker.http_address()).unwrap();
        let head = format!("GET /api/backup HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}");
        write!(stalled, "{head}\r\n\r\n").unwrap();
        let mut status = [0; 12];
        stalled.read_exact(&mut status).unwrap();
        (stalled, String::from_utf8_lossy(&status).into_owned())
    };
    let (stalled, status) = stall();
    assert_eq!(status, "HTTP/1.1 200");
    operator.get("/api/backup").refused(409);
    publisher.publish("device/0", "m", 1);
    drop(stalled);
    let mut next = None;
    broker.eventually("the next backup can start", |_| {
        next = Some(stall()).filter(|(_, status)| status == "HTTP/1.1 200");
        next.is_some()
    });
    broker.stop();
    assert!(broker.log().contains("backup failed"));
}

/// Behind a proxy, all users share one address, and therefore its limit on HTTP connections.
#[test]
fn the_streams_of_a_viewer_do_not_evict_a_backup() {
    let broker = operator::setup().start();
    let mut client = Client::connect(&broker, &session(0));
    client.subscribe("device/0", 1);
    client.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    // Enough data to fill the socket buffers.
    let large = "x".repeat(100_000);
    for _ in 0..300 {
        publisher.publish("device/0", &large, 1);
    }
    let admin = Operator::login(&broker);
    let account = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    admin.post("/api/admin", &account).ok();
    let viewer = Operator::login_as(&broker, "viewer", PASSWORD);
    let open = |operator: &Operator, path: &str| {
        let token = operator.token.as_ref().expect("a token");
        let mut stream = TcpStream::connect(broker.http_address()).unwrap();
        let head = format!("GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}");
        write!(stream, "{head}\r\nConnection: close\r\n\r\n").unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        stream
    };
    let mut backup = open(&admin, "/api/backup");
    let _streams: Vec<TcpStream> = (0..2 * sluice_limits::ADMIN_CONNECTIONS_PER_ADDRESS)
        .map(|_| open(&viewer, "/api/live/messages"))
        .collect();
    let mut response = Vec::new();
    backup.read_to_end(&mut response).unwrap();
    assert!(response.ends_with(b"\r\n0\r\n\r\n"), "the last chunk is missing");
}

/// A backup contains password hashes and other secrets, so only administrators can make one.
#[test]
fn a_backup_needs_an_administrator() {
    let broker = operator::setup().start();
    Operator::anonymous(&broker).get("/api/backup").refused(401);
    let account = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    Operator::login(&broker).post("/api/admin", &account).ok();
    Operator::login_as(&broker, "viewer", PASSWORD).get("/api/backup").refused(403);
}

#[test]
fn a_backup_shows_its_progress_in_a_terminal() {
    let broker = operator::setup_basic().start();
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags).unwrap();
    unlockpt(&master).unwrap();
    let terminal = ioctl_tiocgptpeer(&master, flags).unwrap();
    let file = broker.folder().join("backup");
    succeeds(&backup_command(&broker, &file).stderr(terminal).output().unwrap());
    let mut output = String::new();
    // Reading from a closed terminal ends with an error.
    drop(fs::File::from(master).read_to_string(&mut output));
    assert!(output.contains("MB of about"), "{output:?}");
}

mod as_root {
    use super::*;

    /// The broker does not run as root, so it could not use files that belong to root.
    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn data_that_root_restores_belongs_to_the_owner_of_the_folder() {
        let broker = operator::setup().start();
        let (file, data) = (broker.folder().join("backup"), broker.folder().join("restored"));
        succeeds(&back_up(&broker, &file));
        fs::create_dir(&data).unwrap();
        chown(&data, Some(NOBODY), Some(NOBODY)).unwrap();
        succeeds(&restore(&file, &data, &[]));
        assert_owned_by_nobody(&data);
        // The restore also works if the owner may not enter the parent of the folder.
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        fs::set_permissions(broker.folder(), private).unwrap();
        succeeds(&restore(&file, &data, &["--overwrite"]));
        assert_owned_by_nobody(&data);
    }
}
