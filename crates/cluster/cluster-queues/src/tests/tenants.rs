//! Tenants that share the index.

use sluice_storage::TenantDirectory;

use super::harness::{Cluster, Node, pass};

const QUIET: &str = "$tenant/quiet/c";
const NOISY: [&str; 6] = [
    "$tenant/noisy/a",
    "$tenant/noisy/b",
    "$tenant/noisy/c",
    "$tenant/noisy/d",
    "$tenant/noisy/e",
    "$tenant/noisy/f",
];

async fn start(cluster: &mut Cluster, quota: u64) -> Node {
    let node = cluster.owner(&[&NOISY[..], &[QUIET]].concat()).await;
    node.queues.tenants().set_directory(TenantDirectory {
        has_tenants: Box::new(|| true),
        quota: Box::new(move |name| match name {
            "noisy" => Some(quota),
            "quiet" => Some(u64::MAX),
            _ => None,
        }),
    });
    pass(30).await;
    node
}

async fn publish(cluster: &mut Cluster, node: &Node, clients: &[&str], count: u64) {
    for _ in 0..count {
        for client in clients {
            cluster.publish(node, &[client], "x").await;
        }
    }
    pass(60).await;
}

async fn depths(node: &Node) -> (u64, u64) {
    let mut noisy = 0;
    for client in NOISY {
        noisy += node.depth(client).await.unwrap();
    }
    (node.depth(QUIET).await.unwrap(), noisy)
}

/// INV-2, INV-4. The quiet tenant has the longest queue.
#[tokio::test(start_paused = true)]
async fn the_tenant_with_the_most_messages_is_closed_after_a_warning_and_any_owner_agrees() {
    let mut cluster = Cluster::new(1);
    (cluster.partitions, cluster.settings.index_bytes) = (4, 100 * 144);
    let node = start(&mut cluster, u64::MAX).await;
    let storage = node.queues.tenants();
    publish(&mut cluster, &node, &[QUIET], 20).await;
    assert!(storage.shortages().is_empty());
    publish(&mut cluster, &node, &NOISY, 10).await;
    assert_eq!(Vec::from_iter(storage.shortages().keys()), ["noisy"]);
    assert!(storage.shortages()["noisy"][0].largest.len() == NOISY.len() && !storage.is_refusing());
    let noisy = 60 + cluster.fill(&node, &NOISY).await;
    assert!((75..=90).contains(&noisy), "{noisy}");
    assert_eq!((depths(&node).await, node.is_closed(QUIET)), ((20, noisy), false));
    drop(node);
    let node = start(&mut cluster, u64::MAX).await;
    assert_eq!(depths(&node).await, (20, noisy));
    assert!(NOISY.iter().all(|client| node.is_closed(client)) && !node.is_closed(QUIET));
}

#[tokio::test(start_paused = true)]
async fn a_quota_covers_the_partitions_of_all_nodes() {
    const QUOTA: u64 = 1000;
    let mut cluster = Cluster::new(1);
    cluster.partitions = 4;
    let nodes = [start(&mut cluster, QUOTA).await, start(&mut cluster, QUOTA).await];
    publish(&mut cluster, &nodes[0], &[QUIET], 200).await;
    let accepted = cluster.fill(&nodes[0], &NOISY).await;
    pass(60).await;
    for node in &nodes {
        let [quiet, noisy] =
            ["quiet", "noisy"].map(|name| node.queues.tenants().stored_bytes(name));
        assert!(quiet > QUOTA && noisy > QUOTA, "{quiet}, {noisy}");
        assert_eq!((depths(node).await, noisy), ((200, accepted), accepted * (quiet / 200)));
        assert!(NOISY.iter().all(|client| node.is_closed(client)) && !node.is_closed(QUIET));
    }
    for client in NOISY {
        nodes[0].drain(client).await;
    }
    pass(60).await;
    assert!(nodes.iter().all(|node| !node.queues.tenants().is_refusing()));
}

#[tokio::test(start_paused = true)]
async fn a_payload_counts_once_for_all_queues_of_a_partition() {
    let mut cluster = Cluster::new(1);
    let node = start(&mut cluster, 20_000).await;
    publish(&mut cluster, &node, &NOISY, 1).await;
    cluster.publish(&node, &NOISY, &"x".repeat(10_000)).await;
    pass(60).await;
    let storage = node.queues.tenants();
    assert!((10_000..10_200).contains(&storage.stored_bytes("noisy")));
    assert!(storage.shortages().is_empty());
}
