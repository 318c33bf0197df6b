//! State that all sessions of this node share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_delivery::{self as delivery, SessionHandles};
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::ClientId;
use sluice_routing::{
    Deduplicator, GroupRedelivery, LiveMessages, Progress, QueueWriter, RateLimits, RetainedTable,
    Subscriptions,
};
use sluice_security::Security;
use sluice_storage::{
    AppendOutcome, Durability, DurableQueues, NodeId, Peers, Position, PublishLog, Row, TableStore,
    WarnOnFailure, pending_append,
};
use sluice_telemetry::{Throttle, clock};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::budget::Budget;
use super::claim_order::ClaimOrder;
use super::config::Config;
use super::conn::Conn;
use super::directory::Directory;
use super::large_packets::LargePackets;
use super::overload::{BatchPermit, Overload, PublishAllowance};
use super::readiness::Rejections;
use super::registry::{Registry, Session};
use super::replays::replay_permits;
use super::rows::SessionRow;
use super::session_counter::SessionCounter;
use super::timers::Timers;
use super::unstored_sessions::{SessionRowCallback, UnstoredRow, UnstoredSessions};
use sluice_events::history::{ClientEvent, ClientEventKind, History};
use sluice_events::system_topics::SystemTopics;

/// The maximum number of rows in one write of [`Context::put_in_parts`].
const MAX_ROWS_PER_WRITE: usize = 1000;

/// The components of the broker that sessions use.
pub struct Dependencies {
    pub config: Config,
    pub delivery: Arc<delivery::DeliveryConfig>,
    pub node: NodeId,
    pub log: Arc<dyn PublishLog>,
    pub tables: Arc<dyn TableStore>,
    pub queues: Arc<dyn DurableQueues>,
    pub session_handles: Arc<SessionHandles>,
    pub subscriptions: Arc<Subscriptions>,
    pub retained: Arc<RetainedTable>,
    pub dedup: Arc<Deduplicator>,
    pub progress: Arc<Progress>,
    pub queue_writer: Arc<QueueWriter>,
    pub security: Arc<Security>,
    pub limits: Arc<RateLimits>,
    /// The live message feed for administrators.
    pub live_messages: Arc<LiveMessages>,
    pub history: Arc<History>,
    pub system_topics: Arc<SystemTopics>,
    /// How often expired retained messages are deleted.
    pub retained_expiry_period: std::time::Duration,
    /// How long a message without a Message Expiry Interval can stay in any queue.
    pub max_message_ttl: std::time::Duration,
    /// The other nodes of a cluster, or `None` on a single node.
    pub peers: Option<Arc<Peers>>,
    /// Moves messages between shared groups and their members.
    pub groups: GroupRedelivery,
    /// A retained replay fills the session's durable queue only up to this many messages.
    pub refill_limit: u64,
}

/// Members of shared groups whose queues may hold messages that other members could receive. Each
/// collection has at most one entry per session.
#[derive(Debug, Default)]
pub(crate) struct GroupMembers {
    /// Offline members, each with the time of the next attempt to reassign its messages. After a
    /// failed attempt, the next one is delayed.
    pub(crate) offline: Mutex<BTreeMap<ClientId, Instant>>,
    /// Clients that have left a group. When they are next offline, this node moves the group's
    /// messages from their queues back to the group. This set is not stored, so a session that ends
    /// checks `Session::has_left_group` as well.
    pub(crate) former: Mutex<BTreeSet<ClientId>>,
}

/// The broker's components, and the state of all sessions of this node.
pub(crate) struct Context {
    dependencies: Dependencies,
    pub(crate) registry: Registry,
    /// Orders the claims of one client ID.
    pub(crate) claim_order: ClaimOrder,
    pub(crate) session_counter: SessionCounter,
    /// Counts persistent APPLICATION clients.
    pub(crate) application_counter: SessionCounter,
    /// The memory for messages that are not in the log yet.
    pub(crate) budget: Arc<Budget>,
    pub(crate) large_packets: Arc<LargePackets>,
    pub(crate) timers: Timers,
    pub(crate) group_members: GroupMembers,
    /// The sessions whose last write has failed and must be retried.
    pub(crate) unstored_sessions: Arc<UnstoredSessions>,
    /// On a single node, a failed claim may still be in the log, so `restore_row` overwrites it.
    /// This set holds the clients for which that write is waiting to be retried, so that only one
    /// task per client retries it.
    pub(crate) rows_to_restore: Mutex<BTreeSet<ClientId>>,
    /// Limits how many long replays of retained messages use a CPU at the same time.
    pub(crate) replay_permits: Semaphore,
    /// The sessions of all nodes, or `None` on a single node.
    pub(crate) directory: Option<Directory>,
    last_epoch: AtomicU64,
    /// Routing is too far behind the log, so publishers are paused (IN-8).
    lagging: AtomicBool,
    pub(crate) overload: Overload,
    may_resume: Notify,
    /// Recent CONNECTs whose sessions could not be claimed, for the health check.
    pub(crate) rejections: Rejections,
    /// Tracks each connection from its CONNECT until it has ended and its session is updated. A
    /// shutdown closes the tracker, and waits for these connections.
    pub(crate) connections: TaskTracker,
    /// Whether an administrator has taken the node out of service.
    pub(crate) draining: watch::Sender<bool>,
    /// The last problem that the publish log has reported. Only changes are logged.
    pub(crate) log_problem: Mutex<Option<String>>,
    /// Limits log lines about disconnected clients. `None` if disconnects are not logged.
    pub(crate) disconnect_log: Option<Throttle>,
}

