//! The sessions and connections of this node. Each session has a lock, so that events such as a
//! CONNECT, a disconnect or the session's expiry are handled one at a time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::ClientId;
use sluice_storage::Epoch;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::task::coop::consume_budget;
use tokio::time::timeout_at;

use super::counter::{SessionCounter, SessionLimit};
use super::deadlines::Deadlines;
use super::quotas::checks::TenantQuotas;
use super::session::Session;
use crate::client::conn::Conn;
use crate::row::format::SessionRow;

/// The registry is split into this many parts with separate locks, to reduce contention.
const SHARDS: usize = 16;

/// How many clients [`all_clients`] reads at a time.
const CLIENTS_PER_PAGE: usize = 1024;
const CONNECTIONS_PER_LOCK: usize = 256;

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
    connections: [Mutex<BTreeMap<Epoch, Arc<Conn>>>; SHARDS],
    /// The connections that the periodic checks have not seen yet.
    unchecked: Mutex<Vec<Epoch>>,
    hasher: ahash::RandomState,
    /// The number of `connections`, which can be read without locking them.
    connected: AtomicUsize,
    session_counter: SessionCounter,
    /// Counts persistent APPLICATION clients.
    application_counter: SessionCounter,
    quotas: Arc<TenantQuotas>,
}

impl Registry {
    pub(crate) fn new(quotas: Arc<TenantQuotas>, has_all_sessions: bool) -> Self {
        let counter = |count| match has_all_sessions {
            true => SessionCounter::with_shares(count, &quotas.shares.memory),
            false => SessionCounter::default(),
        };
        Self {
            entries: Default::default(),
            connections: Default::default(),
            unchecked: Mutex::default(),
            hasher: ahash::RandomState::new(),
            connected: AtomicUsize::new(0),
            session_counter: counter(&quotas.shares.sessions),
            application_counter: counter(&quotas.shares.applications),
            quotas,
        }
    }

    pub(crate) fn quotas(&self) -> &Arc<TenantQuotas> {
        &self.quotas
    }

    fn shard(&self, client_id: &ClientId) -> &Mutex<BTreeMap<ClientId, Arc<SessionEntry>>> {
        &self.entries[self.hasher.hash_one(client_id) as usize % SHARDS]
    }

    fn connection_shard(&self, epoch: Epoch) -> &Mutex<BTreeMap<Epoch, Arc<Conn>>> {
        &self.connections[epoch.get() as usize % SHARDS]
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
        // The messages before a DISCONNECT have had their time. It takes effect without them.
        if let Some(end) = conn.pending_disconnect() {
            conn.end(end);
            drop(timeout_at(deadlines.hand_over, conn.wait_for_read(request)).await);
        }
        self.lock(client_id).await
    }

    /// Returns the counter of this node's sessions that count towards `limit`.
    pub(crate) fn counter(&self, limit: SessionLimit) -> &SessionCounter {
        match limit {
            SessionLimit::Sessions => &self.session_counter,
            SessionLimit::Applications => &self.application_counter,
        }
    }

    /// Creates a session without a connection from a stored row. This succeeds even if it exceeds a
    /// session limit, which may have been lowered since the row was stored.
    pub(crate) fn existing_session(&self, client_id: &ClientId, row: SessionRow) -> Session {
        let permit = Arc::new(self.session_counter.acquire(client_id));
        let application =
            row.is_application().then(|| Arc::new(self.application_counter.acquire(client_id)));
        Session::new(row, permit, application)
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
        shards.into_iter().for_each(MutexGuard::unlock_fair);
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

    /// Like [`Self::read_blocking`], but returns `None` instead of waiting.
    pub(crate) fn try_read<T>(
        &self,
        client_id: &ClientId,
        read: impl FnOnce(&Session) -> T,
    ) -> Option<T> {
        let entry = self.shard(client_id).lock().get(client_id).cloned()?;
        let state = entry.try_lock().ok()?;
        state.session.as_ref().map(read)
    }

    pub(crate) fn connected(&self) -> usize {
        self.connected.load(Ordering::Relaxed)
    }

    pub(crate) fn add_connection(&self, conn: &Arc<Conn>) {
        self.quotas.connected(conn);
        self.connection_shard(conn.epoch).lock().insert(conn.epoch, Arc::clone(conn));
        self.connected.fetch_add(1, Ordering::Relaxed);
        self.unchecked.lock().push(conn.epoch);
    }

    /// The connections that were added since the last call.
    pub(crate) fn take_unchecked(&self) -> Vec<Epoch> {
        std::mem::take(&mut self.unchecked.lock())
    }

    pub(crate) fn remove_connection(&self, conn: &Arc<Conn>) {
        if self.connection_shard(conn.epoch).lock().remove(&conn.epoch).is_some() {
            self.connected.fetch_sub(1, Ordering::Relaxed);
            self.quotas.disconnected(conn);
        }
    }

    /// Returns the connection with this epoch.
    pub(crate) fn connection(&self, epoch: Epoch) -> Option<Arc<Conn>> {
        self.connection_shard(epoch).lock().get(&epoch).cloned()
    }

    /// Includes at least those that are open during the whole iteration. No lock is held in between.
    pub(crate) fn connections(&self) -> impl Iterator<Item = Arc<Conn>> {
        self.connections.iter().flat_map(|shard| {
            let page = |from: Bound<Epoch>| {
                let shard = shard.lock();
                let rest = shard.range((from, Bound::Unbounded)).map(|(_, conn)| Arc::clone(conn));
                let connections = Vec::from_iter(rest.take(CONNECTIONS_PER_LOCK));
                MutexGuard::unlock_fair(shard);
                connections
            };
            let next = move |last: &Vec<Arc<Conn>>| Some(page(Bound::Excluded(last.last()?.epoch)));
            std::iter::successors(Some(page(Bound::Unbounded)), next).flatten()
        })
    }

    /// Visits every connection, and lets other tasks run in between.
    pub(crate) async fn each_connection(&self, mut visit: impl FnMut(&Arc<Conn>)) {
        for conn in self.connections() {
            visit(&conn);
            consume_budget().await;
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
