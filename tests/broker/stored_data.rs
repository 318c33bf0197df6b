//! The broker reads the data that earlier releases have written (docs/upgrades.md).
//!
//! `tests/data/stored` has a folder for each release. It contains the data of a stopped broker,
//! which is all in the state database, and that of a killed broker, whose newer data is only in the
//! log. It also contains a backup, if the release can make one. The files outside these folders
//! contain only the data of [`fill`].
//!
//! `support/releases.rs` explains how to record a release.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::slice;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::scenarios::{stored_features, stored_groups};
use sluice_harness::support::releases::{Recording, folder, has_groups, is_preview, release_files};
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Start, WallClock, prop, wire,
};
use tempfile::TempDir;

use crate::backup::{back_up, restore, succeeds};
use crate::stored_backlogs;

const FOREVER: u32 = u32::MAX;
const MESSAGES: usize = 3;
/// 2026-12-26, as a Unix time. The fixtures contain MQTT 3 sessions that expire after a week, so
/// the broker always writes and reads them on this date.
const FIXTURE_DATE_S: i64 = 1_798_243_200;
/// A fixture is read this long after its recording began, when its delayed messages are due.
const AGE_S: i64 = 2 * stored_features::DELAY_S;

fn fixture_clock(age_s: i64) -> WallClock {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
    let clock = WallClock::new();
    clock.set(FIXTURE_DATE_S + age_s - now_s);
    clock
}

/// The options for writing and reading the fixtures. They raise the configurable expiry times of
/// MQTT 5 sessions and queued messages so that these never expire.
fn settings(clock: &WallClock, data: &TempDir) -> Start {
    clock
        .add_to(operator::setup_basic())
        .env("STORAGE_EMBEDDED_PATH", data.path().display())
        .env("STORAGE_TYPE", "embedded")
        .env("INTEGRATIONS_FILES_PATH", "files")
        .env("TB_SERVICE_ID", "node")
        .env("SECURITY_ALLOW_ANONYMOUS", "true")
        .env("MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL", FOREVER - 1)
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", FOREVER)
        .env("TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES", "retention.ms:-1")
        .env("TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC_PROPERTIES", "retention.ms:-1")
        .env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20)
        .allow_log("anonymous access")
}

fn user(name: &str) -> Connect {
    Connect::v5(name).user(name).password(PASSWORD).resume().expiry(FOREVER)
}

fn v3_client() -> Connect {
    Connect::v311("old").persistent()
}