impl std::ops::Deref for Context {
    type Target = Dependencies;

    fn deref(&self) -> &Dependencies {
        &self.dependencies
    }
}

impl Context {
    pub(crate) fn new(dependencies: Dependencies) -> Arc<Self> {
        let budget = Arc::new(Budget::new(dependencies.config.inbound_budget_bytes));
        let large_packets = LargePackets::new(dependencies.config.inbound_budget_bytes);
        let directory =
            dependencies.peers.clone().map(|peers| Directory::new(peers, &dependencies.config));
        Arc::new(Self {
            directory,
            registry: Registry::default(),
            claim_order: ClaimOrder::default(),
            session_counter: SessionCounter::default(),
            application_counter: SessionCounter::default(),
            budget,
            large_packets,
            timers: Timers::default(),
            group_members: GroupMembers::default(),
            unstored_sessions: Arc::default(),
            rows_to_restore: Mutex::default(),
            replay_permits: replay_permits(),
            last_epoch: AtomicU64::new(0),
            lagging: AtomicBool::new(false),
            overload: Overload::new(),
            may_resume: Notify::new(),
            rejections: Rejections::default(),
            connections: TaskTracker::new(),
            draining: watch::Sender::new(false),
            log_problem: Mutex::new(None),
            disconnect_log: dependencies.config.disconnects_logged_per_minute.map(Throttle::bursts),
            dependencies,
        })
    }

    /// Creates a history event for a client, without connection details.
    pub(crate) fn event(&self, kind: ClientEventKind, client_id: &ClientId) -> ClientEvent {
        ClientEvent {
            time: clock::wall_ms(),
            kind,
            client_id: client_id.as_str().into(),
            node_id: (&*self.node.0).into(),
            mqtt_version: None,
            address: None,
            username: None,
            reason: None,
            reason_code: None,
        }
    }

    /// Creates a history event for a connected client.
    pub(crate) fn connection_event(&self, kind: ClientEventKind, conn: &Conn) -> ClientEvent {
        let username = conn.grant.as_ref().and_then(|grant| grant.username());
        ClientEvent {
            mqtt_version: Some(conn.version.level()),
            address: conn.peer.address.map(|address| address.ip()),
            username: username.map(Into::into),
            ..self.event(kind, &conn.client_id)
        }
    }

    /// Adds a history event for a connection that ended because its node failed. `row` is the
    /// session's row at that time.
    pub(crate) fn record_lost_connection(&self, client_id: &ClientId, row: &SessionRow, time: u64) {
        let client = row.client.as_deref();
        let address = client.and_then(|client| client.address);
        let username = client.and_then(|client| client.username.as_deref());
        self.history.clients.record(ClientEvent {
            time,
            node_id: row.node.as_str().into(),
            mqtt_version: Some(row.version().level()),
            address,
            username: username.map(Into::into),
            reason: Some(format!("connection lost: node {} failed", row.node).into()),
            ..self.event(ClientEventKind::Disconnected, client_id)
        });
    }

    /// Whether this node is part of a cluster, even if it is currently the only node.
    pub(crate) fn is_cluster(&self) -> bool {
        self.directory.is_some()
    }

    /// Stores rows without waiting for the result. If that fails, logs that `description` could not
    /// be stored.
    pub(crate) fn put(&self, rows: Vec<Row>, description: &'static str) {
        self.tables.put(rows, Durability::Durable, Arc::new(WarnOnFailure(description)), 0);
    }

    /// Like [`Self::put`], for rows that need not be stored together. In a cluster, each write must
    /// fit into one Kafka record, so only a write of a single row may exceed [`BATCH_BYTES`].
    pub(crate) fn put_in_parts(&self, rows: Vec<Row>, description: &'static str) {
        let mut part = Vec::new();
        let mut bytes = 0;
        for row in rows {
            let row_bytes = row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
            let is_full = part.len() == MAX_ROWS_PER_WRITE || bytes + row_bytes > BATCH_BYTES;
            if is_full && !part.is_empty() {
                self.put(std::mem::take(&mut part), description);
                bytes = 0;
            }
            bytes += row_bytes;
            part.push(row);
        }
        if !part.is_empty() {
            self.put(part, description);
        }
    }

    /// Stores the row of a session without waiting for the result. If that fails in a cluster, the
    /// write is retried. A single node only logs the failure, because it does not read the row
    /// until it restarts.
    pub(crate) fn put_session(&self, client_id: &ClientId, row: Row, retry_info: UnstoredRow) {
        if !self.is_cluster() {
            return self.put(vec![row], "a session's row");
        }
        self.put_with_retry(client_id, vec![row], retry_info);
    }

