//! Clusters with several partitions, and clients for them.

use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::{Services, services};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Start, wire};

use crate::redis_server::RedisServer;

/// The settings for all nodes of a new cluster.
pub(super) fn cluster(services: &Services, partitions: usize) -> Start {
    let prefix = services.prefix();
    let settings = services.settings();
    let start = settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
    start
        .env("TB_KAFKA_PREFIX", &prefix)
        .env("CACHE_PREFIX", &prefix)
        .env("TB_KAFKA_PUBLISH_PARTITIONS", partitions)
        .env("TB_KAFKA_QUEUE_PARTITIONS", partitions)
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
        .allow_log("WARN")
}

/// Like [`cluster`], on the shared services and with the default partitions.
pub(super) fn default_cluster() -> Start {
    let prefix = services().prefix();
    let start = Start::new().default_partitions().env("SECURITY_ADMIN_PASSWORD", PASSWORD);
    start.env("TB_KAFKA_PREFIX", &prefix).env("CACHE_PREFIX", &prefix).allow_log("WARN")
}

pub(super) fn start_nodes(cluster: &Start, numbers: Range<usize>) -> Vec<Broker> {
    numbers.map(|number| cluster.clone().env("TB_SERVICE_ID", name(number)).start()).collect()
}

pub(super) fn name(node: usize) -> String {
    format!("node{node}")
}

/// Three nodes with a Redis of their own.
pub(super) fn nodes_on(redis: &RedisServer, partitions: usize) -> Vec<Broker> {
    let cluster = cluster(services(), partitions).default_timeouts();
    start_nodes(&cluster.env("REDIS_PORT", redis.port()), 0..3)
}

pub(super) fn persistent(node: &Broker, id: &str) -> Client {
    Client::connect(node, &Connect::v5(id).persistent())
}

pub(super) fn subscribe_and_leave(node: &Broker, id: &str, filter: &str) {
    let mut client = persistent(node, id);
    assert_eq!(client.subscribe(filter, 2), 2);
    client.disconnect();
}

/// Publishes at QoS 1 without waiting for each acknowledgement, and then waits for all.
pub(super) fn publish_all(client: &mut Client, topic: &str, payloads: &[String]) {
    let ids = 1..=payloads.len() as u16;
    let packets = ids.clone().zip(payloads);
    let level = client.level;
    let packets =
        packets.flat_map(|(id, payload)| wire::publish(level, QOS_1, topic, id, &[], payload));
    client.send(&packets.collect::<Vec<u8>>());
    client.expect_acks(AckKind::Puback, ids);
}

/// Payloads of this size, which begin with their numbers.
pub(super) fn numbered(numbers: Range<usize>, bytes: usize) -> Vec<String> {
    numbers.map(|number| format!("{number:08}{}", "x".repeat(bytes - 8))).collect()
}

/// Fails unless the client gets exactly these payloads, in order.
#[track_caller]
pub(super) fn expect_payloads(client: &mut Client, payloads: &[String]) {
    for payload in payloads {
        let received = client.recv_and_ack().payload();
        assert!(received == *payload, "got {received:.8} instead of {payload:.8}");
    }
    client.expect_silence(Duration::from_millis(100));
}

/// A number from the reply to `INFO`.
pub(super) fn redis_info(redis: &RedisServer, name: &str) -> usize {
    let info = redis.command(&["INFO"]);
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap().trim().parse().unwrap()
}

pub(super) fn partitions(operator: &Operator) -> Vec<Value> {
    operator.get("/api/partitions").ok().as_array().unwrap().clone()
}

/// Waits until each node works on a partition, and no partition has a backlog.
pub(super) fn await_spread(nodes: &[Broker]) {
    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("each node works on a partition", |_| {
        let partitions = partitions(&operator);
        let works = |node| partitions.iter().any(|partition| partition["nodeId"] == name(node));
        (0..nodes.len()).all(works)
            && partitions.iter().all(|partition| partition["lagRecords"] == 0)
    });
}
