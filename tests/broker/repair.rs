//! Damage in the data folder: what a start does about it, and `sluice repair`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;
use sluice_harness::support::{Broker, Client, Connect, Level, Start};

use crate::backup::fails;

fn setup() -> Start {
    operator::setup().env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20).allow_log("stopped")
}

pub(crate) fn repair(folder: &Path, options: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.env_clear().arg("repair").args(options).env("STORAGE_EMBEDDED_PATH", folder);
    command.output().unwrap()
}

fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => [(path.to_owned(), fs::read(path).unwrap())].into(),
    }
}

/// Flips a bit of `text` in a file at or below `path`, and returns that file.
fn flip_bit(path: &Path, text: &str) -> PathBuf {
    for (path, mut bytes) in files(path) {
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text.as_bytes()) {
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
            return path;
        }
    }
    panic!("{} does not contain {text}", path.display());
}

/// Stores a session, a blocked client, a message without subscribers and two queued messages.
fn fill(broker: &Broker) {
    let mut client = Client::connect(broker, &Connect::v5("device").persistent());
    client.subscribe("t", 1);
    client.disconnect();
    let block = json!({ "type": "CLIENT_ID", "value": "intruder" });
    Operator::login(broker).post("/api/blockedClient", &block).ok();
    let mut publisher = Client::connect(broker, &Connect::v5("publisher"));
    for (topic, payload) in [("t", "first"), ("other", "for nobody"), ("t", "second")] {
        publisher.publish(topic, payload, 1);
    }
}

fn expect_messages(broker: &Broker) {
    let mut client = Client::connect(broker, &Connect::v5("device").persistent());
    assert_eq!(client.recv_and_ack().payload(), "first");
    assert_eq!(client.recv_and_ack().payload(), "second");
}

fn expect_block(broker: &Broker) {
    let mut intruder = Client::open(broker, Level::V5);
    intruder.send(&Connect::v5("intruder").bytes());
    intruder.expect_connect_refused(&[0x8A]);
}

/// Expects that the start fails, that neither it nor a dry run changes anything, and that the
/// broker starts after a repair. The exit codes must say whether data is lost. Returns the report.
fn fail_repair_and_start(broker: &mut Broker, damaged: &Path) -> String {
    let (data, name) = (broker.data(), damaged.to_str().unwrap());
    let before = files(&data);
    let Err((_, log)) = broker.try_start_again() else { panic!("the broker started") };
    assert!(files(&data) == before, "the failed start changed the folder");
    assert!(log.contains(name) && log.contains("sluice repair"), "{log}");
    let dry_run = repair(&data, &["--dry-run"]);
    assert!(files(&data) == before, "the dry run changed the folder");
    let repaired = repair(&data, &[]);
    let report = fs::read_to_string(data.join("before-repair-1/report.txt")).unwrap();
    assert!(report.contains(name) && text(&dry_run).contains(&report), "{report}");
    let code = if report.contains("Nothing is lost") { 0 } else { 3 };
    for output in [dry_run, repaired] {
        assert_eq!(output.status.code(), Some(code), "{}", text(&output));
    }
    assert!(text(&repair(&data, &[])).contains("No repair is needed"));
    broker.start_again();
    report
}

#[test]
fn damage_in_unneeded_data_does_not_stop_a_start() {
    let mut broker = setup().allow_log("ignoring damaged").start();
    fill(&broker);
    // A start needs the messages that were not routed before the stop.
    broker.settle();
    broker.stop();
    let data = broker.data();
    let segment = flip_bit(&data.join("log"), "for nobody");
    let journal = flip_bit(&data.join("state/0.jnl"), "intruder");
    let events = flip_bit(&data.join("events"), "{");
    let report = text(&repair(&data, &["--dry-run"]));
    broker.start_again();
    expect_messages(&broker);
    expect_block(&broker);
    for path in [segment, journal] {
        broker.eventually("a warning", |broker| broker.log().contains(path.to_str().unwrap()));
    }
    assert!(report.contains("Nothing is lost"), "{report}");
    assert!(report.contains(&format!("{}: 1 event(s)", events.display())), "{report}");
}

#[test]
fn a_damaged_table_file_is_restored_from_the_journal() {
    let mut broker = setup().start();
    fill(&broker);
    broker.stop();
    let table = flip_bit(&broker.data().join("state/keyspaces"), "intruder");
    let report = fail_repair_and_start(&mut broker, &table);
    assert!(report.contains("Nothing is lost"), "{report}");
    expect_messages(&broker);
    expect_block(&broker);
}

/// fjall deletes a keyspace without this file. Number 9 has the blocked clients.
#[test]
fn a_missing_manifest_does_not_lift_a_block() {
    let mut broker = setup().start();
    fill(&broker);
    broker.stop();
    let current = broker.data().join("state/keyspaces/9/current");
    fs::remove_file(&current).unwrap();
    fail_repair_and_start(&mut broker, &current);
    expect_block(&broker);
}

#[test]
fn a_repair_that_loses_a_block_says_so() {
    let mut broker = setup().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000).start();
    fill(&broker);
    broker.kill();
    let segment = flip_bit(&broker.data().join("log"), "intruder");
    let report = fail_repair_and_start(&mut broker, &segment);
    assert!(
        report.contains("ACCESS MAY BE WIDER") && report.contains("blocked client"),
        "{report}"
    );
    expect_messages(&broker);
}

/// The remaining rows may refer to lost ones. The numbers are the keyspaces of the checkpoint, the
/// queues, their entries, the sessions, the subscriptions and the settings.
#[test]
fn the_broker_works_after_losing_a_whole_table() {
    for keyspace in [1, 2, 3, 5, 6, 10] {
        let mut broker = setup().allow_log("cannot be read").start();
        fill(&broker);
        broker.stop();
        let data = broker.data();
        let folder = data.join(format!("state/keyspaces/{keyspace}"));
        fs::remove_dir_all(&folder).unwrap();
        // The journal and the log have copies of the rows.
        fs::write(data.join("state/0.jnl"), "").unwrap();
        fs::remove_dir_all(data.join("log")).unwrap();
        fail_repair_and_start(&mut broker, &folder);
        expect_block(&broker);
        let mut client = Client::connect(&broker, &Connect::v5("device").persistent());
        client.subscribe("t", 1);
        Client::connect(&broker, &Connect::v5("publisher")).publish("t", "new", 1);
        assert_eq!(client.recv_and_ack().payload(), "new", "keyspace {keyspace}");
    }
}

#[test]
fn a_repair_refuses_folders_that_it_must_not_change() {
    let mut broker = setup().start();
    fails(&repair(&broker.data(), &[]), "in use by another process");
    broker.stop();
    fs::write(broker.data().join("FORMAT"), "99 9.1.0\n").unwrap();
    fails(&repair(&broker.data(), &[]), "written by Sluice 9.1.0");
    fails(&repair(broker.folder(), &[]), "is not a data folder");
    let missing = broker.folder().join("missing");
    fails(&repair(&missing, &[]), "no folder");
    assert!(!missing.exists());
}
