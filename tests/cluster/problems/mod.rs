//! All nodes show the same problems, and one of them notifies.

mod long;
mod remedies;

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::{Watcher, ctl, listed};
use sluice_harness::scenarios::outages;
use sluice_harness::support::{Broker, Client, Connect};

use crate::nodes::nodes_with_own_settings;
use crate::redis_server::RedisServer;

const NEED: &str = "unmet-need:redis-eviction";

fn cluster(count: usize, watcher: &Watcher, redis: &RedisServer) -> Vec<Broker> {
    let mut settings = watcher.settings(3);
    let more = [
        ("REDIS_PORT", redis.port()),
        ("STORAGE_CHECK_INTERVAL_MS", 2000),
        ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 10),
    ];
    settings.extend(more.map(|(name, value)| (name.to_owned(), value.to_string())));
    nodes_with_own_settings(&vec![settings; count], &["Redis", "missed its heartbeats"])
}

#[test]
fn backends_that_hang_die_or_catch_up() {
    let watcher = Watcher::new();
    let mut settings = watcher.settings(2);
    settings.extend(outages::SETTINGS.map(|(name, value)| (name.into(), value.into())));
    let nodes = nodes_with_own_settings(&vec![settings; 2], &[]);
    outages::backends_that_hang_die_or_catch_up(&watcher, &nodes);
}

#[test]
fn offline_and_bypassed_subscribers() {
    let watcher = Watcher::new();
    let nodes = nodes_with_own_settings(&vec![watcher.settings(2); 2], &[]);
    outages::offline_and_bypassed_subscribers(&watcher, &nodes);
}

#[test]
fn each_problem_is_on_every_node_and_is_sent_once() {
    let (watcher, redis) = (Watcher::new(), RedisServer::start());
    let nodes = cluster(2, &watcher, &redis);
    redis.apply("CONFIG SET maxmemory-policy allkeys-lru");
    let connect = Connect::v5("sleeper").persistent();
    let mut sleeper = Client::connect(&nodes[0], &connect);
    sleeper.subscribe("t", 1);
    sleeper.disconnect();
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("publisher"));
    for _ in 0..9 {
        publisher.publish("t", "m", 1);
    }
    let ids = [NEED, "queue-nearly-full", "duplicate-client-id"];
    let mut twins = Vec::new();
    // After a stall, a new series of take-overs must be complete before the problem clears.
    let mut take_over = || {
        for _ in 0..3 {
            twins.push(Client::connect(&nodes[twins.len() % 2], &Connect::v5("twin")));
        }
    };
    for (node, id) in nodes.iter().flat_map(|node| ids.map(|id| (node, id))) {
        watcher.finds_while(node, id, "warning", &mut take_over);
    }
    let [a, b] = [0, 1].map(|node| Operator::login(&nodes[node]));
    ctl(&a, &["problems", "silence", NEED]);
    nodes[0].eventually("both nodes show the same", |_| {
        let need = listed(&b, NEED).unwrap();
        need["nodes"] == json!(["a", "b"])
            && need["silenced"] == true
            && listed(&a, NEED) == Some(need)
    });

    redis.apply("CONFIG SET maxmemory-policy noeviction");
    let mut sleeper = Client::connect(&nodes[1], &connect);
    (0..9).for_each(|_| drop(sleeper.recv_and_ack()));
    for id in ids {
        nodes.iter().for_each(|node| watcher.sees_clear(node, id));
        assert_eq!(watcher.told(id), ["warning", "cleared"], "{id}");
    }
}
