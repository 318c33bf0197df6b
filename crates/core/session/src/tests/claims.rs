//! Tests of session claims that are slow, that are unconfirmed but may still be stored, or that
//! panic.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_mqtt::{ClientId, ReasonCode};
use sluice_security::{Block, BlockType};
use sluice_storage::{
    AddressedRecord, AppendCallback, AppendSource, Batch, Committed, Durability, LocalLog,
    LogConsumer, Position, PublishLog, RetainingLog,
};
use sluice_storage_testing::contract::RecordedRows;
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use sluice_telemetry::{ListenerKind, task};
use tokio::time::Instant;

use super::support::{Client, DISCONNECT, PINGREQ};
use crate::testing::{Node, config};
use crate::{IncomingConnection, PeerInfo};

/// Long enough for retries to finish, and for acknowledgements to be stored.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

const PUBLISH_QOS1: u8 = 0x32;
const PUBLISH_QOS1_DUP: u8 = 0x3a;
const PUBLISH_QOS2: u8 = 0x34;
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;

/// The body of an MQTT 5 CONNECT with Clean Start for the client `s`.
const CLEAN_START: [u8; 14] = [0, 4, b'M', b'Q', b'T', b'T', 5, 0x02, 0, 0, 0, 0, 1, b's'];

/// Starts a node, and connects the client `s` with a persistent session and a subscription.
async fn node_with_subscriber(seed: u64) -> (Node, Client) {
    let memory = Memory::new(MemoryConfig { seed, ..MemoryConfig::default() });
    let node = Node::with_log(memory, config(1 << 20), Duration::ZERO, |log| log);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    (node, subscriber)
}

async fn expect_refused_clean_start(node: &Node) {
    let (_, reason_code) = node.try_connect(5, &CLEAN_START).await;
    assert_eq!(reason_code, ReasonCode::ServerUnavailable as u8);
}

async fn publish(node: &Node, payload: u8) {
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, payload]).await;
    publisher.expect(PUBACK).await;
}

/// Checks that the session of `s` receives messages, both before and after a restart.
async fn expect_subscribed(node: Node, mut subscriber: Client) {
    publish(&node, b'1').await;
    assert_eq!(subscriber.receive().await, b'1');
    tokio::time::sleep(QUIET_PERIOD).await;
    let node = node.restart();
    publish(&node, b'2').await;
    // After a restart, every message with a reserved packet ID has the DUP flag.
    let body = node.connect(5, b's').await.expect(PUBLISH_QOS1_DUP).await;
    assert_eq!(body.last(), Some(&b'2'));
}

/// A refused clean start leaves the session unchanged, even if its claim is stored later.
#[tokio::test(start_paused = true)]
async fn a_clean_start_that_times_out_keeps_the_subscriptions() {
    let (node, subscriber) = node_with_subscriber(1).await;
    let delay = Duration::from_mins(10);
    node.memory.set_faults(Faults { delay, ..Faults::default() });
    expect_refused_clean_start(&node).await;
    node.clear_faults();
    tokio::time::sleep(delay + QUIET_PERIOD).await;
    expect_subscribed(node, subscriber).await;
}

/// The seed determines whether the claim is stored, and whether the row that undoes it is stored.
#[tokio::test(start_paused = true)]
async fn a_clean_start_that_is_in_doubt_keeps_the_session() {
    for seed in 1..=32 {
        let (node, subscriber) = node_with_subscriber(seed).await;
        node.memory.set_faults(Faults { in_doubt_per_mille: 1000, ..Faults::default() });
        expect_refused_clean_start(&node).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
        node.clear_faults();
        tokio::time::sleep(QUIET_PERIOD).await;
        expect_subscribed(node, subscriber).await;
    }
}

/// A clean start deletes the rows of the old subscriptions, but not the row of a new subscription
/// with the same filter.
#[tokio::test(start_paused = true)]
async fn a_subscription_that_follows_a_clean_start_is_kept() {
    let (node, _old) = node_with_subscriber(1).await;
    // Clean Start, with a Session Expiry Interval of 256 seconds.
    let body = [&CLEAN_START[..10], &[5, 0x11, 0, 0, 1, 0, 0, 1, b's']].concat();
    let mut subscriber = node.connect_with(5, &body).await;
    subscriber.subscribe().await;
    expect_subscribed(node, subscriber).await;
}

