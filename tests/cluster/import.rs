//! `sluice import` into a cluster.

use std::process::Command;

use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::programs;
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, wire};
use tempfile::TempDir;

/// The imported session replaces an existing one, and unfinished exchanges continue.
#[test]
fn sessions_and_retained_messages_are_imported_from_mosquitto() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().display();
    let settings = format!("allow_anonymous true\npersistence true\npersistence_location {path}/");
    let mut mosquitto = Mosquitto::start(folder, &settings);
    let [receiver, sender] = ["receiver", "sender"].map(|id| Connect::v5(id).persistent());
    let (mut client, mut publisher) = (mosquitto.connect(&receiver), mosquitto.connect(&sender));
    client.subscribe("t", 2);
    publisher.publish("t", "sent", 1);
    let sent = client.expect_publish().id;
    client.disconnect();
    publisher.retain("t", "retained");
    let unreleased = |flags| wire::publish(Level::V5, flags, "t", 999, &[], "once");
    publisher.send(&unreleased(QOS_2));
    publisher.wait_for_ack(AckKind::Pubrec, 999);
    publisher.disconnect();
    mosquitto.stop();

    let mut node = Broker::start();
    let mut replaced = Client::connect(&node, &receiver);
    replaced.subscribe("old", 1);
    replaced.disconnect();
    Client::connect(&node, &Connect::v5("other")).publish("old", "before", 1);
    node.stop();
    let mut import = Command::new(programs::sluice());
    import.env_clear().envs(node.storage_settings()).current_dir(node.folder());
    import.args(["import", "mosquitto", "--overwrite"]).arg(mosquitto.config_file());
    let output = import.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    node.start_again();
    let mut publisher = Client::connect(&node, &sender);
    publisher.send(&unreleased(QOS_2 | DUP));
    publisher.wait_for_ack(AckKind::Pubrec, 999);
    publisher.publish("old", "after", 1);
    publisher.publish("t", "end", 1);
    let mut client = Client::connect(&node, &receiver);
    let resent = client.recv_and_ack();
    assert_eq!((&*resent.payload(), resent.id, resent.dup), ("sent", sent, true));
    for payload in ["retained", "once", "end"] {
        assert_eq!(client.recv_and_ack().payload(), payload);
    }
    publisher.subscribe("t", 1);
    assert_eq!(publisher.recv_and_ack().payload(), "retained");
}
