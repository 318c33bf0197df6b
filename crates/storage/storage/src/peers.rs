//! This node's view of the cluster. The reader of the control log updates it; sessions and the
//! console use it. A *run* is one process of a node, from startup to exit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::calls::Calls;
use crate::cluster::{Members, hash_name};
use crate::ids::{LogOffset, RunId};

/// A partition, and how far its worker is behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStatus {
    pub log: &'static str,
    pub partition: u32,
    pub node: Option<String>,
    pub lag_records: u64,
    pub lag_bytes: u64,
    pub lag_ms: u64,
}

#[derive(Debug)]
pub struct Peers {
    node: Arc<str>,
    run: RunId,
    calls: Calls,
    members: watch::Sender<Arc<Members>>,
    /// Why this run must stop, and whether a new run would work.
    fenced: OnceLock<(String, bool)>,
    was_fenced: Notify,
    is_isolated: AtomicBool,
    silent: Mutex<Vec<RunId>>,
    partitions: Mutex<Vec<PartitionStatus>>,
}

impl Peers {
    pub fn new(node: &str, run: RunId, members: Members) -> Self {
        Self {
            node: Arc::from(node),
            run,
            calls: Calls::new(node, run),
            members: watch::Sender::new(Arc::new(members)),
            fenced: OnceLock::new(),
            was_fenced: Notify::new(),
            is_isolated: AtomicBool::new(false),
            silent: Mutex::default(),
            partitions: Mutex::default(),
        }
    }

    pub fn node(&self) -> &Arc<str> {
        &self.node
    }

    pub fn run(&self) -> RunId {
        self.run
    }

    pub fn calls(&self) -> &Calls {
        &self.calls
    }

    /// The members of the cluster as of the last record read from the log.
    pub fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members.borrow())
    }

    /// Returns a receiver that is notified of each change, and of each heartbeat of this node.
    pub fn watch(&self) -> watch::Receiver<Arc<Members>> {
        self.members.subscribe()
    }

    /// Whether this node owns the client's session. `claimed_by` is the node that wrote the
    /// session's claim, and `claimed` is the claim's position. The node `claimed_by` remains the
    /// owner until it leaves the cluster, fails or restarts. Then the session is reassigned.
    pub fn owns(&self, client: &str, claimed_by: &str, claimed: LogOffset) -> bool {
        let members = self.members.borrow();
        members.owner(hash_name(client), claimed_by, claimed) == Some(&*self.node)
    }

    /// Whether this node is the one that copies table rows to their compacted Kafka topics.
    pub fn is_table_writer(&self) -> bool {
        self.members.borrow().table_writer() == Some(&*self.node)
    }

    /// Waits until this run is fenced, and returns the reason. Cancel safe: yes.
    pub async fn fenced(&self) -> String {
        loop {
            let was_fenced = self.was_fenced.notified();
            if let Some((reason, _)) = self.fenced.get() {
                return reason.clone();
            }
            was_fenced.await;
        }
    }

    /// Whether this run has been excluded from the cluster.
    pub fn is_fenced(&self) -> bool {
        self.fenced.get().is_some()
    }

    /// Whether this run was fenced only because it has lost touch with the cluster.
    pub fn may_rejoin(&self) -> bool {
        self.fenced.get().is_some_and(|(_, may_rejoin)| *may_rejoin)
    }

    /// Whether this node has lost Kafka while other nodes may not have. It should then release its
    /// clients.
    pub fn is_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::Relaxed)
    }

    /// Whether a live node has shown no progress for at least three seconds.
    pub fn is_silent(&self, node: &str) -> bool {
        self.members().get(node).is_some_and(|member| self.silent.lock().contains(&member.run))
    }

    /// Whether another node has reported that it has seen this run join.
    pub fn has_seen_other_heartbeat(&self) -> bool {
        let members = self.members.borrow();
        members.by_run(self.run).is_some_and(|(_, own)| {
            members.alive().any(|(_, other)| other.run != self.run && other.read_to >= own.joined)
        })
    }

    pub fn partitions(&self) -> Vec<PartitionStatus> {
        self.partitions.lock().clone()
    }

    // === called by the cluster ===

    pub fn set_members(&self, members: Members) {
        self.members.send_replace(Arc::new(members));
    }

    /// Marks this run as fenced, so that the process exits. Keeps the first reason.
    pub fn fence(&self, reason: &str) {
        self.fenced.get_or_init(|| (reason.to_owned(), false));
        self.was_fenced.notify_waiters();
    }

    /// Like [`Self::fence`], but the node [may rejoin](Self::may_rejoin).
    pub fn fence_until_restart(&self, reason: &str) {
        self.fenced.get_or_init(|| (reason.to_owned(), true));
        self.was_fenced.notify_waiters();
    }

    pub fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.store(is_isolated, Ordering::Relaxed);
    }

    pub fn set_silent(&self, runs: Vec<RunId>) {
        *self.silent.lock() = runs;
    }

    pub fn set_partitions(&self, partitions: Vec<PartitionStatus>) {
        *self.partitions.lock() = partitions;
    }
}
