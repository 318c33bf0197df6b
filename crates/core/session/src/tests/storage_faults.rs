//! Tests sessions with storage that rejects appends or is slow.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::DataLimit;
use sluice_mqtt::{ClientId, Delivery, ProtocolVersion, QoS};
use sluice_routing::RetainedTable;
use sluice_storage::{
    AddressedCopy, AddressedRecord, CopyOrigin, Epoch, Incarnation, QueueKey, pending_append,
};
use sluice_storage_testing::Faults;
use tokio::task::JoinHandle;

use super::support::*;
use crate::publish::flow::Pause;
use crate::row::format::SessionRow;
use crate::testing::{MAX_RETAINED, Node, config};
use crate::{Config, PublishError, ServerMessage, SessionError};

#[tokio::test(start_paused = true)]
async fn late_checkpoints_pause_only_the_publishers_of_retained_messages() {
    let node = Node::new(1 << 20);
    let _tasks = node.sessions.start();
    node.memory.set_faults(Faults { unsaved_rows: 80, ..Faults::default() });
    let (mut retains, mut other) = (node.connect(5, b'r').await, node.connect(5, b'p').await);
    for id in 1..=2 {
        retains.send(PUBLISH_QOS1 | RETAIN, &[0, 1, b't', 0, id, 0, b'm']).await;
        other.send(PUBLISH_QOS1, &[0, 1, b't', 0, id, 0, b'm']).await;
        other.expect(PUBACK).await;
    }
    retains.expect(PUBACK).await;
    retains.expect_silence().await;
    node.clear_faults();
    assert_eq!(retains.expect(PUBACK).await[..2], [0, 2]);
}

/// QOS-1, IN-2: if a QoS 2 message was not stored, it is stored when the client resends it. The
/// failure disconnects an MQTT 3.1.1 client and is reported to an MQTT 5 client as an error.
#[tokio::test(start_paused = true)]
async fn a_repeated_message_is_stored_if_the_first_one_was_not() {
    for level in [4, 5] {
        let node = Node::new(1 << 20);
        let mut subscriber = node.connect(5, b's').await;
        subscriber.subscribe().await;
        let mut client = node.connect(level, b'p').await;
        node.reject_appends();
        client.publish(false, 7, b"m").await;
        if level == 4 {
            client.expect_end().await;
        } else {
            assert_eq!(client.expect(PUBREC).await, [0, 7, 0x80]);
        }
        node.clear_faults();
        let mut client = node.connect(level, b'p').await;
        client.publish(true, 7, b"m").await;
        client.complete_exchange(7).await;
        assert_eq!(subscriber.receive().await, b'm', "level {level}");
        subscriber.expect_silence().await;
    }
}

/// QOS-1, INV-2: a resent message that is already in the log is not rejected, even if the other
/// messages of the same socket read cannot be stored.
#[tokio::test(start_paused = true)]
async fn a_stored_message_is_not_rejected_when_it_is_repeated_in_a_failed_batch() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let mut client = node.connect(5, b'p').await;
    client.publish(false, 7, b"1").await;
    client.expect(PUBREC).await;
    assert_eq!(subscriber.receive().await, b'1');

    let mut client = node.connect(5, b'p').await;
    node.reject_appends();
    // The test does not yield between these packets, so the session reads them together.
    client.publish(true, 7, b"1").await;
    client.publish(false, 8, b"2").await;
    client.expect_end().await;
    node.clear_faults();

    let mut client = node.connect(5, b'p').await;
    for (dup, id, payload) in [(true, 7, b"1"), (true, 8, b"2"), (false, 7, b"3")] {
        client.publish(dup, id, payload).await;
        client.complete_exchange(id).await;
    }
    assert_eq!(subscriber.receive().await, b'2');
    assert_eq!(subscriber.receive().await, b'3');
    subscriber.expect_silence().await;
}

