//! DEV-5: a DEVICE queue exceeds its limit while its reader keeps acknowledging.

use sluice_cluster_services::memory::Traffic;
use sluice_mqtt::ClientId;

use super::harness::{Cluster, EPOCH, Node, pass};
use crate::burst::{Activity, Cut, Limited};
use crate::partition::Upkeep;

const LIMIT: u64 = 10;
/// The budget holds this many messages.
const BUDGET: u64 = 100;

async fn publish(cluster: &mut Cluster, node: &Node, client: &str, count: u64) {
    for _ in 0..count {
        cluster.publish(node, &[client], &"x".repeat(4000)).await;
    }
}

/// The connected client `a` has 50 messages, and `b` is offline.
async fn burst() -> (Cluster, Node) {
    let mut cluster = Cluster::new(1);
    (cluster.settings.limits.messages, cluster.settings.burst_bytes) = (LIMIT, BUDGET * 4060);
    let node = cluster.owner(&["a", "b"]).await;
    node.open("a").await;
    publish(&mut cluster, &node, "a", 50).await;
    (cluster, node)
}

async fn depths_after(seconds: u64, node: &Node) -> [u64; 2] {
    pass(seconds).await;
    [node.depth("a").await, node.depth("b").await].map(Option::unwrap_or_default)
}

#[tokio::test(start_paused = true)]
async fn offline_and_stalled_readers_keep_the_limit() {
    let (mut cluster, node) = burst().await;
    publish(&mut cluster, &node, "b", 50).await;
    assert_eq!(depths_after(1, &node).await, [50, LIMIT]);
    assert_eq!(depths_after(11, &node).await, [LIMIT; 2]);
    publish(&mut cluster, &node, "a", 50).await;
    assert_eq!(depths_after(1, &node).await, [LIMIT; 2]);
    node.ack("a", 91);
    publish(&mut cluster, &node, "a", 41).await;
    assert_eq!(depths_after(55, &node).await, [50, LIMIT]);
    assert_eq!(depths_after(10, &node).await, [LIMIT; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_cannot_take_the_share_of_others() {
    let (mut cluster, node) = burst().await;
    publish(&mut cluster, &node, "a", 100).await;
    assert_eq!(depths_after(2, &node).await, [LIMIT + BUDGET, 0]);
    node.open("b").await;
    publish(&mut cluster, &node, "b", 100).await;
    assert_eq!(depths_after(2, &node).await, [LIMIT + BUDGET / 2; 2]);
}

#[tokio::test(start_paused = true)]
async fn neither_an_outage_nor_a_new_owner_ends_a_burst() {
    let (mut cluster, node) = burst().await;
    node.block(&[Traffic::LogWrites]);
    pass(30).await;
    node.block(&[]);
    assert_eq!(depths_after(2, &node).await, [50, 0]);
    drop(node);
    let node = cluster.owner(&[]).await;
    assert_eq!(depths_after(55, &node).await, [50, 0]);
    assert_eq!(depths_after(15, &node).await, [LIMIT, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_acknowledgement_cancels_the_cut_of_an_owner_that_lags() {
    let (_cluster, node) = burst().await;
    node.ack("a", 1);
    pass(1).await;
    let idle_since = Some(Activity { epoch: EPOCH, taken: 0 });
    let cut = Cut { queue: Limited::Device(ClientId::new("a")), messages: LIMIT, idle_since };
    node.queues.requests().send(0, &Upkeep::Cut(cut));
    assert_eq!(depths_after(1, &node).await, [49, 0]);
}
