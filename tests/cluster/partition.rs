//! A network partition separates one node from Kafka, from Redis, or from both (CLU-1, TKO,
//! STO-7). In the end, each session has one owner.

use std::time::{Duration, Instant};

use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::Services;
use sluice_harness::support::wire::{DUP, QOS_1, RETAIN};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Start, free_port, wire,
};

use crate::nodes::{await_rejoin, payloads};
use crate::tcp_proxy::TcpProxy;

/// Node `a` is connected to Kafka and Redis directly, node `b` through proxies that can block
/// traffic.
pub(crate) struct Partition {
    pub(crate) a: Broker,
    pub(crate) b: Broker,
    pub(crate) kafka: TcpProxy,
    redis: TcpProxy,
    _services: Services,
}

impl Partition {
    pub(crate) fn start() -> Partition {
        let (kafka_port, redis_port) = (free_port(), free_port());
        let services = Services::start(&["--kafka-proxy-port", &kafka_port.to_string()]).unwrap();
        let settings = services.settings();
        let port = |name: &str| -> u16 {
            let (_, value) = settings.iter().find(|(known, _)| known == name).unwrap();
            value.rsplit(':').next().unwrap().parse().unwrap()
        };
        let kafka = TcpProxy::start(kafka_port, port("KAFKA_BEHIND_PROXY"));
        let redis = TcpProxy::start(redis_port, port("REDIS_PORT"));
        let node = |name: &str| {
            let start =
                settings.iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
            start
                .default_timeouts()
                .env("TB_SERVICE_ID", name)
                .env("TB_KAFKA_PREFIX", "partition.")
                .env("CACHE_PREFIX", "partition.")
                .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
                .allow_log("WARN")
        };
        let a = node("a").start();
        let b = node("b")
            .env("TB_KAFKA_SERVERS", format!("127.0.0.1:{kafka_port}"))
            .env("REDIS_PORT", redis_port)
            .allow_log("excluded this node")
            .allow_log("heartbeats do not return")
            .start();
        Partition { a, b, kafka, redis, _services: services }
    }
}

/// The payload of the next message without DUP. Skips messages that are resent because their
/// acknowledgement was lost.
fn next_new(client: &mut Client) -> String {
    loop {
        let publish = client.recv_and_ack();
        if !publish.dup {
            return publish.payload();
        }
    }
}

fn node_of(broker: &Broker, client: &str) -> String {
    let session = Operator::login(broker).get(&format!("/api/client-session?clientId={client}"));
    session.ok()["nodeId"].as_str().unwrap().to_owned()
}

/// Other nodes take over the sessions of a node that cannot reach Kafka. That node acknowledges
/// nothing meanwhile. Within 15 s, it is not ready and has released its clients. It rejoins when it
/// can reach Kafka again.
fn check_node_without_kafka(block: impl Fn(&Partition), unblock: impl Fn(&Partition)) {
    let partition = Partition::start();
    let mover = Connect::v5("mover").persistent();
    let mut old = Client::connect(&partition.b, &mover);
    old.subscribe("t", 1);
    let publisher = Connect::v5("publisher").persistent();
    let mut publisher_b = Client::connect(&partition.b, &publisher);
    let mut publisher_a = Client::connect(&partition.a, &Connect::v5("publisher_a"));
    for (number, client) in [(0, &mut publisher_a), (1, &mut publisher_b)] {
        client.publish("t", number.to_string(), 1);
    }
    assert_eq!(payloads(&mut old, 2), ["0", "1"]);
    old.ping();
    block(&partition);
    let released_by = Instant::now() + Duration::from_secs(15);
    publisher_b.send(&wire::publish(publisher_b.level, QOS_1, "t", 7, &[], "2"));
    partition
        .a
        .eventually("node a declares node b failed", |a| a.log().contains("missed its heartbeats"));
    let mut new = Client::connect(&partition.a, &mover);
    assert!(new.session_present);
    publisher_a.publish("t", "3", 1);
    assert_eq!(next_new(&mut new), "3", "the unacknowledged message must not arrive yet");
    new.ping();
    assert_eq!(node_of(&partition.a, "mover"), "a");
    let left = released_by.saturating_duration_since(Instant::now());
    assert_eq!(old.expect_close_within(left.max(Duration::from_millis(10))).reason(), Some(0x9C));
    let closed = publisher_b.expect_close();
    assert!(closed.packets.iter().all(|it| matches!(it, Packet::Disconnect { .. })), "{closed:?}");
    let statuses = [&partition.a, &partition.b].map(|node| node.get("/actuator/health").0);
    assert_eq!(statuses, [200, 503]);
    let mut refused = Client::open(&partition.b, mover.level);
    refused.send(&mover.bytes());
    refused.expect_connect_refused(&[0x88]);
    unblock(&partition);
    await_rejoin(&partition.b, 1);
    // The unacknowledged message may have reached Kafka by now. If so, it is delivered.
    let mut publisher_b = Client::connect(&partition.a, &publisher);
    assert!(publisher_b.session_present);
    publisher_b.send(&wire::publish(publisher_b.level, QOS_1 | DUP, "t", 7, &[], "2"));
    assert_eq!(publisher_b.wait_for_ack(AckKind::Puback, 7) & 0x80, 0);
    let mut received = vec![next_new(&mut new)];
    publisher_a.publish("t", "4", 1);
    while received.last().is_some_and(|last| last != "4") {
        received.push(new.recv_and_ack().payload());
    }
    received.dedup();
    assert_eq!(received, ["2", "4"]);
    assert_eq!([&partition.a, &partition.b].map(|node| node_of(node, "mover")), ["a", "a"]);
    let mut reconnected = Client::connect(&partition.b, &mover);
    assert!(reconnected.session_present);
    new.expect_disconnect(&[0x8E]);
    publisher_a.publish("t", "5", 1);
    let mut received = payloads(&mut reconnected, 1);
    while received.last().is_some_and(|last| last != "5") {
        received.push(reconnected.recv_and_ack().payload());
    }
    assert_eq!([&partition.a, &partition.b].map(|node| node_of(node, "mover")), ["b", "b"]);
}

