//! Tests clients that connect to a cluster, or move between its nodes, while parts of it are slow.

use std::time::Duration;

use sluice_cluster_services::memory::Traffic;
use sluice_mqtt::{ClientId, QoS, ReasonCode};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use super::cluster_support::{Cluster, ClusterNode, QUIET_PERIOD};
use super::support::*;
use crate::ServerMessage;
use crate::publish::server::ADMINISTRATION_CLIENT_ID;
use crate::testing::{Node, config};

const SECOND: Duration = Duration::from_secs(1);
/// The CONNECT of client `w`, with a clean start and a QoS 0 Will on topic `t`.
const WITH_WILL: &[u8] = b"\0\x04MQTT\x04\x06\0\0\0\x01w\0\x01t\0\x04will";

/// Two nodes for clients, and a third one that has all partitions.
struct Nodes {
    old: Node,
    new: Node,
    old_storage: ClusterNode,
    new_storage: ClusterNode,
    worker: (Node, ClusterNode),
    /// Subscribed to `t` on the new node.
    subscriber: Client,
}

impl Nodes {
    async fn start() -> Self {
        let cluster = Cluster::new();
        let worker = cluster.load("worker").await;
        let (old, old_storage) = cluster.join("old", config(1 << 20), |_| {}).await;
        let (new, new_storage) = cluster.join("new", config(1 << 20), |_| {}).await;
        for node in [&worker.0, &old, &new] {
            node.sessions.start();
        }
        let mut subscriber = new.connect(5, b's').await;
        subscriber.subscribe().await;
        Self { old, new, old_storage, new_storage, worker, subscriber }
    }

    /// Moves client `p` while its QoS 2 exchange with packet ID 7 is open. The old connection is
    /// still open too, so the session's row does not list the exchange.
    async fn move_with_open_exchange(&mut self) -> Client {
        let mut client = self.old.connect(5, b'p').await;
        client.publish(false, 7, b"1").await;
        client.expect(PUBREC).await;
        assert_eq!(self.subscriber.receive().await, b'1');
        self.new.connect(5, b'p').await
    }

    async fn expect_only(&mut self, payloads: std::ops::Range<u16>) {
        for byte in payloads {
            assert_eq!(self.subscriber.expect(PUBLISH_QOS0).await.last(), Some(&(byte as u8)));
        }
        sleep(QUIET_PERIOD).await;
        self.subscriber.expect_silence().await;
    }
}

/// MQTT-3.14.4-3, IN-8: nothing is routed, so the DISCONNECT is behind a batch at the gate.
#[tokio::test(start_paused = true)]
async fn a_move_lets_a_waiting_publisher_reach_its_disconnect() {
    for is_same_node in [false, true] {
        let mut nodes = Nodes::start().await;
        let mut client = nodes.old.connect_with(4, WITH_WILL).await;
        nodes.worker.1.block(&[Traffic::LogReads]);
        for byte in 0..350 {
            client.send(PUBLISH_QOS0, &[0, 1, b't', byte as u8]).await;
            // Each message is a batch, so the gate closes after 256 of them.
            sleep(Duration::from_millis(1)).await;
        }
        client.send(DISCONNECT, &[]).await;
        client.expect_silence().await;
        let node = if is_same_node { &nodes.old } else { &nodes.new };
        let _moved = node.connect_with(4, WITH_WILL).await;
        nodes.worker.1.block(&[]);
        nodes.expect_only(0..350).await;
    }
}

/// IN-8, MQTT-3.14.4-3: nothing is routed. Without a DISCONNECT, only the connection's share of the
/// gate passes. With one, the messages are too many even for the leaving lane.
#[tokio::test(start_paused = true)]
async fn a_move_gives_a_waiting_publisher_no_new_allowance() {
    for (is_same_node, disconnects) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut nodes = Nodes::start().await;
        let mut client = nodes.old.connect_with(4, WITH_WILL).await;
        nodes.worker.1.block(&[Traffic::LogReads]);
        let mut packets = [PUBLISH_QOS0, 3, 0, 1, b't'].repeat(10_000);
        if disconnects {
            packets.extend([DISCONNECT, 0]);
        }
        client.stream.write_all(&packets).await.expect("the connection is open");
        client.expect_silence().await;
        let node = if is_same_node { &nodes.old } else { &nodes.new };
        let _moved = node.connect_with(4, WITH_WILL).await;
        nodes.worker.1.block(&[]);
        let mut received = Vec::new();
        while let Ok(Some((_, body))) = timeout(QUIET_PERIOD, nodes.subscriber.recv()).await {
            received.push(body);
        }
        assert_eq!(received.pop_if(|last| last.ends_with(b"will")).is_none(), disconnects);
        // A batch has 100 messages, and the last one may exceed a limit.
        let expected = if disconnects { 8448..8648 } else { 256..356 };
        assert!(expected.contains(&received.len()), "{}", received.len());
    }
}

