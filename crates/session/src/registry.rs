//! The sessions and connections of this node. Each session has a lock, so that events such as a
//! CONNECT, a disconnect or the session's expiry are handled one at a time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::{ClientId, ProtocolVersion};
use sluice_security::Grant;
use sluice_storage::QueueKey;
use sluice_telemetry::clock;
use thin_vec::ThinVec;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::config::Config;
use super::conn::Conn;
use super::inbound_state::InboundState;
use super::rows::{NEVER, PendingWill, SessionRow, WillRow};
use super::session_counter::{SessionPermit, session_bytes};
use super::will_in_progress::WillInProgress;

/// The registry is split into this many parts with separate locks, to reduce contention.
const SHARDS: usize = 16;

/// How many clients [`all_clients`] reads at a time.
const CLIENTS_PER_PAGE: usize = 1024;

/// Estimates the memory of a session.
pub(crate) fn memory_of(client_id: &ClientId, will: Option<&WillRow>) -> u64 {
    session_bytes(client_id.as_str().len() + will.map_or(0, WillRow::bytes))
}

/// How long a CONNECT may normally wait for this node to process what the client sent on its
/// previous connection. Only a client that keeps sending, or an overloaded node, needs that long.
const READ_WAIT: Duration = Duration::from_secs(1);

/// A CONNECT can use up [`READ_WAIT`] while it waits behind earlier CONNECTs. It then still waits
/// this long for the packets of the previous connection to be processed (see
/// [`Deadlines::extended_read`]).
const MIN_READ_WAIT: Duration = Duration::from_millis(250);

/// The deadlines for a CONNECT that takes over a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    /// For processing the packets that the client sent on its previous connection to this node.
    read: Instant,
    /// For the end of a previous connection to another node.
    pub(crate) disconnect: Instant,
    /// For the claim as a whole.
    pub(crate) claim: Instant,
}

impl Deadlines {
    pub(crate) fn from_now(config: &Config) -> Self {
        let now = Instant::now();
        let claim_timeout = config.claim_timeout;
        // Leave at least half of the time for storing the claim.
        let read = now + READ_WAIT.min(claim_timeout / 2);
        let disconnect = now + config.disconnect_wait.min(claim_timeout / 2);
        Self { read, disconnect, claim: now + claim_timeout }
    }

    /// Returns the `read` deadline, extended if less than [`MIN_READ_WAIT`] is left. The extension
    /// takes at most half of the time that is left for the claim.
    fn extended_read(self) -> Instant {
        let now = Instant::now();
        let remaining = self.claim.saturating_duration_since(now);
        self.read.max(now + MIN_READ_WAIT.min(remaining / 2))
    }
}

/// The state of a session, protected by its lock.
pub(crate) struct Session {
    /// Distinguishes the session from earlier ones of the same client. A clean start changes it.
    pub(crate) incarnation: u64,
    /// The epoch of its newest connection.
    pub(crate) epoch: u64,
    pub(crate) version: ProtocolVersion,
    pub(crate) expiry_s: u32,
    /// The current connection.
    pub(crate) conn: Option<Arc<Conn>>,
    /// When the client disconnected, as a [`clock::steady_ms`] time, or `None` while it is
    /// connected.
    pub(crate) offline_since_ms: Option<u64>,
    /// The connection was lost when its node restarted, and `offline_since_ms` is the end of the
    /// grace period for reconnecting.
    pub(crate) has_grace_period: bool,
    pub(crate) will: Option<Box<WillRow>>,
    /// Wills that are to be published, but are not stored in the log yet. The session does not end
    /// until they are stored.
    pub(crate) pending_wills: ThinVec<PendingWill>,
    /// The pending Wills that a task of this node is publishing.
    pub(crate) wills_in_progress: ThinVec<Arc<WillInProgress>>,
    /// The permissions of the last connection. They also apply to the Will. `None` if the client is
    /// anonymous, or if the session was rebuilt from its row.
    pub(crate) grant: Option<Arc<Grant>>,
    /// The authenticated identity, such as `user:alice`, that a client must have to take over the
    /// session. If `None`, any client may take it over.
    pub(crate) owner: Option<Arc<str>>,
    /// Which connection may append to the log, and the open QoS 2 exchanges for the client's
    /// PUBLISHes. This state outlives a connection.
    pub(crate) inbound_state: Arc<InboundState>,
    /// When the session's timer fires, as a [`clock::steady_ms`] time.
    pub(crate) timer_ms: Option<u64>,
    /// The session has a durable row in the table, which has to be deleted when the session ends.
    pub(crate) has_durable_row: bool,
    /// Counts the session for `mqtt.sessions-limit`.
    pub(crate) permit: Arc<SessionPermit>,
    /// Present if the session was created for an APPLICATION client. The permit counts the session
    /// for `mqtt.application-clients-limit`.
    pub(crate) application: Option<Arc<SessionPermit>>,
    /// The client has unsubscribed from a shared group, but may still hold the group's messages.
    pub(crate) has_left_group: bool,
    /// The session has returned its unacknowledged shared subscription messages to their groups,
    /// and may end.
    pub(crate) group_messages_returned: bool,
    /// The task that returns these messages. It outlives a CONNECT that times out, and nothing else
    /// may open the session's queue until it has finished.
    pub(crate) group_return: Option<JoinHandle<()>>,
}

