//! Several nodes that share a log and queues in memory, as they share Kafka and Redis in
//! production. All of them run in one process.
//!
//! The simulated services give exactly the guarantees of Kafka and Redis, and no more. Other nodes
//! see a record after a delay, a request can be executed even though its response is lost, and some
//! records, such as table rows and Wills, have no effect if their node has been declared failed.
//! The queues can lose their newest writes, which the nodes then replay (docs/decisions/013).
//!
//! In this diagram, `write` and `read` are tasks of each node, and `Unrouted` buffers the records
//! that the node has read but not yet routed:
//!
//! ```text
//! append, put ─▶ write ─▶ SharedLog ─▶ read ─┬─▶ Unrouted ─▶ dispatcher
//!                                            └─▶ observers of the tables
//! queue calls ─▶ Pipeline ─▶ QueueServer
//! ```
//!
//! Like the in-memory engine for a single node, this one is deterministic: it uses Tokio's clock
//! and seeded random generators, and has no threads.

mod consumer;
mod link;
mod node;
mod pending;
mod pipeline;
mod queue_server;
mod queues;
mod shared_log;
mod tables;
mod tracer;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{LocalBucket, QueueHandles, Stores, Table};
use sluice_telemetry::task;
use tokio::task::JoinHandle;

use self::node::{LogStores, NodeLog};
use self::queue_server::QueueServer;
use self::queues::NodeQueues;
use self::shared_log::SharedLog;
use self::tracer::Tracer;
use crate::memory::Rng;

/// A failover can lose queue writes up to this age (`redis.replica-lag-ms`).
pub const REPLICA_LAG: Duration = Duration::from_secs(5);

/// The maximum time for which a request that was sent before a crash is still in transit.
const MAX_LATE_REQUEST_DELAY: Duration = Duration::from_secs(2);

/// Faults to inject between a node and the services. By default, there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// Each request and each response takes up to this long.
    pub delay: Duration,
    /// How many requests with messages or table rows, per thousand, get no response from the log.
    /// Half of these are stored.
    pub in_doubt_per_mille: u32,
    /// The log refuses all records with messages.
    pub rejects_messages: bool,
    /// The kinds of traffic that stall until the fault is removed.
    pub blocked: &'static [Traffic],
}

/// A node has a separate connection for each kind of traffic, so one can stall while the others
/// continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Appends, heartbeats and commits.
    LogWrites,
    LogReads,
    Queues,
}

impl Traffic {
    /// With all traffic blocked, a node behaves as if it were suspended.
    pub const ALL: &[Self] = &[Self::LogWrites, Self::LogReads, Self::Queues];
}

/// The simulated log and queues. Clones share the same state.
#[derive(Clone)]
pub struct Cluster {
    log: Arc<SharedLog>,
    queues: Arc<QueueServer>,
    /// Passes a description of each stored change to the observer, for debugging.
    tracer: Tracer,
    rng: Arc<Mutex<Rng>>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cluster")
    }
}

impl Cluster {
    pub fn new(seed: u64) -> Self {
        let rng = Arc::new(Mutex::new(Rng::new(seed)));
        let tracer = Tracer::default();
        let log = Arc::new(SharedLog::new(tracer.clone()));
        Self { log, queues: Arc::default(), tracer, rng }
    }

    /// Calls `observer` for each change stored from now on, with the node's name and a description.
    pub fn observe(&self, observer: impl Fn(&str, String) + Send + Sync + 'static) {
        self.tracer.observe(Box::new(observer));
    }

    /// Starts the storage of a node. The caller must load the node's tables before it awaits
    /// anything else. Otherwise, the `read` task could process rows before the caller has called
    /// `TableStore::set_resolver` and `TableStore::observe`.
    pub async fn start(&self, name: &str) -> ClusterNode {
        let rng = self.rng.lock().fork();
        let log = NodeLog::join(Arc::clone(&self.log), name, rng).await;
        let queues = NodeQueues::new(name, &self.queues, log.link(), &self.tracer);
        let mut tasks = queues.start();
        tasks.push(task::spawn("write log", node::write(Arc::clone(&log))));
        tasks.push(task::spawn("read log", node::read(Arc::clone(&log))));
        tasks.push(task::spawn("heartbeat", node::send_heartbeats(Arc::clone(&log))));
        tasks.push(task::spawn("write commits", node::write_commits(Arc::clone(&log))));
        ClusterNode { log, queues, tasks }
    }

    /// From now on, the replica of the queues lags behind. Durable writes wait until replication
    /// resumes or the replica is promoted.
    pub fn stop_replication(&self) {
        self.queues.stop_replication();
    }

    /// Lets the replica catch up.
    pub fn resume_replication(&self) {
        self.queues.resume_replication();
    }

    /// Replaces the queues by their replica, which may lack the newest writes.
    pub fn fail_over(&self) {
        self.queues.fail_over();
    }

    /// The number of records that nodes have written, except heartbeats. It stops changing once the
    /// cluster is idle.
    pub fn records(&self) -> u64 {
        self.log.count_except_heartbeats()
    }

    /// The clients that have a session.
    pub fn sessions(&self) -> Vec<String> {
        let keys = self.log.keys(Table::Sessions);
        keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect()
    }

    /// The queues that contain messages, with their depths.
    pub fn backlogs(&self) -> Vec<(String, u64)> {
        self.queues.backlogs()
    }
}

/// The storage of a running node.
pub struct ClusterNode {
    log: Arc<NodeLog>,
    queues: Arc<NodeQueues>,
    tasks: Vec<JoinHandle<()>>,
}

impl fmt::Debug for ClusterNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterNode({})", self.log.peers.node())
    }
}

impl ClusterNode {
    pub fn stores(&self) -> Stores {
        Stores {
            log: Arc::new(LogStores(Arc::clone(&self.log))),
            tables: Arc::new(LogStores(Arc::clone(&self.log))),
            queues: QueueHandles::new(Arc::clone(&self.queues)),
            quota_bucket: Arc::new(LocalBucket::new(&[])),
            device_bucket: Arc::new(LocalBucket::new(&[])),
            peers: Some(Arc::clone(&self.log.peers)),
        }
    }

    pub fn set_faults(&self, faults: LinkFaults) {
        self.log.link().set_faults(faults);
    }

    /// Waits until this node is fenced, for example because the others have declared it failed. A
    /// real node then exits.
    pub async fn fenced(&self) {
        self.log.peers.fenced().await;
    }

    /// Simulates a power failure. Requests that were already sent can still arrive later.
    pub fn crash(self) {
        self.abort();
        let late = self.log.take_sent_requests();
        let shared = Arc::clone(self.log.shared());
        let peers = Arc::clone(&self.log.peers);
        let delay = self.log.link().random_delay(MAX_LATE_REQUEST_DELAY);
        task::spawn("late requests", async move {
            tokio::time::sleep(delay).await;
            shared.append(peers.run(), peers.node(), late);
        });
    }

    /// Shuts down cleanly. The node must have stopped using its storage.
    pub async fn stop(self) {
        self.queues.drain().await;
        self.log.leave().await;
        self.abort();
    }

    fn abort(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.log.link().close();
    }
}
