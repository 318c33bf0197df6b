//! The simulated host: its storage, power and network connections.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice::broker::Node;
use sluice::config::Config;
use sluice_cluster::Cluster;
use sluice_cluster_services::memory::Servers;
use sluice_delivery::SessionHandles;
use sluice_session::{IncomingConnection, PeerInfo, Sessions};
use sluice_storage::{LogIncarnation, Stores};
use sluice_storage_embedded::{Embedded, EmbeddedSettings};
use sluice_storage_testing::memory::{Memory, MemoryConfig};
use sluice_storage_testing::simulated::{MemoryDatabase, SimDisk};
use sluice_telemetry::{ListenerKind, task};
use tokio::io::DuplexStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::cluster::ClusterNode;
use crate::power::{CrashableDisk, Image, NodeSocket, Power};
use crate::rng::Rng;
use crate::scenario::{MAX_PACKET_BYTES, Scenario, StorageKind};
use crate::shared_writer::SharedWriter;

/// About the lowest limit that a real cluster can have.
const MAX_RECORD_BYTES: usize = 320 << 10;

/// The storage of a node that is not running.
pub(crate) enum StoppedStorage {
    Disk(SimDisk, Arc<MemoryDatabase>),
    Memory(Memory),
    /// The services that all nodes share.
    Cluster(Servers),
}

/// The storage of a running node.
#[allow(clippy::large_enum_variant, reason = "a simulation has only a few nodes")]
pub(crate) enum NodeStorage {
    Disk(CrashableDisk, Embedded),
    Memory(Memory),
    Cluster(Servers, ClusterNode),
}

impl NodeStorage {
    pub(crate) fn cluster_node(&self) -> Option<&ClusterNode> {
        match self {
            Self::Cluster(_, node) => Some(node),
            Self::Disk(..) | Self::Memory(_) => None,
        }
    }
}

pub(crate) struct Running {
    pub(crate) node: Node,
    pub(crate) backend: NodeStorage,
    pub(crate) power: Arc<Power>,
}

/// Where clients connect to the running node.
struct Endpoint {
    sessions: Sessions,
    session_handles: Arc<SessionHandles>,
    cluster: Option<Cluster>,
    stores: Stores,
    power: Arc<Power>,
    serving: Vec<JoinHandle<()>>,
}

pub(crate) struct Host {
    pub(crate) name: Arc<str>,
    endpoint: Mutex<Option<Endpoint>>,
    changed: Notify,
    /// In a cluster, a notification cuts the node off from storage, unless another fault is in
    /// progress.
    pub(crate) stall_now: Notify,
    /// Like `stall_now`, but restarts the node.
    pub(crate) restart_now: Notify,
    /// Redis has gone away, or is back.
    pub(crate) redis_changed: Notify,
}

