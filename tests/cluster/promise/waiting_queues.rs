//! So many nodes are away that queues wait for memory (INV-2, INV-4, INV-5).

use std::time::Duration;

use sluice_cluster_services::Layout;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::problem_watcher::{await_checks, listed};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Level, Start, Will, wire};
use sluice_mqtt::ClientId;
use sluice_storage::QueueKey;

use super::setup::{expect_payloads, numbered, persistent, publish_all, subscribe_and_leave};
use crate::nodes::nodes_from;

const LAYOUT: Layout = Layout { publish: 12, queue: 12 };
const DEVICES_PER_PARTITION: usize = 8;
/// With this memory and these broadcasts, one node can load ten partitions, and three nodes all.
const MEMORY_BYTES: usize = 4 << 20;
const BROADCASTS: usize = 450;

fn devices(partition: u32) -> impl Iterator<Item = String> {
    let log = |id: &str| LAYOUT.queue_log(&QueueKey::Device(ClientId::new(id)));
    let ids = (0..1000).map(|number| format!("device{number}"));
    ids.filter(move |id| log(id).partition == partition).take(DEVICES_PER_PARTITION)
}

/// Three nodes whose index is nearly full.
fn nodes_with_long_queues() -> Vec<Broker> {
    let start = Start::new()
        .default_partitions()
        .env("SERVICE_MEMORY_BYTES", MEMORY_BYTES)
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD);
    let nodes = nodes_from(&start, &[vec![], vec![], vec![]], &["memory"]);
    std::thread::scope(|scope| {
        for (node, partition) in nodes.iter().cycle().zip(0..LAYOUT.queue) {
            scope.spawn(move || {
                devices(partition).for_each(|id| subscribe_and_leave(node, &id, "all"))
            });
        }
    });
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("feeder"));
    publish_all(&mut publisher, "all", &numbered(0..BROADCASTS, 8));
    publisher.disconnect();
    // Each owner must also report the size of its partition, which it does twice a second.
    let operator = Operator::login(&nodes[0]);
    for id in (0..LAYOUT.queue).flat_map(|partition| devices(partition).take(1)) {
        let path = format!("/api/client-session/details?clientId={id}");
        nodes[0].eventually("the queue is full", |_| {
            operator.get(&path).body["waitingMessages"] == BROADCASTS
        });
    }
    for node in &nodes {
        await_checks(node, 2.0);
    }
    nodes
}

#[test]
fn only_the_publishers_of_queues_that_wait_for_memory_slow_down() {
    let mut nodes = nodes_with_long_queues();
    nodes[1..].iter_mut().for_each(Broker::stop);
    nodes[0].eventually("queues wait", |node| {
        let (status, body) = node.get("/actuator/health");
        status == 200 && body.contains("queues are waiting for memory")
    });

    // One broadcast collects in Kafka. The flood behind it would overflow the index.
    let connect = Connect::v5("feeder").will(Will::new("alarm", "will"));
    let mut feeder = Client::connect(&nodes[0], &connect);
    let all = numbered(0..2 * BROADCASTS, 8);
    assert_eq!(feeder.publish("all", &all[BROADCASTS], 1), 0);
    for (id, payload) in (1..).zip(&all[BROADCASTS + 1..]) {
        feeder.send(&wire::publish(Level::V5, QOS_1, "all", id, &[], payload));
    }
    nodes[0].await_metric("heldReaders", 1.0);

    // Even a heavy publisher in the same partition goes on.
    let mut ids = (0..1000).map(|number| format!("sensor{number}"));
    let id = ids.find(|id| LAYOUT.publish_log(id) == LAYOUT.publish_log("feeder")).unwrap();
    let mut sensor = Client::connect(&nodes[0], &Connect::v5(id));
    let mut display = Client::connect(&nodes[0], &Connect::v5("display"));
    display.subscribe("alarm", 1);
    for alarms in numbered(0..2000, 8).chunks(200) {
        publish_all(&mut sensor, "alarm", alarms);
        expect_payloads(&mut display, alarms);
    }
    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("the problem is listed", |_| listed(&operator, "queue-memory").is_some());
    assert_eq!(listed(&operator, "data-damaged"), None);

    // A reconnect lets no more messages pass, but the DISCONNECT behind them counts.
    let acks = std::iter::from_fn(|| feeder.recv_within(Duration::from_millis(10))).count();
    feeder.send(&wire::DISCONNECT);
    let mut feeder = Client::connect(&nodes[0], &connect);
    assert_eq!(feeder.publish("alarm", "no will", 1), 0);
    assert_eq!(display.recv_and_ack().payload(), "no will");

    nodes[1..].iter_mut().for_each(Broker::start_again);
    nodes[0]
        .eventually("no queue waits", |node| !node.get("/actuator/health").1.contains("memory"));
    assert_eq!(feeder.publish("all", "end", 1), 0);
    for id in (0..LAYOUT.queue).flat_map(|partition| devices(partition).take(1)) {
        let mut device = persistent(&nodes[1], &id);
        let payloads = std::iter::repeat_with(|| device.recv_and_ack().payload());
        let received: Vec<_> = payloads.take_while(|payload| payload != "end").collect();
        assert!((BROADCASTS + 1 + acks..BROADCASTS + 25).contains(&received.len()), "{received:?}");
        assert_eq!(received, all[..received.len()]);
    }
    assert!(nodes.iter().all(|node| node.dropped("Queue limit exceeded") == 0));
}
