//! Runs a stopped cluster for an import or a restore.

use std::time::Duration;

use sluice_cluster::Cluster;
use sluice_storage::Peers;
use sluice_storage::cluster::Members;
use tokio::time::timeout;

use crate::error::BoxError;

/// How long the import waits for other nodes to leave the cluster.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes this process the worker of all partitions, and routes the messages that are left.
pub(super) async fn take_over(cluster: &Cluster) -> Result<(), BoxError> {
    cluster.start().await?;
    wait_until_only_node(cluster.control().peers()).await?;
    cluster.work().await?;
    Ok(cluster.router().wait_until_routed().await?)
}

/// Waits until this process is the only node of the cluster. Fails if another node is running,
/// because its clients would find incomplete sessions. A node that has crashed counts as
/// running until it is declared failed.
async fn wait_until_only_node(peers: &Peers) -> Result<(), BoxError> {
    let mut members = peers.watch();
    let is_other = |name: &&str| *name != &**peers.node();
    let other_node =
        |members: &Members| members.alive().map(|(name, _)| name).find(is_other).map(str::to_owned);
    // A heartbeat shows that the other node has not crashed, so waiting longer would not help.
    let alone_or_other_is_alive = members
        .wait_for(|members| other_node(members).is_none() || peers.has_seen_other_heartbeat());
    drop(timeout(OTHER_NODES_TIMEOUT, alone_or_other_is_alive).await);
    match other_node(&peers.members()) {
        None => Ok(()),
        Some(node) => Err(format!("node {node} is running; stop all nodes first").into()),
    }
}