/// QOS-1: the dispatcher's deduplicator keeps only the hash of a long client ID. After a restart,
/// the client's open QoS 2 exchange must still be restored to its session.
#[tokio::test(start_paused = true)]
async fn a_qos2_exchange_survives_a_restart_if_the_client_id_is_long() {
    let connect = [&[0, 4, b'M', b'Q', b'T', b'T', 4, 0, 0, 0, 0, 100][..], &[b'p'; 100]].concat();
    let node = Node::new(1 << 20);
    let _client = node.connect_with(4, &connect).await;
    let node = node.restart();
    let components = node.components();
    let client_id = ClientId::new(&"p".repeat(100));
    let incarnation =
        components.registry.lock(&client_id).await.session().as_ref().unwrap().incarnation;
    // The second exchange belongs to a session that has ended.
    let dedup = &node.local().dedup;
    for (client_id, incarnation) in
        [(client_id, incarnation), (ClientId::new(&"e".repeat(100)), Incarnation::new(99))]
    {
        let publisher =
            sluice_storage::Publisher { client_id, incarnation, epoch: incarnation.first_epoch() };
        assert!(dedup.admit_publish(&publisher, sluice_mqtt::PacketId::new(7).unwrap()));
    }
    node.sessions.restore_qos2_exchanges().await;
    assert_eq!(dedup.open_exchanges().len(), 1);

    let mut client = node.connect_with(4, &connect).await;
    client.send(PUBREL, &[0, 7]).await;
    client.expect(PUBCOMP).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(dedup.open_exchanges().is_empty());
}

/// An MQTT 5 PUBLISH with the topic `r` and the packet ID 7.
const RETAINED_BODY: [u8; 7] = [0, 1, b'r', 0, 7, 0, b'1'];

/// Returns a node on which client `p` has published a retained QoS 2 message, but not sent PUBREL.
/// That message has since been deleted from the table of retained messages, which is now full.
async fn node_with_open_exchange_at_the_retained_limit() -> Node {
    let node = Node::new(1 << 20);
    let retain = |topic: String, payload: &[u8]| {
        node.sessions.publisher().publish(ServerMessage {
            topic,
            payload: payload.to_vec(),
            qos: QoS::AtLeastOnce,
            retain: true,
            expiry_s: None,
            properties: Vec::new(),
        })
    };
    let mut client = node.connect(5, b'p').await;
    client.send(PUBLISH_QOS2 | RETAIN, &RETAINED_BODY).await;
    assert_eq!(client.expect(PUBREC).await, [0, 7]);
    retain("r".into(), b"").await.expect("the retained message is deleted");
    tokio::time::sleep(Duration::from_millis(100)).await;
    for number in 0..MAX_RETAINED {
        retain(number.to_string(), b"m").await.expect("the table has space");
    }
    node
}

/// QOS-1, INV-2: a repeated retained message is already in the log, so it is not rejected when the
/// table of retained messages has become full. After a rejection, the client would reuse the packet
/// ID without a PUBREL, and its next message would be dropped as a duplicate.
#[tokio::test(start_paused = true)]
async fn a_stored_retained_message_is_not_rejected_when_it_is_repeated_at_the_limit() {
    let node = node_with_open_exchange_at_the_retained_limit().await;
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let mut client = node.connect(5, b'p').await;
    client.send(PUBLISH_QOS2 | RETAIN | DUP, &RETAINED_BODY).await;
    assert_eq!(client.expect(PUBREC).await, [0, 7], "PUBREC has no error code");
    client.send(PUBREL, &[0, 7]).await;
    client.expect(PUBCOMP).await;
    client.publish(false, 7, b"2").await;
    client.complete_exchange(7).await;
    assert_eq!(subscriber.receive().await, b'2');
}

/// QOS-1, INV-2: if the first copy is in doubt and the table of retained messages is full, the
/// repeated message is rejected, but only after its packet ID is free for the next message.
#[tokio::test(start_paused = true)]
async fn rejecting_a_message_that_is_in_doubt_frees_its_packet_id() {
    let node = node_with_open_exchange_at_the_retained_limit().await;
    // Mark the exchange as in doubt, as a restart would.
    node.sessions.restore_qos2_exchanges().await;
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;

    let mut client = node.connect(5, b'p').await;
    node.reject_appends();
    client.send(PUBLISH_QOS2 | RETAIN | DUP, &RETAINED_BODY).await;
    // Freeing the packet ID needs an append. That append fails, so no PUBREC may be sent.
    assert_eq!(client.recv().await.filter(|(first, _)| *first == PUBREC), None);
    node.clear_faults();

    let mut client = node.connect(5, b'p').await;
    client.send(PUBLISH_QOS2 | RETAIN | DUP, &RETAINED_BODY).await;
    assert_eq!(client.expect(PUBREC).await, [0, 7, 0x97]);
    client.send(PUBREL, &[0, 7]).await;
    assert_eq!(client.expect(PUBCOMP).await, [0, 7, 0x92], "the exchange has ended");
    client.publish(false, 7, b"2").await;
    client.complete_exchange(7).await;
    assert_eq!(subscriber.receive().await, b'2');
}