impl Session {
    /// Creates a session without a connection from its row.
    pub(crate) fn new(
        row: SessionRow,
        permit: Arc<SessionPermit>,
        application: Option<Arc<SessionPermit>>,
    ) -> Self {
        Self {
            incarnation: row.incarnation,
            epoch: row.epoch,
            version: row.version(),
            expiry_s: row.expiry_s,
            conn: None,
            offline_since_ms: row.offline_since_ms.map(clock::to_steady),
            has_grace_period: row.has_grace_period(),
            has_left_group: row.has_left_group(),
            will: row.will,
            pending_wills: row.pending_wills.into(),
            wills_in_progress: ThinVec::new(),
            grant: None,
            owner: row.owner,
            inbound_state: Arc::default(),
            timer_ms: None,
            has_durable_row: true,
            permit,
            application,
            group_messages_returned: false,
            group_return: None,
        }
    }

    /// Returns the session's table row. `node` is the name of this node.
    pub(crate) fn row(&self, node: &str) -> SessionRow {
        SessionRow::new(
            self.incarnation,
            self.epoch,
            node,
            self.version,
            self.expiry_s,
            self.offline_since_ms.map(clock::to_wall),
            self.will.clone(),
        )
        .with_application(self.application.is_some())
        .with_grace_period(self.has_grace_period)
        .with_left_group(self.has_left_group)
        .with_pending_wills(self.pending_wills.to_vec())
        .owned_by(self.owner.clone())
    }

    /// Updates the session's memory use for `mqtt.sessions-max-bytes`, which includes the size of
    /// its Will.
    pub(crate) fn update_memory_use(&self, client_id: &ClientId) {
        self.permit.set_bytes(memory_of(client_id, self.will.as_deref()));
    }

    pub(crate) fn queue(&self, client_id: &ClientId) -> QueueKey {
        QueueKey::of(client_id, self.application.is_some())
    }

    /// When the session expires if the client does not reconnect, as a [`clock::steady_ms`] time.
    /// `None` if the client is connected, or if the session never expires.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        let since_ms = self.offline_since_ms?;
        let never_expires = self.expiry_s == NEVER;
        (!never_expires).then(|| since_ms.saturating_add(u64::from(self.expiry_s) * 1000))
    }

    /// Whether the session belongs to an identity other than `identity`, and has not expired.
    pub(crate) fn belongs_to_another_user(&self, identity: Option<&Arc<str>>) -> bool {
        let owner = self.owner.as_ref();
        owner.is_some() && owner != identity && !self.has_expired()
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at_ms().is_some_and(|end_ms| end_ms <= clock::steady_ms())
    }

    /// Whether a client that connects now can resume the session.
    pub(crate) fn is_resumable(&self) -> bool {
        self.expiry_s > 0 && !self.has_expired()
    }

    /// When the Will is due: after its delay, or when the session expires, whichever is first
    /// (MQTT-3.1.2-8). `None` if the client is connected, or if there is no Will.
    pub(crate) fn will_due_ms(&self) -> Option<u64> {
        let since_ms = self.offline_since_ms?;
        let will = self.will.as_ref()?;
        let due_ms = since_ms.saturating_add(u64::from(will.delay_s) * 1000);
        Some(self.expires_at_ms().map_or(due_ms, |end_ms| end_ms.min(due_ms)))
    }

    /// Whether a task of this node is publishing the Will of the connection with this epoch.
    pub(crate) fn is_publishing_will(&self, epoch: u64) -> bool {
        self.wills_in_progress.iter().any(|will| will.epoch == epoch)
    }

    /// When the session's timer has to fire next.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        if self.pending_wills.iter().any(|will| !self.is_publishing_will(will.epoch)) {
            // A pending Will is not being published yet, so the timer is due at once.
            return Some(0);
        }
        match (self.expires_at_ms(), self.will_due_ms()) {
            (Some(end_ms), Some(will_ms)) => Some(end_ms.min(will_ms)),
            (end_ms, will_ms) => end_ms.or(will_ms),
        }
    }
}

