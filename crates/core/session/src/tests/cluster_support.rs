//! Cluster nodes on a Kafka and a Redis in memory.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use sluice_cluster::{Layout, Settings};
use sluice_cluster_queues::application::MemoryTopics;
use sluice_cluster_services::memory::{Connection, LinkFaults, Servers, Traffic};
use sluice_routing::{Router, Routing};
use sluice_storage::{RunId, Stores};
use sluice_storage_testing::{Memory, MemoryConfig};

use crate::Config;
use crate::testing::{Node, REFILL_LIMIT, config, routing_config};

/// Long enough for every node to read the logs, and to act on them.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(5);

pub(crate) struct Cluster {
    servers: Servers,
    last_run: Cell<u64>,
}

/// The parts of a node below its sessions. Dropping them is a crash.
pub(crate) struct ClusterNode {
    parts: sluice_cluster::Cluster,
    connection: Connection,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        Self { servers: Servers::new(1), last_run: Cell::new(0) }
    }

    /// Loads a node, but does not start the background tasks of its sessions.
    pub(crate) async fn load(&self, name: &str) -> (Node, ClusterNode) {
        let (node, storage) = self.join(name, config(1 << 20), |_| {}).await;
        storage.work().await;
        (node, storage)
    }

    /// Like [`Self::load`], but the node takes no partitions. `wrap` can replace its stores.
    pub(crate) async fn join(
        &self,
        name: &str,
        config: Config,
        wrap: impl FnOnce(&mut Stores),
    ) -> (Node, ClusterNode) {
        self.last_run.update(|run| run + 1);
        let layout = Layout { publish: 2, queue: 2 };
        let settings = Settings::new(name, RunId::new(self.last_run.get()), layout);
        let routing = Routing::for_cluster(&routing_config(), Arc::default(), REFILL_LIMIT);
        let connection = self.servers.connect();
        let parts = sluice_cluster::Cluster::open(
            connection.services(),
            Arc::new(MemoryTopics::default()),
            routing.clone(),
            settings,
        );
        let parts = parts.await.expect("the node joins");
        let memory = Memory::new(MemoryConfig::default());
        let Stores { quota_bucket, device_bucket, .. } = memory.stores();
        let mut stores = parts.stores(quota_bucket, device_bucket);
        wrap(&mut stores);
        let router = Router::Cluster(Arc::new(parts.router().clone()));
        let node = Node::load(memory, &stores, routing, router, config, Duration::ZERO);
        parts.start().await.expect("the node catches up");
        (node, ClusterNode { parts, connection })
    }
}

impl ClusterNode {
    pub(crate) async fn work(&self) {
        self.parts.work().await.expect("the node takes its partitions");
    }

    pub(crate) async fn stop(&self) {
        self.parts.stop(2 * QUIET_PERIOD).await.expect("the node leaves");
    }

    pub(crate) fn block(&self, blocked: &'static [Traffic]) {
        self.connection.set_faults(LinkFaults { blocked, ..LinkFaults::default() });
    }

    pub(crate) fn lose_responses(&self) {
        self.connection
            .set_faults(LinkFaults { in_doubt_per_mille: 1000, ..LinkFaults::default() });
    }

    pub(crate) fn reject_messages(&self) {
        self.connection.set_faults(LinkFaults { rejects_messages: true, ..LinkFaults::default() });
    }
}