/// QOS-1: if a PUBREL was not stored, it is stored when the client resends it, so that the packet
/// ID can be used for the next message.
#[tokio::test(start_paused = true)]
async fn a_repeated_pubrel_is_stored_if_the_first_one_was_not() {
    for level in [4, 5] {
        let node = Node::new(1 << 20);
        let mut subscriber = node.connect(5, b's').await;
        subscriber.subscribe().await;
        let mut client = node.connect(level, b'p').await;
        client.publish(false, 7, b"1").await;
        client.expect(PUBREC).await;
        node.reject_appends();
        client.send(PUBREL, &[0, 7]).await;
        client.expect_end().await;
        node.clear_faults();
        let mut client = node.connect(level, b'p').await;
        client.send(PUBREL, &[0, 7]).await;
        assert_eq!(client.expect(PUBCOMP).await, [0, 7]);
        client.publish(false, 7, b"2").await;
        client.complete_exchange(7).await;
        assert_eq!(subscriber.receive().await, b'1');
        assert_eq!(subscriber.receive().await, b'2', "level {level}");
        subscriber.expect_silence().await;
    }
}

/// TKO-2, TKO-4: a message was waiting for memory when its connection was taken over. The new
/// connection resends the message, which is delivered once.
#[tokio::test(start_paused = true)]
async fn a_message_interrupted_by_a_takeover_is_delivered_once() {
    const BUDGET_BYTES: usize = 1024;
    let node = Node::new(BUDGET_BYTES);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let mut client = node.connect(5, b'p').await;
    let budget = node.components().flow.budget();
    budget.take(BUDGET_BYTES).await;
    client.publish(false, 7, b"m").await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    let mut new = node.connect(5, b'p').await;
    client.expect_end().await;
    budget.release(BUDGET_BYTES);
    // The old connection has not stored the message.
    subscriber.expect_silence().await;
    new.publish(true, 7, b"m").await;
    new.complete_exchange(7).await;
    assert_eq!(subscriber.receive().await, b'm');
    subscriber.expect_silence().await;
}

/// INV-3, IN-2: an acknowledgement that needs no append is sent after earlier ones that wait for
/// the log.
#[tokio::test(start_paused = true)]
async fn acknowledgements_keep_their_order() {
    let node = Node::new(1 << 20);
    let mut client = node.connect(5, b'p').await;
    node.delay_appends(Duration::from_secs(2));
    client.publish(false, 7, b"m").await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    // Clients cannot publish to the reserved topic `$s`. This is decided without the log.
    client.send(PUBLISH_QOS2, &[0, 2, b'$', b's', 0, 8, 0, b'm']).await;
    assert_eq!(client.expect(PUBREC).await[..2], [0, 7], "the first packet is acknowledged first");
    assert_eq!(client.expect(PUBREC).await, [0, 8, 0x90]);
}

/// TKO-2: while a claim is being stored, the previous connection cannot append. None of its
/// messages follows the claim in the log, and a message that the new connection resends is not
/// mistaken for a duplicate.
#[tokio::test(start_paused = true)]
async fn the_previous_connection_cannot_append_after_a_claim() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let mut old = node.connect(5, b'p').await;
    node.delay_appends(Duration::from_secs(2));
    let late = async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        old.publish(false, 7, b"l").await;
    };
    let (mut new, ()) = tokio::join!(node.connect(5, b'p'), late);
    old.expect_end().await;
    subscriber.expect_silence().await;
    new.publish(true, 7, b"m").await;
    new.complete_exchange(7).await;
    assert_eq!(subscriber.receive().await, b'm');
    subscriber.expect_silence().await;
}

