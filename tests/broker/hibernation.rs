//! Idle TCP connections *hibernate*: they have no session task until they need one again
//! (docs/decisions/029). Clients must not notice a difference.

use std::time::Duration;

use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, Will, wire};

/// Longer than the ten seconds of silence after which a connection hibernates.
const SILENCE: Duration = Duration::from_secs(11);

/// A connection that has published a message is *active*, and hibernates after ten seconds of
/// silence. New connections hibernate at once, which most other tests already cover.
#[test]
fn connections_work_after_a_long_silence() {
    let mut broker = Broker::start();
    let [mut subscriber, mut publisher, mut halfway, mut replaced, lost] =
        ["subscriber", "publisher", "halfway", "replaced", "lost"].map(|id| {
            let mut client = Client::connect(&broker, &Connect::v5(id).will(Will::new("t", id)));
            client.publish("other", "activity", 1);
            client
        });
    subscriber.subscribe("t", 2);
    let packet = wire::publish(Level::V5, QOS_1, "t", 7, &[], "in two parts");
    halfway.send(&packet[..5]);
    std::thread::sleep(SILENCE);

    publisher.publish("t", "after the silence", 2);
    assert_eq!(subscriber.recv_and_ack().payload(), "after the silence");
    halfway.send(&packet[5..]);
    halfway.wait_for_ack(AckKind::Puback, 7);
    assert_eq!(subscriber.recv_and_ack().payload(), "in two parts");
    lost.reset();
    assert_eq!(subscriber.recv_and_ack().payload(), "lost");
    let mut successor = Client::connect(&broker, &Connect::v5("replaced"));
    replaced.expect_disconnect(&[0x8E]);
    broker.stop();
    successor.expect_disconnect(&[0x8B]);
}

/// One poll wakes at most 256 hibernating connections. The broker must also wake the rest.
#[test]
fn many_connections_wake_up_at_once() {
    let broker = Broker::start();
    let connect = |number| Client::connect(&broker, &Connect::v5(format!("device-{number}")));
    let mut clients: Vec<Client> = (0..300).map(connect).collect();
    broker.pause();
    for client in &mut clients {
        client.send(&wire::publish(Level::V5, QOS_1, "t", 1, &[], "hello"));
    }
    broker.resume();
    for client in &mut clients {
        client.wait_for_ack(AckKind::Puback, 1);
    }
}

/// When a hibernated connection wakes up, the broker reads from its socket once, even if its outbox
/// is full.
#[test]
fn a_disconnect_is_read_while_the_outbox_is_full() {
    let broker = Start::new().env("NETTY_SO_SEND_BUFFER", 8).start();
    let connect = Connect::v5("stalled");
    let mut stalled = Client::open_with_small_buffer(&broker, Level::V5).handshake(&connect);
    stalled.subscribe("t", 0);
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", vec![0; 2 << 20], 1);
    broker.await_metric("nonWritableClients", 1.0);
    stalled.send(&wire::DISCONNECT);
    broker.eventually("the connection has ended", |broker| {
        broker.log().contains("client sent DISCONNECT")
    });
}
