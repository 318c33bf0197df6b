//! Joins a cluster with the broker's settings.

use std::sync::{Arc, LazyLock};

use sluice_cluster::{Cluster, Layout, QueueLimits, Services, Settings, Topics};
use sluice_storage::{RunId, StorageError, Stores, TokenBucket};
use tokio::runtime::{Builder, Runtime};

use super::assembly::Node;
use crate::config::Config;

/// The queue owners of a cluster node keep at most this much of new messages in memory.
const MAX_PAYLOAD_BYTES: u64 = 256 << 20;
/// For each queue partition.
const DEFAULT_BURST_BYTES: u64 = 512 << 20;
/// More threads would mostly wait for the indexes that they share.
const MAX_ROW_THREADS: usize = 8;

/// With two threads, heartbeats continue while the node applies many rows.
static CONTROL_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| runtime("control", 2));
/// Searches and replays together take at most one core from the clients.
static HISTORY_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| runtime("history", 1));

fn runtime(name: &str, threads: usize) -> Runtime {
    let runtime =
        Builder::new_multi_thread().worker_threads(threads).thread_name(name).enable_all().build();
    runtime.expect("a starting node can create threads")
}

/// What a cluster node gets from Kafka and Redis.
pub struct ClusterServices {
    pub services: Services,
    /// For APPLICATION clients and integrations.
    pub topics: Arc<dyn Topics>,
    pub quota_bucket: Arc<dyn TokenBucket>,
    pub device_bucket: Arc<dyn TokenBucket>,
}

/// `run` must be a new random number for each attempt to open the cluster.
pub fn cluster_settings(config: &Config, run: RunId, layout: Layout) -> Settings {
    let mut settings = Settings::new(&config.service.id, run, layout);
    settings.control.start_timeout = config.storage.kafka.command_timeout;
    settings.control.urgent_runtime = Some(CONTROL_RUNTIME.handle().clone());
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    settings.control.row_threads = match config.service.worker_threads.unwrap_or_else(cores) {
        // The other work of a CONNECT keeps so few cores busy.
        0..4 => 1,
        workers => workers.min(MAX_ROW_THREADS),
    };
    settings.history_runtime = Some(HISTORY_RUNTIME.handle().clone());
    settings.retained_expiry_period = config.routing.retained_expiry_period;
    settings.queues.limits = QueueLimits {
        messages: config.storage.device_queue_messages as u64,
        bytes: config.storage.device_queue_bytes,
        ttl_ms: config.storage.device_message_ttl.as_millis() as u64,
    };
    settings.queues.burst_bytes = config.storage.device_burst_bytes.unwrap_or(DEFAULT_BURST_BYTES);
    if let Some(memory) = config.service.memory_bytes {
        settings.queues.index_bytes = memory / 4;
        settings.queues.payload_bytes = MAX_PAYLOAD_BYTES.min(memory / 8);
    }
    settings
}

/// Joins the cluster.
pub async fn open_cluster(
    config: &Config,
    settings: Settings,
    ClusterServices { services, topics, quota_bucket, device_bucket }: ClusterServices,
) -> Result<(Cluster, Stores), StorageError> {
    let routing = Node::cluster_routing(config, &quota_bucket, &device_bucket);
    let cluster = Cluster::open(services, topics, routing, settings).await?;
    let stores = cluster.stores(quota_bucket, device_bucket);
    Ok((cluster, stores))
}
