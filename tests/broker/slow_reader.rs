//! A subscriber that stops reading affects only itself (MEM-1, INV-4).

use std::time::Duration;

use sluice_harness::support::wire::QOS_0;
use sluice_harness::support::{Broker, Client, Connect, Level, wire};

/// Each message has 1 KiB, so together they overflow the outbox and the socket buffers.
const MESSAGES: usize = 12_000;

/// MEM-1: QoS 0 messages for a subscriber that does not read are dropped and counted. Other
/// subscribers lose nothing.
#[test]
fn a_subscriber_that_stops_reading_affects_no_other() {
    let broker = Broker::start();
    let mut slow =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("slow"));
    slow.subscribe("load", 0);
    let mut fast = Client::connect(&broker, &Connect::v5("fast"));
    fast.subscribe("load", 0);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let before = broker.rss_kib();
    let mut received = 0;
    for number in 0..MESSAGES {
        let payload = format!("{number:<1024}");
        publisher.send(&wire::publish(Level::V5, QOS_0, "load", 0, &[], payload));
        if number.is_multiple_of(50) {
            publisher.ping();
        }
        // The fast subscriber must not fall behind.
        while received + 16 < number {
            assert_eq!(fast.recv_and_ack().payload().trim(), received.to_string());
            received += 1;
        }
    }
    while received < MESSAGES {
        assert_eq!(fast.recv_and_ack().payload().trim(), received.to_string());
        received += 1;
    }
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 48 * 1024, "the broker grew by {growth} KiB with one slow reader");
    let dropped = || broker.metric("droppedMsgs_total").unwrap_or(0.0) as usize;
    let arrived: Vec<usize> = slow
        .drain_until(Duration::from_millis(500), |count| count + dropped() >= MESSAGES)
        .iter()
        .map(|publish| publish.payload().trim().parse().unwrap())
        .collect();
    assert!(arrived.is_sorted(), "{arrived:?}");
    let dropped = dropped();
    assert!(dropped > 0, "all messages for the slow subscriber were buffered");
    assert_eq!(arrived.len() + dropped, MESSAGES, "delivered or counted as dropped");
}