    /// Like [`Self::put`], but stores the session's row again if the write fails.
    pub(crate) fn put_with_retry(
        &self,
        client_id: &ClientId,
        rows: Vec<Row>,
        retry_info: UnstoredRow,
    ) {
        let unstored = Arc::clone(&self.unstored_sessions);
        let callback =
            SessionRowCallback { unstored, client_id: client_id.clone(), row: retry_info };
        self.tables.put(rows, Durability::Durable, Arc::new(callback), 0);
    }

    /// Stores a row, and waits for the result. Returns its position, or `None` if the append has
    /// failed, is in doubt, or has timed out.
    pub(crate) async fn put_durably(&self, row: Row) -> Option<Position> {
        let (callback, mut pending) = pending_append();
        self.tables.put(vec![row], Durability::Durable, callback, 0);
        let outcome = tokio::time::timeout(self.config.append_timeout, pending.outcome());
        match outcome.await {
            Ok(AppendOutcome::Stored(position)) => Some(position),
            Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => None,
        }
    }

    /// Creates a session without a connection from a stored row. This succeeds even if it exceeds a
    /// session limit, which may have been lowered since the row was stored.
    pub(crate) fn existing_session(&self, row: SessionRow) -> Session {
        let permit = Arc::new(self.session_counter.acquire());
        let application =
            row.is_application().then(|| Arc::new(self.application_counter.acquire()));
        Session::new(row, permit, application)
    }

    /// Updates the gauge that counts an APPLICATION client's shared subscriptions.
    pub(crate) fn update_group_gauge(&self, conn: &Conn) {
        let Some(gauges) = &conn.application else { return };
        let handle = self.session_handles.by_client(conn.client_id.as_str());
        gauges.set_groups(handle.map_or(0, |handle| self.subscriptions.count_shared(handle.id())));
    }

    /// Returns how much of `mqtt.sessions-max-bytes` is left for new sessions and subscriptions.
    /// Clients that are checked at the same time may together exceed the limit slightly.
    pub(crate) fn free_bytes(&self) -> u64 {
        let Some(max) = self.config.sessions_max_bytes else { return u64::MAX };
        let sessions = match &self.directory {
            Some(directory) => directory.bytes(),
            None => self.session_counter.bytes(),
        };
        max.total.saturating_sub(sessions + self.subscriptions.bytes())
    }

    /// Returns a number above every epoch and incarnation so far, including those from before a
    /// restart. The end offset of the log is such a number, because every connection appends at
    /// least its claim to the log.
    pub(crate) fn next_epoch(&self) -> u64 {
        let end = self.log.end(0).offset;
        let next = |last: u64| Some(end.max(last + 1));
        let last = self.last_epoch.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        // `fetch_update` returns the previous value, so compute the new one again.
        end.max(last.unwrap_or_else(|last| last) + 1)
    }

    /// Records an epoch from an earlier run, so that new epochs are higher.
    pub(crate) fn observe_epoch(&self, epoch: u64) {
        self.last_epoch.fetch_max(epoch, Ordering::Relaxed);
    }

    pub(crate) fn set_lagging(&self, lagging: bool) {
        self.lagging.store(lagging, Ordering::Relaxed);
        if !lagging {
            self.may_resume.notify_waiters();
        }
    }

    pub(crate) fn is_lagging(&self) -> bool {
        self.lagging.load(Ordering::Relaxed)
    }

    pub(crate) fn update_overload(&self, is_overloaded: bool) {
        if self.overload.update(is_overloaded) {
            self.may_resume.notify_waiters();
        }
    }

    /// Waits until routing has caught up with the log. Cancel safe: yes.
    pub(crate) async fn wait_for_routing(&self) {
        self.wait_while(|| self.is_lagging()).await;
    }

    /// Like [`Self::wait_for_routing`], but also waits while the client has used up its allowance
    /// during an [`Overload`].
    pub(crate) async fn wait_to_resume_publisher(&self, allowance: PublishAllowance) {
        self.wait_while(|| self.is_lagging() || allowance.must_pause(&self.overload)).await;
    }

    /// Waits until a heavy publisher may append a large batch. During an overload, the publisher
    /// takes a permit and then waits for the period to end, so each permit is used once per period.
    pub(crate) async fn wait_for_batch_permit(&self, weight: u32) -> BatchPermit {
        let permit = self.overload.acquire(weight).await;
        let period = self.overload.period();
        self.wait_while(|| self.overload.is_active_in(period)).await;
        permit
    }

    async fn wait_while(&self, is_paused: impl Fn() -> bool) {
        loop {
            let notified = self.may_resume.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !is_paused() {
                return;
            }
            notified.await;
        }
    }

    /// Whether the node is shutting down, and rejects new clients.
    pub(crate) fn is_stopping(&self) -> bool {
        self.connections.is_closed()
    }
}