fn tar(arguments: &[&str], folder: &Path, archive: &Path) {
    let mut command = Command::new("tar");
    command.args(arguments).arg("-f").arg(archive).arg("-C").arg(folder);
    if arguments.contains(&"-c") {
        command.args(["--exclude=LOCK", "."]);
    }
    let output = command.output().expect("tar is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Stores every kind of data.
fn fill(broker: &Broker) {
    let operator = Operator::login(broker);
    for (name, kind) in [("device", "DEVICE"), ("application", "APPLICATION")] {
        let value = json!({ "userName": name, "password": PASSWORD });
        let body = json!({ "name": name, "clientType": kind, "credentialsValue": value });
        operator.post("/api/mqtt/client/credentials", &body).ok();
    }
    let block = json!({ "type": "CLIENT_ID", "value": "blocked", "description": "test" });
    operator.post("/api/blockedClient", &block).ok();
    for connect in [user("device"), user("application")] {
        let mut client = Client::connect(broker, &connect);
        client.subscribe_with(&[(b"plant/+", 2)], &prop::subscription_id(7));
        client.disconnect();
    }
    let mut client = Client::connect(broker, &v3_client());
    client.subscribe("plant/+", 1);
    client.subscribe("$share/group/shared", 1);
    client.disconnect();
    let mut publisher = Client::connect(broker, &Connect::v5("publisher"));
    publisher.retain("retained", "kept");
    let properties = [prop::text(0x03, "text/plain"), prop::user("a", "b")].concat();
    for number in 0..MESSAGES {
        publisher.publish_with("plant/rpm", number.to_string(), 2 << 1, &properties);
        publisher.publish("shared", number.to_string(), 1);
    }
    receive_without_completing(broker);
    // The QoS 2 exchange of this publisher is not complete either.
    let mut publisher = Client::connect(broker, &user("device-publisher").user("device"));
    publisher.send(&wire::publish(Level::V5, QOS_2, "plant/rpm", 9, &[], "3"));
    publisher.wait_for_ack(AckKind::Pubrec, 9);
    // Once this message arrives, all earlier ones have been routed.
    publisher.subscribe("marker", 1);
    publisher.publish("marker", "last", 1);
    assert_eq!(publisher.recv_and_ack().payload(), "last");
}

/// The device sends PUBREC for its first message, and no PUBCOMP.
fn receive_without_completing(broker: &Broker) {
    let mut client = Client::connect(broker, &user("device"));
    let id = client.expect_publish().id;
    client.send(&wire::ack(5, id));
    client.wait_for(|packet| matches!(packet, Packet::Ack { kind: AckKind::Pubrel, .. }));
    client.reset();
}

/// Checks that the broker has all the data that `fill` stored.
fn check(broker: &Broker) {
    Operator::login(broker);
    let mut blocked = Client::open(broker, Level::V5);
    blocked.send(&Connect::v5("blocked").bytes());
    blocked.expect_connect_refused(&[0x8A]);
    // The publisher repeats its message, which must not arrive twice.
    let mut publisher = Client::connect(broker, &user("device-publisher").user("device"));
    assert!(publisher.session_present);
    publisher.send(&wire::publish(Level::V5, QOS_2 | DUP, "plant/rpm", 9, &[], "3"));
    publisher.wait_for_ack(AckKind::Pubrec, 9);
    publisher.send(&wire::ack(6, 9));
    publisher.wait_for_ack(AckKind::Pubcomp, 9);
    publisher.publish("plant/rpm", "end", 1);

    for (connect, first) in [(user("device"), 1), (user("application"), 0)] {
        let mut client = Client::connect(broker, &connect);
        assert!(client.session_present);
        for number in first..MESSAGES {
            let message = client.recv_and_ack();
            assert_eq!(
                (message.topic(), message.payload()),
                ("plant/rpm".into(), number.to_string())
            );
            assert_eq!(message.properties.subscription_ids(), [7]);
            assert_eq!(message.properties.user(), [("a".to_owned(), "b".to_owned())]);
        }
        assert_eq!(client.recv_and_ack().payload(), "3");
        assert_eq!(client.recv_and_ack().payload(), "end");
    }
    let mut client = Client::connect(broker, &v3_client());
    assert!(client.session_present);
    let mut received: Vec<(String, String)> = Vec::new();
    while received.len() < 2 * MESSAGES + 2 {
        let message = client.recv_and_ack();
        received.push((message.topic(), message.payload()));
    }
    for (topic, last) in [("plant/rpm", MESSAGES), ("shared", MESSAGES - 1)] {
        let payloads = received.iter().filter(|(found, _)| found == topic);
        let payloads: Vec<&str> = payloads.map(|(_, payload)| payload.as_str()).collect();
        let expected: Vec<String> = (0..=last).map(|number| number.to_string()).collect();
        assert_eq!(payloads[..=last], expected, "{topic}");
    }
    client.subscribe("retained", 1);
    assert_eq!(client.recv_and_ack().payload(), "kept");
}

fn check_release(broker: &Broker, archive: &Path) {
    check(broker);
    stored_backlogs::check(broker);
    if !is_preview(archive) {
        let names = Command::new("tar").arg("-tf").arg(archive).output().unwrap().stdout;
        stored_features::check_recent(
            broker,
            String::from_utf8_lossy(&names).contains("token.key"),
        );
        stored_features::check(slice::from_ref(broker));
    }
    if has_groups(archive) {
        stored_groups::check(broker);
    }
}

fn unpack(archive: &Path) -> TempDir {
    eprintln!("reading {}", archive.display());
    let data = TempDir::new().unwrap();
    tar(&["-x"], data.path(), archive);
    data
}

fn record(Recording { program, folder }: &Recording) {
    let clock = fixture_clock(0);
    let data = TempDir::new().unwrap();
    let mut broker = settings(&clock, &data).program(program).start();
    stored_backlogs::fill(&mut broker, data.path());
    let first_run = broker.folder().join("data.tar");
    tar(&["-c"], data.path(), &first_run);
    let second_run = |checkpoint_ms: u32| {
        let data = unpack(&first_run);
        let start = settings(&clock, &data).program(program);
        let broker = start.env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", checkpoint_ms).start();
        stored_backlogs::extend(&broker);
        if !is_preview(folder) {
            stored_features::fill(slice::from_ref(&broker));
        }
        if has_groups(folder) {
            stored_groups::fill(slice::from_ref(&broker), Some(data.path()));
        }
        fill(&broker);
        (broker, data)
    };

    let (mut broker, data) = second_run(600_000);
    broker.kill();
    tar(&["-c", "-J"], data.path(), &folder.join("killed.tar.xz"));
    let (mut broker, data) = second_run(250);
    if Command::new(program).args(["backup", "--help"]).output().unwrap().status.success() {
        let backup = TempDir::new().unwrap();
        succeeds(&back_up(&broker, &backup.path().join("backup")));
        tar(&["-c", "-J"], backup.path(), &folder.join("backup.tar.xz"));
    }
    broker.stop();
    tar(&["-c", "-J"], data.path(), &folder.join("stopped.tar.xz"));
}

/// STO-14: the fixtures contain sessions, messages at every stage of delivery, retained messages,
/// credentials and blocked clients.
#[test]
#[ignore = "needs xz, and the features cluster and databases: use `tests/run`"]
fn the_data_of_every_release_can_be_read() {
    if let Some(recording) = Recording::requested() {
        record(&recording);
    }
    let clock = fixture_clock(AGE_S);
    for name in ["stopped.tar.xz", "killed.tar.xz"] {
        let data = unpack(&folder().join(format!("0.1.0-{name}")));
        check(&settings(&clock, &data).start());
        for archive in release_files(name) {
            let data = unpack(&archive);
            check_release(&settings(&clock, &data).start(), &archive);
        }
    }
}

/// STO-14: the data is still whole at the second start, even if it exceeds a newer limit.
#[test]
#[ignore = "needs xz, and the features cluster and databases: use `tests/run`"]
fn a_crash_after_an_upgrade_loses_nothing() {
    let clock = fixture_clock(AGE_S);
    for archive in release_files("killed.tar.xz") {
        let data = unpack(&archive);
        let mut broker = settings(&clock, &data).env("MQTT_RETAIN_MSG_MAX_COUNT", 1).start();
        broker.kill_and_restart();
        check_release(&broker, &archive);
    }
}

/// SES-5: earlier releases have not recorded their running time.
#[test]
#[ignore = "needs xz, and the features cluster and databases: use `tests/run`"]
fn a_wrong_clock_at_an_upgrade_ends_no_session() {
    let clock = fixture_clock(400 * 24 * 3600);
    let recorded = UNIX_EPOCH + Duration::from_secs(FIXTURE_DATE_S.unsigned_abs());
    for archive in release_files("stopped.tar.xz") {
        let data = unpack(&archive);
        for file in fs::read_dir(data.path().join("log")).unwrap() {
            fs::File::open(file.unwrap().path()).unwrap().set_modified(recorded).unwrap();
        }
        let broker = settings(&clock, &data).start();
        assert!(Client::connect(&broker, &v3_client()).session_present, "{archive:?}");
    }
}

/// STO-14: the backups contain the same data as the data folders.
#[test]
#[ignore = "needs xz, and the features cluster and databases: use `tests/run`"]
fn the_backup_of_every_release_can_be_restored() {
    let clock = fixture_clock(AGE_S);
    let restored = |backup: &Path| {
        let data = TempDir::new().unwrap();
        succeeds(&restore(backup, data.path(), &[]));
        data
    };
    let data = restored(&folder().join("0.1.0.backup"));
    check(&settings(&clock, &data).start());
    for archive in release_files("backup.tar.xz") {
        let data = restored(&unpack(&archive).path().join("backup"));
        check_release(&settings(&clock, &data).start(), &archive);
    }
}

/// The broker refuses to start on data in a newer format, and leaves the data unchanged.
#[test]
fn a_downgrade_that_cannot_work_is_refused() {
    let mut broker = Start::new().allow_log("stopped").start();
    broker.stop();
    let format = broker.data().join("FORMAT");
    let original = fs::read_to_string(&format).unwrap();
    fs::write(&format, "99 9.1.0\n").unwrap();
    let Err((status, log)) = broker.try_start_again() else { panic!("the broker started") };
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("written by Sluice 9.1.0 in data format 99"), "{log}");
    fs::write(&format, original).unwrap();
    broker.start_again();
}

/// A data folder that was copied while the broker was running is not a consistent snapshot.
#[test]
fn a_data_folder_copied_while_in_use_is_refused() {
    let mut broker = Start::new().allow_log("stopped").start();
    let copy = |broker: &Broker| {
        let folder = TempDir::new().unwrap();
        let mut command = Command::new("cp");
        command.arg("-a").arg(broker.data()).arg(folder.path().join("data"));
        assert!(command.status().unwrap().success());
        folder
    };
    let start = |copy: &TempDir| {
        let path = copy.path().join("data");
        Start::new().allow_log("stopped").env("STORAGE_EMBEDDED_PATH", path.display()).try_start()
    };
    let running = copy(&broker);
    let Err((status, log)) = start(&running) else { panic!("the broker started") };
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("copied while it was in use") && log.contains("LOCK"), "{log}");
    // The broker still accepts the original folder after a crash, and a copy that was made while it
    // was stopped.
    broker.kill_and_restart();
    broker.stop();
    assert!(start(&copy(&broker)).is_ok());
}
