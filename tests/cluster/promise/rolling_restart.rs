//! The nodes restart one after the other. `tests/run containers` measures the delay.

use sluice_harness::support::{Broker, Client};

use super::setup::{default_cluster, numbered, persistent, publish_all, start_nodes};

const SUBSCRIBERS: usize = 12;

/// Unless a node leaves the cluster, its partitions and sessions wait for missed heartbeats. The
/// subscribers are always on the node that stops, and get new messages while they resume.
#[test]
fn a_rolling_restart_does_not_wait_for_failure_detection() {
    let mut nodes = start_nodes(&default_cluster(), 0..2);
    let ids = Vec::from_iter((0..SUBSCRIBERS).map(|number| format!("subscriber{number}")));
    let mut subscribers: Vec<Client> = ids.iter().map(|id| persistent(&nodes[0], id)).collect();
    for subscriber in &mut subscribers {
        subscriber.subscribe("t", 1);
    }
    let payloads = numbered(0..2 * SUBSCRIBERS, 8);
    for (stopping, payloads) in payloads.chunks(SUBSCRIBERS).enumerate() {
        nodes[stopping].stop();
        let other = &nodes[1 - stopping];
        other.eventually("the node leaves", |node| node.log().contains("a node has left"));
        let mut publisher = persistent(other, "publisher");
        for (number, subscriber) in subscribers.iter_mut().enumerate() {
            subscriber.expect_disconnect(&[0x8B]);
            publish_all(&mut publisher, "t", &payloads[number..=number]);
            *subscriber = persistent(other, &ids[number]);
        }
        nodes[stopping].start_again();
        for subscriber in &mut subscribers {
            for payload in payloads {
                assert_eq!(subscriber.recv_and_ack().payload(), *payload);
            }
            // The node has the acknowledgements, so the next one must not repeat the messages.
            subscriber.ping();
        }
    }
    for log in nodes.iter().map(Broker::log) {
        assert!(!log.contains("declared failed"), "{log}");
    }
}