/// MQTT-3.14.4-3: this takes longer than `mqtt.connect.disconnect-wait-ms`.
#[tokio::test(start_paused = true)]
async fn a_claim_waits_while_the_old_node_stores_the_last_messages() {
    let mut nodes = Nodes::start().await;
    let mut client = nodes.old.connect_with(4, WITH_WILL).await;
    nodes.old_storage.block(&[Traffic::LogWrites]);
    client.send(PUBLISH_QOS0 | RETAIN, &[0, 1, b't', 0]).await;
    client.send(DISCONNECT, &[]).await;
    let recover = async {
        sleep(2 * SECOND).await;
        nodes.old_storage.block(&[]);
    };
    let _moved = tokio::join!(nodes.new.connect_with(4, WITH_WILL), recover);
    nodes.expect_only(0..1).await;
}

/// MQTT-3.3.1-9: otherwise, the message would arrive live, without RETAIN.
#[tokio::test(start_paused = true)]
async fn a_subscription_follows_the_earlier_messages_of_its_client() {
    let nodes = Nodes::start().await;
    let mut client = nodes.old.connect(4, b'c').await;
    nodes.worker.1.block(&[Traffic::LogReads]);
    client.send(PUBLISH_QOS0 | RETAIN, &[0, 1, b't', 0]).await;
    let recover = async {
        sleep(SECOND / 4).await;
        nodes.worker.1.block(&[]);
    };
    tokio::join!(client.subscribe(), recover);
    client.expect(PUBLISH_QOS0 | RETAIN).await;
}

/// IN-8
#[tokio::test(start_paused = true)]
async fn a_bridge_waits_while_its_messages_are_not_routed() {
    let nodes = Nodes::start().await;
    let publisher = nodes.old.sessions.publisher();
    nodes.worker.1.block(&[Traffic::LogReads]);
    let message = ServerMessage {
        topic: "u".into(),
        payload: vec![0; 3 << 20],
        qos: QoS::AtLeastOnce,
        retain: false,
        expiry_s: None,
        properties: Vec::new(),
    };
    publisher.publish(message).await.expect("the message is stored");
    let admission = publisher.admission(&ClientId::new(ADMINISTRATION_CLIENT_ID));
    assert!(timeout(SECOND, publisher.wait_for_turn(&admission)).await.is_err());
    nodes.worker.1.block(&[]);
    assert!(timeout(SECOND, publisher.wait_for_turn(&admission)).await.is_ok());
}

/// ORD-1: the message could still be stored, behind the connection's next one.
#[tokio::test(start_paused = true)]
async fn a_qos_0_message_that_is_in_doubt_ends_its_connection() {
    let nodes = Nodes::start().await;
    let mut client = nodes.old.connect(5, b'p').await;
    nodes.old_storage.lose_responses();
    client.send(PUBLISH_QOS0, &[0, 1, b't', 0]).await;
    assert_eq!(client.expect(DISCONNECT).await[0], ReasonCode::UnspecifiedError as u8);
}