/// CLU-1, TKO-6: the node is cut off from both Kafka and Redis.
#[test]
fn a_node_without_kafka_and_redis_loses_its_sessions() {
    let block = |partition: &Partition| {
        partition.kafka.block();
        partition.redis.block();
    };
    let unblock = |partition: &Partition| {
        partition.redis.unblock();
        partition.kafka.unblock();
    };
    check_node_without_kafka(block, unblock);
}

/// CLU-1: a connection to Redis is not enough for a node to keep its sessions.
#[test]
fn a_node_without_kafka_loses_its_sessions() {
    check_node_without_kafka(
        |partition| partition.kafka.block(),
        |partition| partition.kafka.unblock(),
    );
}

/// STO-7: while a node cannot reach Redis, its clients connect, and receive each message once.
#[test]
fn a_node_without_redis_keeps_its_sessions() {
    let partition = Partition::start();
    let connect = Connect::v5("client").persistent();
    let mut client = Client::connect(&partition.b, &connect);
    client.subscribe("t", 1);
    let mut publisher = Client::connect(&partition.a, &Connect::v5("publisher"));
    publisher.publish("t", "before", 1);
    assert_eq!(payloads(&mut client, 1), ["before"]);
    client.ping();
    partition.redis.block();
    let mut clean = Client::connect(&partition.b, &Connect::v5("clean"));
    clean.subscribe("t", 1);
    for number in 0..20 {
        publisher.publish("t", number.to_string(), 1);
        assert_eq!(payloads(&mut clean, 1), [number.to_string()]);
        assert_eq!(payloads(&mut client, 1), [number.to_string()]);
    }
    Client::connect(&partition.b, &Connect::v5("late").persistent()).disconnect();
    partition.redis.unblock();
    publisher.publish("t", "after", 1);
    assert_eq!(payloads(&mut client, 1), ["after"]);
    assert_eq!(node_of(&partition.a, "client"), "b");
}

/// QOS-1, RET-18, CLU-1: a node is cut off from Kafka, and can store its pending messages only
/// after their publisher has moved to another node. Its QoS 2 messages, which were not
/// acknowledged, are ignored, so one that was resent is delivered exactly once. An old retained
/// message does not replace a newer one, even after a restart. All packet IDs can be used again.
#[test]
fn late_publishes_neither_duplicate_qos_2_nor_replace_retained_messages() {
    let mut partition = Partition::start();
    let mut watcher = Client::connect(&partition.a, &Connect::v5("watcher"));
    watcher.subscribe("t", 2);
    let publish = |flags, id, payload| wire::publish(Level::V5, flags, "t", id, &[], payload);
    let exchange = |client: &mut Client, flags, payload| {
        client.send(&publish(flags, 7, payload));
        client.wait_for_ack(AckKind::Pubrec, 7);
        client.send(&wire::ack(6, 7));
        client.wait_for_ack(AckKind::Pubcomp, 7);
    };
    let publisher = Connect::v5("publisher").persistent();
    let without_resend = Connect::v5("without_resend").persistent();
    let mut old = Client::connect(&partition.b, &publisher);
    let mut old_other = Client::connect(&partition.b, &without_resend);
    partition.kafka.block();
    let retained = wire::publish(Level::V5, QOS_1 | RETAIN, "kept", 9, &[], "old");
    old.send(&wire::concat(&[&retained, &publish(4, 7, "once")]));
    // Nobody repeats a QoS 0 message, so it counts. It shows when the others have arrived.
    old_other.send(&wire::concat(&[&publish(4, 7, "not resent"), &publish(0, 0, "late")]));
    let mut new = Client::connect(&partition.a, &publisher);
    let mut new_other = Client::connect(&partition.a, &without_resend);
    assert!(new.session_present && new_other.session_present);
    exchange(&mut new, 4 | 8, "once");
    new.retain("kept", "new");
    assert_eq!(payloads(&mut watcher, 1), ["once"]);
    partition.kafka.unblock();
    assert_eq!(payloads(&mut watcher, 1), ["late"]);
    exchange(&mut new, 4, "next");
    exchange(&mut new_other, 4, "another");
    assert_eq!(payloads(&mut watcher, 2), ["next", "another"]);
    partition.b.kill_and_restart();
    for node in [&partition.a, &partition.b] {
        let mut later = Client::connect(node, &Connect::v5("later"));
        later.subscribe("kept", 1);
        assert_eq!(later.recv_and_ack().payload(), "new");
    }
}
