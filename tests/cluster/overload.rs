//! Publishers send faster than a node can route (docs/decisions/034).

use std::time::Duration;

use sluice_storage_cluster::{Kafka, KafkaConfig, KafkaSettings};

use crate::redis_helpers::wait_until;
use crate::redis_server::{RedisServer, eventually};
use crate::services::services;
use crate::support::wire::QOS_1;
use crate::support::{Client, Connect, Level, Start, wire};

/// IN-8: a CONNECT completes only when the node has read its claim from the log. A node stops
/// reading the log when its buffer of unrouted messages is full, so publishers must pause before
/// that happens. The test suspends Redis to stall routing.
#[test]
fn clients_can_connect_while_routing_is_behind() {
    if services().is_none() {
        return;
    }
    let redis = RedisServer::start();
    let start = Start::new().env("REDIS_HOST", "127.0.0.1").env("REDIS_PORT", redis.port());
    let broker = start.env("QUEUE_DISPATCH_LAG_MAX_SECONDS", 3600).allow_log("WARN").start();
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber").persistent());
    subscriber.subscribe("t", 1);
    subscriber.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));

    redis.signal("STOP");
    let payload = "x".repeat(100_000);
    let is_paused = (0..1500).any(|_| {
        let id = publisher.fresh_id();
        publisher.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], &payload));
        // A missing PUBACK alone could also mean that Kafka is slow.
        eventually("a PUBACK or a pause", || match publisher.recv_within(Duration::from_secs(1)) {
            Some(_) => Some(false),
            None => (broker.metric("heldReaders") == Some(1.0)).then_some(true),
        })
    });
    Client::connect(&broker, &Connect::v5("newcomer")).ping();
    assert!(is_paused);

    redis.signal("CONT");
    // The last PUBACK.
    publisher.recv();
}

/// IN-8: a node routes the messages of all nodes, so pausing only its own publishers is not enough.
#[tokio::test]
async fn an_overloaded_node_pauses_the_publishers_of_other_nodes() {
    let Some(services) = services() else { return };
    let (servers, prefix) = (services.kafka().to_owned(), services.prefix());
    let settings = KafkaSettings::new(KafkaConfig { servers, prefix, ..Default::default() });
    let open = async |node: &str| {
        let settings = KafkaSettings { node: node.into(), ..settings.clone() };
        tokio::task::spawn_blocking(move || Kafka::open(settings)).await.unwrap().unwrap()
    };
    let nodes = [open("a").await, open("b").await];
    let [slow, other] = nodes.each_ref().map(Kafka::peers);
    let is_paused = || other.backpressure.should_pause_publishers();
    // A node requests a pause only once it has caught up with the log, so this may take two tries.
    wait_until("the other node to pause", async || {
        slow.backpressure.set_backlog(0, 0);
        tokio::time::sleep(settings.heartbeat_interval).await;
        slow.backpressure.set_backlog(100_000, 0);
        tokio::time::sleep(settings.heartbeat_interval).await;
        is_paused()
    })
    .await;
    // A pause request expires even if the node that made it is still overloaded.
    wait_until("the pause request to expire", async || !is_paused()).await;
}