impl Host {
    pub(crate) fn new(number: usize) -> Self {
        let name = Arc::from(format!("node{number}"));
        Self {
            name,
            endpoint: Mutex::default(),
            changed: Notify::new(),
            stall_now: Notify::new(),
            restart_now: Notify::new(),
            redis_changed: Notify::new(),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.endpoint.lock().is_some()
    }

    /// Waits until the node accepts connections, and opens one.
    pub(crate) async fn connect(
        &self,
        listener: ListenerKind,
        buffer_bytes: usize,
    ) -> (DuplexStream, Arc<Power>) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(endpoint) = self.endpoint.lock().as_mut() {
                let (client_end, server_end) = tokio::io::duplex(buffer_bytes);
                let link = NodeSocket { stream: server_end, power: Arc::clone(&endpoint.power) };
                let (read, write) = tokio::io::split(link);
                let write = SharedWriter::new(write);
                let sessions = endpoint.sessions.clone();
                let peer = PeerInfo {
                    listener: listener.into(),
                    address: None,
                    local_port: None,
                    may_be_remote: false,
                    is_foreign_page: false,
                    tls: None,
                };
                let connect_by = Instant::now() + Duration::from_secs(10);
                let mut incoming =
                    IncomingConnection::new(peer, MAX_PACKET_BYTES as u32, connect_by);
                incoming.socket = Some(write.socket());
                let serve = async move { sessions.serve(read, write, incoming).await };
                endpoint.serving.retain(|serving| !serving.is_finished());
                endpoint.serving.push(task::spawn("session", serve));
                return (client_end, Arc::clone(&endpoint.power));
            }
            changed.await;
        }
    }

    /// The node's sessions, as its dispatcher sees them. Returns `None` if the node is not running.
    pub(crate) fn session_handles(&self) -> Option<Arc<SessionHandles>> {
        let endpoint = self.endpoint.lock();
        let endpoint = endpoint.as_ref().filter(|endpoint| !endpoint.power.is_lost())?;
        Some(Arc::clone(&endpoint.session_handles))
    }

    /// `None` unless the host runs a node of a cluster.
    pub(crate) fn cluster(&self) -> Option<Cluster> {
        self.endpoint.lock().as_ref()?.cluster.clone()
    }

    pub(crate) fn sessions(&self) -> Option<Sessions> {
        Some(self.endpoint.lock().as_ref()?.sessions.clone())
    }

    pub(crate) fn stores(&self) -> Option<Stores> {
        Some(self.endpoint.lock().as_ref()?.stores.clone())
    }

    pub(crate) async fn start(
        &self,
        scenario: &Scenario,
        stopped_storage: StoppedStorage,
        rng: &mut Rng,
    ) -> Running {
        let power = Arc::new(Power::default());
        let mut config = scenario.config.clone();
        config.service.id = Arc::clone(&self.name);
        let (backend, stores) =
            Self::open(scenario, &config, stopped_storage, Arc::clone(&power), rng).await;
        let cluster = backend.cluster_node().map(|node| node.cluster.clone());
        let loaded = Node::load(&config, &stores, cluster.as_ref().map(Cluster::for_sessions))
            .expect("stored data can be loaded");
        let node = loaded.start().await.expect("a node without faults can start");
        *self.endpoint.lock() = Some(Endpoint {
            sessions: node.sessions(),
            session_handles: Arc::clone(node.session_handles()),
            cluster,
            stores,
            power: Arc::clone(&power),
            serving: Vec::new(),
        });
        self.changed.notify_waiters();
        Running { node, backend, power }
    }

    async fn open(
        scenario: &Scenario,
        config: &Config,
        stopped_storage: StoppedStorage,
        power: Arc<Power>,
        rng: &mut Rng,
    ) -> (NodeStorage, Stores) {
        match stopped_storage {
            StoppedStorage::Disk(disk, database) => {
                open_disk(scenario, (disk, database), power, rng)
            }
            StoppedStorage::Memory(memory) => {
                let stores = memory.stores();
                (NodeStorage::Memory(memory), stores)
            }
            StoppedStorage::Cluster(cluster) => {
                let (node, stores) =
                    ClusterNode::open(&cluster, config, &scenario.shape, rng).await;
                (NodeStorage::Cluster(cluster, node), stores)
            }
        }
    }

    /// Simulates a power failure, unless one has already happened, and returns the storage with the
    /// data that survived.
    pub(crate) fn crash(&self, running: Running) -> StoppedStorage {
        let Running { node, backend, power } = running;
        let stopped_storage = match backend {
            NodeStorage::Disk(disk, embedded) => {
                let Image { disk, database } = disk.cut_power_and_take_image();
                // The engine still writes when it is dropped, but only to the old disk, not to the
                // saved image.
                drop(embedded);
                StoppedStorage::Disk(disk, Arc::new(database))
            }
            NodeStorage::Memory(memory) => {
                power.cut();
                StoppedStorage::Memory(memory.crash())
            }
            NodeStorage::Cluster(cluster, storage) => {
                power.cut();
                storage.exit();
                StoppedStorage::Cluster(cluster)
            }
        };
        if let Some(endpoint) = self.endpoint.lock().take() {
            endpoint.serving.iter().for_each(JoinHandle::abort);
        }
        node.abort();
        stopped_storage
    }

    /// Shuts the node down cleanly.
    pub(crate) async fn stop(&self, running: Running) -> StoppedStorage {
        let Running { node, backend, power } = running;
        let endpoint = self.endpoint.lock().take();
        node.stop(Duration::from_secs(5)).await;
        let stopped_storage = match backend {
            NodeStorage::Disk(disk, embedded) => {
                // Stopping can fail on a faulty disk, but that does not affect data that is synced.
                drop(embedded.stop());
                if power.is_lost() {
                    let Image { disk, database } = disk.cut_power_and_take_image();
                    StoppedStorage::Disk(disk, Arc::new(database))
                } else {
                    // Remove the faults, because a node cannot start on a faulty disk.
                    disk.remove_faults();
                    // `crash(usize::MAX)` copies the database without losing any writes.
                    StoppedStorage::Disk(
                        disk.sim().clone(),
                        Arc::new(disk.database().crash(usize::MAX)),
                    )
                }
            }
            NodeStorage::Memory(memory) => StoppedStorage::Memory(memory.restart()),
            NodeStorage::Cluster(cluster, storage) => {
                let stopped = storage.cluster.stop(Duration::from_secs(15)).await;
                let is_fenced = storage.cluster.control().peers().is_fenced();
                assert!(stopped.is_ok() || is_fenced, "{stopped:?}");
                storage.exit();
                StoppedStorage::Cluster(cluster)
            }
        };
        power.cut();
        for serving in endpoint.into_iter().flat_map(|endpoint| endpoint.serving) {
            serving.abort();
        }
        stopped_storage
    }
}