/// IN-8: publishers are paused while routing is behind the log, and resume afterwards.
#[tokio::test(start_paused = true)]
async fn publishers_are_paused_while_routing_is_behind() {
    let node = Node::with(Config { dispatch_lag_max_bytes: 200, ..config(1 << 20) });
    let tasks = node.sessions.start();
    let mut client = node.connect(5, b'p').await;
    node.stop_dispatcher();
    for id in 1..=5 {
        client.publish(false, id, &[b'm'; 100]).await;
        client.expect(PUBREC).await;
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    // The read in progress is completed, but no further one is started.
    client.publish(false, 6, b"m").await;
    client.expect(PUBREC).await;
    client.publish(false, 7, b"m").await;
    client.expect_silence().await;
    // Stop the task that measures the lag, because it would pause the publisher again.
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    node.components().flow.set_pause(Pause::Nobody);
    assert_eq!(client.expect(PUBREC).await[..2], [0, 7]);
}

/// IN-5
#[tokio::test(start_paused = true)]
async fn the_keep_alive_timer_stops_while_a_message_waits_for_memory() {
    const BUDGET_BYTES: usize = 1024;
    const KEEP_ALIVE_S: u8 = 2;
    let node = Node::new(BUDGET_BYTES);
    let _tasks = node.sessions.start();
    let connect = [0, 4, b'M', b'Q', b'T', b'T', 4, 0, 0, KEEP_ALIVE_S, 0, 1, b'p'];
    let mut client = node.connect_with(4, &connect).await;
    let budget = node.components().flow.budget();
    budget.take(BUDGET_BYTES).await;
    client.publish(false, 7, b"m").await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    budget.release(BUDGET_BYTES);
    client.complete_exchange(7).await;
}

/// IN-5, INV-10: while reading from a client is paused, the client still receives acknowledgements
/// and messages. Packets that it sent meanwhile are handled afterwards.
#[tokio::test(start_paused = true)]
async fn a_paused_connection_still_receives_messages() {
    let node = Node::new(1 << 20);
    let mut client = node.connect(5, b'c').await;
    client.subscribe().await;
    let mut other = node.connect(5, b'p').await;
    node.components().flow.set_pause(Pause::All);
    client.publish(false, 1, b"1").await;
    let mut kinds =
        [client.recv().await, client.recv().await].map(|packet| packet.expect("open").0);
    kinds.sort_unstable();
    assert_eq!(kinds, [PUBLISH_QOS1, PUBREC], "the client's own message, and its acknowledgement");
    client.send(PINGREQ, &[]).await;
    other.publish(false, 1, b"2").await;
    assert_eq!(client.expect(PUBLISH_QOS1).await.last(), Some(&b'2'));
    client.expect_silence().await;
    node.components().flow.set_pause(Pause::Nobody);
    client.expect(PINGRESP).await;
}

/// SUB-6, MQTT-3.8.4-1: if a SUBSCRIBE or UNSUBSCRIBE cannot be stored, the client receives an
/// error and nothing changes.
#[tokio::test(start_paused = true)]
async fn a_subscription_that_cannot_be_stored_is_rejected() {
    let node = Node::new(1 << 20);
    let mut client = node.connect(5, b's').await;
    let mut publisher = node.connect(5, b'p').await;
    node.reject_appends();
    client.send(SUBSCRIBE, &[0, 1, 0, 0, 1, b't', 1]).await;
    assert_eq!(client.expect(SUBACK).await, [0, 1, 0, 0x80]);
    node.clear_faults();
    publisher.publish(false, 1, b"1").await;
    publisher.complete_exchange(1).await;
    client.expect_silence().await;
    client.subscribe().await;
    node.reject_appends();
    client.send(UNSUBSCRIBE, &[0, 2, 0, 0, 1, b't']).await;
    assert_eq!(client.expect(UNSUBACK).await, [0, 2, 0, 0x80]);
    node.clear_faults();
    publisher.publish(false, 2, b"2").await;
    publisher.complete_exchange(2).await;
    assert_eq!(client.receive().await, b'2', "the client is still subscribed");
}

/// An MQTT 3.x UNSUBACK cannot report an error, so the connection ends if an UNSUBSCRIBE cannot be
/// stored. The client can repeat it after reconnecting.
#[tokio::test(start_paused = true)]
async fn an_unsubscribe_that_cannot_be_stored_disconnects_a_v3_client() {
    let node = Node::new(1 << 20);
    let mut client = node.connect(4, b's').await;
    client.subscribe().await;
    node.reject_appends();
    client.send(UNSUBSCRIBE, &[0, 2, 0, 1, b't']).await;
    let answer = tokio::time::timeout(Duration::from_mins(1), client.recv()).await;
    assert_eq!(answer, Ok(None), "the connection ends without UNSUBACK");
    node.clear_faults();
    let mut client = node.connect(4, b's').await;
    client.send(UNSUBSCRIBE, &[0, 2, 0, 1, b't']).await;
    assert_eq!(client.expect(UNSUBACK).await, [0, 2]);
}

/// MEM-8: a client that has reached its per-client part of `mqtt.sessions-max-bytes` cannot add
/// subscriptions, but other clients can.
#[tokio::test(start_paused = true)]
async fn one_client_cannot_use_all_memory_for_subscriptions() {
    // Enough for two subscriptions. Each filter is one byte long, and is stored twice.
    let per_client = 2 * (sluice_limits::SUBSCRIPTION_BYTES + 2);
    let sessions_max_bytes = Some(DataLimit { total: 1 << 20, per_client }).into();
    let node = Node::with(Config { sessions_max_bytes, ..config(1 << 20) });
    for id in *b"12" {
        let mut client = node.connect(5, id).await;
        for (filter, code) in [(b'a', 1), (b'b', 1), (b'c', 0x97), (b'a', 1)] {
            client.send(SUBSCRIBE, &[0, 1, 0, 0, 1, filter, 1]).await;
            assert_eq!(client.expect(SUBACK).await, [0, 1, 0, code]);
        }
        client.send(UNSUBSCRIBE, &[0, 2, 0, 0, 1, b'a']).await;
        client.expect(UNSUBACK).await;
        client.send(SUBSCRIBE, &[0, 1, 0, 0, 1, b't', 1]).await;
        assert_eq!(client.expect(SUBACK).await, [0, 1, 0, 1]);
    }
}

/// A removed session must not reappear after a restart, so its removal has to be stored.
#[tokio::test(start_paused = true)]
async fn a_removal_is_repeated_until_it_is_stored() {
    let node = Node::new(1 << 20);
    drop(node.connect(5, b'a').await);
    drop(node.connect(5, b'b').await);
    tokio::time::sleep(Duration::from_secs(1)).await;
    node.reject_appends();
    assert_eq!(node.sessions.commands().remove("a", None).await, Err(SessionError::Unavailable));
    let recover = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        node.clear_faults();
    };
    let (removed, ()) = tokio::join!(node.sessions.commands().remove("b", None), recover);
    assert_eq!(removed, Ok(()));
    let node = node.restart();
    assert_eq!(node.sessions.views().view("b").await, None);
}

