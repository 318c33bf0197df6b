//! `sluice add-partitions` raises the number of publish partitions of a stopped cluster.

use std::process::Command;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions};
use rdkafka::client::DefaultClientContext;
use sluice_harness::services::{Services, services};
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, wire};

const PUBLISH: &str = "TB_KAFKA_PUBLISH_PARTITIONS";
const PUBLISHERS: usize = 10;
const OPEN_ID: u16 = 9;

/// Returns the command's error output if it fails.
fn add_partitions(node: &Broker, count: u32) -> Result<(), String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.arg("add-partitions").env_clear().envs(node.storage_settings());
    let output = command.env(PUBLISH, count.to_string()).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

/// Does what the `kafka-topics.sh` commands in an error message would do.
fn extend_topics(services: &Services, error: &str) {
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", services.kafka()).create().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for command in error.split("--topic ").skip(1) {
        let words: Vec<&str> = command.split([' ', ';', '\n']).collect();
        let new = NewPartitions::new(words[0], words[2].parse().unwrap());
        let results = runtime.block_on(admin.create_partitions([&new], &AdminOptions::new()));
        results.unwrap().remove(0).unwrap();
    }
}

/// Connects a publisher, which sends its QoS 2 message but no PUBREL.
fn publish(node: &Broker, number: usize, flags: u8) -> Client {
    let mut client = Client::connect(node, &Connect::v5(format!("p{number}")).persistent());
    client.send(&wire::publish(Level::V5, flags, format!("t/{number}"), OPEN_ID, &[], "before"));
    client.wait_for_ack(AckKind::Pubrec, OPEN_ID);
    client
}

#[test]
fn messages_stay_in_order_and_arrive_once_with_more_partitions() {
    let services = services();
    let mut node = Start::new().start();
    extend_topics(services, &add_partitions(&node, 5).unwrap_err());
    node.eventually("only the running node is in the way", |node| {
        add_partitions(node, 5).unwrap_err().contains("stop all nodes")
    });
    let session = Connect::v5("subscriber").persistent();
    let mut subscriber = Client::connect(&node, &session);
    subscriber.subscribe("t/+", 2);
    subscriber.retain("state", "kept");
    subscriber.disconnect();
    (0..PUBLISHERS).for_each(|number| drop(publish(&node, number, QOS_2)));
    node.kill();

    add_partitions(&node, 5).unwrap();
    node.change_setting(PUBLISH, 5);
    node.start_again();
    for number in 0..PUBLISHERS {
        publish(&node, number, QOS_2 | DUP).publish(format!("t/{number}"), "after", 1);
    }
    let mut subscriber = Client::connect(&node, &session);
    let messages: Vec<_> = (0..2 * PUBLISHERS).map(|_| subscriber.recv_and_ack()).collect();
    for number in 0..PUBLISHERS {
        let own = messages.iter().filter(|message| message.topic() == format!("t/{number}"));
        assert_eq!(own.map(|message| message.payload()).collect::<Vec<_>>(), ["before", "after"]);
    }
    subscriber.subscribe("state", 1);
    assert_eq!(subscriber.recv_and_ack().payload(), "kept");
}

#[test]
fn a_node_refuses_another_number_of_partitions() {
    let mut node = Start::new().start();
    node.stop();
    assert!(add_partitions(&node, 1).unwrap_err().contains("restore"));
    for (setting, count, advice) in [
        (PUBLISH, 3, "sluice add-partitions"),
        (PUBLISH, 1, "restore"),
        ("TB_KAFKA_QUEUE_PARTITIONS", 3, "restore"),
    ] {
        node.change_setting(setting, count);
        let Err((_, log)) = node.try_start_again() else { panic!("{setting}={count}") };
        assert!(log.contains(advice), "{log}");
        node.change_setting(setting, 2);
    }
    node.start_again();
}
