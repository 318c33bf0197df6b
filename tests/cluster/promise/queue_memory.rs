//! Queues share the memory of Redis (INV-2, INV-4, INV-5).

use std::time::Duration;

use sluice_harness::operator::Operator;
use sluice_harness::support::{Broker, Client, Connect};

use super::setup::{
    default_cluster, expect_payloads, nodes_on, numbered, persistent, publish_all, redis_info,
    start_nodes, subscribe_and_leave,
};
use crate::redis_server::{RedisServer, eventually};

const MIB: usize = 1 << 20;

/// Sends more to one offline client than Redis can hold.
fn flood_one_queue(redis_mib: usize, messages: usize, bytes: usize) {
    let redis = RedisServer::with(&["--maxmemory", &(redis_mib * MIB).to_string()]);
    let cluster = default_cluster().env("REDIS_PORT", redis.port());
    let mut nodes = start_nodes(&cluster, 0..2);
    let modest = ["a", "b", "c", "d", "e", "f"];
    modest.iter().for_each(|id| subscribe_and_leave(&nodes[1], id, "small"));
    subscribe_and_leave(&nodes[0], "greedy", "large");
    let mut online = persistent(&nodes[0], "online");
    online.subscribe("small", 1);

    let mut publisher = Client::connect(&nodes[1], &Connect::v5("publisher"));
    let small = numbered(0..messages.div_ceil(10), 1000);
    for number in 0..messages {
        publish_all(&mut publisher, "large", &numbered(number..number + 1, bytes));
        if number % 10 == 0 {
            assert_eq!(publisher.publish("small", &small[number / 10], 1), 0);
            assert_eq!(online.recv_and_ack().payload(), small[number / 10]);
        }
    }
    let percent = || redis_info(&redis, "used_memory") * 100 / (redis_mib * MIB);
    eventually("Redis to fill up", || (80..95).contains(&percent()).then_some(()));
    // This is longer than the owners take to answer a shortage of memory.
    online.expect_silence(Duration::from_secs(4));
    for node in &nodes {
        assert_eq!(node.dropped("Queue limit exceeded"), 0);
        assert_eq!(node.get("/actuator/health").0, 200);
    }

    // After this, only Kafka has the messages that Redis lacks.
    nodes.iter_mut().for_each(Broker::stop);
    nodes[0].start_again();
    modest.iter().for_each(|id| expect_payloads(&mut persistent(&nodes[0], id), &small));
    let mut greedy = persistent(&nodes[0], "greedy");
    for number in 0..messages {
        let expected = numbered(number..number + 1, bytes);
        assert!(greedy.recv_and_ack().payload() == expected[0], "message {number} is missing");
    }
}

#[test]
fn a_full_redis_costs_no_message() {
    flood_one_queue(16, 200, MIB / 8);
}

#[test]
fn a_session_can_be_removed_while_redis_is_full() {
    let redis = RedisServer::with(&[]);
    let nodes = nodes_on(&redis, 3);
    subscribe_and_leave(&nodes[0], "greedy", "large");
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("publisher"));
    publish_all(&mut publisher, "large", &numbered(0..12, MIB));
    let used_mib = || redis_info(&redis, "used_memory") / MIB;
    eventually("the messages in Redis", || (used_mib() >= 12).then_some(()));

    redis.apply("CONFIG SET maxmemory 1");
    Operator::login(&nodes[2]).delete("/api/client-session/remove?clientId=greedy").ok();
    eventually("Redis to have space", || (used_mib() < 6).then_some(()));
    assert!(!persistent(&nodes[0], "greedy").session_present);
}

/// The limit is 150 bytes per copy, or 1.5 MB for a broadcast to 10,000 clients.
#[test]
fn a_broadcast_does_not_store_its_payload_for_each_client() {
    const CLIENTS: usize = 240;
    let redis = RedisServer::with(&[]);
    let mut nodes = nodes_on(&redis, 3);
    let ids: Vec<_> = (0..CLIENTS).map(|number| format!("device{number}")).collect();
    std::thread::scope(|scope| {
        for (node, ids) in nodes.iter().cycle().zip(ids.chunks(10)) {
            scope.spawn(move || ids.iter().for_each(|id| subscribe_and_leave(node, id, "all")));
        }
    });
    let before = redis_info(&redis, "used_memory");
    let payloads = numbered(0..200, 1000);
    publish_all(&mut Client::connect(&nodes[0], &Connect::v5("publisher")), "all", &payloads);
    nodes.iter_mut().for_each(Broker::restart);
    for id in &ids[..12] {
        expect_payloads(&mut persistent(&nodes[1], id), &payloads);
    }
    let grown = redis_info(&redis, "used_memory") - before;
    assert!(grown <= 150 * CLIENTS * payloads.len(), "Redis grew by {grown} bytes");
}

mod long {
    use super::{MIB, flood_one_queue};

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_queue_can_be_far_larger_than_redis() {
        flood_one_queue(256, 614, MIB);
    }
}
