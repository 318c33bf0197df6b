//! STO-16: the limits of managed Kafka and Redis services. `needs` tests their topic policies.

use std::time::{Duration, Instant};

use sluice_harness::operator::{self, Operator};
use sluice_harness::services::services;
use sluice_harness::support::{Client, Connect};

use crate::kafka_producer::admin::set_any_quota;
use crate::redis_server::{RedisServer, eventually};

/// Confluent Cloud Basic allows 250 partitions in five minutes, and a cluster has 110. The shared
/// Kafka averages this quota over five minutes too.
#[test]
fn three_nodes_start_a_cluster_under_a_quota_on_new_partitions() {
    let prefix = format!("managed.{}", services().prefix());
    let quota = ("controller_mutation_rate", Some(250.0 / 300.0));
    set_any_quota(services().kafka(), ("client-id", &prefix), quota);
    let start = operator::setup()
        .default_partitions()
        .env("TB_KAFKA_PREFIX", &prefix)
        .env("CACHE_PREFIX", &prefix)
        .env("TB_KAFKA_ADMIN_CONFIG", format!("client.id:{prefix}"))
        .env("STORAGE_CHECK_INTERVAL_MS", 100)
        .allow_log("lowers the maximum packet size")
        .allow_log("Kafka refuses to sync")
        .allow_log("Kafka refuses to adjust segments");
    let nodes = std::thread::scope(|scope| {
        let start = |name| start.clone().env("TB_SERVICE_ID", name);
        let starting = ["a", "b", "c"].map(start).map(|node| scope.spawn(|| node.start()));
        starting.map(|node| node.join().unwrap())
    });
    let mut subscriber = Client::connect(&nodes[0], &Connect::v5("s").persistent());
    subscriber.subscribe("t", 1);
    // If each check validated topics, the checks would use up the quota in this time.
    let until = Instant::now() + Duration::from_secs(5);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p"));
    while Instant::now() < until {
        publisher.publish("t", "x", 1);
        assert_eq!(subscriber.recv_and_ack().payload(), "x");
    }
    let _later = start.env("TB_SERVICE_ID", "d").start();
}

#[test]
fn events_that_cannot_be_read_are_not_shown_as_an_empty_list() {
    let redis = RedisServer::start();
    redis.apply("ACL SETUSER default -xrange");
    let prefix = services().prefix();
    let start = operator::setup().env("TB_KAFKA_PREFIX", &prefix).env("REDIS_PORT", redis.port());
    let node = start.allow_log("WARN").start();
    let operator = Operator::login(&node);
    Client::connect(&node, &Connect::v5("device")).disconnect();
    for (rule, status) in [("-xrange", 503), ("+xrange", 200)] {
        redis.apply(&format!("ACL SETUSER default {rule}"));
        for path in ["/api/audit-log", "/api/client-events"] {
            node.eventually(path, |_| {
                let response = operator.get(path);
                response.status == status && (status != 200 || response.ok()["data"][0].is_object())
            });
        }
    }
    // Redis 6.0 refuses an exclusive range.
    redis.apply("CONFIG SET slowlog-log-slower-than 0");
    let commands = eventually("the node reads its events", || {
        Some(redis.command(&["SLOWLOG", "GET", "100"])).filter(|text| text.contains("XRANGE"))
    });
    assert!(!commands.lines().any(|line| line.starts_with('(')), "{commands}");
}
