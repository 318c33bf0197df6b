//! This node's view of the cluster. The reader of the log updates it; sessions and the dispatcher
//! use it. A *run* is one process of a node, from startup to exit.

mod backpressure;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::backpressure::Backpressure;
use crate::cluster::{FailureDetector, Members, MembershipRecord, hash_name};
use crate::ids::{AtomicLogOffset, LogOffset, RunId};

/// If this node does not read back its own heartbeats for this long, it assumes that Kafka is
/// unavailable, and declares no other node failed.
const OWN_HEARTBEAT_TIMEOUT_MS: u64 = 3000;

#[derive(Debug)]
pub struct Peers {
    pub backpressure: Arc<Backpressure>,
    node: Arc<str>,
    run: RunId,
    members: watch::Sender<Arc<Members>>,
    /// Why this run was fenced, and must stop. `None` if it was not.
    fenced: watch::Sender<Option<String>>,
    failures: Mutex<FailureDetector>,
    started: Instant,
    /// Whether `members` reflects this run's `Joined` record. From then on, the run is fenced as
    /// soon as it is no longer a live member.
    joined: AtomicBool,
    has_seen_other_heartbeat: AtomicBool,
    /// The offset of this node's last stored commit. The next heartbeat reports it.
    commit: AtomicLogOffset,
    /// The compacted Kafka topics contain all table rows below this offset. The next heartbeat
    /// reports the offset if this node writes those topics ([`Self::is_table_writer`]).
    tables_written_below: AtomicLogOffset,
    earlier_run_commit: LogOffset,
}

impl Peers {
    /// `members` is the state at the position where this node starts to read the log. An earlier
    /// run of this node has routed everything below `earlier_run_commit`. Another node counts as
    /// failed after `timeout_ms` without a heartbeat.
    pub fn new(
        node: &str,
        run: RunId,
        members: Members,
        earlier_run_commit: LogOffset,
        timeout_ms: u64,
    ) -> Self {
        Self {
            backpressure: Arc::default(),
            node: Arc::from(node),
            run,
            members: watch::Sender::new(Arc::new(members)),
            fenced: watch::Sender::new(None),
            failures: Mutex::new(FailureDetector::new(timeout_ms, OWN_HEARTBEAT_TIMEOUT_MS)),
            started: Instant::now(),
            joined: AtomicBool::new(false),
            has_seen_other_heartbeat: AtomicBool::new(false),
            commit: AtomicLogOffset::default(),
            tables_written_below: AtomicLogOffset::default(),
            earlier_run_commit,
        }
    }

    /// An earlier run of this node has routed all messages below this offset. This includes picking
    /// the members of shared groups that receive them.
    pub fn earlier_run_commit(&self) -> LogOffset {
        self.earlier_run_commit
    }

    pub fn node(&self) -> &Arc<str> {
        &self.node
    }

    pub fn run(&self) -> RunId {
        self.run
    }

    /// The members of the cluster as of the last record read from the log.
    pub fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members.borrow())
    }

    /// Returns a receiver that is notified of every membership record.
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
        let mut fenced = self.fenced.subscribe();
        loop {
            if let Some(reason) = fenced.borrow_and_update().clone() {
                return reason;
            }
            if fenced.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Whether this run has been excluded from the cluster.
    pub fn is_fenced(&self) -> bool {
        self.fenced.borrow().is_some()
    }

    /// Whether another node has sent a heartbeat since this node started.
    pub fn has_seen_other_heartbeat(&self) -> bool {
        self.has_seen_other_heartbeat.load(Ordering::Acquire)
    }

    // === called by the storage engine ===

    /// Sets the members found at startup. They include this node, unless the other nodes have
    /// declared it failed.
    pub fn set_members(&self, members: Members) {
        self.joined.store(true, Ordering::Release);
        if !members.is_active(self.run) {
            self.fence_as_excluded(
                "the other nodes declared this node failed while it was starting",
            );
        }
        self.members.send_replace(Arc::new(members));
    }

    /// Marks this run as fenced, so that the process exits. Keeps the first reason.
    pub fn fence(&self, reason: &str) {
        if !self.is_fenced() {
            self.fenced.send_replace(Some(reason.to_owned()));
        }
    }

    fn fence_as_excluded(&self, reason: &str) {
        self.fence(&format!("the cluster has excluded this node because {reason}"));
    }

    /// Applies a record that `run` has written at `position`. For failure detection, every
    /// membership record counts as a heartbeat.
    pub fn apply(&self, position: LogOffset, run: RunId, record: &MembershipRecord) {
        let now_ms = self.now_ms();
        match run == self.run {
            true => self.failures.lock().received_own(now_ms),
            false => self.failures.lock().received(run, now_ms),
        }
        if run != self.run && matches!(record, MembershipRecord::Heartbeat { .. }) {
            self.has_seen_other_heartbeat.store(true, Ordering::Release);
        }
        let mut members = Members::clone(&self.members.borrow());
        if members.apply(position, run, record) {
            log_change(record, &members);
        }
        if run == self.run && matches!(record, MembershipRecord::Joined { .. }) {
            self.joined.store(true, Ordering::Release);
        }
        // This check also covers a node that is no longer listed at all: a failed node is removed
        // from the members once its work has been taken over.
        if self.joined.load(Ordering::Acquire) && !members.is_active(self.run) {
            self.fence_as_excluded(match record {
                MembershipRecord::Joined { .. } => {
                    "another process has joined under this node's name"
                }
                MembershipRecord::Left { .. } => "this node has left the cluster",
                MembershipRecord::Failed { .. } | MembershipRecord::Heartbeat { .. } => {
                    "the other nodes timed out waiting for this node's heartbeats"
                }
            });
        }
        self.members.send_replace(Arc::new(members));
    }

    /// Nodes whose heartbeats have timed out, with their runs.
    pub fn failed_nodes(&self) -> Vec<(String, RunId)> {
        let members = self.members();
        let others = members.alive().filter(|(node, _)| *node != &*self.node);
        let others: Vec<(String, RunId)> =
            others.map(|(node, member)| (node.to_owned(), member.run)).collect();
        let runs = others.iter().map(|(_, run)| *run);
        let failed = self.failures.lock().failed(runs, self.now_ms());
        others.into_iter().filter(|(_, run)| failed.contains(run)).collect()
    }

    /// Records the offsets of a stored commit, which the next heartbeat reports.
    pub fn record_commit(&self, commit: LogOffset, tables_written_below: LogOffset) {
        self.commit.fetch_max(commit, Ordering::Release);
        self.tables_written_below.fetch_max(tables_written_below, Ordering::Release);
    }

    /// The heartbeat that this node writes every second.
    pub fn heartbeat(&self) -> MembershipRecord {
        MembershipRecord::Heartbeat {
            node: self.node.to_string(),
            commit: self.commit.load(Ordering::Acquire),
            tables_written_below: match self.is_table_writer() {
                true => self.tables_written_below.load(Ordering::Acquire),
                false => LogOffset::ZERO,
            },
        }
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

fn log_change(record: &MembershipRecord, members: &Members) {
    let nodes = members.alive().map(|(node, _)| node).collect::<Vec<_>>().join(" ");
    match record {
        MembershipRecord::Joined { node, .. } => {
            tracing::info!(node, nodes, "a node has joined the cluster");
        }
        MembershipRecord::Left { node } => {
            tracing::info!(node, nodes, "a node has left the cluster");
        }
        MembershipRecord::Failed { node, .. } => {
            tracing::info!(node, nodes, "a node was declared failed");
        }
        // A heartbeat does not change which nodes are members.
        MembershipRecord::Heartbeat { .. } => {}
    }
}