/// Empty storage.
pub(crate) fn empty_storage(scenario: &Scenario, rng: &mut Rng) -> StoppedStorage {
    match scenario.storage_kind {
        StorageKind::Disk => StoppedStorage::Disk(SimDisk::new(rng.next()), Arc::default()),
        StorageKind::Memory => {
            let config = MemoryConfig { seed: rng.next(), ..MemoryConfig::default() };
            StoppedStorage::Memory(Memory::new(config))
        }
        StorageKind::Cluster => {
            StoppedStorage::Cluster(Servers::with_record_limit(rng.next(), MAX_RECORD_BYTES))
        }
    }
}

fn open_disk(
    scenario: &Scenario,
    (disk, database): (SimDisk, Arc<MemoryDatabase>),
    power: Arc<Power>,
    rng: &mut Rng,
) -> (NodeStorage, Stores) {
    let disk = CrashableDisk::new(disk, Arc::clone(&database), power, rng.fork());
    let mut settings = EmbeddedSettings::default();
    settings.wal.segment_bytes = scenario.config.storage.embedded.segment_bytes;
    settings.wal.incarnation = Some(LogIncarnation::new(77));
    settings.wal.retry_after = Duration::from_millis(50);
    settings.checkpoint_every = Duration::from_millis(rng.between(5, 400));
    settings.sync_every = Duration::from_millis(rng.between(5, 1000));
    settings.max_log_bytes = rng.between(32, 512) << 10;
    settings.consumer_buffer_items = rng.between(1, 64) as usize;
    settings.batch_messages = rng.between(1, 64) as usize;
    settings.max_queue_memory_bytes = rng.between(4, 256) << 10;
    if let Some(bytes) = scenario.max_queued_bytes {
        (settings.max_queued_bytes, settings.max_garbage_bytes) = (Some(bytes), Some(1));
    }
    let opened = Embedded::simulated(Arc::new(disk.clone()), database, settings);
    let (embedded, stores) = opened.expect("stored data can be opened");
    (NodeStorage::Disk(disk, embedded), stores)
}
