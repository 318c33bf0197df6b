//! Tests Wills when storage accepts table rows but rejects messages, and after a crash.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use sluice_mqtt::{ClientId, ReasonCode};
use sluice_storage::{Table, retained_message};
use sluice_storage_testing::contract::RecordedRows;
use sluice_telemetry::{ListenerKind, task};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};

use super::support::{Client, DISCONNECT, SUBSCRIBE};
use crate::testing::Node;
use crate::{IncomingConnection, PeerInfo};

/// Longer than the pause before a Will is retried, and shorter than the non-zero session expiry in
/// these tests.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// How long clients have to reconnect after a crash before their Wills are published.
const GRACE: Duration = Duration::from_mins(10);

/// Connects the MQTT 5 client `w`. Its Will has QoS 1, the topic `t`, and the given payload.
async fn connect_with_will(node: &Node, expiry_s: u8, payload: u8) -> Client {
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 5, 0x0C, 0, 0];
    // Properties: the Session Expiry Interval.
    body.extend([5, 0x11, 0, 0, 0, expiry_s]);
    body.extend([0, 1, b'w', 0, 0, 1, b't', 0, 1, payload]);
    node.connect_with(5, &body).await
}

/// WIL-9, INV-1: the session's row keeps the Will until its message is stored in the log, so that a
/// crash cannot lose it.
#[tokio::test(start_paused = true)]
async fn a_pending_will_survives_a_crash() {
    for expiry_s in [0, 255] {
        let node = Node::new(1 << 20);
        node.connect(5, b's').await.subscribe().await;
        let client = connect_with_will(&node, expiry_s, b'1').await;
        node.reject_messages();
        drop(client);
        tokio::time::sleep(QUIET_PERIOD).await;
        let node = node.crash(Duration::ZERO);
        let tasks = node.sessions.start();
        let mut subscriber = node.connect(5, b's').await;
        assert_eq!(subscriber.receive().await, b'1', "expiry {expiry_s}");
        tokio::time::sleep(QUIET_PERIOD).await;
        let node = node.restart();
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
        let tasks = node.sessions.start();
        node.connect(5, b's').await.expect_silence().await;
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

/// WIL-1: a pending Will survives a crash even if another connection has taken over the session.
#[tokio::test(start_paused = true)]
async fn a_pending_will_of_a_displaced_connection_survives_a_crash() {
    for expiry_s in [0, 255] {
        let node = Node::new(1 << 20);
        node.connect(5, b's').await.subscribe().await;
        let _first = connect_with_will(&node, expiry_s, b'1').await;
        node.reject_messages();
        let _second = connect_with_will(&node, expiry_s, b'2').await;
        let _third = connect_with_will(&node, expiry_s, b'3').await;
        tokio::time::sleep(QUIET_PERIOD).await;
        let node = node.crash(GRACE);
        let tasks = node.sessions.start();
        let mut subscriber = node.connect(5, b's').await;
        let mut payloads = [subscriber.receive().await, subscriber.receive().await];
        payloads.sort_unstable();
        assert_eq!(payloads, *b"12", "the third Will is not due: its client may still reconnect");
        subscriber.expect_silence().await;
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

/// MQTT-3.14.4-3: a DISCONNECT deletes the stored Will even while an earlier Will is pending.
#[tokio::test(start_paused = true)]
async fn a_will_that_was_cancelled_while_another_was_pending_is_not_published_after_a_crash() {
    for expiry_s in [0, 255] {
        let node = Node::new(1 << 20);
        node.connect(5, b's').await.subscribe().await;
        let _first = connect_with_will(&node, expiry_s, b'1').await;
        node.reject_messages();
        let mut second = connect_with_will(&node, expiry_s, b'2').await;
        second.send(DISCONNECT, &[]).await;
        tokio::time::sleep(QUIET_PERIOD).await;
        let node = node.crash(Duration::ZERO);
        let tasks = node.sessions.start();
        let mut subscriber = node.connect(5, b's').await;
        assert_eq!(subscriber.receive().await, b'1', "expiry {expiry_s}");
        tokio::time::sleep(QUIET_PERIOD).await;
        subscriber.expect_silence().await;
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

/// The row of a session contains its pending Wills, and must fit into a Kafka record. A CONNECT
/// with another Will is therefore refused while the pending ones exceed `MAX_PENDING_BYTES`.
#[tokio::test(start_paused = true)]
async fn the_size_of_pending_wills_is_limited() {
    // An MQTT 5 CONNECT for the client `w`, with a Will of 60,000 bytes.
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 5, 0x0C, 0, 0, 0, 0, 1, b'w', 0, 0, 1, b't'];
    body.extend(60_000_u16.to_be_bytes());
    body.resize(body.len() + 60_000, b'1');
    let node = Node::new(1 << 20);
    node.reject_messages();
    let mut clients = Vec::new();
    // Each take-over makes one Will pending. Three of them exceed the limit.
    for _ in 0..4 {
        clients.push(node.connect_with(5, &body).await);
    }
    assert_eq!(node.try_connect(5, &body).await.1, ReasonCode::ServerUnavailable as u8);
    // A connection without a Will is still accepted.
    clients.push(node.connect(5, b'w').await);
    node.clear_faults();
    tokio::time::sleep(QUIET_PERIOD).await;
    node.connect_with(5, &body).await;
    drop(clients);
}

/// RET-18: an empty retained message that is stored late must not delete a message from a later
/// connection of the same client. To recognize such a late deletion, the table of retained messages
/// must know the publisher. An empty Will therefore writes two rows: first the empty message, which
/// names its publisher, and then the deletion.
#[tokio::test(start_paused = true)]
async fn an_empty_retained_will_names_its_publisher() {
    let node = Node::new(1 << 20);
    let recorded = Arc::new(RecordedRows::default());
    node.dependencies.tables.observe(Table::Retained, Arc::<RecordedRows>::clone(&recorded));
    // An MQTT 5 CONNECT for the client `w`, with an empty retained Will for the topic `t`.
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 5, 0x2C, 0, 0, 0];
    body.extend([0, 1, b'w', 0, 0, 1, b't', 0, 0]);
    drop(node.connect_with(5, &body).await);
    tokio::time::sleep(QUIET_PERIOD).await;
    let rows = recorded.rows();
    let [(_, will), (_, deletion)] = rows.as_slice() else {
        panic!("expected two rows, found {rows:?}");
    };
    let value = will.value.as_ref().expect("the first row contains the Will");
    let message = retained_message(value).expect("the row decodes");
    let publisher = message.batch().publisher();
    assert_eq!(publisher.client_id.as_str(), "w");
    assert_ne!(publisher.epoch.get(), 0, "the epoch is needed to detect a late deletion");
    assert!(message.view().payload.is_empty());
    assert_eq!((&deletion.key, &deletion.value), (&will.key, &None));
}

/// A Will is retried until it is stored, published once, and then removed from the session.
#[tokio::test(start_paused = true)]
async fn a_will_is_retried_until_it_is_stored() {
    for expiry_s in [0, 255] {
        let node = Node::new(1 << 20);
        let mut subscriber = node.connect(5, b's').await;
        subscriber.subscribe().await;
        let client = connect_with_will(&node, expiry_s, b'1').await;
        node.reject_messages();
        drop(client);
        tokio::time::sleep(QUIET_PERIOD).await;
        node.clear_faults();
        assert_eq!(subscriber.receive().await, b'1');
        tokio::time::sleep(QUIET_PERIOD).await;
        let node = node.restart();
        let tasks = node.sessions.start();
        let mut subscriber = node.connect(5, b's').await;
        subscriber.expect_silence().await;
        let client_id = ClientId::new("w");
        let mut locked = node.components().registry.lock(&client_id).await;
        assert_eq!(locked.session().is_some(), expiry_s > 0);
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

/// WIL-1: storage recovers, and the client reconnects before its Will is retried. The Will must not
/// follow the messages of the new connection, or replace its retained message.
#[tokio::test(start_paused = true)]
async fn a_will_that_awaits_a_retry_precedes_the_messages_of_the_next_connection() {
    const PUBLISH_QOS1_RETAIN: u8 = 0x33;
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    // An MQTT 5 CONNECT for the client `w`, with a retained Will for the topic `t`.
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 5, 0x2C, 0, 0, 0];
    body.extend([0, 1, b'w', 0, 0, 1, b't', 0, 1, b'1']);
    let client = node.connect_with(5, &body).await;
    node.reject_messages();
    drop(client);
    // Shorter than the pause before the Will is retried.
    tokio::time::sleep(Duration::from_millis(100)).await;
    node.clear_faults();
    let mut client = node.connect(5, b'w').await;
    client.send(PUBLISH_QOS1_RETAIN, &[0, 1, b't', 0, 1, 0, b'2']).await;
    assert_eq!([subscriber.receive().await, subscriber.receive().await], *b"12");
    tokio::time::sleep(QUIET_PERIOD).await;
    subscriber.expect_silence().await;
    let retained = node.dependencies.retained.get("t").expect("a retained message");
    assert_eq!(retained.view().payload, b"2");
}

/// MQTT-3.14.4-3: during a take-over, the older connection gets time to process the DISCONNECT that
/// it has received, even if earlier packets have to wait for slow storage.
#[tokio::test(start_paused = true)]
async fn a_disconnect_behind_a_slow_subscribe_deletes_the_will() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let mut client = connect_with_will(&node, 255, b'1').await;
    // A SUBSCRIBE holds this lock while it waits for storage.
    let locked = node.components().registry.lock(&ClientId::new("w")).await;
    for id in 1..=3 {
        client.send(SUBSCRIBE, &[0, id, 0, 0, 1, b'x', 1]).await;
    }
    client.send(DISCONNECT, &[]).await;
    let unlock = async {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        drop(locked);
    };
    let (_successor, ()) = tokio::join!(node.connect(5, b'w'), unlock);
    tokio::time::sleep(QUIET_PERIOD).await;
    subscriber.expect_silence().await;
}

/// Connects the MQTT 5 client `w` with a Will that has a delay of 255 seconds and the payload `1`.
async fn connect_with_delayed_will(node: &Node) -> Client {
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 5, 0x0C, 0, 0];
    // Properties: a Session Expiry Interval of 256 seconds, longer than the delay.
    body.extend([5, 0x11, 0, 0, 1, 0]);
    body.extend([0, 1, b'w', 5, 0x18, 0, 0, 0, 255, 0, 1, b't', 0, 1, b'1']);
    node.connect_with(5, &body).await
}

/// Connects the MQTT 5 client `w` with Clean Start and without a Will.
async fn clean_start(node: &Node) -> Client {
    node.connect_with(5, &[0, 4, b'M', b'Q', b'T', b'T', 5, 0x02, 0, 0, 0, 0, 1, b'w']).await
}

/// WIL-4: the times of a disconnect and of the next claim can come from different clocks, so the
/// disconnect may seem to follow the claim.
#[tokio::test(start_paused = true)]
async fn a_clean_start_publishes_a_delayed_will_even_if_clocks_differ() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    drop(connect_with_delayed_will(&node).await);
    subscriber.expect_silence().await;
    let mut locked = node.components().registry.lock(&ClientId::new("w")).await;
    let session = locked.session().as_mut().expect("the session is persistent");
    *session.offline_since_ms.as_mut().expect("the client is offline") += 60_000;
    drop(locked);
    let _client = clean_start(&node).await;
    assert_eq!(subscriber.receive().await, b'1');
}

/// WIL-11: a client that reconnects in time after a crash cancels its Will even with a clean start.
/// A second crash does not end the grace period.
#[tokio::test(start_paused = true)]
async fn a_clean_start_during_the_grace_period_cancels_the_will() {
    for crashes in [1, 2] {
        let mut node = Node::new(1 << 20);
        node.connect(5, b's').await.subscribe().await;
        let _connected_at_crash = connect_with_delayed_will(&node).await;
        for _ in 0..crashes {
            tokio::time::sleep(QUIET_PERIOD).await;
            node = node.crash(GRACE);
        }
        let mut subscriber = node.connect(5, b's').await;
        let _client = clean_start(&node).await;
        subscriber.expect_silence().await;
    }
}

/// The grace period after a crash does not delay a removal by an administrator.
#[tokio::test(start_paused = true)]
async fn a_removal_during_the_grace_period_ends_the_session_at_once() {
    let node = Node::new(1 << 20);
    node.connect(5, b's').await.subscribe().await;
    let _connected_at_crash = connect_with_delayed_will(&node).await;
    tokio::time::sleep(QUIET_PERIOD).await;
    let node = node.crash(GRACE);
    let mut subscriber = node.connect(5, b's').await;
    assert_eq!(node.sessions.commands().remove("w", None).await, Ok(()));
    assert_eq!(node.sessions.views().view("w").await, None);
    assert_eq!(subscriber.receive().await, b'1');
}

struct PanickingReader;

impl AsyncRead for PanickingReader {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        panic!("on purpose")
    }
}

/// QTA-6.
#[tokio::test(start_paused = true)]
async fn a_panic_of_the_session_task_publishes_the_will_and_ends_the_session() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let (mut client, read) = tokio::io::duplex(1 << 16);
    let read = read.chain(PanickingReader);
    let peer = PeerInfo {
        listener: ListenerKind::Tcp.into(),
        address: None,
        local_port: None,
        may_be_remote: false,
        is_foreign_page: false,
        tls: None,
    };
    let incoming = IncomingConnection::new(peer, 1 << 20, tokio::time::Instant::now() + GRACE);
    let sessions = node.sessions.clone();
    let serve = async move { sessions.serve(read, tokio::io::sink(), incoming).await };
    let session_task = task::spawn("session", serve);
    // An MQTT 3.1.1 CONNECT with a clean session, and a Will with QoS 1 on the topic `t`.
    let mut connect = vec![0x10, 19, 0, 4, b'M', b'Q', b'T', b'T', 4, 0x0E, 0, 0];
    connect.extend([0, 1, b'w', 0, 1, b't', 0, 1, b'1']);
    client.write_all(&connect).await.expect("the connection is open");
    tokio::time::sleep(QUIET_PERIOD).await;
    assert_eq!((node.sessions.connected(), node.sessions.total()), (2, 2));

    drop(client);
    assert!(session_task.await.expect_err("the next read panics").is_panic());
    assert_eq!(subscriber.receive().await, b'1');
    tokio::time::sleep(QUIET_PERIOD).await;
    assert_eq!((node.sessions.connected(), node.sessions.total()), (1, 1));
}
