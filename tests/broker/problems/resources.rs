//! The disk, the memory and the log of a single node.

use std::fs;

use sluice_harness::problem_watcher::Watcher;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Client, Connect, Level, wire};

#[test]
fn disk_and_memory_are_short_and_only_a_critical_disk_ends_readiness() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("PROBLEMS_DISK_FREE_BYTES", 1_u64 << 50);
    let mut broker = start.env("PROBLEMS_MEMORY_BYTES", 1 << 20).start();
    watcher.finds(&broker, "disk-space", "warning");
    let since = watcher.finds(&broker, "memory:node", "warning")["since"].clone();
    assert_eq!(broker.get("/actuator/health").0, 200);
    assert!(broker.metric("diskFreeBytes") > Some(0.0));

    broker.change_setting("STORAGE_EMBEDDED_MIN_FREE_BYTES", 1_u64 << 50);
    broker.restart();
    watcher.finds(&broker, "disk-space", "critical");
    assert_eq!(watcher.finds(&broker, "memory:node", "warning")["since"], since);
    assert_eq!(broker.get("/actuator/health").0, 503);

    broker.change_setting("STORAGE_EMBEDDED_MIN_FREE_BYTES", 0);
    broker.change_setting("PROBLEMS_DISK_FREE_BYTES", 0);
    broker.change_setting("PROBLEMS_MEMORY_BYTES", "auto");
    broker.restart();
    watcher.sees_clear(&broker, "disk-space");
    watcher.sees_clear(&broker, "memory:node");
    assert_eq!(watcher.told("disk-space"), ["warning", "critical", "cleared"]);
    assert_eq!(watcher.told("memory:node"), ["warning", "cleared"]);
}

#[test]
fn a_missing_part_of_the_log() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20);
    let mut broker = start.allow_log("cannot be read").start();
    let connect = Connect::v5("reader").persistent();
    let mut reader = Client::connect(&broker, &connect);
    reader.subscribe("t", 1);
    reader.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    for _ in 0..30 {
        publisher.publish("t", "x".repeat(100_000), 1);
    }
    publisher.publish("t", "last", 1);
    broker.stop();
    let files = fs::read_dir(broker.data().join("log")).unwrap().map(|file| file.unwrap().path());
    let segments = files.filter(|path| path.extension().is_some_and(|end| end == "wal"));
    fs::remove_file(segments.min().unwrap()).unwrap();
    broker.start_again();
    let mut reader = Client::connect(&broker, &connect);
    while reader.recv_and_ack().payload() != "last" {}
    watcher.finds(&broker, "data-damaged", "critical");
    broker.restart();
    watcher.sees_clear(&broker, "data-damaged");
}

#[test]
fn a_log_that_cannot_be_written() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("STORAGE_EMBEDDED_SEGMENT_BYTES", 1 << 20);
    let broker = start.allow_log("cannot").allow_log("could not").start();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let (log, away) = (broker.data().join("log"), broker.data().join("away"));
    fs::rename(&log, &away).unwrap();
    let message = |id| wire::publish(Level::V5, QOS_1, "t", id, &[], vec![0; 400_000]);
    let mut ids = 1..;
    watcher.finds_while(&broker, "storage-failing", "critical", || {
        publisher.try_send(&message(ids.next().unwrap()));
    });
    fs::rename(&away, &log).unwrap();
    watcher.sees_clear(&broker, "storage-failing");
}
