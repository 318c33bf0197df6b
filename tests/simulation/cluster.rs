//! A cluster on Kafka and Redis in memory.

use std::sync::Arc;

use sluice::broker::Node;
use sluice::config::Config;
use sluice_cluster::{Cluster, Settings};
use sluice_cluster_control::describe_record;
use sluice_cluster_queues::application::MemoryTopics;
use sluice_cluster_services::memory::{Connection, LinkFaults, Servers};
use sluice_cluster_services::{LogId, Record, RecordNumber, Topic};
use sluice_storage::{LocalBucket, RunId, Stores, TokenBucket};

use crate::rng::Rng;
use crate::scenario::ClusterShape;

/// One run of a node.
pub(crate) struct ClusterNode {
    pub(crate) cluster: Cluster,
    connection: Connection,
}

impl ClusterNode {
    pub(crate) async fn open(
        servers: &Servers,
        config: &Config,
        shape: &ClusterShape,
        rng: &mut Rng,
    ) -> (Self, Stores) {
        let connection = servers.connect();
        connection.set_faults(LinkFaults { delay: shape.delay, ..LinkFaults::default() });
        let mut settings =
            Settings::new(&config.service.id, RunId::from_random(rng.next() >> 32), shape.layout);
        settings.control.retention = shape.retention;
        settings.queues = shape.queues;
        let unlimited: Arc<dyn TokenBucket> = Arc::new(LocalBucket::new(&[]));
        let routing = Node::cluster_routing(config, &unlimited, &unlimited);
        // No client is an APPLICATION client, so the nodes need not share their topics.
        let topics = Arc::new(MemoryTopics::default());
        let opened = Cluster::open(connection.services(), topics, routing, settings).await;
        let cluster = opened.expect("a node without faults can join");
        let stores = cluster.stores(Arc::clone(&unlimited), unlimited);
        (Self { cluster, connection }, stores)
    }

    pub(crate) fn set_faults(&self, faults: LinkFaults) {
        self.connection.set_faults(faults);
    }

    /// Ends the process.
    pub(crate) fn exit(self) {
        self.connection.crash();
        self.cluster.control().abort();
    }
}

/// A line for the trace, or `None` for a heartbeat.
pub(crate) fn describe(log: LogId, record: &Record) -> Option<String> {
    let contents = match log.topic {
        Topic::Control => describe_record(&record.value)?,
        Topic::Publish | Topic::Retained => sluice_cluster_routing::describe_record(&record.value),
        Topic::Queue => sluice_cluster_queues::describe_record(&record.value),
        _ => format!("{} bytes", record.value.len()),
    };
    Some(format!("{log} #{}: {contents}", RecordNumber::at(record.position).get()))
}