/// SES-10: the session does not come back after a restart.
#[tokio::test(start_paused = true)]
async fn the_end_of_a_session_is_stored_when_storage_recovers() {
    const EXPIRY_OF_ZERO: [u8; 7] = [0, 5, 0x11, 0, 0, 0, 0];
    let node = Node::new(1 << 20);
    let tasks = node.sessions.start();
    let mut client = node.connect(5, b'a').await;
    client.subscribe().await;
    node.reject_appends();
    client.send(DISCONNECT, &EXPIRY_OF_ZERO).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    node.clear_faults();
    tokio::time::sleep(Duration::from_secs(10)).await;
    tasks.iter().for_each(JoinHandle::abort);
    assert_eq!(node.restart().sessions.views().view("a").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_does_not_keep_a_session_that_an_administrator_removes() {
    const EXPIRY_OF_256_SECONDS: [u8; 7] = [0, 5, 0x11, 0, 0, 1, 0];
    let node = Node::new(1 << 20);
    let mut client = node.connect(5, b'a').await;
    let (components, client_id) = (node.components(), sluice_mqtt::ClientId::new("a"));
    // The session task reads the DISCONNECT, and then has to wait for this lock.
    let mut locked = components.registry.lock(&client_id).await;
    client.send(DISCONNECT, &EXPIRY_OF_256_SECONDS).await;
    client.expect_end().await;
    components.lifecycle.remove(&client_id, &mut locked);
    drop(locked);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.sessions.views().view("a").await, None);
}

/// OUT-2: a retained message on its way to a queue is dropped if a newer value was stored first.
#[tokio::test(start_paused = true)]
async fn an_outdated_retained_message_is_not_delivered() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    let mut publisher = node.connect(5, b'p').await;
    let components = node.components();
    let mut values = Vec::new();
    for id in [1, 2] {
        publisher.send(PUBLISH_QOS2 | RETAIN, &[0, 1, b't', 0, id, 0, id]).await;
        publisher.complete_exchange(id).await;
        assert_eq!(subscriber.receive().await, id);
        values.push(node.dependencies.retained.get("t").expect("a retained message"));
    }
    let client_id = ClientId::new("s");
    let mut locked = components.registry.lock(&client_id).await;
    let incarnation = locked.session().as_ref().expect("the client is connected").incarnation;
    drop(locked);
    // Simulates a retained replay that read the first value before the second one was stored.
    for value in &values {
        let delivery = Delivery { qos: QoS::AtLeastOnce, retain: true };
        let subscription_ids = Arc::from([]);
        let copy =
            AddressedCopy { delivery, subscription_ids, origin: CopyOrigin::RetainedOrImported };
        let copies = Arc::from([copy]);
        let (to, batch) = (QueueKey::Device(client_id.clone()), Arc::clone(value.batch()));
        let (callback, mut pending) = pending_append();
        let record = AddressedRecord::new(to, incarnation, batch, copies);
        node.local().log.append_addressed(record, callback, 0);
        pending.outcome().await;
    }
    let retained = subscriber.expect(PUBLISH_QOS1 | RETAIN).await;
    assert_eq!(retained.last(), Some(&2), "the outdated value is skipped");
    subscriber.expect_silence().await;
}

