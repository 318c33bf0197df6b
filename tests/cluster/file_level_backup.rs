//! File-level backups of Kafka and Redis, as described in docs/backup.md.

use std::path::Path;
use std::process::Command;

use sluice_harness::services::Services;
use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::nodes::payloads;

fn start_node(services: &Services) -> Broker {
    let settings = services.settings().into_iter();
    let start = settings.fold(Start::new(), |start, (name, value)| start.env(&name, value));
    // By default, each test node has its own topics and keys. Here, all nodes need the same ones.
    let start = start.env("TB_KAFKA_PREFIX", "copies.").env("CACHE_PREFIX", "copies.");
    start.env("TB_SERVICE_ID", "a").allow_log("waiting for").start()
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.unwrap().success(), "cannot copy {}", from.display());
}

fn publish(node: &Broker, payloads: std::ops::Range<usize>) {
    let mut publisher = Client::connect(node, &Connect::v5("publisher"));
    payloads.for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
}

/// Copies of both services are consistent if they are taken while no node is running. After a
/// restore, each session has the messages that were queued at that time.
#[test]
fn file_backups_of_kafka_and_redis_can_be_restored() {
    // This test replaces the data of Kafka and Redis, so it needs its own instances.
    let services =
        Services::start(&["--kafka-property", "broker.session.timeout.ms=6000"]).unwrap();
    let connect = Connect::v5("device").persistent();
    let mut node = start_node(&services);
    let mut device = Client::connect(&node, &connect);
    device.subscribe("t", 1);
    device.disconnect();
    Client::connect(&node, &Connect::v5("publisher")).retain("retained", "kept");
    publish(&node, 0..50);
    node.stop();

    let (folder, copies) = (services.folder(), tempfile::TempDir::new().unwrap());
    let names = ["kafka1", "redis1"];
    names.iter().for_each(|name| copy(&folder.join(name), &copies.path().join(name)));

    let mut node = start_node(&services);
    let mut device = Client::connect(&node, &connect);
    assert_eq!(payloads(&mut device, 50).len(), 50);
    device.disconnect();
    Client::connect(&node, &Connect::v5("publisher")).retain("retained", "later");
    publish(&node, 50..60);
    node.stop();

    for name in names {
        services.control("kill", name);
        std::fs::remove_dir_all(folder.join(name)).unwrap();
        copy(&copies.path().join(name), &folder.join(name));
        services.control("start", name);
    }
    let node = start_node(&services);
    publish(&node, 100..110);
    let mut device = Client::connect(&node, &connect);
    assert!(device.session_present);
    let expected: Vec<String> = (0..50).chain(100..110).map(|number| number.to_string()).collect();
    assert_eq!(payloads(&mut device, 60), expected);
    device.subscribe("retained", 1);
    assert_eq!(device.recv_and_ack().payload(), "kept");
}
