//! Queues share the memory of Redis (INV-4, INV-5, INV-7).

use sluice_harness::operator::Operator;
use sluice_harness::support::{Broker, Client, Connect};

use super::setup::{
    expect_payloads, nodes_on, numbered, persistent, publish_all, redis_info, subscribe_and_leave,
};
use crate::redis_server::{RedisServer, eventually};

const MIB: usize = 1 << 20;

fn dropped(nodes: &[Broker]) -> usize {
    nodes.iter().map(|node| node.dropped("Queue limit exceeded")).sum()
}

/// Sends more to one offline client than Redis can hold. Returns how many messages its queue keeps.
fn flood_one_queue(redis_mib: usize, messages: usize, bytes: usize) -> usize {
    let redis = RedisServer::with(&["--maxmemory", &(redis_mib * MIB).to_string()]);
    let nodes = nodes_on(&redis, 3);
    let modest = ["a", "b", "c", "d", "e", "f"];
    modest.iter().for_each(|id| subscribe_and_leave(&nodes[1], id, "small"));
    subscribe_and_leave(&nodes[0], "greedy", "large");
    let mut online = persistent(&nodes[2], "online");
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
    let excess = messages - redis_mib * MIB / bytes;
    eventually("the queue to give way", || (dropped(&nodes) >= excess).then_some(()));
    for (node, id) in nodes.iter().cycle().zip(modest) {
        assert_eq!(node.get("/actuator/health").0, 200);
        expect_payloads(&mut persistent(node, id), &small);
    }

    let mut greedy = persistent(&nodes[2], "greedy");
    let mut received: Vec<usize> = Vec::new();
    while received.last() != Some(&(messages - 1)) {
        received.push(greedy.recv_and_ack().payload()[..8].parse().unwrap());
    }
    assert!(received.is_sorted_by(|a, b| a < b), "{received:?}");
    eventually("each drop counted once", || {
        (dropped(&nodes) + received.len() == messages).then_some(())
    });
    received.len()
}

#[test]
fn the_largest_queue_gives_way_in_a_small_redis() {
    let kept = flood_one_queue(16, 200, MIB / 8);
    assert!(kept >= 16, "the queue kept only {kept} messages");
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
    fn only_the_queue_that_outgrows_redis_drops_messages() {
        let kept = flood_one_queue(256, 614, MIB);
        assert!(kept >= 32, "the queue kept only {kept} MiB");
    }
}