#[tokio::test(start_paused = true)]
async fn server_messages_that_were_not_stored_do_not_count_towards_the_retained_limit() {
    let node = Node::new(1 << 20);
    let publish = |number: u64| {
        node.sessions.publisher().publish(ServerMessage {
            topic: number.to_string(),
            payload: b"m".to_vec(),
            qos: QoS::AtLeastOnce,
            retain: true,
            expiry_s: None,
            properties: Vec::new(),
        })
    };
    node.reject_appends();
    for number in 0..MAX_RETAINED {
        assert_eq!(publish(number).await, Err(PublishError::NotConfirmed));
    }
    node.clear_faults();
    for number in MAX_RETAINED..2 * MAX_RETAINED {
        assert_eq!(publish(number).await, Ok(false), "stored, and has no subscribers");
    }
    assert_eq!(publish(0).await, Err(PublishError::RetainedLimit));
}

/// The table of retained messages ignores a message from an earlier epoch of the same publisher.
/// This must not apply to administrators, because each node of a cluster generates its own epochs.
#[tokio::test(start_paused = true)]
async fn an_administrator_replaces_a_retained_message_from_another_node() {
    use sluice_storage::{Position, TableObserver, retained_row};

    let table = RetainedTable::new(None, None);
    for last_epoch in [1000, 1] {
        let node = Node::new(1 << 20);
        // The node generates epochs above those of the sessions that it has loaded.
        let row = SessionRow::new(
            Incarnation::new(1),
            Epoch::new(last_epoch),
            "n",
            ProtocolVersion::V5,
            60,
            Some(0),
            None,
        );
        node.components().engine.load(&ClientId::new("c"), &row, &[]);
        let message = ServerMessage {
            topic: "t".into(),
            payload: b"m".to_vec(),
            qos: QoS::AtLeastOnce,
            retain: true,
            expiry_s: None,
            properties: Vec::new(),
        };
        assert_eq!(node.sessions.publisher().publish(message).await, Ok(false));
        tokio::time::sleep(Duration::from_secs(1)).await;
        let retained = node.dependencies.retained.get("t").expect("a retained message");
        assert!(table.accept(Position::default(), &retained_row(&retained)), "{last_epoch}");
    }
}

/// RET-11: a subscriber gets its retained messages once storage has recovered, unless the
/// subscriber has unsubscribed meanwhile.
#[tokio::test(start_paused = true)]
async fn a_retained_replay_continues_after_a_storage_failure() {
    let node = Node::new(1 << 20);
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1 | RETAIN, &[0, 1, b't', 0, 1, 0, b'1']).await;
    publisher.expect(PUBACK).await;
    let [mut staying, mut leaving] = [node.connect(5, b's').await, node.connect(5, b'l').await];
    node.reject_messages();
    staying.subscribe().await;
    leaving.subscribe().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    leaving.send(UNSUBSCRIBE, &[0, 2, 0, 0, 1, b't']).await;
    leaving.expect(UNSUBACK).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.clear_faults();
    assert_eq!(staying.expect(PUBLISH_QOS1 | RETAIN).await.last(), Some(&b'1'));
    tokio::time::sleep(Duration::from_secs(5)).await;
    staying.expect_silence().await;
    leaving.expect_silence().await;
}
