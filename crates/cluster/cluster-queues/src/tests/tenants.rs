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

/// Without a quota, the node is not told about tenants.
async fn start(cluster: &mut Cluster, quota: Option<u64>) -> Node {
    let node = cluster.owner(&[&NOISY[..], &[QUIET]].concat()).await;
    if let Some(quota) = quota {
        node.handles.session.tenant_storage().unwrap().set_directory(TenantDirectory {
            has_tenants: Box::new(|| true),
            quota: Box::new(move |name| match name {
                "noisy" => Some(quota),
                "quiet" => Some(u64::MAX),
                _ => None,
            }),
        });
    }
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

/// INV-4. The quiet tenant has the longest queue.
#[tokio::test(start_paused = true)]
async fn the_tenant_with_the_most_messages_gives_way_and_any_owner_agrees() {
    let mut cluster = Cluster::new(1);
    (cluster.partitions, cluster.settings.index_bytes) = (4, 100 * 144);
    let node = start(&mut cluster, Some(u64::MAX)).await;
    let shortage = || node.handles.session.tenant_storage().unwrap().shortage();
    publish(&mut cluster, &node, &[QUIET], 30).await;
    assert_eq!(shortage(), None);
    publish(&mut cluster, &node, &NOISY, 8).await;
    assert_eq!(depths(&node).await, (30, 48));
    assert_eq!(shortage().unwrap().first_to_lose, "noisy");
    publish(&mut cluster, &node, &NOISY, 12).await;
    let (quiet, noisy) = depths(&node).await;
    assert!(quiet == 30 && (35..=70).contains(&noisy), "{quiet}, {noisy}");
    drop(node);
    assert_eq!(depths(&start(&mut cluster, None).await).await, (quiet, noisy));
}

#[tokio::test(start_paused = true)]
async fn a_quota_covers_the_partitions_of_all_nodes() {
    const QUOTA: u64 = 1000;
    let mut cluster = Cluster::new(1);
    cluster.partitions = 4;
    let nodes = [start(&mut cluster, Some(QUOTA)).await, start(&mut cluster, Some(QUOTA)).await];
    publish(&mut cluster, &nodes[0], &[QUIET], 200).await;
    publish(&mut cluster, &nodes[0], &NOISY, 50).await;
    for node in &nodes {
        let storage = node.handles.session.tenant_storage().unwrap();
        let [quiet, noisy] = ["quiet", "noisy"].map(|name| storage.stored_bytes(name));
        assert!(quiet > QUOTA && (QUOTA / 4 * 3..=QUOTA).contains(&noisy), "{quiet}, {noisy}");
        assert_eq!(depths(node).await, (200, noisy / (quiet / 200)));
    }
}