/// Blocking a client closes only registered connections. A connection that is still in its
/// handshake is not registered yet, so it has to check for the block itself.
#[tokio::test(start_paused = true)]
async fn a_client_that_is_blocked_during_its_handshake_is_disconnected() {
    let node = Node::new(1 << 20);
    let components = node.components();
    node.dependencies
        .security
        .load(Box::new(|_, _| Ok(())), Arc::new(RecordedRows::default()))
        .expect("the tables load");
    let tasks = node.sessions.start();
    // The handshake waits for this lock after it has authenticated the client.
    let locked = components.registry.lock(&ClientId::new("s")).await;
    let block_and_unlock = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let block = Block {
            kind: BlockType::ClientId,
            value: "s".to_owned(),
            target: None,
            description: None,
            expires_at_ms: None,
            created_ms: 0,
        };
        node.dependencies.security.blocks.block(block).await.expect("the block is stored");
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(locked);
    };
    let (mut client, ()) = tokio::join!(node.connect(5, b's'), block_and_unlock);
    assert_eq!(client.expect(DISCONNECT).await[0], ReasonCode::AdministrativeAction as u8);
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}

/// An anonymous client has no authenticated identity (`Grant`), but it can still be blocked by the
/// user name in its CONNECT.
#[tokio::test(start_paused = true)]
async fn blocking_a_user_name_disconnects_an_anonymous_client_that_sent_it() {
    let node = Node::new(1 << 20);
    let security = &node.dependencies.security;
    security
        .load(Box::new(|_, _| Ok(())), Arc::new(RecordedRows::default()))
        .expect("the tables load");
    let tasks = node.sessions.start();
    // Clean Start for the client `s`, with the user name `u`.
    let body = [0, 4, b'M', b'Q', b'T', b'T', 5, 0x82, 0, 0, 0, 0, 1, b's', 0, 1, b'u'];
    let mut client = node.connect_with(5, &body).await;
    let block = Block {
        kind: BlockType::Username,
        value: "u".to_owned(),
        target: None,
        description: None,
        expires_at_ms: None,
        created_ms: 0,
    };
    security.blocks.block(block).await.expect("the block is stored");
    assert_eq!(node.try_connect(5, &body).await.1, ReasonCode::Banned as u8);
    assert_eq!(client.expect(DISCONNECT).await[0], ReasonCode::AdministrativeAction as u8);
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}

/// A log whose next append panics once `panics` is set.
struct PanickingLog {
    log: Arc<dyn LocalLog>,
    panics: Arc<AtomicBool>,
}

impl LocalLog for PanickingLog {
    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.log.append_addressed(record, callback, append_id);
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        self.log.consumer(partition)
    }

    fn end(&self, partition: u32) -> Position {
        self.log.end(partition)
    }
}

impl PublishLog for PanickingLog {
    fn append(
        &self,
        batch: Arc<Batch>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        assert!(!self.panics.swap(false, Ordering::Relaxed), "on purpose");
        self.log.append(batch, durability, callback, append_id);
    }

    fn max_message_bytes(&self) -> usize {
        usize::MAX
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        None
    }

    fn damage(&self) -> Option<String> {
        None
    }

    fn set_source(&self, _: Weak<dyn AppendSource>) {}

    fn lag(&self) -> (u64, u64) {
        self.log.lag()
    }

    fn problem(&self) -> Option<String> {
        self.log.problem()
    }
}

/// QTA-6: a clean start appends to the log to close the QoS 2 exchanges of the old session, and
/// this append panics. The new session already has its connection by then, and must not stay
/// connected.
#[tokio::test(start_paused = true)]
async fn a_panic_during_the_handshake_ends_the_session() {
    let panics = Arc::new(AtomicBool::new(false));
    let memory = Memory::new(MemoryConfig::default());
    let node = Node::with_log(memory, config(1 << 20), Duration::ZERO, |log| {
        Arc::new(PanickingLog { log, panics: Arc::clone(&panics) })
    });
    let mut old = node.connect(5, b's').await;
    old.send(PUBLISH_QOS2, &[0, 1, b't', 0, 1, 0, b'1']).await;
    old.expect(PUBREC).await;

    panics.store(true, Ordering::Relaxed);
    // Without a further packet, the end of the stream would show that the client has given up.
    let read =
        std::io::Cursor::new([&[0x10, 14][..], &CLEAN_START[..], &[PINGREQ, 0][..]].concat());
    let peer = PeerInfo {
        listener: ListenerKind::Tcp.into(),
        address: None,
        local_port: None,
        may_be_remote: false,
        is_foreign_page: false,
        tls: None,
    };
    let incoming = IncomingConnection::new(peer, 1 << 20, Instant::now() + QUIET_PERIOD);
    let sessions = node.sessions.clone();
    let serve = async move { sessions.serve(read, tokio::io::sink(), incoming).await };
    assert!(task::spawn("handshake", serve).await.expect_err("the append panics").is_panic());
    tokio::time::sleep(QUIET_PERIOD).await;
    assert_eq!((node.sessions.connected(), node.sessions.total()), (0, 0));
}
