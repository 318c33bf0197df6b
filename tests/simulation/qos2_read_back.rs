//! Scripted scenarios: a client publishes at QoS 2 on a node that can write to the logs, but is
//! behind in reading the control log. It sends PUBREC or PUBCOMP only after it has caught up.
//! A *displaced* connection is the older connection in a takeover.

use std::assert_matches;
use std::time::Duration;

use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use sluice_harness::support::wire::{DUP, QOS_1, QOS_2, RETAIN};
use sluice_harness::support::{AckKind, Connect, Level, Packet, wire};
use tokio::time::sleep;

use crate::host::{Host, NodeStorage, StoppedStorage};
use crate::rng::Rng;
use crate::scenario::Scenario;
use crate::script::{Client, run};

/// INV-2, TKO-4: once a client's newer connection has claimed its session, the dispatcher ignores
/// the QoS 2 messages of its older connection, which must not get a PUBREC for them.
#[test]
fn a_displaced_connection_gets_no_pubrec() {
    for resumes in [true, false] {
        run(publish_after_takeover(resumes));
    }
}

/// `resumes`: whether the newer connection resumes the session or starts a new one.
async fn publish_after_takeover(resumes: bool) {
    let mut rng = Rng::new(1);
    let scenario = Scenario::new(&mut rng);
    let cluster = Servers::new(1);
    let (a, b) = (Host::new(1), Host::new(2));
    let running_a = a.start(&scenario, StoppedStorage::Cluster(cluster.clone()), &mut rng).await;
    let _running_b = b.start(&scenario, StoppedStorage::Cluster(cluster), &mut rng).await;
    let NodeStorage::Cluster(_, storage_a) = &running_a.backend else { panic!("not a cluster") };

    let mut subscriber = Client::connect(&b, &Connect::v5("subscriber")).await;
    subscriber.send(&wire::subscribe(Level::V5, 1, &[], &[("t".as_bytes(), 0)])).await;
    assert_matches!(subscriber.recv().await, Packet::Suback { .. });
    let mut other = Client::connect(&a, &Connect::v5("other")).await;
    let mut held = Client::connect(&a, &Connect::v5("held")).await;
    let persistent = Connect::v5("device").persistent();
    let mut old = Client::connect(&a, &persistent).await;

    storage_a.set_faults(LinkFaults { blocked: &[Traffic::ControlReads], ..LinkFaults::default() });
    // A QoS 1 message does not wait until the node reads the log, even behind one that does.
    held.send(&wire::publish(Level::V5, QOS_2, "elsewhere", 1, &[], "")).await;
    sleep(Duration::from_millis(100)).await;
    other.publish(QOS_1, 1, "timely").await;
    other.expect_ack(AckKind::Puback).await;
    subscriber.expect_message("timely").await;

    let connect = if resumes { persistent.clone() } else { Connect::v5("device").expiry(300) };
    let mut new = Client::connect(&b, &connect).await;
    new.publish(QOS_2, 1, "new").await;
    new.expect_ack(AckKind::Pubrec).await;
    subscriber.expect_message("new").await;

    old.publish(QOS_2, 2, "old").await;
    // Time is paused, so this returns when the node has done all that it can.
    sleep(Duration::from_millis(100)).await;
    // By now, the node is so far behind that it checks QoS 1 too. This client has not moved.
    other.publish(QOS_1, 2, "late").await;
    subscriber.expect_message("late").await;

    storage_a.set_faults(LinkFaults::default());
    other.expect_ack(AckKind::Puback).await;
    let packet = old.recv().await;
    assert_matches!(packet, Packet::Disconnect { code: 0x8E, .. });

    // The device got no PUBREC, so it resends the message. The subscriber receives it once.
    let mut old = Client::connect(&b, &persistent).await;
    old.publish(QOS_2 | DUP, 2, "old").await;
    old.expect_ack(AckKind::Pubrec).await;
    old.publish(QOS_1, 3, "last").await;
    subscriber.expect_message("old").await;
    subscriber.expect_message("last").await;
}