/// WIL-1
#[tokio::test(start_paused = true)]
async fn a_take_over_without_a_disconnect_publishes_the_will_first() {
    for (blocked, max_wait) in [(&[][..], SECOND), (Traffic::ALL, 7 * SECOND / 2)] {
        let mut nodes = Nodes::start().await;
        let _client = nodes.old.connect_with(4, WITH_WILL).await;
        nodes.old_storage.block(blocked);
        let started = Instant::now();
        let mut moved = nodes.new.connect_with(4, WITH_WILL).await;
        assert!(started.elapsed() < max_wait, "{:?}", started.elapsed());
        moved.send(PUBLISH_QOS0, &[0, 1, b't', 0]).await;
        assert!(nodes.subscriber.expect(PUBLISH_QOS0).await.ends_with(b"will"));
        nodes.expect_only(0..1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_resumes_and_publishes_without_redis_dispatchers_and_queue_owners() {
    let nodes = Nodes::start().await;
    drop(nodes.subscriber);
    nodes.old_storage.block(&[Traffic::Cache]);
    nodes.worker.1.block(&[Traffic::LogReads, Traffic::Cache]);
    let started = Instant::now();
    let mut client = nodes.old.connect(5, b's').await;
    client.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    client.expect(PUBACK).await;
    assert!(started.elapsed() < SECOND);
    nodes.worker.1.block(&[]);
    assert_eq!(client.receive().await, b'm');
}

#[tokio::test(start_paused = true)]
async fn a_node_that_loses_kafka_releases_and_refuses_clients() {
    let mut nodes = Nodes::start().await;
    nodes.new_storage.block(Traffic::KAFKA);
    let started = Instant::now();
    assert_eq!(nodes.subscriber.expect(DISCONNECT).await[0], ReasonCode::UseAnotherServer as u8);
    assert_eq!(nodes.new.try_connect(4, WITH_WILL).await.1, 3, "Server unavailable");
    assert!(started.elapsed() < 15 * SECOND);
}

/// QOS-1: the next message with this ID has DUP if its first transmission is lost.
#[tokio::test(start_paused = true)]
async fn the_new_node_completes_an_exchange_that_it_has_not_seen() {
    for repeats_publish in [false, true] {
        let mut nodes = Nodes::start().await;
        let mut client = nodes.move_with_open_exchange().await;
        if repeats_publish {
            client.publish(true, 7, b"1").await;
            assert_eq!(client.expect(PUBREC).await, [0, 7]);
        }
        client.send(PUBREL, &[0, 7]).await;
        assert_eq!(client.expect(PUBCOMP).await, [0, 7]);
        client.publish(true, 7, b"2").await;
        assert_eq!(nodes.subscriber.receive().await, b'2');
    }
}

/// QOS-2
#[tokio::test(start_paused = true)]
async fn the_row_of_an_offline_client_lists_its_open_exchanges() {
    let nodes = Nodes::start().await;
    let mut client = nodes.old.connect(5, b'p').await;
    client.publish(false, 7, b"1").await;
    client.expect(PUBREC).await;
    drop(client);
    let mut client = nodes.new.connect(5, b'p').await;
    for pubcomp in [&[0, 7][..], &[0, 8, 0x92]] {
        client.send(PUBREL, &pubcomp[..2]).await;
        assert_eq!(client.expect(PUBCOMP).await, pubcomp);
    }
}

/// QOS-1: the client considers the packet ID free.
#[tokio::test(start_paused = true)]
async fn a_message_without_dup_is_new_although_its_id_is_in_use() {
    let mut nodes = Nodes::start().await;
    let mut client = nodes.move_with_open_exchange().await;
    client.publish(false, 7, b"2").await;
    assert_eq!(client.expect(PUBREC).await, [0, 7]);
    assert_eq!(nodes.subscriber.receive().await, b'2');
}

/// QOS-1
#[tokio::test(start_paused = true)]
async fn rejecting_a_retransmission_frees_its_id() {
    let mut nodes = Nodes::start().await;
    let mut client = nodes.move_with_open_exchange().await;
    client.send(PUBLISH_QOS2 | DUP, b"\0\x06$SYS/t\0\x07\0").await;
    assert_eq!(client.expect(PUBREC).await, [0, 7, 0x90]);
    client.publish(true, 7, b"2").await;
    assert_eq!(nodes.subscriber.receive().await, b'2');
}

/// QOS-1, INV-2: after a PUBREC with an error, the client would reuse a packet ID that is in use.
/// The client is disconnected instead. In the second case, the topic is reserved, and the log
/// refuses the PUBREL that Sluice stores to free the ID.
#[tokio::test(start_paused = true)]
async fn a_retransmission_that_the_log_refuses_is_not_rejected() {
    for body in [&b"\0\x01t\0\x07\0"[..], b"\0\x06$SYS/t\0\x07\0"] {
        let mut nodes = Nodes::start().await;
        let mut client = nodes.move_with_open_exchange().await;
        nodes.new_storage.reject_messages();
        client.send(PUBLISH_QOS2, &[0, 1, b't', 0, 8, 0]).await;
        assert_eq!(client.expect(PUBREC).await, [0, 8, 0x80], "a new message is rejected");
        client.send(PUBLISH_QOS2 | DUP, body).await;
        client.expect(DISCONNECT).await;
    }
}
