//! A repair whose backup and temporary files are encrypted.

use std::process::Command;

use sluice_harness::programs::{sluice, text};
use sluice_harness::support::{Broker, Client, Connect};

#[test]
fn a_repair_can_encrypt_its_backup() {
    let mut node = Broker::start();
    let mut client = Client::connect(&node, &Connect::v5("reader").persistent());
    client.subscribe("meter", 1);
    client.disconnect();
    Client::connect(&node, &Connect::v5("meter")).publish("meter", "confidential", 1);
    node.stop();
    let key = age::pq::Identity::generate();
    let mut repair = Command::new(sluice());
    repair.args(["repair", "--output", "-", "--recipient", &key.to_public().to_string()]);
    let output = repair.env_clear().envs(node.storage_settings()).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let backup = age::decrypt(&key, &output.stdout).unwrap();
    assert!(String::from_utf8_lossy(&backup).contains("confidential"));
}
