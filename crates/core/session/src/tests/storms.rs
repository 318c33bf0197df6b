//! Tests CONNECTs that have to wait for their turn (docs/decisions/048).

use std::time::Duration;

use sluice_cluster_services::memory::Traffic;
use sluice_mqtt::ReasonCode;
use tokio::time::sleep;

use super::cluster_support::{Cluster, QUIET_PERIOD};
use super::support::*;
use crate::claim::admission::MIN_LIMIT;
use crate::claim::order::MAX_WAITING;
use crate::testing::{Node, config};

const STEP: Duration = Duration::from_millis(100);

/// Sends the CONNECT of a persistent MQTT 5 session.
async fn begin(node: &Node, id: &str) -> Client {
    let start = b"\0\x04MQTT\x05\0\0\0\x05\x11\0\0\x01\0\0";
    node.begin_connect(5, &[start, &[id.len() as u8][..], id.as_bytes()].concat()).await
}

/// These take all permits while the node's storage is slow.
async fn crowd(node: &Node, name: &str) -> Vec<Client> {
    let mut clients = Vec::new();
    for number in 0..MIN_LIMIT as usize {
        clients.push(begin(node, &format!("{name}{number}")).await);
    }
    sleep(STEP).await;
    clients
}

async fn reason(client: &mut Client) -> u8 {
    client.expect(CONNACK).await[1]
}

/// KAL-6.
#[tokio::test(start_paused = true)]
async fn a_waiting_connect_writes_nothing_if_its_client_has_gone() {
    for wait in [Duration::ZERO, 20 * STEP] {
        let (node, storage) = Cluster::new().load("node").await;
        node.sessions.start();
        storage.block(&[Traffic::ControlWrites]);
        let mut clients = crowd(&node, "early").await;
        drop(crowd(&node, "gone").await);
        clients.extend(crowd(&node, "patient").await);
        sleep(wait).await;
        storage.block(&[]);
        for client in &mut clients {
            assert_eq!(reason(client).await, 0);
        }
        sleep(QUIET_PERIOD).await;
        assert_eq!(node.components().engine.count(), clients.len() as u64);
    }
}

/// The client has given up its first socket, but the node has not noticed.
#[tokio::test(start_paused = true)]
async fn a_waiting_connect_never_displaces_a_later_one() {
    for is_same_node in [true, false] {
        let cluster = Cluster::new();
        let (other, _storage) = cluster.load("other").await;
        let (node, storage) = cluster.join("node", config(1 << 20), |_| {}).await;
        let _tasks = [&node, &other].map(|node| node.sessions.start());
        storage.block(&[Traffic::ControlWrites]);
        let _clients = crowd(&node, "early").await;
        let mut first = begin(&node, "device").await;
        let _later = crowd(&node, "late").await;
        let mut second = begin(if is_same_node { &node } else { &other }, "device").await;
        sleep(10 * STEP).await;
        storage.block(&[]);
        assert_eq!(reason(&mut second).await, 0);
        assert_eq!(reason(&mut first).await, ReasonCode::ServerBusy as u8);
        second.send(PINGREQ, &[]).await;
        second.expect(PINGRESP).await;
    }
}

/// TKO-7: the older attempts are refused while the storage is still blocked, and the last one wins.
#[tokio::test(start_paused = true)]
async fn a_client_that_reconnects_in_a_loop_holds_few_connections() {
    let (node, storage) = Cluster::new().load("node").await;
    node.sessions.start();
    storage.block(&[Traffic::ControlWrites]);
    let mut attempts = Vec::new();
    for _ in 0..4 * MAX_WAITING {
        attempts.push(begin(&node, "device").await);
        sleep(STEP / 100).await;
    }
    for attempt in &mut attempts[1..3 * MAX_WAITING] {
        assert_eq!(reason(attempt).await, ReasonCode::ServerBusy as u8);
    }
    storage.block(&[]);
    let last = attempts.last_mut().unwrap();
    assert_eq!(reason(last).await, 0);
    last.send(PINGREQ, &[]).await;
    last.expect(PINGRESP).await;
}

#[tokio::test(start_paused = true)]
async fn the_wait_ends_with_a_refusal() {
    let node = Node::new(1 << 20);
    node.delay_appends(Duration::from_secs(1_000_000));
    let mut clients = Vec::new();
    for round in 0..10 {
        clients.extend(crowd(&node, &format!("{round}-")).await);
    }
    assert_eq!(reason(&mut clients[0]).await, ReasonCode::ServerUnavailable as u8);
    assert_eq!(reason(&mut clients[MIN_LIMIT as usize]).await, ReasonCode::ServerBusy as u8);
}