/// The session of one client ID, with its lock.
type SessionEntry = AsyncMutex<LockedState>;

#[derive(Default)]
struct LockedState {
    session: Option<Session>,
    /// The entry was removed from the registry. A task that has waited for its lock has to look up
    /// the client ID again.
    is_removed: bool,
}

/// Iterates over all clients, one page at a time. `clients_after(id, max)` returns up to `max`
/// clients that follow `id`.
pub(crate) fn all_clients(
    clients_after: impl Fn(&str, usize) -> Vec<ClientId>,
) -> impl Iterator<Item = ClientId> {
    let first = clients_after("", CLIENTS_PER_PAGE);
    let next =
        move |page: &Vec<ClientId>| Some(clients_after(page.last()?.as_str(), CLIENTS_PER_PAGE));
    std::iter::successors(Some(first), next).flatten()
}

/// This node's sessions and connections. The size of the registry is bounded by the number of
/// sessions (`mqtt.sessions-limit`, if set).
pub(crate) struct Registry {
    entries: [Mutex<BTreeMap<ClientId, Arc<SessionEntry>>>; SHARDS],
    /// All connections, by their epochs.
    connections: [Mutex<BTreeMap<u64, Arc<Conn>>>; SHARDS],
    hasher: ahash::RandomState,
    /// The number of `connections`, which can be read without locking them.
    connected: AtomicUsize,
}

impl Default for Registry {
    fn default() -> Self {
        Self {
            entries: Default::default(),
            connections: Default::default(),
            hasher: ahash::RandomState::new(),
            connected: AtomicUsize::new(0),
        }
    }
}

impl Registry {
    fn shard(&self, client_id: &ClientId) -> &Mutex<BTreeMap<ClientId, Arc<SessionEntry>>> {
        &self.entries[self.hasher.hash_one(client_id) as usize % SHARDS]
    }

    /// Returns the client's entry, or creates one.
    fn get_or_create(&self, client_id: &ClientId) -> Arc<SessionEntry> {
        let mut shard = self.shard(client_id).lock();
        Arc::clone(shard.entry(client_id.clone()).or_default())
    }

