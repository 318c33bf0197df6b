//! Redis loses its data, or is away (INV-2).

use std::ops::Range;
use std::time::Duration;

use sluice_harness::support::{Broker, Client, Connect};

use super::setup::{
    await_spread, expect_payloads, nodes_on, numbered, persistent, redis_info, subscribe_and_leave,
};
use crate::redis_server::{RedisServer, eventually};

const PAYLOAD_BYTES: usize = 20_000;
const CLIENTS: [&str; 6] = ["a", "b", "c", "d", "e", "member"];

fn create_sessions(node: &Broker) {
    for id in CLIENTS {
        subscribe_and_leave(node, id, if id == "member" { "$share/g/t" } else { "t" });
    }
}

fn publish(node: &Broker, numbers: Range<usize>) {
    let mut publisher = Client::connect(node, &Connect::v5("publisher"));
    for payload in numbered(numbers, PAYLOAD_BYTES) {
        assert_eq!(publisher.publish("t", payload, 2), 0);
    }
    publisher.disconnect();
}

/// Publishes, and waits until Redis has something to lose.
fn publish_into(redis: &RedisServer, node: &Broker, numbers: Range<usize>) {
    let expected = redis_info(redis, "used_memory") + numbers.len() * PAYLOAD_BYTES;
    publish(node, numbers);
    eventually("the messages in Redis", || {
        (redis_info(redis, "used_memory") >= expected).then_some(())
    });
}

fn expect_everywhere(node: &Broker, numbers: Range<usize>) {
    let payloads = numbered(numbers, PAYLOAD_BYTES);
    std::thread::scope(|scope| {
        for mut client in CLIENTS.map(|id| persistent(node, id)) {
            assert!(client.session_present);
            let payloads = &payloads;
            scope.spawn(move || {
                expect_payloads(&mut client, payloads);
                client.disconnect();
            });
        }
    });
}

/// After the restart of all nodes, the first messages are neither in a node's memory nor in the part
/// of a log that a node would read.
#[test]
fn nothing_is_lost_if_redis_restarts_empty_while_a_node_dies() {
    let mut redis = RedisServer::with(&[]);
    let mut nodes = nodes_on(&redis, 3);
    create_sessions(&nodes[2]);
    publish_into(&redis, &nodes[0], 0..30);
    nodes.iter_mut().for_each(Broker::stop);
    nodes.iter_mut().for_each(Broker::start_again);
    await_spread(&nodes);
    publish(&nodes[2], 30..40);

    redis.kill();
    nodes[2].kill();
    redis.run();
    publish(&nodes[0], 40..50);
    expect_everywhere(&nodes[1], 0..50);
}

/// The older state has messages that are delivered by now, and lacks some that are not.
#[test]
fn nothing_is_lost_or_repeated_if_redis_restarts_older_while_a_node_dies() {
    let mut redis = RedisServer::with(&[]);
    let mut nodes = nodes_on(&redis, 3);
    create_sessions(&nodes[2]);
    publish_into(&redis, &nodes[0], 0..20);
    redis.apply("SAVE");
    expect_everywhere(&nodes[1], 0..20);
    publish(&nodes[0], 20..40);
    nodes.iter_mut().for_each(Broker::restart);
    await_spread(&nodes);

    redis.kill();
    nodes[2].kill();
    redis.run();
    publish(&nodes[0], 40..50);
    expect_everywhere(&nodes[1], 20..50);
}

#[test]
fn clients_connect_publish_and_receive_while_redis_is_away() {
    let mut redis = RedisServer::start();
    let nodes = nodes_on(&redis, 3);
    create_sessions(&nodes[2]);
    publish_into(&redis, &nodes[0], 0..20);

    redis.kill();
    let is_degraded = |node: &Broker| {
        let (status, health) = node.get("/actuator/health");
        assert_eq!(status, 200, "{health}");
        health.contains("DEGRADED")
    };
    nodes.iter().for_each(|node| node.eventually("it is degraded", is_degraded));
    for round in 0..6 {
        let mut newcomer = persistent(&nodes[round % 3], &format!("newcomer{round}"));
        newcomer.subscribe("t", 2);
        let numbers = 20 + round..21 + round;
        publish(&nodes[(round + 1) % 3], numbers.clone());
        expect_payloads(&mut newcomer, &numbered(numbers, PAYLOAD_BYTES));
        std::thread::sleep(Duration::from_secs(5));
        assert!(nodes.iter().all(is_degraded));
    }

    redis.run();
    expect_everywhere(&nodes[1], 0..26);
}