/// INV-2, TKO-4: the dispatcher also ignores the older connection's PUBREL, so the packet ID stays
/// in use. If the client got a PUBCOMP, it would reuse the ID, and its next message with that ID
/// would be dropped as a duplicate.
#[test]
fn a_displaced_connection_gets_no_pubcomp() {
    run(release_after_takeover());
}

async fn release_after_takeover() {
    const PUBREL_2: [u8; 4] = [0x62, 2, 0, 2];
    let mut rng = Rng::new(1);
    let scenario = Scenario::new(&mut rng);
    let cluster = Servers::new(1);
    let (a, b) = (Host::new(1), Host::new(2));
    let running_a = a.start(&scenario, StoppedStorage::Cluster(cluster.clone()), &mut rng).await;
    let _running_b = b.start(&scenario, StoppedStorage::Cluster(cluster), &mut rng).await;
    let NodeStorage::Cluster(_, storage_a) = &running_a.backend else { panic!("not a cluster") };

    let persistent = Connect::v5("device").persistent();
    let mut old = Client::connect(&a, &persistent).await;
    old.publish(QOS_2, 2, "old").await;
    old.expect_ack(AckKind::Pubrec).await;

    storage_a.set_faults(LinkFaults { blocked: &[Traffic::ControlReads], ..LinkFaults::default() });
    let mut new = Client::connect(&b, &persistent).await;
    new.publish(QOS_2, 1, "new").await;
    new.expect_ack(AckKind::Pubrec).await;

    old.send(&PUBREL_2).await;
    // Time is paused, so this returns when the node has done all that it can.
    sleep(Duration::from_millis(100)).await;
    storage_a.set_faults(LinkFaults::default());
    let packet = old.recv().await;
    assert_matches!(packet, Packet::Disconnect { code: 0x8E, .. });
}

/// IN-7, IN-8: a retained message is acknowledged only after it has been routed. While routing is
/// stalled, a publisher whose messages are stored stays connected. However, it is disconnected if
/// the log does not confirm a write.
#[test]
fn only_an_unconfirmed_append_times_out() {
    run(publish_while_the_reader_is_stopped());
}

async fn publish_while_the_reader_is_stopped() {
    const APPEND_TIMEOUT: Duration = Duration::from_secs(1);
    let mut rng = Rng::new(1);
    let mut scenario = Scenario::new(&mut rng);
    scenario.config.session.append_timeout = APPEND_TIMEOUT;
    // With this limit, the session task stops reading from the socket after two messages. While it
    // waits, it checks the append timeout itself, in addition to the periodic background check.
    scenario.config.session.read_ahead_messages = 2;
    let host = Host::new(1);
    let running = host.start(&scenario, StoppedStorage::Cluster(Servers::new(1)), &mut rng).await;
    let NodeStorage::Cluster(_, storage) = &running.backend else { panic!("not a cluster") };
    let block = |blocked: &'static [Traffic]| {
        storage.set_faults(LinkFaults { blocked, ..LinkFaults::default() });
    };
    let mut client = Client::connect(&host, &Connect::v5("device")).await;

    block(&[Traffic::LogReads]);
    client.publish(QOS_2 | RETAIN, 1, "waits for the reader").await;
    sleep(Duration::from_millis(100)).await;
    client.publish(QOS_1, 2, "waits for the first message").await;
    sleep(3 * APPEND_TIMEOUT).await;
    block(&[]);
    client.expect_ack(AckKind::Pubrec).await;
    client.expect_ack(AckKind::Puback).await;

    block(&[Traffic::LogReads]);
    client.publish(QOS_2 | RETAIN, 3, "waits for the reader").await;
    sleep(Duration::from_millis(100)).await;
    block(&[Traffic::LogReads, Traffic::LogWrites]);
    client.publish(QOS_2, 4, "unconfirmed").await;
    sleep(3 * APPEND_TIMEOUT).await;
    block(&[]);
    let packet = client.recv().await;
    assert_matches!(packet, Packet::Disconnect { .. });
}