    /// Locks the client's session. Cancel safe: yes.
    pub(crate) async fn lock(&self, client_id: &ClientId) -> Locked<'_> {
        loop {
            let state = self.get_or_create(client_id).lock_owned().await;
            if !state.is_removed {
                return Locked { registry: self, client_id: client_id.clone(), state };
            }
        }
    }

    /// Locks the client's session, unless that requires waiting.
    pub(crate) fn try_lock(&self, client_id: &ClientId) -> Option<Locked<'_>> {
        let state = self.get_or_create(client_id).try_lock_owned().ok()?;
        (!state.is_removed).then(|| Locked { registry: self, client_id: client_id.clone(), state })
    }

    /// Locks the session for a CONNECT from a client that has authenticated as `identity`. First
    /// waits until the session's connection has handled all received packets, or until the
    /// deadline. These packets may include a DISCONNECT, which determines what happens to the Will
    /// and the session (MQTT-3.14.4-3). Cancel safe: yes.
    pub(crate) async fn lock_after_read(
        &self,
        client_id: &ClientId,
        identity: Option<&Arc<str>>,
        deadlines: Deadlines,
    ) -> Locked<'_> {
        let mut locked = self.lock(client_id).await;
        let Some(session) = locked.session() else { return locked };
        let Some(conn) = session.conn.clone() else { return locked };
        // Do not extend the deadline for another user. That user's CONNECTs are refused and do not
        // end the connection, so each of them would wait again and delay the session's owner.
        let deadline = match session.belongs_to_another_user(identity) {
            true => deadlines.read,
            false => deadlines.extended_read(),
        };
        let request = conn.request_read();
        // The connection itself needs the lock to handle a SUBSCRIBE, and to end.
        drop(locked);
        drop(timeout_at(deadline, conn.wait_for_read(request)).await);
        self.lock(client_id).await
    }

    /// Adds a loaded session at startup, before clients can connect.
    pub(crate) fn load(&self, client_id: ClientId, session: Session) {
        let entry =
            Arc::new(AsyncMutex::new(LockedState { session: Some(session), is_removed: false }));
        self.shard(&client_id).lock().insert(client_id, entry);
    }

    /// Returns up to `max` clients, in the order of their IDs, beginning after `after`.
    pub(crate) fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        // Each shard is sorted, so merge them with a heap that holds the next ID of each shard.
        let shards = self.entries.each_ref().map(|shard| shard.lock());
        let from = (Bound::Excluded(after), Bound::Unbounded);
        let mut rest = shards.each_ref().map(|shard| shard.range::<str, _>(from));
        let firsts = rest.iter_mut().enumerate();
        let mut next: BinaryHeap<Reverse<(&ClientId, usize)>> =
            firsts.filter_map(|(shard, rest)| Some(Reverse((rest.next()?.0, shard)))).collect();
        let mut clients = Vec::new();
        while clients.len() < max
            && let Some(Reverse((client_id, shard))) = next.pop()
        {
            clients.push(client_id.clone());
            next.extend(rest[shard].next().map(|(client_id, _)| Reverse((client_id, shard))));
        }
        clients
    }

    /// Calls `read` with the client's session, if there is one. Waits for its lock, so this needs a
    /// thread that may block.
    pub(crate) fn read_blocking<T>(
        &self,
        client_id: &ClientId,
        read: impl FnOnce(&Session) -> T,
    ) -> Option<T> {
        let entry = self.shard(client_id).lock().get(client_id).cloned()?;
        let state = entry.blocking_lock();
        state.session.as_ref().map(read)
    }

    pub(crate) fn connected(&self) -> usize {
        self.connected.load(Ordering::Relaxed)
    }

    pub(crate) fn add_connection(&self, conn: &Arc<Conn>) {
        self.connections[conn.epoch as usize % SHARDS].lock().insert(conn.epoch, Arc::clone(conn));
        self.connected.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_connection(&self, conn: &Arc<Conn>) {
        if self.connections[conn.epoch as usize % SHARDS].lock().remove(&conn.epoch).is_some() {
            self.connected.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the connection with this epoch.
    pub(crate) fn connection(&self, epoch: u64) -> Option<Arc<Conn>> {
        self.connections[epoch as usize % SHARDS].lock().get(&epoch).cloned()
    }

    /// Visits every connection.
    pub(crate) fn each_connection(&self, mut visit: impl FnMut(&Arc<Conn>)) {
        for shard in &self.connections {
            for conn in shard.lock().values() {
                visit(conn);
            }
        }
    }
}

/// A client's locked session. If there is no session when this is dropped, the entry is removed
/// from the registry.
pub(crate) struct Locked<'a> {
    registry: &'a Registry,
    client_id: ClientId,
    state: OwnedMutexGuard<LockedState>,
}

impl Locked<'_> {
    pub(crate) fn session(&mut self) -> &mut Option<Session> {
        &mut self.state.session
    }

    /// Whether `conn` is the session's current connection.
    pub(crate) fn is_current(&self, conn: &Arc<Conn>) -> bool {
        let current = self.state.session.as_ref().and_then(|session| session.conn.as_ref());
        current.is_some_and(|current| Arc::ptr_eq(current, conn))
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        if self.state.session.is_some() {
            return;
        }
        self.state.is_removed = true;
        let entry = OwnedMutexGuard::mutex(&self.state);
        let mut shard = self.registry.shard(&self.client_id).lock();
        if shard.get(&self.client_id).is_some_and(|current| Arc::ptr_eq(current, entry)) {
            shard.remove(&self.client_id);
        }
    }
}
