//! The health check reports the state of Redis.

use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::redis_server::RedisServer;

/// STO-7: a node is ready but degraded while Redis is unavailable, and can even start without it.
#[test]
fn the_health_check_reports_an_unavailable_redis() {
    let mut redis = RedisServer::start();
    let start = Start::new()
        .default_timeouts()
        .env("REDIS_HOST", "127.0.0.1")
        .env("REDIS_PORT", redis.port())
        .allow_log("Redis");
    let mut broker = start.start();
    let queue_health = |broker: &Broker| {
        let (status, body) = broker.get("/actuator/health");
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        (status, body["components"]["queues"]["status"].as_str().unwrap_or_default().to_owned())
    };
    let is_up = |broker: &Broker| queue_health(broker) == (200, "UP".into());
    broker.eventually("the queues are up", is_up);
    redis.kill();
    let is_degraded = |broker: &Broker| queue_health(broker) == (200, "DEGRADED".into());
    broker.eventually("the queues are degraded", is_degraded);
    broker.restart();
    broker.eventually("the queues are still degraded", is_degraded);
    let mut client = Client::connect(&broker, &Connect::v5("s").persistent());
    client.subscribe("t", 1);
    Client::connect(&broker, &Connect::v5("p")).publish("t", "without Redis", 1);
    assert_eq!(client.recv_and_ack().payload(), "without Redis");
    redis.run();
    broker.eventually("the queues are up again", is_up);
}
