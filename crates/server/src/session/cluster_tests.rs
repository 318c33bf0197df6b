//! Tests changes of session ownership on the in-memory cluster engine.

use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_storage_testing::cluster::{Cluster, ClusterNode};
use tokio::time::sleep;

use super::tests::Node;

/// Long enough for every node to read the log, and to act on it.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Loads a node, but does not start the background tasks of its sessions.
async fn load(cluster: &Cluster, name: &str) -> (Node, ClusterNode) {
    let storage = cluster.start(name).await;
    (Node::in_cluster(&storage.stores()), storage)
}

async fn has_session(node: &Node, id: &str) -> bool {
    let client_id = ClientId::new(id);
    let mut locked = node.sessions.context.registry.lock(&client_id).await;
    locked.session().is_some()
}

#[tokio::test(start_paused = true)]
async fn a_node_takes_over_from_a_node_that_left_while_it_was_starting() {
    let cluster = Cluster::new(1);
    let (a, a_storage) = load(&cluster, "a").await;
    let _client = a.connect(5, b'c').await;
    let (b, _b_storage) = load(&cluster, "b").await;
    a_storage.stop().await;
    sleep(QUIET_PERIOD).await;
    let _tasks = b.sessions.start();
    sleep(QUIET_PERIOD).await;
    assert!(has_session(&b, "c").await);
}
